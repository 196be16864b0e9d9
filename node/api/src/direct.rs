//! In-process API access for work that a node does on behalf of a caller. Requests get the same authorization,
//! validation and redaction as those of a remote client.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::Request;
use tower::ServiceExt;

use super::backend::{Backend, Caller, Result};
use super::extract::IDEMPOTENCY_KEY;
use super::failure::Failure;
use super::gate::redact_response;
use super::handlers::Shared;
use super::types::Problem;
use crate::limits::CLIENT_RESPONSE_BYTES_MAX;

pub use axum::http::Method;

/// An in-process API client.
pub struct DirectClient {
    router: Router,
    backend: Arc<dyn Backend>,
    caller: Caller,
}

impl DirectClient {
    pub fn new(backend: Arc<dyn Backend>, caller: Caller) -> Self {
        DirectClient { router: super::router::router(Shared::new(backend.clone(), Arc::default())), backend, caller }
    }

    /// Sends a request with a JSON body and returns the response body. `key` is the idempotency key.
    ///
    /// # Errors
    /// The same failure that a remote client would get.
    pub async fn request(&self, method: Method, path: &str, body: Bytes, key: Option<&str>) -> Result<Bytes> {
        let request = Request::builder().method(method).uri(path).extension(self.caller.clone());
        let request = key.iter().fold(request, |request, key| request.header(IDEMPOTENCY_KEY, *key));
        let request =
            request.body(Body::from(body)).map_err(|error| Failure::invalid("path", path, error.to_string()))?;
        let Ok(response) = self.router.clone().oneshot(request).await;
        let (head, body) = redact_response(&*self.backend, &self.caller, response).await.into_parts();
        let body = axum::body::to_bytes(body, CLIENT_RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|error| Failure::internal(format!("the answer to {path}: {error}")))?;
        if head.status.is_success() {
            return Ok(body);
        }
        let problem = serde_json::from_slice::<Problem>(&body);
        Err(problem.map_or_else(|_| Failure::internal(format!("{path} answered {}", head.status)), Failure::from))
    }
}
