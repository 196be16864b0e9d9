//! Nodes.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use fabric::limits::BALANCE_AFTER_MS;

use super::Shared;
use crate::backend::{Query, Read, Result, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{Accepted, Tagged};
use crate::rights;
#[cfg(test)]
use crate::types::Operation;
use crate::types::{BalanceNodes, ItemResponse, List, Node, UpdateNode};

/// Admitted nodes by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/nodes", tag = "nodes", params(ListParams, ReadParams),
    responses((status = 200, body = List<Node>))))]
pub async fn list(State(shared): State<Shared>, read: Read, query: Query) -> Result<Json<List<Node>>> {
    rights::check_cluster_read(&read.caller)?;
    let page = shared.backend.list_nodes(&read, &query).await?;
    Ok(Json(List::of(page, |view| view.record.name.to_string())))
}

/// One node, by name or id.
#[cfg_attr(test, utoipa::path(get, path = "/v1/nodes/{node}", tag = "nodes", params(ReadParams, ("node" = String,
    Path)),
    responses((status = 200, body = ItemResponse<Node>))))]
pub async fn inspect(
    State(shared): State<Shared>,
    read: Read,
    PathParams(node): PathParams<String>,
) -> Result<Tagged<ItemResponse<Node>>> {
    rights::check_cluster_read(&read.caller)?;
    let one = shared.backend.node(&read, &node).await?;
    Ok(Tagged::ok(one.item.record.revision, ItemResponse::of(one)))
}

/// Set a node's zone or labels. The node cannot override them afterwards.
#[cfg_attr(test, utoipa::path(patch, path = "/v1/nodes/{node}", tag = "nodes", request_body = UpdateNode,
    params(WriteParams, ("node" = String, Path)), responses((status = 200, body = ItemResponse<Node>))))]
pub async fn update(
    State(shared): State<Shared>,
    write: Write,
    PathParams(node): PathParams<String>,
    JsonBody(update): JsonBody<UpdateNode>,
) -> Result<Tagged<ItemResponse<Node>>> {
    rights::require_operator(&write.caller)?;
    let one = shared.backend.update_node(&write, &node, update).await?;
    Ok(Tagged::ok(one.item.record.revision, ItemResponse::of(one)))
}

/// Move the machines and volumes that a dedication has left outside their tenant's pool. No node is cordoned.
#[cfg_attr(test, utoipa::path(post, path = "/v1/relocate", tag = "nodes",
    params(WriteParams, ("node" = Option<String>, Query, description = "Move them only from this node")),
    responses((status = 202, body = Operation))))]
pub async fn relocate(State(shared): State<Shared>, write: Write, params: Params) -> Result<Accepted> {
    rights::require_operator(&write.caller)?;
    let node: Option<String> = params.get("node", "a name or id")?;
    Ok(Accepted(shared.backend.relocate(&write, node.as_deref()).await?.into()))
}

async fn set_cordon(shared: Shared, write: Write, node: String, cordoned: bool) -> Result<Tagged<ItemResponse<Node>>> {
    rights::check_node_write(&*shared.backend, &write.caller, &node).await?;
    let one = shared.backend.cordon(&write, &node, cordoned).await?;
    Ok(Tagged::ok(one.item.record.revision, ItemResponse::of(one)))
}

/// Place no new machines there.
#[cfg_attr(test, utoipa::path(post, path = "/v1/nodes/{node}/cordon", tag = "nodes", params(WriteParams,
    ("node" = String, Path)),
    responses((status = 200, body = ItemResponse<Node>))))]
pub async fn cordon(
    State(shared): State<Shared>,
    write: Write,
    PathParams(node): PathParams<String>,
) -> Result<Tagged<ItemResponse<Node>>> {
    set_cordon(shared, write, node, true).await
}

/// Place machines there again; ends draining, too.
#[cfg_attr(test, utoipa::path(post, path = "/v1/nodes/{node}/uncordon", tag = "nodes", params(WriteParams,
    ("node" = String, Path)),
    responses((status = 200, body = ItemResponse<Node>))))]
pub async fn uncordon(
    State(shared): State<Shared>,
    write: Write,
    PathParams(node): PathParams<String>,
) -> Result<Tagged<ItemResponse<Node>>> {
    set_cordon(shared, write, node, false).await
}

/// Cordon, and move every machine away, several at a time, and the volumes that no machine takes along.
///
/// Uncordoning the node ends that. `moves` tells of each machine; in a dry run, where it would go as things are now.
#[cfg_attr(test, utoipa::path(post, path = "/v1/nodes/{node}/drain", tag = "nodes", params(WriteParams,
    ("node" = String, Path)),
    responses((status = 202, body = Operation))))]
pub async fn drain(
    State(shared): State<Shared>,
    write: Write,
    PathParams(node): PathParams<String>,
) -> Result<Accepted> {
    rights::check_node_write(&*shared.backend, &write.caller, &node).await?;
    Ok(Accepted(shared.backend.drain(&write, &node).await?.into()))
}

/// Even out what the nodes have to do: move machines from full nodes to empty ones, several at a time.
///
/// Nothing moves while the nodes are nearly even, so this may be asked for again and again. Pinned machines stay, exclusive ones
/// move only where no other one would do. `moves` tells which; with `dry_run`, which would.
#[cfg_attr(test, utoipa::path(post, path = "/v1/balance", tag = "nodes", params(WriteParams), responses((status = 202,
    body = Operation))))]
pub async fn balance(State(shared): State<Shared>, write: Write) -> Result<Accepted> {
    rights::require_operator(&write.caller)?;
    Ok(Accepted(shared.backend.balance(&write).await?.into()))
}

/// Have the cluster balance its nodes itself, or no more.
///
/// It moves a few machines at a time, and none twice within an hour. `status` shows when it does, and why it does not at present.
#[cfg_attr(test, utoipa::path(put, path = "/v1/balance", tag = "nodes",
    operation_id = "balance_after", request_body = BalanceNodes,
    params(WriteParams),
    responses((status = 200, body = BalanceNodes))))]
pub async fn set_auto_balance(
    State(shared): State<Shared>,
    write: Write,
    JsonBody(request): JsonBody<BalanceNodes>,
) -> Result<Json<BalanceNodes>> {
    rights::require_operator(&write.caller)?;
    // The ledger would answer a repeated idempotency key with the earlier outcome, whatever the value: check it here.
    if let Some(after_ms) = request.after_ms.filter(|after_ms| !BALANCE_AFTER_MS.contains(after_ms)) {
        return Err(Failure::invalid("after_ms", after_ms, "1 second to 1 day"));
    }
    shared.backend.balance_after(&write, request.after_ms).await?;
    Ok(Json(request))
}

/// Remove a node: its certificate is void everywhere.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/nodes/{node}", tag = "nodes",
    params(WriteParams, ("node" = String, Path),
        ("force" = Option<bool>, Query,
    description = "Although it owns machines, which start elsewhere, or the last copies of \
            volumes, which end with it")),
    responses((status = 204, description = "Removed"))))]
pub async fn remove(
    State(shared): State<Shared>,
    write: Write,
    params: Params,
    PathParams(node): PathParams<String>,
) -> Result<StatusCode> {
    rights::require_operator(&write.caller)?;
    shared.backend.remove_node(&write, &node, params.flag("force", false)?).await?;
    Ok(StatusCode::NO_CONTENT)
}
