//! The HTTP side of the cluster's image registry, which follows the OCI Distribution Specification 1.1.
//!
//! Connections come only from an ingress, which has terminated TLS and set the forwarding headers. The password of Basic
//! authentication is an API token, with the roles and request limits of the admin port.

mod endpoint;
mod reply;

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Body;
use axum::http::header::{AUTHORIZATION, CONNECTION};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fabric::Code;
use futures_util::StreamExt;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};

pub use self::endpoint::{Action, Repository, Version};
pub use self::reply::{RegistryError, Reply};
use crate::backend::{Caller, Duplex};
use crate::denials::RequestTrace;
use crate::failure::Failure;
use crate::gate::{Gate, Transport, too_many_requests};
use crate::limits::{API_HEAD_BYTES_MAX, API_HEAD_TIMEOUT};
use crate::rights::roles::check_permission;
use crate::shared::access_revoked;

/// How long the body of a refused request is discarded. Closing the connection at once could lose the response.
const LINGER: Duration = Duration::from_secs(5);
/// Up to this size, such a body is discarded before the response. Over HTTP/2, curl ends an upload at the head of an
/// error, which resets the stream and loses the message.
const DISCARDED_FIRST_BYTES_MAX: u64 = 64 << 20;

#[async_trait]
pub trait RegistryBackend: Send + Sync {
    /// Runs a request whose caller may apply the action to the repository.
    async fn execute(
        &self,
        caller: &Caller,
        repository: &Repository,
        action: Action,
        body: &mut Body,
    ) -> Result<Reply, RegistryError>;

    /// Whether new connections reach this node. If not, a connection is closed after its next response.
    fn is_selected(&self) -> bool;
}

pub(crate) async fn serve(gate: &Gate, backend: &dyn RegistryBackend, stream: Duplex) {
    let handler = service_fn(|request| async move { Ok::<_, Infallible>(respond(gate, backend, request).await) });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(API_HEAD_TIMEOUT)
        .max_buf_size(8 * API_HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), handler);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "registry connection closed unexpectedly");
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn client_ip(headers: &HeaderMap) -> Option<IpAddr> {
    header(headers, "x-forwarded-for")?.parse().ok()
}

async fn discard(mut body: Body) {
    let _ = tokio::time::timeout(LINGER, async { while let Some(Ok(_)) = body.frame().await {} }).await;
}

async fn respond(gate: &Gate, backend: &dyn RegistryBackend, request: Request<Incoming>) -> Response<Body> {
    let mut trace = RequestTrace::from_request(&request);
    let (head, body) = request.into_parts();
    let mut body = Body::new(body);
    let mut response = match handle(gate, backend, &head, &mut body, &mut trace.caller).await {
        Ok(response) => response,
        Err(error) => {
            let redaction = trace.caller.as_ref().and_then(|it| gate.hooks.auth.redaction_for(it));
            error.into_response(redaction.as_ref())
        }
    };
    if trace.caller.is_some() && body.size_hint().upper().is_some_and(|bytes| bytes <= DISCARDED_FIRST_BYTES_MAX) {
        discard(body).await;
    } else if !body.is_end_stream() {
        tokio::spawn(discard(body));
    }
    // Every client first asks without credentials, and probes for blobs that are missing.
    if head.headers.contains_key(AUTHORIZATION) && response.status() != StatusCode::NOT_FOUND {
        let client = || client_ip(&head.headers).map(|ip| ip.to_string()).unwrap_or_default();
        trace.record_if_denied(&gate.hooks, &response, &client);
    }
    response.headers_mut().insert("docker-distribution-api-version", HeaderValue::from_static("registry/2.0"));
    if !backend.is_selected() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

async fn handle(
    gate: &Gate,
    backend: &dyn RegistryBackend,
    head: &Parts,
    body: &mut Body,
    authenticated: &mut Option<Caller>,
) -> Result<Response<Body>, RegistryError> {
    let target = endpoint::parse(head);
    let repository = target.as_ref().ok().and_then(Option::as_ref).map(|(repository, _)| repository);
    let caller = &*authenticated.insert(authenticate(gate, &head.headers, repository).await?);
    let token_slot = caller.token.and_then(|token| gate.token_requests.try_acquire(&token));
    let slots = (token_slot.ok_or_else(too_many_requests)?, gate.acquire_tenant_slot(Some(caller)).await?);
    let Some((repository, action)) = target? else { return Ok(reply::json(StatusCode::OK, &serde_json::json!({}))) };
    authorize(gate, caller, &repository, &action)?;
    let mut revoked = gate.state.wait_for_revocation(caller);
    let reply = tokio::select! {
        biased;
        reply = backend.execute(caller, &repository, action, body) => reply?,
        () = &mut revoked => return Err(access_revoked().into()),
    };
    Ok(reply.into_response(&repository, |content| {
        Body::from_stream(content.take_until(async move {
            let _slots = slots;
            revoked.await;
        }))
    }))
}

fn basic_password(headers: &HeaderMap) -> Option<String> {
    let (scheme, encoded) = header(headers, AUTHORIZATION.as_str())?.split_once(' ')?;
    let decoded = STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    Some(String::from_utf8(decoded).ok()?.split_once(':')?.1.trim().to_owned())
}

async fn authenticate(gate: &Gate, headers: &HeaderMap, repository: Option<&Repository>) -> Result<Caller, Failure> {
    let from = client_ip(headers).ok_or_else(|| Failure::denied("the request did not come through the ingress"))?;
    // Without a challenge, a client does not send its token.
    if header(headers, "x-forwarded-proto") != Some("https") && !from.to_canonical().is_loopback() {
        return Err(Failure::denied("the registry requires HTTPS")
            .hint("ask an operator to check its certificate: smartnode certificate list"));
    }
    let needs_token = || {
        Failure::new(Code::Unauthenticated, "the registry needs an API token as the password")
            .hint("smartnode token create --api --role deployer")
    };
    let token = basic_password(headers).ok_or_else(needs_token)?;
    let caller = gate.hooks.auth.authenticate_in(&token, Some(from), repository.map(|it| &it.tenant)).await;
    let caller = caller.map_err(|failure| gate.record_auth_failure(Transport::Tcp(from), failure))?;
    // A node's own admin token is only for its admin port.
    if caller.token.is_some() { Ok(caller) } else { Err(needs_token()) }
}

fn authorize(gate: &Gate, caller: &Caller, repository: &Repository, action: &Action) -> Result<(), Failure> {
    // The same answer for another tenant and for one that does not exist.
    let denied = || Failure::denied(format!("{} may not access repository {repository}", caller.subject));
    gate.state.authorize_tenant(caller, repository.tenant.as_str()).map_err(|_| denied())?;
    let is_own = caller.services.iter().any(|service| repository.name.split('/').next() == Some(service.as_str()));
    let verb = match action {
        Action::DeleteManifest(_) => "delete",
        _ if is_own => "pull",
        _ if !caller.services.is_empty() => {
            return Err(denied().hint("a token that is limited to services may use only TENANT/SERVICE"));
        }
        Action::GetBlob { .. } | Action::GetManifest { .. } | Action::ListTags { .. } => "export",
        _ => "import",
    };
    check_permission(caller, verb, "image")
}
