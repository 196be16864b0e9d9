//! The login before a domain: cookies, pages and headers. Who may pass is decided behind [`Ways::knock`](crate::Ways::knock).

mod cookies;

use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderMap, HeaderValue, ORIGIN};
use hyper::{Method, Request, Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use rkyv::{Archive, Deserialize, Serialize};
use url::form_urlencoded;

use self::cookies::{Cookies, Kind};
pub use self::cookies::{PENDING_SECONDS, SESSION_SECONDS, VERSION_PREFIX};
use crate::body::Reply;
use crate::pages;

/// Paths below this one are the door's own, at a domain with a login.
pub(crate) const OWN: &str = "/.smartnode/";
/// The path to which a provider sends browsers back.
pub const CALLBACK: &str = "/.smartnode/callback";
/// Shows that the browser stores cookies. Restarting a login would otherwise redirect forever.
const PROBE: Kind = Kind::Pending("probe");
/// Most characters of a message on the login page.
const NOTE_CHARS_MAX: usize = 1_500;
/// Longest form with a token, and the time for it.
const FORM_MAX: (usize, std::time::Duration) = (4_096, std::time::Duration::from_secs(10));
/// Longest path to which somebody returns after a login.
const BACK_BYTES_MAX: usize = 2_048;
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
    /// A failed login: the reason for the user, and the path at which it started. Sent from feature level 5 on.
    Denied(String, String),
}

/// The pass that a request shows, unless it is for a page of the door itself.
pub(crate) fn pass_in(request: &Request<Incoming>, scheme: &str) -> Option<String> {
    let cookies = Cookies { request: request.headers(), is_https: scheme == "https" };
    cookies.get(Kind::Session).filter(|_| !request.uri().path().starts_with(OWN))
}

/// Tells the machine who asks, and keeps the door's cookies from it. Call it after the client's own claims were removed.
pub(crate) fn introduce(headers: &mut HeaderMap, visitor: &VisitorV1) {
    cookies::strip(headers);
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

/// The login page, with a message and a form for a member's token.
fn form(status: StatusCode, note: &str, back: &str) -> Response<Reply> {
    let back: String = form_urlencoded::byte_serialize(back.as_bytes()).collect();
    let note = note.chars().take(NOTE_CHARS_MAX).collect::<String>().replace('&', "&amp;").replace('<', "&lt;");
    let retry = if status.is_success() {
        String::new()
    } else {
        format!("<p><a href='{OWN}login?back={back}'>Start a new login</a>")
    };
    let page = format!(
        "<!doctype html><html lang=en><meta name=viewport content='width=device-width'><title>Log in</title>\
         <main style='font:16px system-ui;max-width:24em;margin:20vh auto'><h1>Log in</h1><p>{note}</p>{retry}\
         <form method=post action='{OWN}login?back={back}'><p><label>Your token as a member \
         <input name=token type=password autocomplete=off required></label> <button>Log in</button></form></main>"
    );
    let mut response = pages::text(status, page);
    let policy = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'";
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    response
}

fn respond(verdict: VerdictV1, cookies: &Cookies, back: &str) -> Response<Reply> {
    let redirect = |location: &str, kind: Kind, value: &str| {
        let mut response = pages::see_other(location);
        cookies.set(response.headers_mut(), kind, value);
        response
    };
    match verdict {
        VerdictV1::Pass(pass, back) => redirect(&back, Kind::Session, &pass),
        VerdictV1::Provider(url, pending) => {
            let state = url.split_once('?').and_then(|(_, query)| field(query.as_bytes(), "state"));
            redirect(&url, Kind::Pending(&state.unwrap_or_default()), &pending)
        }
        VerdictV1::Form => form(StatusCode::OK, "This is for members.", back),
        VerdictV1::Away => form(StatusCode::SERVICE_UNAVAILABLE, "Login is unavailable. Try again in a moment.", back),
        VerdictV1::Denied(reason, back) => form(StatusCode::FORBIDDEN, &format!("Login refused: {reason}."), &back),
        VerdictV1::Refused | VerdictV1::Enter(_) => {
            form(StatusCode::FORBIDDEN, "Login refused: it has expired or gives no access to this site.", back)
        }
    }
}

/// Handles the redirect from the provider.
async fn callback<F: Future<Output = VerdictV1>>(
    cookies: &Cookies<'_>,
    query: &str,
    check: impl Fn(KnockV1) -> F,
) -> Response<Reply> {
    let parameter = |name| field(query.as_bytes(), name);
    let state = parameter("state").unwrap_or_default();
    let Some(pending) = cookies.get(Kind::Pending(&state)) else {
        let mut response = pages::see_other(&format!("{OWN}restart"));
        cookies.set(response.headers_mut(), PROBE, VERSION_PREFIX);
        return response;
    };
    let mut verdict = check(KnockV1::Return([pending, state.clone(), parameter("code").unwrap_or_default()])).await;
    if let (VerdictV1::Denied(reason, _), Some(error)) = (&mut verdict, parameter("error")) {
        let description = parameter("error_description").map(|text| format!(": {text}")).unwrap_or_default();
        *reason = format!("the provider returned {error}{description}");
    }
    let is_finished = matches!(verdict, VerdictV1::Pass(..) | VerdictV1::Denied(..));
    // Another tab may have logged in meanwhile.
    let session = cookies.get(Kind::Session).filter(|_| !matches!(verdict, VerdictV1::Pass(..)));
    let has_session = match session {
        Some(pass) => matches!(check(KnockV1::Pass(pass)).await, VerdictV1::Enter(_)),
        None => false,
    };
    let mut response = match verdict {
        VerdictV1::Denied(_, back) if has_session => pages::see_other(&back),
        _ if has_session => pages::see_other("/"),
        verdict => respond(verdict, cookies, "/"),
    };
    if is_finished {
        cookies.remove(response.headers_mut(), Kind::Pending(&state));
    }
    response
}

/// Sends a browser to the login, after which it returns to `path`.
fn start(path: &str) -> Response<Reply> {
    let path = path.replace('\\', "%5C");
    if path.len() > BACK_BYTES_MAX {
        let bytes = path.len();
        let note = format!(
            "This address is too long to restore after a login ({bytes} bytes, limit {BACK_BYTES_MAX}). \
             Log in, then open it again."
        );
        return form(StatusCode::UNAUTHORIZED, &note, "/");
    }
    pages::see_other(&format!(
        "{OWN}login?back={}",
        form_urlencoded::byte_serialize(path.as_bytes()).collect::<String>()
    ))
}

/// The answer to a request without a good pass, or for a page of the door itself.
pub(crate) async fn answer<F: Future<Output = VerdictV1>>(
    origin: &str,
    request: Request<Incoming>,
    knock: impl Fn(KnockV1) -> F,
) -> Response<Reply> {
    let (parts, body) = request.into_parts();
    let query = parts.uri.query().unwrap_or_default();
    let (back, cookies) = (back_in(query), Cookies { request: &parts.headers, is_https: origin.starts_with("https:") });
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
        (&Method::GET, Some("callback")) => return callback(&cookies, query, knock).await,
        (&Method::GET, Some("restart")) if cookies.get(PROBE).is_some() => return pages::see_other("/"),
        (&Method::GET, Some("restart")) => {
            return form(StatusCode::BAD_REQUEST, "Allow cookies for this site to log in.", "/");
        }
        (&Method::POST, Some("login")) if parts.headers.get(ORIGIN).is_none_or(is_own) => {
            let sent = tokio::time::timeout(FORM_MAX.1, Limited::new(body, FORM_MAX.0).collect()).await;
            let token = sent.ok().and_then(Result::ok).and_then(|sent| field(&sent.to_bytes(), "token"));
            match knock(KnockV1::Token(token.unwrap_or_default().trim().to_owned())).await {
                VerdictV1::Pass(pass, _) => VerdictV1::Pass(pass, back.clone()),
                other => other,
            }
        }
        (_, Some("logout")) => {
            let mut response = pages::text(StatusCode::OK, "You are logged out.\n");
            cookies.remove(response.headers_mut(), Kind::Session);
            return response;
        }
        (&Method::GET, None) if is_browser => {
            return start(parts.uri.path_and_query().map_or("/", |path| path.as_str()));
        }
        _ => {
            drop(crate::body::Upload::new(&parts, body));
            return pages::page(StatusCode::UNAUTHORIZED);
        }
    };
    respond(verdict, &cookies, &back)
}

#[cfg(test)]
mod tests {
    use hyper::header::COOKIE;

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
