//! Recovery from quorum loss, and cluster backups.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;

use super::*;
use crate::types::{CreateBackup, RecoverLedger, Recovery, VolumeBackups};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::RecoverLedger, recover),
        bind(ops::BackUpCluster, backup),
        bind(ops::GetClusterSchedule, get_schedule),
    ]
}

async fn recover(api: ApiState, write: Write, JsonBody(request): JsonBody<RecoverLedger>) -> ApiResult<Json<Recovery>> {
    rights::require_operator(&write.caller)?;
    if request.dead.is_empty() {
        return Err(Failure::invalid("dead", "[]", "at least one permanently lost node").into());
    }
    Ok(Json(api.backends.recovery.recover(&write, &request.dead).await?))
}

async fn backup(api: ApiState, read: Read, JsonBody(request): JsonBody<CreateBackup>) -> ApiResult<Response> {
    rights::require_operator(&read.caller)?;
    let StreamSlot { permit, revoked } = api.stream_slot(&read.caller)?;
    let frames = api.backends.recovery.backup(request).await?;
    let body = Body::from_stream(frames.take_until(revoked).map(move |frame| {
        let _permit = &permit;
        Ok::<_, Infallible>(frame)
    }));
    Ok(([(CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

async fn get_schedule(api: ApiState, read: Read) -> ApiResult<Json<VolumeBackups>> {
    rights::require_operator(&read.caller)?;
    Ok(Json(api.backends.recovery.backup_schedule().await?))
}
