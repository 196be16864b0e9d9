//! Nodes.

use fabric::limits::BALANCE_AFTER_MS;

use super::*;
use crate::types::{BalanceNodes, DataLoss, DrainNode, ItemResponse, List, Node, SetNodeRole};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListNodes, list),
        bind(ops::GetNode, inspect),
        bind(ops::CordonNode, cordon),
        bind(ops::UncordonNode, uncordon),
        bind(ops::DrainNode, drain),
        bind(ops::Balance, balance),
        bind(ops::SetAutoBalance, set_auto_balance),
        bind(ops::RemoveNode, remove),
        bind(ops::SetNodeRole, set_role),
    ]
}

async fn list(api: ApiState, read: Read, query: Query) -> ApiResult<Json<List<Node>>> {
    rights::check_cluster_read(&read.caller)?;
    let page = api.backends.cluster.list_nodes(&read, &query).await?;
    Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
}

async fn inspect(
    api: ApiState,
    read: Read,
    PathParams(node): PathParams<String>,
) -> ApiResult<WithEtag<ItemResponse<Node>>> {
    rights::check_cluster_read(&read.caller)?;
    let one = api.backends.cluster.node(&read, &node).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}

async fn set_cordon(api: ApiState, write: Write, node: String, cordoned: bool) -> Result<WithEtag<ItemResponse<Node>>> {
    rights::check_node_write(&*api.backends.cluster, &write.caller, &node).await?;
    let one = api.backends.cluster.cordon(&write, &node, cordoned).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}

async fn cordon(
    api: ApiState,
    write: Write,
    PathParams(node): PathParams<String>,
) -> ApiResult<WithEtag<ItemResponse<Node>>> {
    Ok(set_cordon(api, write, node, true).await?)
}

async fn uncordon(
    api: ApiState,
    write: Write,
    PathParams(node): PathParams<String>,
) -> ApiResult<WithEtag<ItemResponse<Node>>> {
    Ok(set_cordon(api, write, node, false).await?)
}

async fn drain(
    api: ApiState,
    write: Write,
    PathParams(node): PathParams<String>,
    JsonBody(options): JsonBody<Option<DrainNode>>,
) -> ApiResult<Accepted> {
    rights::check_node_write(&*api.backends.cluster, &write.caller, &node).await?;
    let options = options.unwrap_or_default();
    options.check()?;
    Ok(Accepted(api.backends.migration.drain(&write, &node, options).await?.into()))
}

async fn balance(api: ApiState, write: Write) -> ApiResult<Accepted> {
    rights::require_operator(&write.caller)?;
    Ok(Accepted(api.backends.migration.balance(&write).await?.into()))
}

async fn set_auto_balance(
    api: ApiState,
    write: Write,
    JsonBody(request): JsonBody<BalanceNodes>,
) -> ApiResult<Json<BalanceNodes>> {
    rights::require_operator(&write.caller)?;
    // Do not leave validation to the ledger: for a repeated idempotency key it returns the earlier result without
    // checking the new value.
    if let Some(after_ms) = request.after_ms.filter(|after_ms| !BALANCE_AFTER_MS.contains(after_ms)) {
        return Err(Failure::invalid("after_ms", after_ms, "1 second to 1 day").into());
    }
    api.backends.setting.set_auto_balance(&write, request.after_ms).await?;
    Ok(Json(request))
}

async fn remove(
    api: ApiState,
    write: Write,
    params: Params<ops::RemoveNode>,
    PathParams(node): PathParams<String>,
) -> ApiResult<OrNoContent<Json<DataLoss>>> {
    rights::require_operator(&write.caller)?;
    let (force, report) =
        (params.flag(ops::RemoveNodeQuery::FORCE, false)?, params.flag(ops::RemoveNodeQuery::REPORT, false)?);
    let loss = api.backends.cluster.remove_node(&write, &node, force).await?;
    Ok(OrNoContent(report.then_some(Json(loss))))
}

async fn set_role(
    api: ApiState,
    write: Write,
    PathParams(node): PathParams<String>,
    JsonBody(request): JsonBody<SetNodeRole>,
) -> ApiResult<WithEtag<ItemResponse<Node>>> {
    rights::require_operator(&write.caller)?;
    let one = api.backends.cluster.set_role(&write, &node, request.role.into()).await?;
    Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
}
