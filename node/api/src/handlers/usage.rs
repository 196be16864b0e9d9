//! Usage, prices and budgets.

use axum::http::StatusCode;
use fabric::model::parse_month;

use super::ApiState;
use crate::backend::{Read, Result, Write};
use crate::extract::{JsonBody, Params, PathParams};
use crate::failure::Failure;
use crate::ops;
use crate::respond::{ApiResult, Json};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{Prices, SetBudget, UsageReport};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::GetUsage, report),
        bind(ops::SetPrices, set_prices),
        bind(ops::SetBudget, set_budget),
        bind(ops::DeleteBudget, delete_budget),
    ]
}

fn month_param(params: &Params<impl ops::Accepts<ops::MonthQuery>>) -> Result<Option<u32>> {
    const RULE: &str = "a month, such as 2026-12";
    let parse = |text: String| parse_month(&text).ok_or_else(|| Failure::invalid("month", text, RULE));
    params.get(ops::MonthQuery::MONTH, RULE)?.map(parse).transpose()
}

async fn report(shared: ApiState, read: Read, params: Params<ops::GetUsage>) -> ApiResult<Json<UsageReport>> {
    let tenant = shared.tenant_scope(&read.caller, &params)?;
    Ok(Json(shared.backends.usage.usage(&read, tenant.as_ref(), month_param(&params)?).await?))
}

async fn set_prices(
    shared: ApiState,
    write: Write,
    params: Params<ops::SetPrices>,
    JsonBody(prices): JsonBody<Prices>,
) -> ApiResult<Json<Prices>> {
    rights::require_operator(&write.caller)?;
    shared.backends.usage.set_prices(&write, month_param(&params)?, &prices).await?;
    Ok(Json(prices))
}

async fn set_budget(
    shared: ApiState,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(budget): JsonBody<SetBudget>,
) -> ApiResult<Json<SetBudget>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    shared.backends.usage.set_budget(&write, &tenant, Some(budget.clone())).await?;
    Ok(Json(budget))
}

async fn delete_budget(
    shared: ApiState,
    write: Write,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<StatusCode> {
    shared.backends.usage.set_budget(&write, &shared.authorize_tenant(&write.caller, &tenant)?, None).await?;
    Ok(StatusCode::NO_CONTENT)
}
