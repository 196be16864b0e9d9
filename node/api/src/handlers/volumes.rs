//! Endpoints for volumes, snapshots, clones and backups.
//!
//! Only operators may choose a backup target or import volumes. A target can be any directory or server that the node
//! can reach, and an import makes the node mount an uploaded file system.

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use fabric::model::check_volume;

use super::{ApiState, ResourcePath, images};
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{Accepted, ApiResult, Json, WithEtag};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{
    BackUpVolume, CreateVolume, ItemResponse, List, RepairVolume, RestoreVolume, ScheduleBackups, UpdateVolume, Volume,
    VolumeChange, parse_name,
};

/// Maximum size of uploaded volume content.
const CONTENT_BYTES_MAX: u64 = 16 << 40;

/// List a tenant's volumes and snapshots, sorted by name. Includes the time of each copy's last sync.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/volumes", tag = "volumes",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::Volume>))))]
pub(crate) async fn list(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Volume>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.volume.list_volumes(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |volume: &Volume| volume.name.clone())))
}

/// Create a volume, snapshot or clone. Only operators may create host directory and NFS volumes.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes", tag = "volumes",
    request_body = schema::CreateVolume,
    params(WriteParams, ("tenant" = String, Path)),
    responses((status = 201, body = schema::Volume))))]
pub(crate) async fn create(
    State(shared): State<ApiState>,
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

/// Get a volume and its copies.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/volumes/{name}", tag = "volumes",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Volume>))))]
pub(crate) async fn inspect(
    State(shared): State<ApiState>,
    read: Read,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<ItemResponse<Volume>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "volume", &path)?;
    let one = shared.backends.volume.volume(&read, &tenant, &name).await?;
    Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
}

/// Grow a volume or change its copies.
#[cfg_attr(test, utoipa::path(patch, path = "/v1/tenants/{tenant}/volumes/{name}", tag = "volumes",
    request_body = schema::UpdateVolume,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Volume))))]
pub(crate) async fn update(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(update): JsonBody<UpdateVolume>,
) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::Update(update)).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

/// Replace a volume's content with one of its snapshots.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes/{name}/restore", tag = "volumes",
    request_body = schema::RestoreVolume,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Volume))))]
pub(crate) async fn restore(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RestoreVolume>,
) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let change = VolumeChange::Restore { snapshot: parse_name("snapshot", &request.snapshot)?, group: request.group };
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, change).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

/// Repair a damaged volume by resuming from a copy. The other volumes of its placement group resume from their copies
/// too. The repair is complete when `damage` is absent and `ready` is true.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes/{name}/repair", tag = "volumes",
    request_body = schema::RepairVolume,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Volume))))]
pub(crate) async fn repair(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RepairVolume>,
) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::Repair(request)).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

/// Accept the loss of a blocked failover, which the volume's `failover` field describes. This covers the other volumes of
/// its placement group, and does not change the maximum loss.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes/{name}/accept-loss", tag = "volumes",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Volume))))]
pub(crate) async fn accept_loss(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Volume>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::AcceptLoss).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

/// Delete a volume or snapshot that no machine uses, with all copies.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/volumes/{name}", tag = "volumes",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 204, description = "Deleted"))))]
pub(crate) async fn delete(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::Delete).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Back up a volume now. The volume's node runs the backup and does not store the target or its credentials. Operators
/// only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes/{name}/backup", tag = "volumes",
    request_body = schema::BackUpVolume,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn back_up(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<BackUpVolume>,
) -> ApiResult<Accepted> {
    rights::require_operator(&write.caller)?;
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    Ok(Accepted(shared.backends.backup.back_up_volume(&write, &tenant, &name, request).await?.into()))
}

/// Set or remove a volume's backup schedule. Operators only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes/{name}/schedule", tag = "volumes",
    operation_id = "schedule",
    request_body = schema::ScheduleBackups,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Volume))))]
pub(crate) async fn set_backup_schedule(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<ScheduleBackups>,
) -> ApiResult<WithEtag<Volume>> {
    rights::require_operator(&write.caller)?;
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    let volume = shared.backends.volume.change_volume(&write, &tenant, &name, VolumeChange::Schedule(request)).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}

/// Create a volume on this node from backup content. Operators only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes/{name}/content", tag = "volumes",
    request_body(content = String, content_type = "application/octet-stream",
        description = "Volume replication stream, as sent by `smartnode volume restore`"),
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path),
        ("size_bytes" = u64, Query, description = "File system size in bytes"),
        ("copies" = Option<u32>, Query, description = "Number of copies on other nodes")),
    responses((status = 201, body = schema::Volume))))]
pub(crate) async fn import(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
    body: Body,
) -> ApiResult<WithEtag<Volume>> {
    rights::require_operator(&write.caller)?;
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    const RULE: &str = "a number of bytes";
    let size_bytes = params.get("size_bytes", RULE)?.ok_or_else(|| Failure::invalid("size_bytes", "absent", RULE))?;
    let copies = params.get("copies", "a number")?.unwrap_or_default();
    let new = CreateVolume { size_bytes, copies, ..CreateVolume::named(name.as_str()) };
    check_volume(new.size_bytes, new.copies, new.every_ms)?;
    let slot = shared.stream_slot(&write.caller)?;
    let consume =
        |content| slot.run_until_revoked(shared.backends.backup.import_volume(&write, &tenant, &name, new, content));
    let volume = images::stream_body(body, CONTENT_BYTES_MAX, consume).await?;
    Ok(WithEtag::created(write.dry_run, volume.revision, volume))
}
