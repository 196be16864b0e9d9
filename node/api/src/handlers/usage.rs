//! Usage, prices and budgets.

use axum::extract::State;
use axum::http::StatusCode;
use fabric::model::parse_month;

use super::ApiState;
#[cfg(test)]
use super::TenantScope;
use crate::backend::{Read, Result, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ReadParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{ApiResult, Json};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{Prices, SetBudget, UsageReport};

fn month_param(params: &Params) -> Result<Option<u32>> {
    const RULE: &str = "a month, such as 2026-12";
    let parse = |text: String| parse_month(&text).ok_or_else(|| Failure::invalid("month", text, RULE));
    params.get("month", RULE)?.map(parse).transpose()
}

/// Get tenants' usage and cost for a month.
#[cfg_attr(test, utoipa::path(get, path = "/v1/usage", tag = "usage",
    params(ReadParams, TenantScope, ("month" = Option<String>, Query,
    description = "Month, such as `2026-12`. Default: the current month")),
    responses((status = 200, body = schema::UsageReport))))]
pub(crate) async fn report(State(shared): State<ApiState>, read: Read, params: Params) -> ApiResult<Json<UsageReport>> {
    let tenant = shared.tenant_scope(&read.caller, &params)?;
    Ok(Json(shared.backends.usage.usage(&read, tenant.as_ref(), month_param(&params)?).await?))
}

/// Set the prices that apply starting in the given month. Operators only.
#[cfg_attr(test, utoipa::path(put, path = "/v1/prices", tag = "usage", request_body = schema::Prices,
    params(WriteParams, ("month" = Option<String>, Query,
    description = "Month, such as `2026-12`. Default: the current month")),
    responses((status = 200, body = schema::Prices))))]
pub(crate) async fn set_prices(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    JsonBody(prices): JsonBody<Prices>,
) -> ApiResult<Json<Prices>> {
    rights::require_operator(&write.caller)?;
    shared.backends.usage.set_prices(&write, month_param(&params)?, &prices).await?;
    Ok(Json(prices))
}

/// Set a tenant's budget. A tenant cannot change a budget set by a parent tenant or an operator.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/budget", tag = "usage",
    request_body = schema::SetBudget,
    params(WriteParams, ("tenant" = String, Path)), responses((status = 200, body = schema::SetBudget))))]
pub(crate) async fn set_budget(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(budget): JsonBody<SetBudget>,
) -> ApiResult<Json<SetBudget>> {
    shared
        .backends
        .usage
        .set_budget(&write, &shared.authorize_tenant(&write.caller, &tenant)?, Some(budget.clone()))
        .await?;
    Ok(Json(budget))
}

/// Delete a tenant's budget.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/budget", tag = "usage",
    params(WriteParams, ("tenant" = String, Path)), responses((status = 204, description = "Deleted"))))]
pub(crate) async fn delete_budget(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<StatusCode> {
    shared.backends.usage.set_budget(&write, &shared.authorize_tenant(&write.caller, &tenant)?, None).await?;
    Ok(StatusCode::NO_CONTENT)
}
