//! The API served to processes in machines at their network's gateway. A service token allows only reading that service
//! and changing its replica count.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::header::AUTHORIZATION;
use axum::http::{Method, Request, Response};
use axum::response::IntoResponse;
use fabric::Code;
use fabric::model::SERVICE_SUBJECT_PREFIX;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tower::ServiceExt;

use super::backend::{Caller, Rights, TokenResolver};
use super::denials::RequestTrace;
use super::extract::parse_body;
use super::failure::Failure;
use super::gate::{read_body, redact_response};
use super::shared::{ApiState, HandlerState};
use super::types::UpdateService;
use crate::hooks::ApiHooks;
use crate::limits::*;
use crate::ops::{self, Operation};
use crate::respond::{ApiError, render_for};
use crate::time_budget;

/// Spec fields that a service may change on itself.
const WRITABLE_FIELDS: [&str; 2] = ["replicas", "scaling"];

struct ServiceApi {
    router: Router,
    hooks: Arc<ApiHooks>,
    resolve_token: TokenResolver,
}

/// Serves one connection until it ends.
pub(crate) async fn serve<S>(hooks: Arc<ApiHooks>, resolve_token: TokenResolver, stream: S)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut router = Router::new();
    for route in &hooks.routes {
        let is_route_of = |spec: &ops::Spec| spec.method == route.spec.method && spec.path == route.spec.path;
        if is_route_of(ops::GetService::SPEC) || is_route_of(ops::UpdateService::SPEC) {
            router = router.route(route.spec.path, route.handler.clone());
        }
    }
    let router = router.with_state(ApiState(HandlerState::new(hooks.clone(), Arc::default()).into()));
    let api = Arc::new(ServiceApi { router, hooks, resolve_token });
    let handler = service_fn(|request| {
        let api = api.clone();
        async move {
            let mut trace = RequestTrace::from_request(&request);
            let response =
                api.handle(request, &mut trace).await.unwrap_or_else(|failure| ApiError(failure).into_response());
            trace.record_if_denied(&api.hooks, &response, &|| "machine".to_owned());
            Ok::<_, Infallible>(response)
        }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(API_HEAD_TIMEOUT)
        .max_buf_size(API_HEAD_BYTES_MAX)
        .max_headers(64)
        .serve_connection(TokioIo::new(stream), handler)
        .with_upgrades();
    if let Err(error) = connection.await {
        tracing::debug!(%error, "service API connection closed unexpectedly");
    }
}

impl ServiceApi {
    async fn handle(&self, request: Request<Incoming>, trace: &mut RequestTrace) -> Result<Response<Body>, Failure> {
        let token = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let token = token.ok_or_else(|| {
            Failure::new(Code::Unauthenticated, "a service token is required").hint(
                "send the header `Authorization: Bearer TOKEN`, where TOKEN is the content of \
                     /run/secrets/smartnode-token",
            )
        })?;
        let (tenant, service) = (self.resolve_token)(token.trim())?;
        let caller = Caller::new(format!("{SERVICE_SUBJECT_PREFIX}{tenant}/{service}"), Rights::Tenant(tenant.clone()));
        trace.caller = Some(caller.clone());
        let import_port =
            request.uri().path().strip_prefix(&format!("/v1/tenants/{tenant}/services/{service}/import/"));
        if let Some(port) = import_port.and_then(|port| port.parse().ok()) {
            return Ok(relay(request, self.hooks.sites.connect_import(&tenant, &service, port).await?));
        }
        self.hooks.limits.throttle_service_request(&tenant).await?;
        let account = time_budget::admit(&self.hooks, &tenant).await?;
        let (mut parts, body) = request.into_parts();
        if parts.uri.path() != format!("/v1/tenants/{tenant}/services/{service}") {
            return Err(Failure::denied(format!("this token is valid only for service {service}"))
                .hint("use the URL in the SMARTNODE_SERVICE environment variable"));
        }
        let body = match parts.method {
            Method::GET | Method::HEAD => Body::empty(),
            Method::PATCH => {
                let body = read_body(body, API_BODY_BYTES_MAX, API_BODY_TIMEOUT).await?;
                check_patch(&body)?;
                account.charge(time_budget::WRITE_COST);
                Body::from(body)
            }
            _ => return Err(forbidden("use this HTTP method")),
        };
        parts.extensions.insert(caller.clone());
        let request_line = format!("{} {}", parts.method, parts.uri.path());
        let response = pin!(render_for(Some(&caller), self.router.clone().oneshot(Request::from_parts(parts, body))));
        match timeout(API_REQUEST_TIMEOUT, account.measure(response)).await {
            Ok(Ok(response)) => Ok(redact_response(&*self.hooks.auth, &caller, response).await),
            Ok(Err(never)) => match never {},
            Err(_) => Err(Failure::timeout(&format!("a response to {request_line}"), API_REQUEST_TIMEOUT)),
        }
    }
}

/// Turns the request's connection into a byte stream to an exported service at another site.
fn relay(request: Request<Incoming>, remote: crate::backend::Duplex) -> Response<Body> {
    tokio::spawn(async move {
        let Ok(client) = hyper::upgrade::on(request).await else { return };
        let client: crate::backend::Duplex = Box::new(TokioIo::new(client));
        // Either end may close the connection at any time.
        let _ = netvirt::proxy::copy_bidirectional(client, remote, netvirt::proxy::ProxyTimeouts::DEFAULT).await;
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = hyper::StatusCode::SWITCHING_PROTOCOLS;
    response
}

fn forbidden(action: &str) -> Failure {
    Failure::denied(format!("a service token may not {action}"))
        .hint("use GET to read the service, or PATCH to change replicas and scaling")
}

/// Rejects a patch that pulls the image or changes fields other than [`WRITABLE_FIELDS`].
fn check_patch(body: &[u8]) -> Result<(), Failure> {
    let request: UpdateService = parse_body(body, API_JSON_ALLOWANCE_BYTES)?;
    match request.spec.keys().find(|field| !WRITABLE_FIELDS.contains(&field.as_str())) {
        Some(field) => Err(forbidden(&format!("change the field {field}"))),
        None if request.pull => Err(forbidden("change the image")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::stub::name;
    use crate::tests::sample::SampleServer;

    /// Returns the response's status and body.
    async fn send(node: &SampleServer, token: &str, request: &str, body: &str) -> (u16, String) {
        let resolve_token: TokenResolver = Box::new(|token| match token {
            "own" => Ok((name("acme"), name("web"))),
            _ => Err(Failure::new(Code::Unauthenticated, "not a service token")),
        });
        let (mut client, server) = tokio::io::duplex(64 << 10);
        let server_task = tokio::spawn(serve(node.hooks.clone(), resolve_token, server));
        let head = format!("{request} HTTP/1.1\r\nHost: 10.0.0.1:7421\r\nAuthorization: Bearer {token}\r\n");
        let rest = format!("Connection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        client.write_all(format!("{head}{rest}").as_bytes()).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        server_task.await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    #[tokio::test]
    async fn service_token_can_only_read_and_scale_its_service() {
        let server = SampleServer::new().await;
        let own = "/v1/tenants/acme/services/web";
        let (status, body) = send(&server, "own", &format!("GET {own}"), "").await;
        assert!(status == 200 && body.contains("\"replicas\":1"), "{status} {body}");
        assert!(body.contains("\"node\":\"-\""), "it does not learn which nodes there are: {body}");
        let (status, body) = send(&server, "own", &format!("PATCH {own}"), r#"{"spec": {"replicas": 4}}"#).await;
        assert!(status == 200 && body.contains("\"replicas\":4"), "{status} {body}");
        for (token, request, body, expected) in [
            ("own", format!("PATCH {own}"), r#"{"spec": {"machine": {"image": "other"}}}"#, 403),
            ("own", format!("PATCH {own}"), r#"{"pull": true}"#, 403),
            ("own", format!("DELETE {own}"), "{}", 403),
            ("own", "GET /v1/tenants/acme/services/db".to_owned(), "", 403),
            ("own", "GET /v1/tenants/acme/secrets".to_owned(), "", 403),
            ("operator-token", format!("GET {own}"), "", 401),
        ] {
            let (status, response) = send(&server, token, &request, body).await;
            assert_eq!(status, expected, "{request} {body}: {response}");
        }
    }
}
