//! Adds the age of the data, and what is missing from it, to the headers of every authenticated response.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use smartnode_api_types::freshness::collect;

use crate::backend::{Caller, Rights};
use crate::quorum;
use crate::shared::ApiState;

/// The router's outermost layer. Probes and logins have no caller, and learn nothing about the cluster.
pub(crate) async fn add_headers(State(api): State<ApiState>, request: Request, next: Next) -> Response {
    let is_tenant = request.extensions().get::<Caller>().map(|caller| matches!(caller.rights, Rights::Tenant(_)));
    let Some(is_tenant) = is_tenant else { return next.run(request).await };
    // Measured first, since the ledger may catch up after the handler has read it.
    let initial_ms = api.hooks.quorum.ledger_age_ms();
    let (mut response, mut freshness) = collect(quorum::confirm_postponed(&api, next.run(request))).await;
    freshness.staleness_ms = freshness.staleness_ms.or(Some(initial_ms));
    if is_tenant && let Some(revocation) = &mut freshness.revocation {
        revocation.nodes.clear();
    }
    freshness.write_to(response.headers_mut());
    response
}
