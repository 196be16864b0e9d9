//! Admin API for volume backups: on demand, scheduled, and restored into volumes.
//!
//! Only operators may choose a backup target or import volumes. A target can be any directory or server that the node
//! can reach, and an import makes the node mount an uploaded file system. Tenants may use the target of a volume's
//! schedule, because an operator chose it.

use std::sync::{Arc, Weak};

use fabric::model::{BackupPlan, Name, Retention, VolumeRecord, check_volume};
use fabric::{Code, Refusal, VolumeId, random_bytes};
use raft_store::command::{Command, GroupAction, RestoreRetained, VolumeCommand};
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    BackUpVolume, CreateVolume, List, RestoreBackup, ScheduleBackups, UpdateBackupSchedule, Volume, VolumeBackup,
    VolumeBackups,
};
use smartnode_cluster::IdempotentRequest;
use smartnode_data_io::space::usable_bytes;
use smartnode_data_io::stream::Pipe;
use smartnode_volume_store::RetentionInfo;

use super::group_snapshots::group_command;
use super::scheduled_backups::no_schedule;
use crate::backup::secrets::{ScheduleSecrets, load_for_volume, local_periods};
use crate::backup::{self, remote, schedule};
use crate::manager::VolumeManager;
use crate::{retained, volume_move};

fn plan_command(
    volume: &VolumeRecord,
    plan: Option<Box<BackupPlan>>,
    is_group: bool,
    expected_revision: Option<u64>,
) -> VolumeCommand {
    let (tenant, name) = (volume.tenant.clone(), volume.name.clone());
    match plan {
        Some(plan) if is_group => group_command(&tenant, &name, GroupAction::Schedule { plan, expected_revision }),
        plan => VolumeCommand::Schedule { tenant, name, plan, expected_revision },
    }
}

impl VolumeManager {
    /// Receives a volume's data, then proposes the `command` that records it in the ledger. If the import replaces a
    /// lost volume (`is_lost`), the data is first stored as retained content, which the command then restores.
    async fn receive_import(
        &self,
        write: &Write,
        (id, is_lost): (VolumeId, bool),
        command: Command,
        content: Archive,
    ) -> Result<()> {
        let _incoming = self.replication.mark_incoming(id);
        let received = async {
            self.receive_content(id, content).await?;
            if is_lost {
                let retention = RetentionInfo { id, ..retained::new_retention(self, retained::RESTORED) };
                self.store.retain(id, retention, false).await?;
            }
            Ok::<_, Refusal>(())
        };
        let result = match received.await {
            Ok(()) => self.requests.write(write, command).await.map(drop),
            Err(refusal) => Err(refusal.into()),
        };
        let Err(failure) = result else { return Ok(()) };
        // Remove the data only after a definite failure. After a timeout the command may have been applied; if not, the
        // node removes the data later.
        if ![Class::Timeout, Class::Unreachable].contains(&failure.class) {
            let _ = self.store.remove(id).await;
            let _ = self.store.remove_retained(id).await;
        }
        Err(failure)
    }

    /// The command that sets or removes a volume's backup schedule.
    pub(super) async fn schedule_command(
        &self,
        volume: &VolumeRecord,
        params: ScheduleBackups,
        expected_revision: Option<u64>,
    ) -> Result<VolumeCommand> {
        let ScheduleBackups {
            place: target,
            every_ms,
            keep,
            keep_hourly,
            keep_daily,
            keep_weekly,
            before,
            after,
            group,
        } = params;
        let periods = Retention { last: 0, hourly: keep_hourly, daily: keep_daily, weekly: keep_weekly };
        let hooks = backup::validated_hooks(&before, &after)?;
        let config = target.clone().map(|target| ScheduleSecrets { target, hooks, periods, ..Default::default() });
        let plan = config
            .map(|config| backup::build_backup_plan(&self.cluster, &volume.id.to_string(), config, (every_ms, keep)))
            .transpose()?;
        if let Some(target) = &target {
            remote::check_target(self, volume, target).await?;
        }
        Ok(plan_command(volume, plan, group, expected_revision))
    }

    /// A volume's schedule, with all settings that the caller may see.
    pub(super) async fn schedule_view(&self, read: &Read, volume: &VolumeRecord) -> Option<VolumeBackups> {
        let view = schedule::view(volume)?;
        if matches!(read.caller.rights, Rights::Operator)
            && let Ok(secrets) = load_for_volume(&self.cluster, volume).await
        {
            return Some(secrets.add_to(view));
        }
        Some(schedule::with_periods(view, local_periods(&self.cluster, volume).unwrap_or_default()))
    }

    /// Receives uploaded data over the volume sync protocol, as a single checkpoint.
    pub(crate) async fn receive_content(&self, id: VolumeId, content: Archive) -> std::result::Result<(), Refusal> {
        let volumes = &self.store;
        let from = Pipe { reader: content, writer: Box::new(tokio::io::sink()) };
        let mut claim = self.agent.incoming_bytes().claim();
        let mut reserve = |needed| self.agent.host().disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
        volumes.receive(id, from, &mut reserve).await?;
        let local = volumes.list_local().await?;
        if local.get(&id).is_none_or(|local| local.stamp.is_none()) {
            return Err(Refusal::new(Code::Invalid, "the upload is incomplete; the volume was not created"));
        }
        Ok(volumes.promote_clone(id, 1).await?)
    }
}

pub(super) fn routes(handle: &Weak<VolumeManager>) -> Vec<Route> {
    vec![
        bind_method(ops::BackUpVolume, handle, VolumeManager::back_up),
        bind_method(ops::ListVolumeBackups, handle, VolumeManager::list_backups),
        bind_method(ops::CreateVolumeBackup, handle, VolumeManager::create_backup),
        bind_method(ops::RestoreVolumeBackup, handle, VolumeManager::restore_backup),
        bind_method(ops::UpdateVolumeSchedule, handle, VolumeManager::patch_schedule),
        bind_method(ops::ImportVolume, handle, VolumeManager::upload_volume),
    ]
}

/// Maximum size of uploaded volume content.
const CONTENT_BYTES_MAX: u64 = 16 << 40;

impl VolumeManager {
    async fn back_up(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<BackUpVolume>,
    ) -> Result<Accepted> {
        require_operator(&write.caller)?;
        let (tenant, name) = &api.authorize_resource(&write.caller, "volume", &path)?;
        Ok(Accepted(self.back_up_volume(&write, tenant, name, request).await?.into()))
    }

    /// Starts a backup on the node that has the volume.
    async fn back_up_volume(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        params: BackUpVolume,
    ) -> Result<OperationView> {
        self.cluster.ledger().linearizable().await?;
        let found = self.cluster.ledger().read(|state| state.volume_by_name(tenant, name).cloned());
        let volume = found.ok_or_else(|| Failure::not_found("volume", name))?;
        self.cluster.ledger().read(|state| state.check_not_external(&volume))?;
        if volume.primary.is_none_or(|primary| !primary.settled) {
            let text = format!("volume {name} has no data yet");
            return Err(Refusal::new(Code::Conflict, text).hint("start a machine that uses it").into());
        }
        // Validate before starting the operation, so that a dry run also reports invalid keys.
        backup::parse_write_key(&params.place)?;
        backup::validated_hooks(&params.before, &params.after)?;
        backup::check_periods(backup::retention_of(&params).unwrap_or_default())?;
        if params.group {
            self.cluster.ledger().read(|state| backup::group_sources(state, &volume))?;
        }
        let text =
            [if params.group { "group backup" } else { "backup" }, tenant.as_str(), name.as_str(), &params.place.to];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &text));
        if matches!(write.caller.rights, Rights::Tenant(_))
            && self.requests.operations().find_by_request(request)?.is_none()
        {
            self.check_no_transfer(tenant)?;
        }
        let manager = self.shared();
        self.requests.spawn_operation(
            (write, request),
            ("backup", Some(tenant), name.as_str()),
            move |progress| async move {
                let result = remote::run_on_primary(&manager, &volume, &params, &progress).await;
                progress.finish(result);
            },
        )
    }

    async fn list_backups(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        path: ResourcePath,
    ) -> Result<Json<List<VolumeBackup>>> {
        let (tenant, name) = &api.authorize_resource(&read.caller, "volume", &path)?;
        let _slot = api.stream_slot(&read.caller)?;
        self.requests.prepare_read(&read).await?;
        let all = self.scheduled_backups(tenant, name).await?;
        let page = self.requests.paginate(&query, all.into_iter().map(|backup| (backup.id.clone(), backup)));
        Ok(Json(List::from_page(page, |backup| backup.id.clone())))
    }

    async fn create_backup(self: Arc<Self>, api: ApiState, write: Write, path: ResourcePath) -> Result<Accepted> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "volume", &path)?;
        self.cluster.ledger().linearizable().await?;
        let (volume, request) = self.scheduled_request(tenant, name).await?;
        // Only an operator may replace a missing repository: the target may be a disk that is not mounted.
        if matches!(write.caller.rights, Rights::Tenant(_)) {
            self.open_repository(&volume, &request.place).await?;
        }
        Ok(Accepted(self.back_up_volume(&write, tenant, name, request).await?.into()))
    }

    async fn restore_backup(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<RestoreBackup>,
    ) -> Result<Accepted> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "volume", &path)?;
        Ok(Accepted(self.start_restore(&write, (tenant, name), request).await?.into()))
    }

    async fn patch_schedule(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(update): JsonBody<UpdateBackupSchedule>,
    ) -> Result<WithEtag<Volume>> {
        require_operator(&write.caller)?;
        let (tenant, name) = &api.authorize_resource(&write.caller, "volume", &path)?;
        if update.images.is_some() || update.no_images {
            return Err(Failure::invalid("images", "set", "no value for a volume backup"));
        }
        let (manager, of, update) = (&*self, (tenant, name), &update);
        let attempt = |_: Read, write: Write| async move { manager.update_schedule(&write, of, update.clone()).await };
        let volume = retry_on_conflict(&write, attempt).await?;
        Ok(WithEtag::ok(volume.revision, volume))
    }

    async fn update_schedule(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        update: UpdateBackupSchedule,
    ) -> Result<Volume> {
        self.cluster.ledger().linearizable().await?;
        let lookup = || self.volume_named(tenant, name).ok_or_else(|| Failure::not_found("volume", name));
        let mut volume = lookup()?;
        let current = volume.backup_schedule().ok_or_else(|| no_schedule(name))?;
        let mut secrets = load_for_volume(&self.cluster, &volume).await?;
        let is_group = update.group.unwrap_or(volume.options.backup_group);
        let sets_target = update.place.is_some();
        let plan = secrets.update(&self.cluster, &volume.id.to_string(), current, update)?;
        if sets_target {
            remote::check_target(self, &volume, &secrets.target).await?;
        }
        let command = plan_command(&volume, Some(plan.clone()), is_group, write.if_revision.or(Some(volume.revision)));
        self.requests.write(write, Command::Volume(Box::new(command))).await?;
        match write.dry_run {
            true => {
                // The plan of a command includes its pause.
                volume.options.is_backup_paused = false;
                volume.options.backup_group = is_group;
                volume.backup = Some(plan);
            }
            false => volume = lookup()?,
        }
        let backups = schedule::view(&volume).map(|view| secrets.add_to(view));
        Ok(Volume { backups, ..self.volume_view(&volume, &Default::default()) })
    }

    async fn upload_volume(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::ImportVolume>,
        path: ResourcePath,
        body: Body,
    ) -> Result<WithEtag<Volume>> {
        require_operator(&write.caller)?;
        let (tenant, name) = &api.authorize_resource(&write.caller, "volume", &path)?;
        const RULE: &str = "a number of bytes";
        let size_bytes = params
            .get(ops::ImportVolumeQuery::SIZE_BYTES, RULE)?
            .ok_or_else(|| Failure::invalid("size_bytes", "absent", RULE))?;
        let copies = params.get(ops::ImportVolumeQuery::COPIES, "a number")?.unwrap_or_default();
        let new = CreateVolume { size_bytes, copies, ..CreateVolume::named(name.as_str()) };
        check_volume(new.size_bytes, new.copies, new.every_ms)?;
        let slot = api.stream_slot(&write.caller)?;
        let consume = |content| slot.run_until_revoked(self.import_volume(&write, tenant, name, new, content));
        let volume = stream_body(body, CONTENT_BYTES_MAX, consume).await?;
        Ok(WithEtag::created(write.dry_run, volume.revision, volume))
    }

    /// Creates a volume on this node from data that the client uploads.
    async fn import_volume(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        new: CreateVolume,
        mut content: Archive,
    ) -> Result<Volume> {
        let me = self.cluster.me();
        let runs_machines = |node: &fabric::model::NodeRecord| node.capacity.memory_bytes > 0;
        if !self.cluster.ledger().read(|state| state.nodes.get(&me).is_some_and(runs_machines)) {
            let message = format!("{} cannot store volumes because it does not run machines", self.cluster.name());
            return Err(Refusal::new(Code::Conflict, message).hint("connect to another node with --admin").into());
        }
        let id = VolumeId(random_bytes(&*self.cluster.seams().entropy));
        let import = VolumeCommand::Import {
            id,
            tenant: tenant.clone(),
            name: name.clone(),
            size_bytes: new.size_bytes,
            copies: new.copies,
            sync_interval_ms: new.every_ms,
        };
        // If the volume exists but no node has its data any more, the import restores the data. Its machines are
        // unchanged.
        let restore = VolumeCommand::RestoreRetained(Box::new(RestoreRetained {
            tenant: tenant.clone(),
            name: name.clone(),
            node: me,
            retained_id: id,
            size_bytes: new.size_bytes,
            id,
            copies: new.copies,
            sync_interval_ms: new.every_ms,
            expected_revision: None,
        }));
        let is_lost = self.cluster.ledger().read(|state| {
            let volume = state.volume_by_name(tenant, name);
            volume.is_some_and(|volume| state.is_lost(volume))
        });
        let [import, restore] = [import, restore].map(|command| Command::Volume(Box::new(command)));
        let view = || {
            let found = self.cluster.ledger().read(|state| state.volume_by_name(tenant, name).cloned());
            let volume = found.unwrap_or_else(|| self.new_volume_record(tenant, name, &new));
            self.volume_view(&volume, &Default::default())
        };
        if self.requests.replayed_outcome(write, &import)?.is_some()
            || self.requests.replayed_outcome(write, &restore)?.is_some()
        {
            // This is a retry, and the first request already imported the data. Drain the upload anyway, since a client
            // that is still sending may not read the response.
            let _ = tokio::io::copy(&mut content, &mut tokio::io::sink()).await;
            return Ok(view());
        }
        let command = if is_lost { restore } else { import };
        // Fail now if the ledger would refuse the command after the upload.
        self.requests.dry_run_command(self.requests.actor(&write.caller)?, command.clone())?;
        if write.dry_run {
            return Ok(view());
        }
        self.receive_import(write, (id, is_lost), command, content).await?;
        let volume = self.cluster.ledger().read(|state| state.volume_by_name(tenant, name).cloned());
        if let Some(volume) = volume {
            volume_move::wait_settled(&self.cluster, &volume).await?;
        }
        Ok(view())
    }
}
