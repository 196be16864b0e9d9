//! Endpoints for the backups in the target of a volume's schedule. Tenants may use them, because an operator chose the
//! target.

use super::update::retry_on_conflict;
use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, PathParams};
use crate::failure::Failure;
use crate::ops;
use crate::respond::{Accepted, ApiResult, Json, WithEtag};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{List, RestoreBackup, UpdateBackupSchedule, Volume, VolumeBackup};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListVolumeBackups, list_backups),
        bind(ops::CreateVolumeBackup, create_backup),
        bind(ops::RestoreVolumeBackup, restore_backup),
        bind(ops::UpdateVolumeSchedule, update_schedule),
    ]
}

async fn list_backups(
    shared: ApiState,
    read: Read,
    query: Query,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<List<VolumeBackup>>> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "volume", &path)?;
    let _slot = shared.stream_slot(&read.caller)?;
    let page = shared.backends.backup.list_backups(&read, (&tenant, &name), &query).await?;
    Ok(Json(List::from_page(page, |backup| backup.id.clone())))
}

async fn create_backup(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Accepted> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    Ok(Accepted(shared.backends.backup.create_backup(&write, (&tenant, &name)).await?.into()))
}

async fn restore_backup(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<RestoreBackup>,
) -> ApiResult<Accepted> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    Ok(Accepted(shared.backends.backup.restore_backup(&write, (&tenant, &name), request).await?.into()))
}

async fn update_schedule(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(update): JsonBody<UpdateBackupSchedule>,
) -> ApiResult<WithEtag<Volume>> {
    rights::require_operator(&write.caller)?;
    let (tenant, name) = shared.authorize_resource(&write.caller, "volume", &path)?;
    if update.images.is_some() {
        return Err(Failure::invalid("images", "set", "no value for a volume backup").into());
    }
    let (backend, of, update) = (&shared.backends.backup, (&tenant, &name), &update);
    let attempt = |_: Read, write: Write| async move { backend.update_schedule(&write, of, update.clone()).await };
    let volume = retry_on_conflict(&write, attempt).await?;
    Ok(WithEtag::ok(volume.revision, volume))
}
