//! Cookies, pages and headers for login-protected domains. [`Upstreams::auth_check`](crate::Upstreams::auth_check)
//! decides who gets access.

mod cookies;
pub(crate) mod exceptions;

use http_body_util::{BodyExt, Limited};
use hyper::header::{ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderMap, HeaderValue, ORIGIN};
use hyper::{Method, Request, Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use rkyv::{Archive, Deserialize, Serialize};
use url::form_urlencoded;

use self::cookies::{CookieKind, Cookies};
pub use self::cookies::{PENDING_SECONDS, SESSION_SECONDS, VERSION_PREFIX};
use crate::body::{ClientBody, ResponseBody};
use crate::pages;

/// On a login-protected domain, the ingress itself serves the paths under this prefix.
pub(crate) const AUTH_PREFIX: &str = "/.smartnode/";
/// The path to which the identity provider redirects after a login.
pub const CALLBACK_PATH: &str = "/.smartnode/callback";
/// A test cookie that proves that the browser stores cookies. Without this check, a restarted login could redirect
/// forever.
const PROBE_COOKIE: CookieKind = CookieKind::Pending("probe");
/// Maximum length of a message on the login page.
const NOTE_CHARS_MAX: usize = 1_500;
/// Size limit and timeout for the token form.
const FORM_LIMITS: (usize, std::time::Duration) = (4_096, std::time::Duration::from_secs(10));
/// Maximum length of the path to return to after a login.
const RETURN_PATH_BYTES_MAX: usize = 2_048;
/// Characters escaped in names and groups, in addition to non-ASCII ones.
const ESCAPED: &AsciiSet = &CONTROLS.add(b',').add(b'%');

/// The credentials or login step that a client presents.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum AuthCheckV1 {
    /// A session cookie from an earlier login.
    Session(String),
    /// Starts a login: the domain's origin and the requested path.
    Begin(String, String),
    /// Completes a login: `[pending login cookie, OAuth state, authorization code]`.
    Callback([String; 3]),
    /// The API token of a member.
    Token(String),
    /// A member's API token that authenticates one request, without a session.
    Bearer(String),
}

/// An authenticated user.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct IdentityV1 {
    /// Display name.
    pub name: String,
    /// A stable, unique user ID.
    pub id: String,
    /// A verified email address.
    pub email: Option<String>,
    /// The user's groups at the identity provider.
    pub groups: Vec<String>,
    /// The role in the tenant.
    pub role: String,
}

/// The result of an authentication check.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum AuthVerdictV1 {
    /// The session is valid.
    Allow(IdentityV1),
    /// A new session cookie and the path to redirect to.
    NewSession(String, String),
    /// The provider URL to redirect to, and the pending login's cookie.
    Provider(String, String),
    /// No provider is configured: show the token form.
    Form,
    Refused,
    /// No node is available to check the credentials.
    Unavailable,
    /// A failed login: the reason to show, and the path that the user originally requested.
    Denied(String, String),
}

/// The request's session cookie. `None` for the ingress's own login pages.
pub(crate) fn session_cookie(request: &Request<ClientBody>, scheme: &str) -> Option<String> {
    let cookies = Cookies { request: request.headers(), is_https: scheme == "https" };
    cookies.get(CookieKind::Session).filter(|_| !request.uri().path().starts_with(AUTH_PREFIX))
}

/// Adds the identity headers and strips the login cookies. Call it after removing the client's own identity headers.
pub(crate) fn set_identity(headers: &mut HeaderMap, identity: &IdentityV1) {
    cookies::strip(headers);
    let escaped = |text: &String| utf8_percent_encode(text, ESCAPED).to_string();
    for (name, value) in [
        ("x-forwarded-user", escaped(&identity.name)),
        ("x-forwarded-user-id", escaped(&identity.id)),
        ("x-forwarded-email", identity.email.as_ref().map(escaped).unwrap_or_default()),
        ("x-forwarded-groups", identity.groups.iter().map(escaped).collect::<Vec<_>>().join(",")),
        ("x-forwarded-role", escaped(&identity.role)),
    ] {
        if let Some(value) = HeaderValue::from_str(&value).ok().filter(|value| !value.is_empty()) {
            headers.insert(name, value);
        }
    }
}

fn form_field(form: &[u8], name: &str) -> Option<String> {
    form_urlencoded::parse(form).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

/// The path to return to after a login. Always on this domain, to prevent open redirects.
fn return_path(query: &str) -> String {
    let is_local = |path: &String| {
        let is_plain =
            path.len() <= RETURN_PATH_BYTES_MAX && path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
        is_plain && path.starts_with('/') && !path.starts_with("//") && !path.starts_with(AUTH_PREFIX)
    };
    form_field(query.as_bytes(), "back").filter(is_local).unwrap_or_else(|| "/".to_owned())
}

/// The login page, with a message and a form for a member's token.
fn login_page(status: StatusCode, note: &str, return_to: &str) -> Response<ResponseBody> {
    let return_to: String = form_urlencoded::byte_serialize(return_to.as_bytes()).collect();
    let note = note.chars().take(NOTE_CHARS_MAX).collect::<String>().replace('&', "&amp;").replace('<', "&lt;");
    let retry = if status.is_success() {
        String::new()
    } else {
        format!("<p><a href='{AUTH_PREFIX}login?back={return_to}'>Start a new login</a>")
    };
    let page = format!(
        "<!doctype html><html lang=en><meta name=viewport content='width=device-width'><title>Log in</title>\
         <main style='font:16px system-ui;max-width:24em;margin:20vh auto'><h1>Log in</h1><p>{note}</p>{retry}\
         <form method=post action='{AUTH_PREFIX}login?back={return_to}'><p><label>Member token \
         <input name=token type=password autocomplete=off required></label> <button>Log in</button></form></main>"
    );
    let mut response = pages::text(status, page);
    let policy = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'";
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    response
}

fn verdict_response(verdict: AuthVerdictV1, cookies: &Cookies, return_to: &str) -> Response<ResponseBody> {
    let redirect = |location: &str, kind: CookieKind, value: &str| {
        let mut response = pages::see_other(location);
        cookies.set(response.headers_mut(), kind, value);
        response
    };
    match verdict {
        AuthVerdictV1::NewSession(cookie, return_to) => redirect(&return_to, CookieKind::Session, &cookie),
        AuthVerdictV1::Provider(url, pending) => {
            let state = url.split_once('?').and_then(|(_, query)| form_field(query.as_bytes(), "state"));
            redirect(&url, CookieKind::Pending(&state.unwrap_or_default()), &pending)
        }
        AuthVerdictV1::Form => login_page(StatusCode::OK, "This site requires a login.", return_to),
        AuthVerdictV1::Unavailable => {
            login_page(StatusCode::SERVICE_UNAVAILABLE, "Login is unavailable. Try again in a moment.", return_to)
        }
        AuthVerdictV1::Denied(reason, return_to) => {
            login_page(StatusCode::FORBIDDEN, &format!("Login failed: {reason}."), &return_to)
        }
        AuthVerdictV1::Refused | AuthVerdictV1::Allow(_) => login_page(
            StatusCode::FORBIDDEN,
            "Login failed: your credentials have expired or do not grant access to this site.",
            return_to,
        ),
    }
}

/// Handles the redirect from the provider.
async fn handle_callback<F: Future<Output = AuthVerdictV1>>(
    cookies: &Cookies<'_>,
    query: &str,
    check: impl Fn(AuthCheckV1) -> F,
) -> Response<ResponseBody> {
    let parameter = |name| form_field(query.as_bytes(), name);
    let state = parameter("state").unwrap_or_default();
    let Some(pending) = cookies.get(CookieKind::Pending(&state)) else {
        let mut response = pages::see_other(&format!("{AUTH_PREFIX}restart"));
        cookies.set(response.headers_mut(), PROBE_COOKIE, VERSION_PREFIX);
        return response;
    };
    let mut verdict =
        check(AuthCheckV1::Callback([pending, state.clone(), parameter("code").unwrap_or_default()])).await;
    if let (AuthVerdictV1::Denied(reason, _), Some(error)) = (&mut verdict, parameter("error")) {
        let description = parameter("error_description").map(|text| format!(": {text}")).unwrap_or_default();
        *reason = format!("the identity provider returned the error {error}{description}");
    }
    let is_finished = matches!(verdict, AuthVerdictV1::NewSession(..) | AuthVerdictV1::Denied(..));
    // Another tab may have logged in meanwhile.
    let session = cookies.get(CookieKind::Session).filter(|_| !matches!(verdict, AuthVerdictV1::NewSession(..)));
    let has_session = match session {
        Some(cookie) => matches!(check(AuthCheckV1::Session(cookie)).await, AuthVerdictV1::Allow(_)),
        None => false,
    };
    let mut response = match verdict {
        AuthVerdictV1::Denied(_, return_to) if has_session => pages::see_other(&return_to),
        _ if has_session => pages::see_other("/"),
        verdict => verdict_response(verdict, cookies, "/"),
    };
    if is_finished {
        cookies.remove(response.headers_mut(), CookieKind::Pending(&state));
    }
    response
}

/// Sends a browser to the login, after which it returns to `path`.
fn redirect_to_login(path: &str) -> Response<ResponseBody> {
    let path = path.replace('\\', "%5C");
    if path.len() > RETURN_PATH_BYTES_MAX {
        let bytes = path.len();
        let note = format!(
            "This URL is too long to return to after login ({bytes} bytes, limit {RETURN_PATH_BYTES_MAX}). Log in, then \
             open it again."
        );
        return login_page(StatusCode::UNAUTHORIZED, &note, "/");
    }
    pages::see_other(&format!(
        "{AUTH_PREFIX}login?back={}",
        form_urlencoded::byte_serialize(path.as_bytes()).collect::<String>()
    ))
}

/// Handles a request that has no valid session or targets a login page.
pub(crate) async fn handle<F: Future<Output = AuthVerdictV1>>(
    origin: &str,
    request: Request<ClientBody>,
    check: impl Fn(AuthCheckV1) -> F,
) -> Response<ResponseBody> {
    let (parts, body) = request.into_parts();
    let query = parts.uri.query().unwrap_or_default();
    let (return_to, cookies) =
        (return_path(query), Cookies { request: &parts.headers, is_https: origin.starts_with("https:") });
    let is_browser = parts
        .headers
        .get(ACCEPT)
        .and_then(|kinds| kinds.to_str().ok())
        .is_some_and(|kinds| kinds.contains("text/html"));
    // Compare origins without their scheme, since a proxy in front of the ingress may have terminated TLS without
    // reporting it.
    let is_same_origin = |value: &HeaderValue| {
        value.to_str().is_ok_and(|it| it.split_once("://").map(|it| it.1) == origin.split_once("://").map(|it| it.1))
    };
    let verdict = match (&parts.method, parts.uri.path().strip_prefix(AUTH_PREFIX)) {
        (&Method::GET, Some("login")) if query.starts_with("token") => AuthVerdictV1::Form,
        (&Method::GET, Some("login")) => check(AuthCheckV1::Begin(origin.to_owned(), return_to.clone())).await,
        (&Method::GET, Some("callback")) => return handle_callback(&cookies, query, check).await,
        (&Method::GET, Some("restart")) if cookies.get(PROBE_COOKIE).is_some() => return pages::see_other("/"),
        (&Method::GET, Some("restart")) => {
            return login_page(StatusCode::BAD_REQUEST, "Allow cookies for this site to log in.", "/");
        }
        (&Method::POST, Some("login")) if parts.headers.get(ORIGIN).is_none_or(is_same_origin) => {
            let sent = tokio::time::timeout(FORM_LIMITS.1, Limited::new(body, FORM_LIMITS.0).collect()).await;
            let token = sent.ok().and_then(Result::ok).and_then(|sent| form_field(&sent.to_bytes(), "token"));
            match check(AuthCheckV1::Token(token.unwrap_or_default().trim().to_owned())).await {
                AuthVerdictV1::NewSession(cookie, _) => AuthVerdictV1::NewSession(cookie, return_to.clone()),
                other => other,
            }
        }
        (_, Some("logout")) => {
            let mut response = pages::text(StatusCode::OK, "You are logged out.\n");
            cookies.remove(response.headers_mut(), CookieKind::Session);
            return response;
        }
        (&Method::GET, None) if is_browser => {
            return redirect_to_login(parts.uri.path_and_query().map_or("/", |path| path.as_str()));
        }
        _ => {
            drop(crate::body::RequestBody::new(&parts, body));
            return pages::error_page(StatusCode::UNAUTHORIZED);
        }
    };
    verdict_response(verdict, &cookies, &return_to)
}

#[cfg(test)]
mod tests {
    use hyper::header::COOKIE;

    use super::*;

    #[test]
    fn return_path_stays_on_the_same_domain() {
        assert_eq!(return_path("back=%2Fcart%3Fid%3D7"), "/cart?id=7");
        for invalid in
            ["//eve.example", "/%5Ceve.example", "https://eve.example", "/%09/eve.example", "/.smartnode/logout", ""]
        {
            assert_eq!(return_path(&format!("back={invalid}")), "/", "{invalid}");
        }
    }

    #[test]
    fn machine_receives_identity_but_no_session_cookie() {
        let mut headers = HeaderMap::from_iter([(
            COOKIE,
            "a=1; smartnode-pass=x;smartnode-login=y; smartnode-passport=2".parse().unwrap(),
        )]);
        let groups = vec!["ops,admin".into(), "Büro".into()];
        set_identity(&mut headers, &IdentityV1 { name: "anna\r\nx: y".into(), groups, ..IdentityV1::default() });
        let values = ["cookie", "x-forwarded-user", "x-forwarded-groups"].map(|name| headers[name].to_str().unwrap());
        assert_eq!(values, ["a=1; smartnode-passport=2", "anna%0D%0Ax: y", "ops%2Cadmin,B%C3%BCro"]);
    }
}
