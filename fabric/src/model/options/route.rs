//! Options of an ingress route. They follow its domain: `api.example.org=50051 protocol=h2c timeout=5m`.

use std::fmt;

use super::domain::Domain;
use crate::model::check::Invalid;
use crate::model::check::rule::{ENTRY_BYTES_MAX, LIST_MAX, check_at_most, invalid};
use crate::reason;
use crate::reason::Reason;

const TIMEOUT_SECONDS_MAX: u32 = 24 * 3_600;
/// Maximum headers, and maximum open paths, of one route.
const REPEATS_MAX: usize = 16;
const TIME_UNITS: [(char, u32); 3] = [('h', 3_600), ('m', 60), ('s', 1)];
/// Changing one of these would corrupt the response or the client's connection.
const FRAMING_HEADERS: &str =
    "connection content-encoding content-length keep-alive proxy-connection te trailer transfer-encoding upgrade";

/// The protocol between the ingress and a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BackendProtocol {
    #[default]
    Http,
    Https,
    /// HTTP/2 without TLS.
    H2c,
    /// HTTP/2 over TLS.
    H2,
}

impl BackendProtocol {
    fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::H2c => "h2c",
            Self::H2 => "h2",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        match text {
            "http" => Some(Self::Http),
            "https" => Some(Self::Https),
            "h2c" | "grpc" => Some(Self::H2c),
            "h2" | "grpcs" => Some(Self::H2),
            _ => None,
        }
    }
}

/// The destination of a redirect: `[SCHEME://]HOST[:PORT][/PATH]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    /// `None` keeps the scheme of the request, and by default its port.
    pub scheme: Option<&'static str>,
    pub host: String,
    pub port: Option<u16>,
    /// Replaces the route's path prefix.
    pub path: String,
}

impl Redirect {
    fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = match text.split_once("://") {
            Some(("http", rest)) => (Some("http"), rest),
            Some(("https", rest)) => (Some("https"), rest),
            Some(_) => return None,
            None => (None, text),
        };
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, port) = match authority.split_once(':') {
            Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port > 0)?)),
            None => (authority, None),
        };
        let Domain { host, path, .. } = parse_address(host, path).filter(|_| !host.contains('*'))?;
        Some(Redirect { scheme, host, port, path })
    }
}

impl fmt::Display for Redirect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.scheme.iter().try_for_each(|scheme| write!(f, "{scheme}://"))?;
        f.write_str(&self.host)?;
        self.port.iter().try_for_each(|port| write!(f, ":{port}"))?;
        f.write_str(&self.path)
    }
}

/// How the ingress handles the requests of one route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteOptions {
    pub protocol: BackendProtocol,
    /// Time for a machine to start its response. `None` uses the ingress's default.
    pub timeout_seconds: Option<u32>,
    pub redirect: Option<Redirect>,
    pub sticky: bool,
    pub strip_prefix: bool,
    pub compress: bool,
    /// Behind a login: accepts a member's token in `Authorization`.
    pub bearer: bool,
    /// Behind a login: forwards CORS preflight requests, which never carry credentials.
    pub preflight: bool,
    /// Behind a login: path prefixes that need none. The empty prefix matches all paths.
    pub open_paths: Vec<String>,
    /// Names and values of response headers. An empty value removes the header.
    pub headers: Vec<(String, String)>,
}

impl RouteOptions {
    /// Parses space-separated options.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let mut options = RouteOptions::default();
        let words = split_words(text).ok_or_else(|| invalid_route(text, reason!(RouteQuote)))?;
        let mut seen = Vec::new();
        for word in &words {
            let (name, value) = word.split_once('=').map_or((&word[..], None), |(name, value)| (name, Some(value)));
            if !matches!(name, "open" | "header") && seen.contains(&name) {
                return Err(invalid_route(word, reason!(RouteOptionOnce)));
            }
            seen.push(name);
            options.set(name, value).map_err(|rule| invalid_route(word, rule))?;
        }
        check_at_most("domains", options.open_paths.len(), REPEATS_MAX, "open paths")?;
        check_at_most("domains", options.headers.len(), REPEATS_MAX, "headers")?;
        Ok(options)
    }

    fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), Reason> {
        let text = value.unwrap_or_default();
        let flag = || match value.unwrap_or("true").to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Ok(true),
            "false" | "no" | "off" => Ok(false),
            _ => Err(reason!(RouteFlag)),
        };
        match name {
            "protocol" => self.protocol = BackendProtocol::parse(text).ok_or(reason!(RouteProtocol))?,
            "timeout" => self.timeout_seconds = Some(parse_seconds(text).ok_or(reason!(RouteTimeout))?),
            "redirect" => self.redirect = Some(Redirect::parse(text).ok_or(reason!(RouteRedirect))?),
            "sticky" => self.sticky = flag()?,
            "strip-prefix" => self.strip_prefix = flag()?,
            "compress" => self.compress = flag()?,
            "bearer" => self.bearer = flag()?,
            "preflight" => self.preflight = flag()?,
            "open" => {
                let address = parse_address("host", text).filter(|_| text.starts_with('/') && !text.contains('*'));
                self.open_paths.push(address.ok_or(reason!(RouteOpenPath))?.path);
            }
            "header" => self.headers.push(parse_header(text)?),
            _ => return Err(reason!(RouteOptionName)),
        }
        Ok(())
    }

    /// Rejects options that can have no effect on a route with this path prefix.
    fn check_applicable(&self, prefix: &str) -> Result<(), Reason> {
        let forwards = self.protocol != BackendProtocol::Http || self.timeout_seconds.is_some();
        if self.redirect.is_some() && (forwards || self.sticky || self.strip_prefix || self.compress) {
            return Err(reason!(RouteRedirectOnly));
        }
        if self.strip_prefix && prefix.is_empty() {
            return Err(reason!(RouteNeedsPath));
        }
        match self.open_paths.iter().all(|path| has_path_prefix(path, prefix)) {
            true => Ok(()),
            false => Err(reason!(RouteOpenOutside, prefix)),
        }
    }
}

/// The canonical form, which the ledger stores.
impl fmt::Display for RouteOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        let mut word = |text: fmt::Arguments<'_>| write!(f, "{}{text}", std::mem::replace(&mut separator, " "));
        if self.protocol != BackendProtocol::Http {
            word(format_args!("protocol={}", self.protocol.name()))?;
        }
        if let Some(seconds) = self.timeout_seconds {
            let (unit, size) =
                TIME_UNITS.into_iter().find(|(_, size)| seconds.is_multiple_of(*size)).unwrap_or(('s', 1));
            word(format_args!("timeout={}{unit}", seconds / size))?;
        }
        if let Some(redirect) = &self.redirect {
            word(format_args!("redirect={redirect}"))?;
        }
        let flags = [
            ("sticky", self.sticky),
            ("strip-prefix", self.strip_prefix),
            ("compress", self.compress),
            ("bearer", self.bearer),
            ("preflight", self.preflight),
        ];
        for (name, _) in flags.iter().filter(|(_, is_set)| *is_set) {
            word(format_args!("{name}"))?;
        }
        for path in &self.open_paths {
            word(format_args!("open={}", if path.is_empty() { "/" } else { path }))?;
        }
        for (name, value) in &self.headers {
            let line = format!("{name}: {}", value.replace('\\', "\\\\").replace('"', "\\\""));
            word(format_args!("header=\"{}\"", line.trim_end()))?;
        }
        Ok(())
    }
}

/// Whether `path` starts with the whole segments of `prefix`.
#[inline]
pub fn has_path_prefix(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| prefix.is_empty() || rest.is_empty() || rest.starts_with('/'))
}

/// Validates one entry of a spec's `domains`, and returns it with its options in canonical form.
pub fn normalize_route(text: &str) -> Result<Domain, Invalid> {
    if text.contains(' ') {
        check_at_most("domains", text.len(), ENTRY_BYTES_MAX, "bytes")?;
    }
    let domain = Domain::parse(text).ok_or_else(|| invalid_route(text, reason!(RouteSyntax)))?;
    let options = RouteOptions::parse(&domain.options)?;
    options.check_applicable(&domain.path).map_err(|rule| invalid_route(text, rule))?;
    Ok(Domain { options: options.to_string(), ..domain })
}

/// Validates a spec's `domains`, which must be in canonical form.
pub(super) fn check_routes(entries: &[String]) -> Result<(), Invalid> {
    check_at_most("domains", entries.len(), LIST_MAX, "entries")?;
    let mut earlier: Vec<Domain> = Vec::new();
    for text in entries {
        let route = normalize_route(text)?;
        if route.to_string() != *text {
            return Err(invalid_route(text, reason!(RouteSyntax)));
        }
        if earlier.iter().any(|it| it.host == route.host && it.path == route.path && it.options != route.options) {
            return Err(invalid_route(text, reason!(RouteOnce)));
        }
        earlier.push(route);
    }
    Ok(())
}

fn invalid_route(text: &str, rule: Reason) -> Invalid {
    invalid("domains", format!("{text:?}"), rule)
}

fn parse_address(host: &str, path: &str) -> Option<Domain> {
    let address = format!("{host}{path}");
    Domain::parse(&address).filter(|_| !address.contains([' ', '=']))
}

/// Splits at spaces outside double quotes. Inside them, a backslash escapes the next character.
fn split_words(text: &str) -> Option<Vec<String>> {
    let (mut words, mut is_quoted, mut characters) = (vec![String::new()], false, text.chars());
    while let Some(character) = characters.next() {
        match character {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => words.last_mut()?.push(characters.next()?),
            ' ' | '\n' if !is_quoted => words.push(String::new()),
            _ => words.last_mut()?.push(character),
        }
    }
    words.retain(|word| !word.is_empty());
    (!is_quoted).then_some(words)
}

/// Parses `90s`, `5m` or `1h30m`.
fn parse_seconds(mut text: &str) -> Option<u32> {
    let mut seconds: u32 = 0;
    for (unit, size) in TIME_UNITS {
        if let Some((count, rest)) = text.split_once(unit) {
            seconds = seconds.checked_add(count.parse::<u32>().ok()?.checked_mul(size)?)?;
            text = rest;
        }
    }
    (text.is_empty() && (1..=TIMEOUT_SECONDS_MAX).contains(&seconds)).then_some(seconds)
}

fn parse_header(text: &str) -> Result<(String, String), Reason> {
    let (name, value) = text.split_once(':').ok_or(reason!(RouteHeader))?;
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if !is_name || !value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
        return Err(reason!(RouteHeader));
    }
    if FRAMING_HEADERS.split(' ').any(|framing| framing.eq_ignore_ascii_case(name)) {
        return Err(reason!(RouteFramingHeader));
    }
    Ok((name.to_owned(), value.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reason::ReasonCode;

    #[test]
    fn options_have_one_canonical_form() {
        for (typed, stored) in [
            ("A.example  sticky timeout=1h30m protocol=grpc ", "a.example protocol=h2c timeout=90m sticky"),
            ("a.example=80 protocol=http compress=false", "a.example=80"),
            ("a.example/x open=/x/y/ strip-prefix=true", "a.example/x strip-prefix open=/x/y"),
            ("a.example open=/ preflight bearer", "a.example bearer preflight open=/"),
            ("a.example redirect=https://B.example:8443/c/", "a.example redirect=https://b.example:8443/c"),
            (r#"a header=Server: header="X:a=\"b c\" \\""#, r#"a header="Server:" header="X: a=\"b c\" \\""#),
        ] {
            assert_eq!(normalize_route(typed).unwrap().to_string(), stored);
            assert_eq!(check_routes(&[stored.to_owned()]), Ok(()));
        }
    }

    #[test]
    fn invalid_options_name_their_rule() {
        for (text, code) in [
            ("a stiky", ReasonCode::RouteOptionName),
            ("a sticky=cookie", ReasonCode::RouteFlag),
            ("a protocol=ftp", ReasonCode::RouteProtocol),
            ("a timeout=1s timeout=2s", ReasonCode::RouteOptionOnce),
            ("a timeout=5", ReasonCode::RouteTimeout),
            ("a timeout=500ms", ReasonCode::RouteTimeout),
            ("a timeout=25h", ReasonCode::RouteTimeout),
            ("a timeout=4000000000h", ReasonCode::RouteTimeout),
            ("a redirect=javascript://b", ReasonCode::RouteRedirect),
            ("a redirect=b sticky", ReasonCode::RouteRedirectOnly),
            ("a strip-prefix", ReasonCode::RouteNeedsPath),
            ("a open=", ReasonCode::RouteOpenPath),
            ("a open=/b/../c", ReasonCode::RouteOpenPath),
            ("a/b open=/bc", ReasonCode::RouteOpenOutside),
            ("a header=\"X: 1", ReasonCode::RouteQuote),
            ("a header=\"X: 1\r\nY: 2\"", ReasonCode::RouteHeader),
            ("a header=Content-Length:0", ReasonCode::RouteFramingHeader),
            (&format!("a{}", " header=X:1".repeat(17)), ReasonCode::CountLimit),
            (&format!("a header=X:{}", "1".repeat(4_096)), ReasonCode::CountLimit),
        ] {
            assert!(normalize_route(text).unwrap_err().rule.code() == Some(code), "{text}");
        }
        assert!(check_routes(&["a=1".into(), "a=2".into()]).is_ok());
        assert!(check_routes(&["a=1".into(), "a=2 sticky".into()]).is_err());
    }
}
