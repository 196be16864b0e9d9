//! OpenID Connect logins, and login-protected domains.

use axum::http::header::ORIGIN;
use axum::http::{HeaderMap, StatusCode};
use fabric::model::Domain;

use super::{ApiState, ResourcePath};
use crate::backend::{Read, Result, Write};
use crate::extract::{JsonBody, PathParams};
use crate::failure::Failure;
use crate::ops;
use crate::respond::{ApiResult, Json};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{
    BeginLogin, FinishLogin, LOOPBACK_REDIRECT, LoginMethods, LoginResult, PendingLogin, SetIngressLogin, Sso,
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::GetLoginMethods, methods),
        bind(ops::BeginLogin, begin),
        bind(ops::FinishLogin, finish),
        bind(ops::GetSso, get_sso),
        bind(ops::SetSso, set_sso),
        bind(ops::DeleteSso, delete_sso),
        bind(ops::SetIngressLogin, set_ingress_login),
    ]
}

/// Allows redirects only to the CLI's loopback listener and to the request's `Origin`, which `Gate` has verified to be
/// this admin port. Otherwise a tenant could read an authorization code sent to one of its domains and exchange it for
/// an API token.
fn check_redirect_uri(headers: &HeaderMap, redirect_uri: Option<&String>) -> Result<()> {
    let Some(uri) = redirect_uri.filter(|uri| *uri != LOOPBACK_REDIRECT) else { return Ok(()) };
    let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
    match origin.and_then(|origin| uri.strip_prefix(origin)) {
        Some(path) if path.starts_with('/') && !path.contains("/.smartnode/") => Ok(()),
        _ => Err(Failure::invalid(
            "redirect_uri",
            uri,
            format!("a page at the request's Origin, or {LOOPBACK_REDIRECT}"),
        )),
    }
}

async fn methods(shared: ApiState) -> Json<LoginMethods> {
    Json(LoginMethods { sso: shared.backends.login.has_sso() })
}

async fn begin(
    shared: ApiState,
    headers: HeaderMap,
    JsonBody(request): JsonBody<BeginLogin>,
) -> ApiResult<Json<PendingLogin>> {
    check_redirect_uri(&headers, request.redirect_uri.as_ref())?;
    Ok(Json(shared.backends.login.begin_login(request).await?))
}

async fn finish(
    shared: ApiState,
    headers: HeaderMap,
    JsonBody(request): JsonBody<FinishLogin>,
) -> ApiResult<Json<LoginResult>> {
    check_redirect_uri(&headers, request.redirect_uri.as_ref())?;
    Ok(Json(shared.backends.login.finish_login(request).await?))
}

async fn get_sso(shared: ApiState, read: Read) -> ApiResult<Json<Sso>> {
    rights::require_operator(&read.caller)?;
    Ok(Json(shared.backends.login.sso(&read).await?))
}

async fn set_sso(shared: ApiState, write: Write, JsonBody(sso): JsonBody<Sso>) -> ApiResult<StatusCode> {
    rights::require_operator(&write.caller)?;
    Ok(shared.backends.login.set_sso(&write, Some(sso)).await.map(|()| StatusCode::NO_CONTENT)?)
}

async fn delete_sso(shared: ApiState, write: Write) -> ApiResult<StatusCode> {
    rights::require_operator(&write.caller)?;
    Ok(shared.backends.login.set_sso(&write, None).await.map(|()| StatusCode::NO_CONTENT)?)
}

async fn set_ingress_login(
    shared: ApiState,
    write: Write,
    PathParams((tenant, domain)): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<SetIngressLogin>,
) -> ApiResult<Json<SetIngressLogin>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    let parsed = Domain::parse(&domain).filter(|it| it.path.is_empty() && it.port.is_none() && it.options.is_empty());
    let parsed = parsed.ok_or_else(|| Failure::invalid("domain", &domain, "a single host name without a path"))?;
    shared.backends.login.set_ingress_login(&write, &tenant, &parsed.host, request.login).await?;
    Ok(Json(request))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_uri_must_be_this_origin_or_cli_loopback() {
        let headers = HeaderMap::from_iter([(ORIGIN, "https://cluster.example".parse().unwrap())]);
        let allows = |headers: &HeaderMap, uri: &str| check_redirect_uri(headers, Some(&uri.to_owned())).is_ok();
        assert!(allows(&headers, "https://cluster.example/") && !allows(&HeaderMap::new(), "https://cluster.example/"));
        assert!(allows(&HeaderMap::new(), LOOPBACK_REDIRECT));
        for other in [
            "http://127.0.0.1:8080/callback",
            "https://shop.example/",
            "https://cluster.example.eve.example/",
            "https://cluster.example/.smartnode/callback",
        ] {
            assert!(!allows(&headers, other), "{other}");
        }
    }
}
