//! Admin API handlers for volumes, snapshots and clones.
//!
//! Only operators may choose a backup target, which can be any directory or server that the node can reach.

use std::sync::{Arc, Weak};

use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    CreateVolume, ItemResponse, List, RepairVolume, RestoreVolume, ScheduleBackups, UpdateVolume, Volume, VolumeChange,
    parse_name,
};

use crate::manager::VolumeManager;

pub(crate) fn routes(handle: &Weak<VolumeManager>) -> Vec<Route> {
    vec![
        bind_method(ops::ListVolumes, handle, VolumeManager::handle_list_volumes),
        bind_method(ops::CreateVolume, handle, VolumeManager::handle_create_volume),
        bind_method(ops::GetVolume, handle, VolumeManager::handle_get_volume),
        bind_method(ops::UpdateVolume, handle, VolumeManager::handle_update_volume),
        bind_method(ops::RestoreVolume, handle, VolumeManager::handle_restore_volume),
        bind_method(ops::RepairVolume, handle, VolumeManager::handle_repair_volume),
        bind_method(ops::AcceptVolumeLoss, handle, VolumeManager::handle_accept_volume_loss),
        bind_method(ops::DeleteVolume, handle, VolumeManager::handle_delete_volume),
        bind_method(ops::SetVolumeSchedule, handle, VolumeManager::handle_set_volume_schedule),
    ]
}

impl VolumeManager {
    async fn handle_list_volumes(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<Volume>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let page = self.list_volumes(&read, &tenant, &query).await?;
        Ok(Json(List::from_page(page, |volume: &Volume| volume.name.clone())))
    }

    async fn handle_create_volume(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(volume): JsonBody<CreateVolume>,
    ) -> Result<WithEtag<Volume>> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        if volume.is_external() {
            require_operator(&write.caller)?;
        }
        let (name, change) = volume.into_model()?;
        let volume = self.change_volume(&write, &tenant, &name, change).await?;
        Ok(WithEtag::created(write.dry_run, volume.revision, volume))
    }

    async fn handle_get_volume(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
    ) -> Result<WithEtag<ItemResponse<Volume>>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "volume", &path)?;
        let one = self.volume(&read, &tenant, &name).await?;
        Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
    }

    async fn change_volume_at(
        &self,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        change: VolumeChange,
    ) -> Result<WithEtag<Volume>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "volume", &path)?;
        let volume = self.change_volume(&write, &tenant, &name, change).await?;
        Ok(WithEtag::ok(volume.revision, volume))
    }

    async fn handle_update_volume(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(update): JsonBody<UpdateVolume>,
    ) -> Result<WithEtag<Volume>> {
        self.change_volume_at(api, write, path, VolumeChange::Update(update)).await
    }

    async fn handle_restore_volume(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<RestoreVolume>,
    ) -> Result<WithEtag<Volume>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "volume", &path)?;
        let change =
            VolumeChange::Restore { snapshot: parse_name("snapshot", &request.snapshot)?, group: request.group };
        let volume = self.change_volume(&write, &tenant, &name, change).await?;
        Ok(WithEtag::ok(volume.revision, volume))
    }

    async fn handle_repair_volume(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<RepairVolume>,
    ) -> Result<WithEtag<Volume>> {
        self.change_volume_at(api, write, path, VolumeChange::Repair(request)).await
    }

    async fn handle_accept_volume_loss(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Volume>> {
        self.change_volume_at(api, write, path, VolumeChange::AcceptLoss).await
    }

    async fn handle_delete_volume(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<StatusCode> {
        let (tenant, name) = api.authorize_resource(&write.caller, "volume", &path)?;
        self.change_volume(&write, &tenant, &name, VolumeChange::Delete).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn handle_set_volume_schedule(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<ScheduleBackups>,
    ) -> Result<WithEtag<Volume>> {
        require_operator(&write.caller)?;
        self.change_volume_at(api, write, path, VolumeChange::Schedule(request)).await
    }
}
