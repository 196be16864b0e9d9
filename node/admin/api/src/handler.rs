//! The types and functions with which a package serves its own routes.
//!
//! A handler is a method of the package's handle, and [`bind_method`] binds it to its operation. The handler must take
//! a `Read` or a `Write`, which checks the caller's role. It then authorizes its [`TenantPath`] or
//! [`ResourcePath`] through [`ApiState`], or calls one of the `require_` and `check_` functions.

pub use axum::body::Body;
pub use axum::extract::Request as UpgradeRequest;
pub use axum::http::{HeaderMap, StatusCode, header};
pub use axum::response::Response;

pub use crate::extract::{BulkBody, JsonBody, Params, PathParams, read_body};
pub use crate::handlers::images::{download, stream_body};
pub use crate::handlers::streams::PendingUpgrade;
pub use crate::handlers::update::retry_on_conflict;
pub use crate::respond::{Accepted, DeployResponse, Json, OrNoContent, WithEtag};
pub use crate::rights::{check_cluster_read, check_node_choice, require_operator, require_operator_or_tenant};
pub use crate::route::{Route, bind_method};
pub use crate::shared::{ApiState, ResourcePath, TenantPath};
