//! The login before a domain: cookies, pages and headers. Who may pass is decided behind [`Ways::knock`](crate::Ways::knock).

use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{
    ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, COOKIE, HeaderMap, HeaderValue, ORIGIN, SET_COOKIE,
};
use hyper::{Method, Request, Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use rkyv::{Archive, Deserialize, Serialize};
use url::form_urlencoded;

use crate::body::Reply;
use crate::pages;

/// Paths below this one are the door's own, at a domain with a login.
const OWN: &str = "/.smartnode/";
/// The path to which a provider sends browsers back.
pub const CALLBACK: &str = "/.smartnode/callback";
/// The cookie of somebody who is logged in, and that of a login under way.
const COOKIES: [&str; 2] = ["smartnode-pass", "smartnode-login"];
/// Seconds for which a pass and a login under way hold.
pub const LIFETIMES: [u64; 2] = [12 * 3_600, 600];
/// Longest form with a token, and the time for it.
const FORM_MAX: (usize, std::time::Duration) = (4_096, std::time::Duration::from_secs(10));
/// Longest path to which somebody returns after a login.
const BACK_BYTES_MAX: usize = 1_024;
/// What is escaped in names and groups, beside all that is not ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b',').add(b'%');

/// What a visitor shows.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum KnockV1 {
    /// The cookie of an earlier login.
    Pass(String),
    /// Nothing yet: the origin of the domain, and the path that is wanted.
    Begin(String, String),
    /// The cookie of a login under way, and the state and the code from the provider.
    Return([String; 3]),
    /// The API token of a member.
    Token(String),
}

/// Somebody who may pass.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct VisitorV1 {
    /// For people.
    pub name: String,
    /// Never changes, and is nobody else's.
    pub id: String,
    /// A verified address.
    pub email: Option<String>,
    /// The groups at the provider.
    pub groups: Vec<String>,
    /// The role in the tenant.
    pub role: String,
}

/// The answer to a knock.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum VerdictV1 {
    /// The pass is good.
    Enter(VisitorV1),
    /// A new pass, and the path to go on to.
    Pass(String, String),
    /// The address of the provider, and the cookie of this login.
    Provider(String, String),
    /// There is no provider.
    Form,
    /// No.
    Refused,
    /// Nobody can decide now.
    Away,
}

fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    headers
        .get_all(COOKIE)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b';'))
        .map(<[u8]>::trim_ascii)
}

fn value_of<'a>(cookie: &'a [u8], name: &str) -> Option<&'a [u8]> {
    cookie.strip_prefix(name.as_bytes())?.strip_prefix(b"=")
}

fn cookie(headers: &HeaderMap, name: &str) -> Option<String> {
    cookies(headers).find_map(|cookie| String::from_utf8(value_of(cookie, name)?.to_vec()).ok())
}

/// The pass that a request shows, unless it is for a page of the door itself.
pub(crate) fn pass_in(request: &Request<Incoming>) -> Option<String> {
    cookie(request.headers(), COOKIES[0]).filter(|_| !request.uri().path().starts_with(OWN))
}

/// Tells the machine who asks, and keeps the door's cookies from it. Call it after the client's own claims were removed.
pub(crate) fn introduce(headers: &mut HeaderMap, visitor: &VisitorV1) {
    let others: Vec<&[u8]> =
        cookies(headers).filter(|it| COOKIES.iter().all(|name| value_of(it, name).is_none())).collect();
    let others = HeaderValue::from_bytes(&others.join(&b"; "[..])).ok().filter(|others| !others.is_empty());
    headers.remove(COOKIE);
    headers.extend(others.map(|others| (COOKIE, others)));
    let escaped = |text: &String| utf8_percent_encode(text, ESCAPED).to_string();
    for (name, value) in [
        ("x-forwarded-user", escaped(&visitor.name)),
        ("x-forwarded-user-id", escaped(&visitor.id)),
        ("x-forwarded-email", visitor.email.as_ref().map(escaped).unwrap_or_default()),
        ("x-forwarded-groups", visitor.groups.iter().map(escaped).collect::<Vec<_>>().join(",")),
        ("x-forwarded-role", escaped(&visitor.role)),
    ] {
        if let Some(value) = HeaderValue::from_str(&value).ok().filter(|value| !value.is_empty()) {
            headers.insert(name, value);
        }
    }
}

fn field(form: &[u8], name: &str) -> Option<String> {
    form_urlencoded::parse(form).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

/// The path to return to: one of this domain, whatever a link has said.
fn back_in(query: &str) -> String {
    let is_here = |path: &String| {
        let is_plain =
            path.len() <= BACK_BYTES_MAX && path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
        is_plain && path.starts_with('/') && !path.starts_with("//") && !path.starts_with(OWN)
    };
    field(query.as_bytes(), "back").filter(is_here).unwrap_or_else(|| "/".to_owned())
}

fn with_cookie(mut response: Response<Reply>, origin: &str, which: usize, value: &str) -> Response<Reply> {
    let (secure, age) = (
        if origin.starts_with("https:") { "; Secure" } else { "" },
        if value.is_empty() { 0 } else { LIFETIMES[which] },
    );
    let text = format!("{}={value}; Path=/; Max-Age={age}; HttpOnly; SameSite=Lax{secure}", COOKIES[which]);
    response.headers_mut().extend(HeaderValue::from_str(&text).ok().map(|value| (SET_COOKIE, value)));
    response
}

/// The page that asks for a member's token. `note` is text of the door's own.
fn form(status: StatusCode, note: &str, back: &str) -> Response<Reply> {
    let back: String = form_urlencoded::byte_serialize(back.as_bytes()).collect();
    let page = format!(
        "<!doctype html><html lang=en><meta name=viewport content='width=device-width'><title>Log in</title>\
         <main style='font:16px system-ui;max-width:24em;margin:20vh auto'><h1>Log in</h1><p>{note}</p>\
         <form method=post action='{OWN}login?back={back}'><p><label>Your token as a member \
         <input name=token type=password autocomplete=off required></label> <button>Log in</button></form></main>"
    );
    let mut response = pages::text(status, page);
    let policy = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'";
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    response
}

/// The answer to a request without a good pass, or for a page of the door itself.
pub(crate) async fn answer<F: Future<Output = VerdictV1>>(
    origin: &str,
    request: Request<Incoming>,
    knock: impl FnOnce(KnockV1) -> F,
) -> Response<Reply> {
    let (parts, body) = request.into_parts();
    let query = parts.uri.query().unwrap_or_default();
    let (back, asked) = (back_in(query), |name| field(query.as_bytes(), name).unwrap_or_default());
    let is_browser = parts
        .headers
        .get(ACCEPT)
        .and_then(|kinds| kinds.to_str().ok())
        .is_some_and(|kinds| kinds.contains("text/html"));
    // A proxy before the door may have ended TLS without saying so.
    let is_own = |named: &HeaderValue| {
        named.to_str().is_ok_and(|it| it.split_once("://").map(|it| it.1) == origin.split_once("://").map(|it| it.1))
    };
    let verdict = match (&parts.method, parts.uri.path().strip_prefix(OWN)) {
        (&Method::GET, Some("login")) if query.starts_with("token") => VerdictV1::Form,
        (&Method::GET, Some("login")) => knock(KnockV1::Begin(origin.to_owned(), back.clone())).await,
        (&Method::GET, Some("callback")) => {
            knock(KnockV1::Return([
                cookie(&parts.headers, COOKIES[1]).unwrap_or_default(),
                asked("state"),
                asked("code"),
            ]))
            .await
        }
        (&Method::POST, Some("login")) if parts.headers.get(ORIGIN).is_none_or(is_own) => {
            let sent = tokio::time::timeout(FORM_MAX.1, Limited::new(body, FORM_MAX.0).collect()).await;
            let token = sent.ok().and_then(Result::ok).and_then(|sent| field(&sent.to_bytes(), "token"));
            match knock(KnockV1::Token(token.unwrap_or_default().trim().to_owned())).await {
                VerdictV1::Pass(pass, _) => VerdictV1::Pass(pass, back.clone()),
                other => other,
            }
        }
        (_, Some("logout")) => return with_cookie(pages::text(StatusCode::OK, "You are logged out.\n"), origin, 0, ""),
        (&Method::GET, None) if is_browser => {
            let wanted = parts.uri.path_and_query().map_or("/", |wanted| wanted.as_str());
            return pages::see_other(&format!(
                "{OWN}login?back={}",
                form_urlencoded::byte_serialize(wanted.as_bytes()).collect::<String>()
            ));
        }
        _ => {
            drop(crate::body::Upload::new(&parts, body));
            return pages::page(StatusCode::UNAUTHORIZED);
        }
    };
    match verdict {
        VerdictV1::Pass(pass, back) => with_cookie(pages::see_other(&back), origin, 0, &pass),
        VerdictV1::Provider(address, begun) => with_cookie(pages::see_other(&address), origin, 1, &begun),
        VerdictV1::Form => form(StatusCode::OK, "This is for members.", &back),
        VerdictV1::Away => {
            form(StatusCode::SERVICE_UNAVAILABLE, "The login does not answer now. Try again in a moment.", &back)
        }
        VerdictV1::Refused | VerdictV1::Enter(_) => {
            form(StatusCode::FORBIDDEN, "This login does not let you in here.", &back)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_leads_back_to_its_own_domain_alone() {
        assert_eq!(back_in("back=%2Fcart%3Fid%3D7"), "/cart?id=7");
        for away in
            ["//eve.example", "/%5Ceve.example", "https://eve.example", "/%09/eve.example", "/.smartnode/logout", ""]
        {
            assert_eq!(back_in(&format!("back={away}")), "/", "{away}");
        }
    }

    #[test]
    fn a_machine_is_told_who_asks_and_gets_no_pass() {
        let mut headers = HeaderMap::from_iter([(
            COOKIE,
            "a=1; smartnode-pass=x;smartnode-login=y; smartnode-passport=2".parse().unwrap(),
        )]);
        let groups = vec!["ops,admin".into(), "Büro".into()];
        introduce(&mut headers, &VisitorV1 { name: "anna\r\nx: y".into(), groups, ..VisitorV1::default() });
        let told = ["cookie", "x-forwarded-user", "x-forwarded-groups"].map(|name| headers[name].to_str().unwrap());
        assert_eq!(told, ["a=1; smartnode-passport=2", "anna%0D%0Ax: y", "ops%2Cadmin,B%C3%BCro"]);
    }
}
