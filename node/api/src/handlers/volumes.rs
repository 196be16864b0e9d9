//! Endpoints for volumes, snapshots, clones and backups.
//!
//! Only operators may choose a backup target or import volumes. A target can be any directory or server that the node
//! can reach, and an import makes the node mount an uploaded file system.

use axum::body::Body;
use axum::http::StatusCode;
use fabric::model::check_volume;

use super::{ApiState, ResourcePath, images};
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, Params, PathParams};
use crate::failure::Failure;
use crate::ops;
use crate::respond::{Accepted, ApiResult, Json, WithEtag};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{
    BackUpVolume, CreateVolume, ItemResponse, List, RepairVolume, RestoreVolume, ScheduleBackups, UpdateVolume, Volume,
    VolumeChange, parse_name,
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListVolumes, list),
        bind(ops::CreateVolume, create),
        bind(ops::GetVolume, inspect),
        bind(ops::UpdateVolume, update),
        bind(ops::RestoreVolume, restore),
        bind(ops::RepairVolume, repair),
        bind(ops::AcceptVolumeLoss, accept_loss),
        bind(ops::DeleteVolume, delete),
        bind(ops::BackUpVolume, back_up),
        bind(ops::SetVolumeSchedule, set_backup_schedule),
        bind(ops::ImportVolume, import),
    ]
}

/// Maximum size of uploaded volume content.
const CONTENT_BYTES_MAX: u64 = 16 << 40;

async fn list(
    shared: ApiState,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Volume>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.volume.list_volumes(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |volume: &Volume| volume.name.clone())))
}

async fn create(
    shared: ApiState,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(volume): JsonBody<CreateVolume>,
) -> ApiResult<WithEtag<Volume>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    if volume.is_external() {
        rights::require_operator(&write.caller)?;
    }
    let (name, change) = volume.into_model()?;
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, change).await?;
    Ok(WithEtag::created(write.dry_run, volume.revision, volume))
}

async fn inspect(
    shared: ApiState,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<ItemResponse<Volume>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "volume", &path)?;
    let one = shared.backends.volume.volume(&read, &tenant, &name).await?;
    Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
}

async fn update(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(update): JsonBody<UpdateVolume>,
) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::Update(update)).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

async fn restore(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RestoreVolume>,
) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let change = VolumeChange::Restore { snapshot: parse_name("snapshot", &request.snapshot)?, group: request.group };
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, change).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

async fn repair(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RepairVolume>,
) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::Repair(request)).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

async fn accept_loss(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::AcceptLoss).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

async fn delete(shared: ApiState, write: Write, PathParams(path): PathParams<ResourcePath>) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::Delete).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn back_up(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<BackUpVolume>,
) -> ApiResult<Accepted> {
    rights::require_operator(&write.caller)?;
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    Ok(Accepted(shared.backends.backup.back_up_volume(&write, &tenant, &name, request).await?.into()))
}

async fn set_backup_schedule(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<ScheduleBackups>,
) -> ApiResult<WithEtag<Volume>> {
    rights::require_operator(&write.caller)?;
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::Schedule(request)).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

async fn import(
    shared: ApiState,
    write: Write,
    params: Params<ops::ImportVolume>,
    PathParams(path): PathParams<ResourcePath>,
    body: Body,
) -> ApiResult<WithEtag<Volume>> {
    rights::require_operator(&write.caller)?;
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    const RULE: &str = "a number of bytes";
    let size_bytes = params
        .get(ops::ImportVolumeQuery::SIZE_BYTES, RULE)?
        .ok_or_else(|| Failure::invalid("size_bytes", "absent", RULE))?;
    let copies = params.get(ops::ImportVolumeQuery::COPIES, "a number")?.unwrap_or_default();
    let new = CreateVolume { size_bytes, copies, ..CreateVolume::named(name.as_str()) };
    check_volume(new.size_bytes, new.copies, new.every_ms)?;
    let slot = shared.stream_slot(&write.caller)?;
    let consume =
        |content| slot.run_until_revoked(shared.backends.backup.import_volume(&write, &tenant, &name, new, content));
    let volume = images::stream_body(body, CONTENT_BYTES_MAX, consume).await?;
    Ok(WithEtag::created(write.dry_run, volume.revision, volume))
}
