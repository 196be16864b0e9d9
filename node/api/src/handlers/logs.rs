//! Endpoints for searching retained logs and configuring log retention.

use axum::extract::State;

use super::ApiState;
use crate::backend::{LogSearch, Read, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ReadParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{ApiResult, Json};
#[cfg(test)]
use crate::schema;
use crate::types::{LogMatches, LogRetention, UpdateLogRetention};

/// Default and maximum number of lines in a response.
const LINE_LIMITS: [u32; 2] = [1_000, 10_000];
const SEARCH_TEXT_BYTES_MAX: usize = 1_024;

/// Search the logs of a tenant's machines, including deleted ones.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/logs", tag = "logs",
    params(ReadParams, ("tenant" = String, Path),
        ("search" = Option<String>, Query, description = "Text to search for (case-insensitive)"),
        ("name" = Option<String>, Query,
    description = "Filter by machine or service name"),
        ("since" = Option<String>, Query,
            description = "Start time: a duration before now such as `3d`, a timestamp, or Unix seconds"),
        ("until" = Option<String>, Query, description = "End time (exclusive), in the same format as `since`"),
        ("before" = Option<String>, Query, description = "The `next` cursor of the previous page"),
        ("lines" = Option<u32>, Query, minimum = 1, maximum = 10_000,
    description = "Number of most recent matches. Default: 1000")),
    responses((status = 200, body = schema::LogMatches))))]
pub(crate) async fn search(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<LogMatches>> {
    const TIME_RULE: &str = "a duration such as 3d, or a time such as 2026-01-31T12:00:00Z";
    let (tenant, rule) = (shared.authorize_tenant(&read.caller, &tenant)?, format!("1 to {}", LINE_LIMITS[1]));
    let search = LogSearch {
        text: params.get("search", "a string")?.unwrap_or_default(),
        name: params.get("name", "a name")?,
        since: params.get("since", TIME_RULE)?,
        until: params.get("until", TIME_RULE)?,
        before: params.get("before", "a cursor")?,
        limit: params.get("lines", &rule)?.unwrap_or(LINE_LIMITS[0]),
    };
    if !(1..=LINE_LIMITS[1]).contains(&search.limit) {
        return Err(Failure::invalid("lines", search.limit, rule).into());
    }
    if search.text.len() > SEARCH_TEXT_BYTES_MAX {
        return Err(Failure::invalid("search", search.text, format!("at most {SEARCH_TEXT_BYTES_MAX} bytes")).into());
    }
    Ok(Json(shared.backends.log.search_logs(&read, &tenant, search).await?))
}

/// Get a tenant's log retention.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/log-retention", tag = "logs",
    operation_id = "retention",
    params(ReadParams, ("tenant" = String, Path)), responses((status = 200, body = schema::LogRetention))))]
pub(crate) async fn get_retention(
    State(shared): State<ApiState>,
    read: Read,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<LogRetention>> {
    Ok(Json(shared.backends.log.log_retention(&read, &shared.authorize_tenant(&read.caller, &tenant)?).await?))
}

/// Set a tenant's log retention. A tenant cannot change a value set by a parent tenant or an operator.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/log-retention", tag = "logs",
    request_body = schema::UpdateLogRetention,
    params(WriteParams, ("tenant" = String, Path)), responses((status = 200, body = schema::LogRetention))))]
pub(crate) async fn set_retention(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(update): JsonBody<UpdateLogRetention>,
) -> ApiResult<Json<LogRetention>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    Ok(Json(shared.backends.log.set_log_retention(&write, &tenant, update).await?))
}
