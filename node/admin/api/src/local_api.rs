//! In-process API access for work that a node does on behalf of a caller. Requests get the same authorization,
//! validation and redaction as those of a remote client.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::Request;
use tower::ServiceExt;

use super::backend::{Caller, Duplex, LocalApi, Method, Result, TokenResolver};
use super::client::IDEMPOTENCY_KEY;
use super::failure::Failure;
use super::gate::{Gate, redact_response};
use super::shared::{ApiState, HandlerState};
use super::types::Problem;
use crate::hooks::ApiHooks;
use crate::limits::CLIENT_RESPONSE_BYTES_MAX;
use crate::registry::RegistryBackend;
use crate::respond::render_for;

/// Implements [`LocalApi`]. The hooks must hold only weak references to this server, since it owns them.
pub struct LocalServer {
    hooks: Arc<ApiHooks>,
    /// Built on first use, since many nodes never send a local request.
    router: OnceLock<Router>,
    /// Separate from the admin port's, so that other sites cannot use up the slots of local clients.
    site_gate: OnceLock<Arc<Gate>>,
    /// Separate too, since transfers hold their slots for long.
    registry_gate: OnceLock<Arc<Gate>>,
}

impl LocalServer {
    pub fn new(hooks: Arc<ApiHooks>) -> Arc<Self> {
        let (router, site_gate, registry_gate) = Default::default();
        Arc::new(LocalServer { hooks, router, site_gate, registry_gate })
    }

    fn new_gate(&self) -> Arc<Gate> {
        Arc::new(Gate::new(HandlerState::new(self.hooks(), Arc::default())))
    }

    /// Serves the registry API on one connection from an ingress, until it closes.
    pub async fn serve_registry(&self, backend: &dyn RegistryBackend, stream: Duplex) {
        crate::registry::serve(self.registry_gate.get_or_init(|| self.new_gate()), backend, stream).await;
    }

    pub fn hooks(&self) -> Arc<ApiHooks> {
        self.hooks.clone()
    }

    fn router(&self) -> Router {
        let state = || ApiState(HandlerState::without_stream_limits(self.hooks()).into());
        self.router.get_or_init(|| crate::router::router(state())).clone()
    }
}

#[async_trait]
impl LocalApi for LocalServer {
    fn check_permission(&self, caller: &Caller, verb: &str, kind: &str) -> Result<()> {
        crate::rights::roles::check_permission(caller, verb, kind)
    }

    async fn serve_site(&self, caller: Caller, stream: Duplex) {
        let (gate, transport) = (self.site_gate.get_or_init(|| self.new_gate()).clone(), crate::gate::Transport::Site);
        crate::port::serve_connection(gate, Default::default(), stream, transport, Some(caller)).await;
    }

    async fn serve_machine(&self, resolve_token: TokenResolver, stream: Duplex) {
        crate::service_api::serve(self.hooks(), resolve_token, stream).await;
    }

    async fn request(
        &self,
        caller: &Caller,
        method: Method,
        path: &str,
        body: Bytes,
        key: Option<&str>,
    ) -> Result<Bytes> {
        let request = Request::builder().method(method).uri(path).extension(caller.clone());
        let request = key.iter().fold(request, |request, key| request.header(IDEMPOTENCY_KEY, *key));
        let request =
            request.body(Body::from(body)).map_err(|error| Failure::malformed("path", path, error.to_string()))?;
        let Ok(response) = render_for(Some(caller), self.router().oneshot(request)).await;
        let (head, body) = redact_response(&*self.hooks.auth, caller, response).await.into_parts();
        let body = axum::body::to_bytes(body, CLIENT_RESPONSE_BYTES_MAX).await;
        let body =
            body.map_err(|error| Failure::internal(format!("failed to read the response from {path}: {error}")))?;
        if head.status.is_success() {
            return Ok(body);
        }
        let problem = serde_json::from_slice::<Problem>(&body);
        Err(problem.map_or_else(|_| Failure::internal(format!("{path} returned {}", head.status)), Failure::from))
    }
}
