//! Endpoints for searching retained logs and configuring log retention.

use super::ApiState;
use crate::backend::{LogSearch, Read, Write};
use crate::extract::{JsonBody, Params, PathParams};
use crate::failure::Failure;
use crate::ops;
use crate::respond::{ApiResult, Json};
use crate::route::{Route, bind};
use crate::types::{LogMatches, LogRetention, UpdateLogRetention};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::SearchLogs, search),
        bind(ops::GetLogRetention, get_retention),
        bind(ops::SetLogRetention, set_retention),
    ]
}

/// Default and maximum number of lines in a response.
const LINE_LIMITS: [u32; 2] = [1_000, 10_000];
const SEARCH_TEXT_BYTES_MAX: usize = 1_024;

async fn search(
    shared: ApiState,
    read: Read,
    params: Params<ops::SearchLogs>,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<LogMatches>> {
    const TIME_RULE: &str = "a duration such as 3d, or a time such as 2026-01-31T12:00:00Z";
    let (tenant, rule) = (shared.authorize_tenant(&read.caller, &tenant)?, format!("1 to {}", LINE_LIMITS[1]));
    let search = LogSearch {
        text: params.get(ops::SearchLogsQuery::SEARCH, "a string")?.unwrap_or_default(),
        name: params.get(ops::SearchLogsQuery::NAME, "a name")?,
        since: params.get(ops::SearchLogsQuery::SINCE, TIME_RULE)?,
        until: params.get(ops::SearchLogsQuery::UNTIL, TIME_RULE)?,
        before: params.get(ops::SearchLogsQuery::BEFORE, "a cursor")?,
        limit: params.get(ops::SearchLogsQuery::LINES, &rule)?.unwrap_or(LINE_LIMITS[0]),
    };
    if !(1..=LINE_LIMITS[1]).contains(&search.limit) {
        return Err(Failure::invalid("lines", search.limit, rule).into());
    }
    if search.text.len() > SEARCH_TEXT_BYTES_MAX {
        return Err(Failure::invalid("search", search.text, format!("at most {SEARCH_TEXT_BYTES_MAX} bytes")).into());
    }
    Ok(Json(shared.backends.log.search_logs(&read, &tenant, search).await?))
}

async fn get_retention(
    shared: ApiState,
    read: Read,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<LogRetention>> {
    Ok(Json(shared.backends.log.log_retention(&read, &shared.authorize_tenant(&read.caller, &tenant)?).await?))
}

async fn set_retention(
    shared: ApiState,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(update): JsonBody<UpdateLogRetention>,
) -> ApiResult<Json<LogRetention>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    Ok(Json(shared.backends.log.set_log_retention(&write, &tenant, update).await?))
}
