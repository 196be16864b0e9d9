//! Endpoints for volumes, snapshots and clones.
//!
//! Only operators may choose a backup target, which can be any directory or server that the node can reach.

use super::*;
use crate::types::{
    CreateVolume, ItemResponse, List, RepairVolume, RestoreVolume, ScheduleBackups, UpdateVolume, Volume, VolumeChange,
    parse_name,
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
        bind(ops::SetVolumeSchedule, set_backup_schedule),
    ]
}

async fn list(api: ApiState, read: Read, query: Query, tenant: TenantPath) -> ApiResult<Json<List<Volume>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    let page = api.backends.volume.list_volumes(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |volume: &Volume| volume.name.clone())))
}

async fn create(
    api: ApiState,
    write: Write,
    tenant: TenantPath,
    JsonBody(volume): JsonBody<CreateVolume>,
) -> ApiResult<WithEtag<Volume>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    if volume.is_external() {
        rights::require_operator(&write.caller)?;
    }
    let (name, change) = volume.into_model()?;
    let volume = api.backends.volume.change_volume(&write, &tenant, &name, change).await?;
    Ok(WithEtag::created(write.dry_run, volume.revision, volume))
}

async fn inspect(api: ApiState, read: Read, path: ResourcePath) -> ApiResult<WithEtag<ItemResponse<Volume>>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "volume", &path)?;
    let one = api.backends.volume.volume(&read, &tenant, &name).await?;
    Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
}

async fn apply(api: ApiState, write: Write, path: ResourcePath, change: VolumeChange) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "volume", &path)?;
    let volume = api.backends.volume.change_volume(&write, &tenant, &name, change).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

async fn update(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(update): JsonBody<UpdateVolume>,
) -> ApiResult<WithEtag<Volume>> {
    apply(api, write, path, VolumeChange::Update(update)).await
}

async fn restore(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(request): JsonBody<RestoreVolume>,
) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "volume", &path)?;
    let change = VolumeChange::Restore { snapshot: parse_name("snapshot", &request.snapshot)?, group: request.group };
    let volume = api.backends.volume.change_volume(&write, &tenant, &name, change).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

async fn repair(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(request): JsonBody<RepairVolume>,
) -> ApiResult<WithEtag<Volume>> {
    apply(api, write, path, VolumeChange::Repair(request)).await
}

async fn accept_loss(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Volume>> {
    apply(api, write, path, VolumeChange::AcceptLoss).await
}

async fn delete(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<StatusCode> {
    let (tenant, name) = api.authorize_resource(&write.caller, "volume", &path)?;
    api.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::Delete).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn set_backup_schedule(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(request): JsonBody<ScheduleBackups>,
) -> ApiResult<WithEtag<Volume>> {
    rights::require_operator(&write.caller)?;
    apply(api, write, path, VolumeChange::Schedule(request)).await
}
