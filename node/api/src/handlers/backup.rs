//! Recovery from quorum loss, and cluster backups.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;

use super::{ApiState, StreamSlot};
use crate::backend::{Read, Write};
use crate::extract::JsonBody;
#[cfg(test)]
use crate::extract::WriteParams;
use crate::failure::Failure;
use crate::respond::{ApiResult, Json};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{
    BackUpCluster, BackupLineage, CreateBackup, RecoverLedger, Recovery, UpdateBackupSchedule, VolumeBackups,
};

/// Recover from this node's copy of the ledger after a majority of voters is permanently lost. Machines keep running.
#[cfg_attr(test, utoipa::path(post, path = "/v1/self/recover", tag = "cluster", request_body = schema::RecoverLedger,
    params(WriteParams),
    responses((status = 200, body = schema::Recovery), (status = 403, body = schema::Problem),
        (status = 404, body = schema::Problem),
        (status = 409, description = "A quorum may still exist, or recovery must run on another node", body = schema::Problem))))]
pub(crate) async fn recover(
    State(shared): State<ApiState>,
    write: Write,
    JsonBody(request): JsonBody<RecoverLedger>,
) -> ApiResult<Json<Recovery>> {
    rights::require_operator(&write.caller)?;
    if request.dead.is_empty() {
        return Err(Failure::invalid("dead", "[]", "at least one permanently lost node").into());
    }
    Ok(Json(shared.backends.recovery.recover(&write, &request.dead).await?))
}

/// Download everything needed to restore the cluster, including the CA's private key. The body consists of framed
/// records, described in `docs/operations/backups.md`. The last record marks the backup as complete.
#[cfg_attr(test, utoipa::path(post, path = "/v1/backup", tag = "cluster", request_body = schema::CreateBackup,
    responses((status = 200, description = "`application/octet-stream`"), (status = 403, body = schema::Problem),
        (status = 409, description = "This node has no complete copy of the ledger", body = schema::Problem))))]
pub(crate) async fn backup(
    State(shared): State<ApiState>,
    read: Read,
    JsonBody(request): JsonBody<CreateBackup>,
) -> ApiResult<Response> {
    rights::require_operator(&read.caller)?;
    let StreamSlot { permit, revoked } = shared.stream_slot(&read.caller)?;
    let frames = shared.backends.recovery.backup(request.images).await?;
    let body = Body::from_stream(frames.take_until(revoked).map(move |frame| {
        let _permit = &permit;
        Ok::<_, Infallible>(frame)
    }));
    Ok(([(CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

/// Set or remove the cluster backup schedule. Operators only.
#[cfg_attr(test, utoipa::path(put, path = "/v1/backup", tag = "cluster",
    operation_id = "schedule", request_body = schema::BackUpCluster,
    params(WriteParams),
    responses((status = 200, body = schema::VolumeBackups),
        (status = 204, description = "Schedule removed"),
        (status = 403, body = schema::Problem))))]
pub(crate) async fn set_schedule(
    State(shared): State<ApiState>,
    write: Write,
    JsonBody(request): JsonBody<BackUpCluster>,
) -> ApiResult<Response> {
    rights::require_operator(&write.caller)?;
    Ok(match shared.backends.recovery.schedule_backups(&write, request).await? {
        Some(schedule) => Json(schedule).into_response(),
        None => StatusCode::NO_CONTENT.into_response(),
    })
}

/// Get the cluster backup schedule and its latest result. Operators only.
#[cfg_attr(test, utoipa::path(get, path = "/v1/backup", tag = "cluster",
    operation_id = "scheduled",
    responses((status = 200, body = schema::VolumeBackups), (status = 403, body = schema::Problem),
        (status = 404, description = "No schedule is configured", body = schema::Problem))))]
pub(crate) async fn get_schedule(State(shared): State<ApiState>, read: Read) -> ApiResult<Json<VolumeBackups>> {
    rights::require_operator(&read.caller)?;
    let schedule = shared.backends.recovery.backup_schedule().await?;
    Ok(schedule.map(Json).ok_or_else(no_schedule)?)
}

fn no_schedule() -> Failure {
    Failure::new("not-found", "no cluster backup schedule is configured")
        .hint("smartnode backup --to s3://BUCKET/PREFIX --every 1d")
}

/// Change or resume the cluster backup schedule. Operators only.
#[cfg_attr(test, utoipa::path(patch, path = "/v1/backup", tag = "cluster",
    request_body = schema::UpdateBackupSchedule, params(WriteParams),
    responses((status = 200, body = schema::VolumeBackups))))]
pub(crate) async fn update_schedule(
    State(shared): State<ApiState>,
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

/// Get the lineage of this cluster's backups. Operators only.
#[cfg_attr(test, utoipa::path(get, path = "/v1/backup/lineage", tag = "cluster",
    responses((status = 200, body = schema::BackupLineage))))]
pub(crate) async fn lineage(State(shared): State<ApiState>, read: Read) -> ApiResult<Json<BackupLineage>> {
    rights::require_operator(&read.caller)?;
    Ok(Json(shared.backends.recovery.backup_lineage(&read).await?))
}
