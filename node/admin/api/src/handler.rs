//! The types and functions with which a package serves its own routes.
//!
//! A handler is a method of the package's handle, and [`bind_method`] binds it to its operation. The handler must take
//! a `Read` or a `Write`, which checks the caller's role. It then authorizes its [`TenantPath`] or
//! [`ResourcePath`] through [`ApiState`], or calls one of the `require_` and `check_` functions.

pub use axum::body::Body;
pub use axum::extract::Request as UpgradeRequest;
pub use axum::http::{HeaderMap, StatusCode, header};
pub use axum::response::{IntoResponse, Response};

pub use crate::archives::{download, stream_body};
pub use crate::conflicts::retry_on_conflict;
pub use crate::event_stream::EventRequest;
pub use crate::extract::{BulkBody, JsonBody, Params, PathParams, invalid_json, read_body};
pub use crate::log_stream::{log_response, parse_log_query};
pub use crate::respond::{Accepted, DeployResponse, Json, OrNoContent, WithEtag};
pub use crate::rights::{
    OPERATOR_HINT, check_cluster_read, check_daemon_access, check_node_choice, check_privileges, check_service_fields,
    require_operator, require_operator_or_tenant,
};
pub use crate::route::{Route, bind_method};
pub use crate::shared::{ApiState, RemoteAddress, ResourcePath, StreamSlot, TenantPath};
pub use crate::upgrade::PendingUpgrade;
pub use crate::websocket::PendingWebSocket;

/// Responds with the node's metrics, which are OpenMetrics text without the final `# EOF`, and those of the server.
pub fn metrics_response(api: &ApiState, mut node_metrics: String) -> Response {
    api.hooks.budgets.encode_metrics(&mut node_metrics);
    ([(header::CONTENT_TYPE, crate::metrics::OPENMETRICS)], api.metrics.encode(&node_metrics)).into_response()
}
