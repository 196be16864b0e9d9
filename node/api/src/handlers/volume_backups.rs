//! Endpoints for the backups in the target of a volume's schedule. Tenants may use them, because an operator chose the
//! target.

use axum::extract::State;

use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::respond::{Accepted, ApiResult, Json};
#[cfg(test)]
use crate::schema;
use crate::types::{List, RestoreBackup, VolumeBackup};

/// List the backups in the target of a volume's schedule, oldest first.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/volumes/{name}/backups", tag = "volumes",
    params(ListParams, ReadParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::List<schema::VolumeBackup>))))]
pub(crate) async fn list_backups(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<List<VolumeBackup>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "volume", &path)?;
    let _slot = shared.stream_slot(&read.caller)?;
    let page = shared.backends.backup.list_backups(&read, (&tenant, &name), &query).await?;
    Ok(Json(List::from_page(page, |backup| backup.id.clone())))
}

/// Back up a volume now, with the target, commands and retention of its schedule.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes/{name}/backups", tag = "volumes",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn create_backup(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Accepted> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    Ok(Accepted(shared.backends.backup.create_backup(&write, (&tenant, &name)).await?.into()))
}

/// Restore a backup from the target of a volume's schedule.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes/{name}/backups/restore", tag = "volumes",
    request_body = schema::RestoreBackup,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn restore_backup(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RestoreBackup>,
) -> ApiResult<Accepted> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    Ok(Accepted(shared.backends.backup.restore_backup(&write, (&tenant, &name), request).await?.into()))
}
