//! Recovery from quorum loss, and cluster backups.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;

use super::{ApiState, StreamSlot};
use crate::backend::{Read, Write};
use crate::extract::JsonBody;
use crate::failure::Failure;
use crate::ops;
use crate::respond::{ApiResult, Json, OrNoContent};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{
    BackUpCluster, BackupLineage, CreateBackup, RecoverLedger, Recovery, UpdateBackupSchedule, VolumeBackups,
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::RecoverLedger, recover),
        bind(ops::BackUpCluster, backup),
        bind(ops::SetClusterSchedule, set_schedule),
        bind(ops::GetClusterSchedule, get_schedule),
        bind(ops::UpdateClusterSchedule, update_schedule),
        bind(ops::GetLineage, lineage),
    ]
}

async fn recover(
    shared: ApiState,
    write: Write,
    JsonBody(request): JsonBody<RecoverLedger>,
) -> ApiResult<Json<Recovery>> {
    rights::require_operator(&write.caller)?;
    if request.dead.is_empty() {
        return Err(Failure::invalid("dead", "[]", "at least one permanently lost node").into());
    }
    Ok(Json(shared.backends.recovery.recover(&write, &request.dead).await?))
}

async fn backup(shared: ApiState, read: Read, JsonBody(request): JsonBody<CreateBackup>) -> ApiResult<Response> {
    rights::require_operator(&read.caller)?;
    let StreamSlot { permit, revoked } = shared.stream_slot(&read.caller)?;
    let frames = shared.backends.recovery.backup(request.images).await?;
    let body = Body::from_stream(frames.take_until(revoked).map(move |frame| {
        let _permit = &permit;
        Ok::<_, Infallible>(frame)
    }));
    Ok(([(CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

async fn set_schedule(
    shared: ApiState,
    write: Write,
    JsonBody(request): JsonBody<BackUpCluster>,
) -> ApiResult<OrNoContent<Json<VolumeBackups>>> {
    rights::require_operator(&write.caller)?;
    Ok(OrNoContent(shared.backends.recovery.schedule_backups(&write, request).await?.map(Json)))
}

async fn get_schedule(shared: ApiState, read: Read) -> ApiResult<Json<VolumeBackups>> {
    rights::require_operator(&read.caller)?;
    let schedule = shared.backends.recovery.backup_schedule().await?;
    Ok(schedule.map(Json).ok_or_else(no_schedule)?)
}

fn no_schedule() -> Failure {
    Failure::new("not-found", "no cluster backup schedule is configured")
        .hint("smartnode backup --to s3://BUCKET/PREFIX --every 1d")
}

async fn update_schedule(
    shared: ApiState,
    write: Write,
    JsonBody(update): JsonBody<UpdateBackupSchedule>,
) -> ApiResult<Json<VolumeBackups>> {
    rights::require_operator(&write.caller)?;
    let for_volumes =
        [("group", update.group.is_some()), ("before", update.before.is_some()), ("after", update.after.is_some())];
    if let Some((field, _)) = for_volumes.into_iter().find(|(_, is_set)| *is_set) {
        return Err(Failure::invalid(field, "set", "no value for a cluster backup").into());
    }
    let schedule = shared.backends.recovery.update_backup_schedule(&write, update).await?;
    Ok(schedule.map(Json).ok_or_else(no_schedule)?)
}

async fn lineage(shared: ApiState, read: Read) -> ApiResult<Json<BackupLineage>> {
    rights::require_operator(&read.caller)?;
    Ok(Json(shared.backends.recovery.backup_lineage(&read).await?))
}
