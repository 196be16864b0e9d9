//! Starts and ends browser sessions.

use axum::Extension;
use axum::http::header::{CACHE_CONTROL, ORIGIN, SET_COOKIE};
use axum::http::{HeaderMap, HeaderName, StatusCode};

use crate::backend::{Caller, Read, Result, Rights};
use crate::failure::Failure;
use crate::limits::{SESSION_CODE_TTL, SESSION_TTL};
use crate::ops;
use crate::respond::{ApiResult, Json};
use crate::route::{Route, bind};
use crate::sessions::Credential;
use crate::shared::ApiState;
use crate::types::{NewSession, SessionCode};

pub(crate) fn routes() -> Vec<Route> {
    vec![bind(ops::CreateSessionCode, create_code), bind(ops::BeginSession, begin), bind(ops::EndSession, end)]
}

/// Workers do not serve the console: root on a worker could modify the page and impersonate anyone who logs in.
pub(crate) fn no_console_on_worker() -> Failure {
    Failure::denied("the console is not available on workers")
        .hint("run `smartnode ui` on a voter, or on your own computer after `smartnode context login`")
}

/// Checks that the caller may start a session, and returns the key under which its sessions are counted.
fn session_holder_key(api: &ApiState, caller: &Caller) -> Result<String> {
    if api.hooks.auth.root_caller().rights != Rights::Operator {
        return Err(no_console_on_worker());
    }
    match caller.session {
        // A session must not create another one, or it could be extended indefinitely.
        Some(_) => {
            Err(Failure::denied("a console login session cannot create another session")
                .hint("authenticate with a token"))
        }
        None => Ok(api.slot_key(caller)),
    }
}

async fn create_code(
    api: ApiState,
    read: Read,
    Extension(credential): Extension<Credential>,
) -> ApiResult<Json<SessionCode>> {
    let address = api.tcp_url.clone().filter(|_| read.caller.client_ip.is_none());
    let code = api.sessions.create_code(credential, session_holder_key(&api, &read.caller)?);
    Ok(Json(SessionCode { code, ttl_ms: SESSION_CODE_TTL.as_millis() as u64, address }))
}

async fn begin(
    api: ApiState,
    read: Read,
    Extension(credential): Extension<Credential>,
    headers: HeaderMap,
) -> ApiResult<([(HeaderName, String); 2], Json<NewSession>)> {
    // Take the scheme from `Origin` rather than from this connection, since a proxy may have terminated TLS.
    let is_https = headers.get(ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https:"));
    let (key, cookie) = api.sessions.begin(credential, session_holder_key(&api, &read.caller)?, is_https);
    let session = NewSession { key, ttl_ms: SESSION_TTL.as_millis() as u64 };
    Ok(([(SET_COOKIE, cookie), (CACHE_CONTROL, "no-store".to_owned())], Json(session)))
}

async fn end(api: ApiState, read: Read) -> ([(HeaderName, String); 1], StatusCode) {
    ([(SET_COOKIE, api.sessions.end(read.caller.session))], StatusCode::NO_CONTENT)
}
