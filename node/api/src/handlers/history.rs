//! What machines have used in the last hours and days.

use axum::Json;
use axum::extract::State;
use fabric::seams::Clock;
use fabric::seams::real::KernelClock;
#[cfg(test)]
use utoipa::IntoParams;

use super::{Names, Shared};
use crate::backend::{HistoryOf, Read, Result};
#[cfg(test)]
use crate::extract::ReadParams;
use crate::extract::{At, Params};
use crate::rights;
use crate::types::{History, Moment};

/// How far a history reaches back unless the request says so.
const HOUR: Moment = Moment::Ago(3_600_000);

#[cfg(test)]
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "describes parameters in the OpenAPI document")]
struct Since {
    /// Its beginning: a duration until now, such as `24h`, a time, or seconds since 1970. An hour without it, a week at most.
    since: Option<String>,
}

async fn answer(shared: &Shared, read: &Read, params: &Params, of: HistoryOf) -> Result<Json<History>> {
    let since = params.get::<Moment>("since", "a duration such as 24h, or a time such as 2026-01-31T12:00:00Z")?;
    let from_ms = since.unwrap_or(HOUR).at_ms(KernelClock.wall().as_millis() as u64);
    Ok(Json(shared.backend.history(read, &of, from_ms).await?))
}

/// What all machines have used.
#[cfg_attr(test, utoipa::path(get, path = "/v1/history", tag = "cluster",
    operation_id = "of_cluster", params(ReadParams, Since),
    responses((status = 200, body = History))))]
pub async fn of_cluster(State(shared): State<Shared>, read: Read, params: Params) -> Result<Json<History>> {
    rights::operator(&read.caller)?;
    answer(&shared, &read, &params, HistoryOf::Cluster).await
}

/// What the machines on a node have used, and the requests of its front door.
#[cfg_attr(test, utoipa::path(get, path = "/v1/nodes/{node}/history", tag = "nodes",
    operation_id = "of_node",
    params(ReadParams, Since, ("node" = String, Path)), responses((status = 200, body = History))))]
pub async fn of_node(
    State(shared): State<Shared>,
    read: Read,
    params: Params,
    At(node): At<String>,
) -> Result<Json<History>> {
    rights::operator(&read.caller)?;
    let node = shared.backend.node(&read, &node).await?.item.record.id;
    answer(&shared, &read, &params, HistoryOf::Node(node)).await
}

/// What the machines of a tenant have used, without those of tenants below it.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/history", tag = "tenants",
    operation_id = "of_tenant",
    params(ReadParams, Since, ("tenant" = String, Path)), responses((status = 200, body = History))))]
pub async fn of_tenant(
    State(shared): State<Shared>,
    read: Read,
    params: Params,
    At(tenant): At<String>,
) -> Result<Json<History>> {
    let tenant = shared.tenant(&read.caller, &tenant)?;
    answer(&shared, &read, &params, HistoryOf::Tenant(tenant)).await
}

/// What the machines of a service have used, also those that were replaced.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/services/{name}/history", tag = "services",
    operation_id = "of_service",
    params(ReadParams, Since, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 200,
    body = History))))]
pub async fn of_service(
    State(shared): State<Shared>,
    read: Read,
    params: Params,
    At(path): At<Names>,
) -> Result<Json<History>> {
    let (tenant, name) = shared.names(&read.caller, "service", &path)?;
    answer(&shared, &read, &params, HistoryOf::Service(tenant, name)).await
}

/// What a machine has used, on whichever nodes it has run.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/machines/{name}/history", tag = "machines",
    operation_id = "of_machine",
    params(ReadParams, Since, ("tenant" = String, Path), ("name" = String, Path)), responses((status = 200,
    body = History))))]
pub async fn of_machine(
    State(shared): State<Shared>,
    read: Read,
    params: Params,
    At(path): At<Names>,
) -> Result<Json<History>> {
    let (tenant, name) = shared.names(&read.caller, "machine", &path)?;
    answer(&shared, &read, &params, HistoryOf::Machine(tenant, name)).await
}
