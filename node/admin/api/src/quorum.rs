//! Confirms the quorum for every write, also for one that changes nothing.
//!
//! A handler may skip a write because the ledger already has the value. That is only right if its replica is current.

use axum::http::Method;
use axum::response::{IntoResponse, Response};
use smartnode_api_types::confirmation;

use crate::failure::Failure;
use crate::operations;
use crate::respond::ApiError;
use crate::shared::ApiState;

/// The routes whose handlers never move the leadership, which would fail a postponed confirmation.
const TENANT_ROUTES: &str = "/v1/tenants/";

/// Runs before the handler of a write. The leader postpones the confirmation to [`confirm_postponed`].
pub(crate) async fn confirm_or_postpone(api: &ApiState, method: &Method, route: &str) -> Result<(), Failure> {
    if !operations::needs_quorum(method, route) {
        return Ok(());
    }
    let quorum = &api.hooks.quorum;
    if route.starts_with(TENANT_ROUTES) && quorum.recent_leader_term().is_some_and(confirmation::postpone) {
        return Ok(());
    }
    quorum.confirm_quorum().await
}

/// Runs a handler. Holds back the success of a write that has committed nothing until the quorum is confirmed.
pub(crate) async fn confirm_postponed(api: &ApiState, handler: impl Future<Output = Response>) -> Response {
    let (response, unconfirmed_term) = confirmation::track(handler).await;
    if let Some(term) = unconfirmed_term
        && response.status().is_success()
        && let Err(failure) = api.hooks.quorum.confirm_term(term).await
    {
        return ApiError(failure).into_response();
    }
    response
}
