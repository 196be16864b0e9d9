//! Nodes.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use fabric::limits::BALANCE_AFTER_MS;

use super::ApiState;
use crate::backend::{Query, Read, Result, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{Accepted, ApiResult, Json, WithEtag};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{BalanceNodes, DrainNode, ItemResponse, List, Node, SetNodeRole, UpdateNode};

/// List the cluster's nodes, sorted by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/nodes", tag = "nodes", params(ListParams, ReadParams),
    responses((status = 200, body = schema::List<schema::Node>))))]
pub(crate) async fn list(State(shared): State<ApiState>, read: Read, query: Query) -> ApiResult<Json<List<Node>>> {
    rights::check_cluster_read(&read.caller)?;
    let page = shared.backends.cluster.list_nodes(&read, &query).await?;
    Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
}

/// Get a node by name or id.
#[cfg_attr(test, utoipa::path(get, path = "/v1/nodes/{node}", tag = "nodes", params(ReadParams, ("node" = String,
    Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Node>))))]
pub(crate) async fn inspect(
    State(shared): State<ApiState>,
    read: Read,
    PathParams(node): PathParams<String>,
) -> ApiResult<WithEtag<ItemResponse<Node>>> {
    rights::check_cluster_read(&read.caller)?;
    let one = shared.backends.cluster.node(&read, &node).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}

/// Set a node's zone or labels. The node cannot override them afterwards.
#[cfg_attr(test, utoipa::path(patch, path = "/v1/nodes/{node}", tag = "nodes", request_body = schema::UpdateNode,
    params(WriteParams, ("node" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Node>))))]
pub(crate) async fn update(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(node): PathParams<String>,
    JsonBody(update): JsonBody<UpdateNode>,
) -> ApiResult<WithEtag<ItemResponse<Node>>> {
    rights::require_operator(&write.caller)?;
    let one = shared.backends.node_admin.update_node(&write, &node, update).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}

/// Move machines and volumes off nodes that their tenant may no longer use.
///
/// Use this after dedicating a node to a tenant or making it shared again. No node is cordoned.
#[cfg_attr(test, utoipa::path(post, path = "/v1/relocate", tag = "nodes",
    params(WriteParams, ("node" = Option<String>, Query, description = "Relocate only from this node")),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn relocate(State(shared): State<ApiState>, write: Write, params: Params) -> ApiResult<Accepted> {
    rights::require_operator(&write.caller)?;
    let node: Option<String> = params.get("node", "a name or id")?;
    Ok(Accepted(shared.backends.node_admin.relocate(&write, node.as_deref()).await?.into()))
}

async fn set_cordon(
    shared: ApiState,
    write: Write,
    node: String,
    cordoned: bool,
) -> Result<WithEtag<ItemResponse<Node>>> {
    rights::check_node_write(&*shared.backends.cluster, &write.caller, &node).await?;
    let one = shared.backends.cluster.cordon(&write, &node, cordoned).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}

/// Stop scheduling new machines on a node.
#[cfg_attr(test, utoipa::path(post, path = "/v1/nodes/{node}/cordon", tag = "nodes", params(WriteParams,
    ("node" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Node>))))]
pub(crate) async fn cordon(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(node): PathParams<String>,
) -> ApiResult<WithEtag<ItemResponse<Node>>> {
    Ok(set_cordon(shared, write, node, true).await?)
}

/// Resume scheduling machines on a node. This also stops a drain.
#[cfg_attr(test, utoipa::path(post, path = "/v1/nodes/{node}/uncordon", tag = "nodes", params(WriteParams,
    ("node" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Node>))))]
pub(crate) async fn uncordon(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(node): PathParams<String>,
) -> ApiResult<WithEtag<ItemResponse<Node>>> {
    Ok(set_cordon(shared, write, node, false).await?)
}

/// Cordon a node and move all its machines and unused volumes to other nodes.
///
/// Several machines move at a time. Uncordoning the node stops the drain. `moves` has an entry for each machine; in a
/// dry run, it shows the planned destination. While a disruption budget or a job delays the drain, `phase` is
/// `waiting: ` followed by the cause.
#[cfg_attr(test, utoipa::path(post, path = "/v1/nodes/{node}/drain", tag = "nodes",
    request_body = Option<schema::DrainNode>, params(WriteParams,
    ("node" = String, Path)),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn drain(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(node): PathParams<String>,
    JsonBody(options): JsonBody<Option<DrainNode>>,
) -> ApiResult<Accepted> {
    rights::check_node_write(&*shared.backends.cluster, &write.caller, &node).await?;
    let options = options.unwrap_or_default();
    options.check()?;
    Ok(Accepted(shared.backends.migration.drain(&write, &node, options).await?.into()))
}

/// Balance load by moving machines from heavily to lightly loaded nodes, several at a time.
///
/// Nothing moves while the load is nearly even, so this is safe to repeat. Pinned machines never move, and exclusive
/// ones move only as a last resort. `moves` lists the moves or, in a dry run, the planned moves.
#[cfg_attr(test, utoipa::path(post, path = "/v1/balance", tag = "nodes", params(WriteParams), responses((status = 202,
    body = schema::Operation))))]
pub(crate) async fn balance(State(shared): State<ApiState>, write: Write) -> ApiResult<Accepted> {
    rights::require_operator(&write.caller)?;
    Ok(Accepted(shared.backends.migration.balance(&write).await?.into()))
}

/// Enable or disable automatic balancing.
///
/// The cluster moves a few machines at a time, and each machine at most once per hour. `balancing` in `GET /v1/status`
/// shows the setting and, if balancing is paused, the reason.
#[cfg_attr(test, utoipa::path(put, path = "/v1/balance", tag = "nodes",
    operation_id = "balance_after", request_body = schema::BalanceNodes,
    params(WriteParams),
    responses((status = 200, body = schema::BalanceNodes))))]
pub(crate) async fn set_auto_balance(
    State(shared): State<ApiState>,
    write: Write,
    JsonBody(request): JsonBody<BalanceNodes>,
) -> ApiResult<Json<BalanceNodes>> {
    rights::require_operator(&write.caller)?;
    // Do not leave validation to the ledger: for a repeated idempotency key it returns the earlier result without
    // checking the new value.
    if let Some(after_ms) = request.after_ms.filter(|after_ms| !BALANCE_AFTER_MS.contains(after_ms)) {
        return Err(Failure::invalid("after_ms", after_ms, "1 second to 1 day").into());
    }
    shared.backends.setting.set_auto_balance(&write, request.after_ms).await?;
    Ok(Json(request))
}

/// Remove a node and revoke its certificate cluster-wide. A live node first hands over its data.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/nodes/{node}", tag = "nodes",
    params(WriteParams, ("node" = String, Path),
        ("force" = Option<bool>, Query,
    description = "Remove the node even if it has machines or the only copy of data. The machines restart elsewhere; such \
     data is lost"),
        ("report" = Option<bool>, Query, description = "Respond with the data that is lost")),
    responses((status = 204, description = "Removed"), (status = 200, body = schema::DataLoss))))]
pub(crate) async fn remove(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(node): PathParams<String>,
) -> ApiResult<Response> {
    rights::require_operator(&write.caller)?;
    let (force, report) = (params.flag("force", false)?, params.flag("report", false)?);
    let loss = shared.backends.cluster.remove_node(&write, &node, force).await?;
    Ok(if report { Json(loss).into_response() } else { StatusCode::NO_CONTENT.into_response() })
}

/// Promote a worker or demote a voter. `changing_role` is set until the node's daemon has restarted; its machines keep
/// running. Rotate the CA after a demotion. Operators only.
#[cfg_attr(test, utoipa::path(put, path = "/v1/nodes/{node}/role", tag = "nodes", request_body = schema::SetNodeRole,
    params(WriteParams, ("node" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Node>))))]
pub(crate) async fn set_role(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(node): PathParams<String>,
    JsonBody(request): JsonBody<SetNodeRole>,
) -> ApiResult<WithEtag<ItemResponse<Node>>> {
    rights::require_operator(&write.caller)?;
    let one = shared.backends.cluster.set_role(&write, &node, request.role.into()).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}
