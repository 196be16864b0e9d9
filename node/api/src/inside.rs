//! The API for programs in machines, at the gateways of their networks. With the token of its service a program may
//! read the service and change its number of machines, and nothing else.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::header::AUTHORIZATION;
use axum::http::{Method, Request, Response};
use axum::response::IntoResponse;
use axum::routing::get;
use fabric::model::Name;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tower::ServiceExt;

use super::backend::{Backend, Caller, Rights};
use super::denials::RequestTrace;
use super::extract::parse_body;
use super::failure::Failure;
use super::gate::{read_body, redacted};
use super::handlers::{Shared, service};
use super::types::UpdateService;
use crate::limits::*;

/// Fields of its spec that a service may change itself.
const OWN: [&str; 2] = ["replicas", "scaling"];

/// Finds the service that a token belongs to: its tenant and its name.
pub type Knows = Box<dyn Fn(&str) -> Result<(Name, Name), Failure> + Send + Sync>;

struct ServiceApi {
    router: Router,
    backend: Arc<dyn Backend>,
    knows: Knows,
}

/// Serves one connection until it ends.
pub async fn serve<S>(backend: Arc<dyn Backend>, knows: Knows, stream: S)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let own = get(service::inspect).patch(service::update);
    let router = Router::new().route("/v1/tenants/{tenant}/services/{name}", own);
    let router = router.with_state(Shared::new(backend.clone(), Arc::default()));
    let inside = Arc::new(ServiceApi { router, backend, knows });
    let answer = service_fn(|request| {
        let inside = inside.clone();
        async move {
            let mut trace = RequestTrace::of(&request);
            let response = inside.answer(request, &mut trace).await.unwrap_or_else(IntoResponse::into_response);
            trace.finish(&*inside.backend, &response, &|| "machine".to_owned());
            Ok::<_, Infallible>(response)
        }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(API_HEAD_TIMEOUT)
        .max_buf_size(API_HEAD_BYTES_MAX)
        .max_headers(64)
        .serve_connection(TokioIo::new(stream), answer);
    if let Err(error) = served.await {
        tracing::debug!(%error, "a connection of a program in a machine ended early");
    }
}

impl ServiceApi {
    async fn answer(&self, request: Request<Incoming>, trace: &mut RequestTrace) -> Result<Response<Body>, Failure> {
        let token = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let token = token.ok_or_else(|| {
            Failure::new("unauthenticated", "this port needs the token of a service")
                .hint("send Authorization: Bearer with the content of /run/secrets/smartnode-token")
        })?;
        let (tenant, service) = (self.knows)(token.trim())?;
        let caller = Caller::new(format!("service {tenant}/{service}"), Rights::Tenant(tenant.clone()));
        trace.caller = Some(caller.clone());
        self.backend.pace_service_request(&tenant).await?;
        let (mut parts, body) = request.into_parts();
        if parts.uri.path() != format!("/v1/tenants/{tenant}/services/{service}") {
            return Err(Failure::denied(format!("this token is for the service {service} alone"))
                .hint("the address to ask is in the variable SMARTNODE_SERVICE"));
        }
        let body = match parts.method {
            Method::GET | Method::HEAD => Body::empty(),
            Method::PATCH => {
                let body = read_body(body, API_BODY_BYTES_MAX, API_BODY_TIMEOUT).await?;
                check(&body)?;
                Body::from(body)
            }
            _ => return Err(no_more("be asked for that")),
        };
        parts.extensions.insert(caller.clone());
        let what = format!("{} {}", parts.method, parts.uri.path());
        match timeout(API_REQUEST_TIMEOUT, self.router.clone().oneshot(Request::from_parts(parts, body))).await {
            Ok(Ok(response)) => Ok(redacted(&*self.backend, &caller, response).await),
            Ok(Err(never)) => match never {},
            Err(_) => Err(Failure::timeout(&what, API_REQUEST_TIMEOUT)),
        }
    }
}

fn no_more(what: &str) -> Failure {
    Failure::denied(format!("a service cannot {what} from inside"))
        .hint("GET reads it; PATCH changes replicas and scaling")
}

/// Refuses a change of anything but the number of machines.
fn check(body: &[u8]) -> Result<(), Failure> {
    let asked: UpdateService = parse_body(body, API_JSON_ALLOWANCE_BYTES)?;
    match asked.spec.keys().find(|field| !OWN.contains(&field.as_str())) {
        Some(field) => Err(no_more(&format!("change its {field}"))),
        None if asked.pull => Err(no_more("change its image")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::fake::{Served, name};

    /// Status and body of an answer.
    async fn ask(served: &Served, token: &str, request: &str, body: &str) -> (u16, String) {
        let knows: Knows = Box::new(|token| match token {
            "own" => Ok((name("acme"), name("web"))),
            _ => Err(Failure::new("unauthenticated", "this is no token of a service")),
        });
        let (mut client, server) = tokio::io::duplex(64 << 10);
        let serving = tokio::spawn(serve(served.fake.clone(), knows, server));
        let head = format!("{request} HTTP/1.1\r\nHost: 10.0.0.1:7421\r\nAuthorization: Bearer {token}\r\n");
        let rest = format!("Connection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        client.write_all(format!("{head}{rest}").as_bytes()).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        serving.await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    #[tokio::test]
    async fn a_service_reads_and_scales_itself_and_reaches_no_further() {
        let served = Served::new().await;
        for service in ["web", "db"] {
            let body = json!({"name": service, "spec": {"machine": {"image": "http", "node": "n2"}, "replicas": 1}});
            served.root().send::<_, Value>(Method::POST, "/v1/tenants/acme/services", &body).await.unwrap();
        }
        let own = "/v1/tenants/acme/services/web";
        let (status, body) = ask(&served, "own", &format!("GET {own}"), "").await;
        assert!(status == 200 && body.contains("\"replicas\":1"), "{status} {body}");
        assert!(body.contains("\"node\":\"-\""), "it does not learn which nodes there are: {body}");
        let (status, body) = ask(&served, "own", &format!("PATCH {own}"), r#"{"spec": {"replicas": 4}}"#).await;
        assert!(status == 200 && body.contains("\"replicas\":4"), "{status} {body}");
        for (token, request, body, expected) in [
            ("own", format!("PATCH {own}"), r#"{"spec": {"machine": {"image": "other"}}}"#, 403),
            ("own", format!("PATCH {own}"), r#"{"pull": true}"#, 403),
            ("own", format!("DELETE {own}"), "{}", 403),
            ("own", "GET /v1/tenants/acme/services/db".to_owned(), "", 403),
            ("own", "GET /v1/tenants/acme/secrets".to_owned(), "", 403),
            ("operator-token", format!("GET {own}"), "", 401),
        ] {
            let (status, answer) = ask(&served, token, &request, body).await;
            assert_eq!(status, expected, "{request} {body}: {answer}");
        }
    }
}
