//! Names, attributes and limits of the login cookies. Voters encrypt their values.

use hyper::header::{COOKIE, HeaderMap, HeaderValue, SET_COOKIE};

/// Lifetime of a session.
pub const SESSION_SECONDS: u64 = 12 * 3_600;
/// Time to complete a login at the provider.
pub const PENDING_SECONDS: u64 = 3_600;
/// Prefix of all cookie values.
pub const VERSION_PREFIX: &str = "v2.";

const SESSION_COOKIE: &str = "smartnode-pass";
const PENDING_COOKIE: &str = "smartnode-login";
/// Browsers accept cookies with this name prefix only over HTTPS, and never from a sibling domain.
const HOST_PREFIX: &str = "__Host-";
/// Maximum total size of a browser's cookies for logins in progress. Proxies commonly limit a header to 8 KiB.
const PENDING_BYTES_MAX: usize = 6_144;
/// Maximum cookies that one response evicts.
const EVICTIONS_MAX: usize = 32;
/// Number of characters of the OAuth `state` that are included in a pending login's cookie name.
const STATE_CHARS: usize = 8;

#[derive(Clone, Copy)]
pub(crate) enum CookieKind<'a> {
    Session,
    /// A login in progress, identified by its OAuth `state` so that several tabs can log in at once.
    Pending(&'a str),
}

fn cookie_pairs(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(COOKIE).iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii)
}

/// Splits a cookie into name and value, if it is a login cookie.
fn parse_login_cookie(pair: &[u8]) -> Option<(&str, &str)> {
    let (name, value) = str::from_utf8(pair).ok()?.split_once('=')?;
    let base = name.strip_prefix(HOST_PREFIX).unwrap_or(name);
    let is_pending = base.strip_prefix(PENDING_COOKIE).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'));
    (base == SESSION_COOKIE || is_pending).then_some((name, value))
}

/// Removes the login cookies from a request that is forwarded to a machine.
pub(crate) fn strip(headers: &mut HeaderMap) {
    let others: Vec<&[u8]> = cookie_pairs(headers).filter(|pair| parse_login_cookie(pair).is_none()).collect();
    let others = HeaderValue::from_bytes(&others.join(&b"; "[..])).ok().filter(|others| !others.is_empty());
    headers.remove(COOKIE);
    headers.extend(others.map(|others| (COOKIE, others)));
}

/// The login cookies of one request.
pub(crate) struct Cookies<'a> {
    pub request: &'a HeaderMap,
    pub is_https: bool,
}

impl Cookies<'_> {
    fn name(&self, kind: CookieKind) -> String {
        let prefix = if self.is_https { HOST_PREFIX } else { "" };
        match kind {
            CookieKind::Session => format!("{prefix}{SESSION_COOKIE}"),
            CookieKind::Pending(state) => {
                let id: String = state.chars().filter(char::is_ascii_alphanumeric).take(STATE_CHARS).collect();
                format!("{prefix}{PENDING_COOKIE}-{id}")
            }
        }
    }

    pub(crate) fn get(&self, kind: CookieKind) -> Option<String> {
        let wanted = self.name(kind);
        let found = cookie_pairs(self.request).filter_map(parse_login_cookie).find(|(name, _)| *name == wanted);
        found.map(|(_, value)| value.to_owned())
    }

    fn write(&self, response: &mut HeaderMap, name: &str, value: &str, seconds: u64) {
        let secure = if self.is_https { "; Secure" } else { "" };
        let line = format!("{name}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}");
        if let Ok(line) = HeaderValue::from_str(&line) {
            response.append(SET_COOKIE, line);
        }
    }

    /// Sets a cookie. For a pending login, also deletes the oldest pending login cookies if their total size would
    /// exceed the limit.
    pub(crate) fn set(&self, response: &mut HeaderMap, kind: CookieKind, value: &str) {
        let name = self.name(kind);
        if matches!(kind, CookieKind::Session) {
            return self.write(response, &name, value, SESSION_SECONDS);
        }
        let size = |(name, value): (&str, &str)| name.len() + value.len() + "=; ".len();
        let pending = || {
            cookie_pairs(self.request)
                .filter_map(parse_login_cookie)
                .filter(|(name, _)| !name.ends_with(SESSION_COOKIE))
        };
        let mut bytes = size((&name, value)) + pending().map(size).sum::<usize>();
        // Browsers send the oldest cookie first.
        for cookie in pending().take(EVICTIONS_MAX) {
            if bytes > PENDING_BYTES_MAX {
                bytes -= size(cookie);
                self.write(response, cookie.0, "", 0);
            }
        }
        self.write(response, &name, value, PENDING_SECONDS);
    }

    pub(crate) fn remove(&self, response: &mut HeaderMap, kind: CookieKind) {
        self.write(response, &self.name(kind), "", 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(line: &str) -> HeaderMap {
        HeaderMap::from_iter([(COOKIE, line.parse().unwrap())])
    }

    fn set(line: &str, kind: CookieKind, value: &str) -> Vec<String> {
        let mut response = HeaderMap::new();
        Cookies { request: &request(line), is_https: true }.set(&mut response, kind, value);
        response.values().map(|line| line.to_str().unwrap().split(';').next().unwrap().to_owned()).collect()
    }

    fn session(line: &str, is_https: bool) -> Option<String> {
        Cookies { request: &request(line), is_https }.get(CookieKind::Session)
    }

    #[test]
    fn https_sessions_require_the_host_prefix() {
        assert_eq!(set("", CookieKind::Session, "v2.a"), ["__Host-smartnode-pass=v2.a"]);
        assert_eq!(session("smartnode-pass=v2.a", true), None);
        assert_eq!(session("smartnode-pass=v2.a", false).unwrap(), "v2.a");
        assert_eq!(session("smartnode-pass=old; __Host-smartnode-pass=v2.b", true).unwrap(), "v2.b");
    }

    #[test]
    fn the_oldest_pending_login_is_evicted_at_the_size_limit() {
        let line =
            ["pass", "login-a", "login-b", "login-c"].map(|name| format!("__Host-smartnode-{name}={:x<2500}", "v2."));
        let lines = set(&line.join("; "), CookieKind::Pending("d"), "v2.d");
        assert_eq!(lines, ["__Host-smartnode-login-a=", "__Host-smartnode-login-d=v2.d"]);
    }

    #[test]
    fn machines_receive_no_login_cookies() {
        let mut headers = request("__Host-smartnode-pass=1; a=2; smartnode-login-x=3; __Host-smartnode-login-y=4");
        strip(&mut headers);
        assert_eq!(headers[COOKIE], "a=2");
    }
}
