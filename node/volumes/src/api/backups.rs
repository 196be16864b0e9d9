//! Admin API for volume backups: on demand, scheduled, and restored into volumes.

use async_trait::async_trait;
use fabric::ids::VolumeId;
use fabric::model::{BackupPlan, Name, VolumeRecord, check_backup};
use fabric::rpc::Refusal;
use fabric::seams::random_bytes;
use raft_store::codes;
use raft_store::command::{Command, GroupAction, RestoreRetained, SettingCommand, VolumeCommand};
use smartnode_api::backend::*;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{BackUpCluster, BackUpVolume, CreateVolume, ScheduleBackups, Volume, VolumeBackups};
use smartnode_machines::operations::IdempotentRequest;
use smartnode_machines::volumes::backup::secrets::{self, ScheduleSecrets};
use smartnode_machines::volumes::backup::{self, remote};
use smartnode_machines::volumes::{retained, volume_move};
use smartnode_storage::images::Pipe;
use smartnode_storage::space::usable_bytes;
use smartnode_storage::volumes::RetentionInfo;

use super::NodeBackend;
use super::group_snapshots::group_command;

impl NodeBackend {
    /// Receives a volume's data, then proposes the `command` that records it in the ledger. If the volume `is_lost`,
    /// the data stays retained until the ledger assigns it to the volume.
    async fn receive_import(
        &self,
        write: &Write,
        (id, is_lost): (VolumeId, bool),
        command: Command,
        content: Archive,
    ) -> Result<()> {
        let _incoming = self.hosting.replication.mark_incoming(id);
        let received = async {
            self.receive_content(id, content).await?;
            if is_lost {
                let quarantined = RetentionInfo { id, ..retained::new_retention(&self.context, retained::RESTORED) };
                self.hosting.volumes.retain(id, quarantined, false).await?;
            }
            Ok::<_, Refusal>(())
        };
        let result = match received.await {
            Ok(()) => self.write(write, command).await.map(drop),
            Err(refusal) => Err(refusal.into()),
        };
        let Err(failure) = result else { return Ok(()) };
        // If the outcome is unknown, the content stays, since a volume may need it. If none does, the node removes it later.
        if ![Class::Timeout, Class::Unreachable].contains(&failure.class) {
            let _ = self.hosting.volumes.remove(id).await;
            let _ = self.hosting.volumes.remove_retained(id).await;
        }
        Err(failure)
    }

    /// The command that sets or removes a volume's backup schedule.
    pub(super) fn schedule_command(
        &self,
        volume: &VolumeRecord,
        params: ScheduleBackups,
        expected_revision: Option<u64>,
    ) -> Result<VolumeCommand> {
        let ScheduleBackups { place: target, every_ms, keep, before, after, group } = params;
        let hooks = backup::hooks_of(&before, &after)?;
        let config = target.map(|target| ScheduleSecrets { target, hooks, images: false });
        let plan = config
            .map(|config| self.build_backup_plan(&volume.id.to_string(), config, (every_ms, keep)))
            .transpose()?;
        let (tenant, name) = (volume.tenant.clone(), volume.name.clone());
        Ok(match plan {
            Some(plan) if group => group_command(&tenant, &name, GroupAction::Schedule { plan, expected_revision }),
            plan => VolumeCommand::Schedule { tenant, name, plan, expected_revision },
        })
    }

    /// Builds a schedule for the ledger. `owner_id` identifies the volume or cluster.
    fn build_backup_plan(
        &self,
        owner_id: &str,
        config: ScheduleSecrets,
        (every_ms, keep): (u64, u32),
    ) -> Result<Box<BackupPlan>> {
        // Keys that cannot be used are refused now, and not when the first backup is due.
        backup::write_key(&config.target)?;
        let to = config.target.to.clone();
        let sealed = secrets::seal(&self.cluster, owner_id, config, &*self.context.seams.entropy)?;
        let plan = BackupPlan {
            target: to,
            interval_ms: every_ms,
            keep,
            sealed,
            last_ms: None,
            last_attempt_ms: 0,
            problem: None,
        };
        check_backup(&plan)?;
        Ok(Box::new(plan))
    }

    fn cluster_backup_plan(&self) -> Option<VolumeBackups> {
        self.cluster.ledger.read(|state| state.settings.extension.backup.as_deref().cloned().map(Into::into))
    }

    /// Receives data as a volume copy would, from a primary that sends one snapshot and no further changes.
    async fn receive_content(&self, id: VolumeId, content: Archive) -> std::result::Result<(), Refusal> {
        let volumes = &self.hosting.volumes;
        let from = Pipe { reader: content, writer: Box::new(tokio::io::sink()) };
        let mut claim = self.hosting.incoming_bytes.claim();
        let mut reserve = |needed| self.hosting.host.disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
        volumes.receive(id, from, &mut reserve).await?;
        let held = volumes.list_local().await?;
        if held.get(&id).is_none_or(|held| held.stamp.is_none()) {
            return Err(Refusal::new(codes::INVALID, "the content ended before it was whole: there is no such volume"));
        }
        Ok(volumes.promote_clone(id, 1).await?)
    }
}

#[async_trait]
impl BackupBackend for NodeBackend {
    async fn schedule_backups(&self, write: &Write, params: BackUpCluster) -> Result<Option<VolumeBackups>> {
        let BackUpCluster { place: target, every_ms, keep, images } = params;
        let config = target.map(|target| ScheduleSecrets { target, images, ..ScheduleSecrets::default() });
        let plan = config
            .map(|config| self.build_backup_plan(&self.cluster.id.to_string(), config, (every_ms, keep)))
            .transpose()?;
        let planned = plan.as_deref().cloned().map(Into::into);
        self.write(write, Command::Setting(Box::new(SettingCommand::BackUp { plan }))).await?;
        // A dry run has not written the plan to the ledger.
        Ok(if write.dry_run { planned } else { self.cluster_backup_plan() })
    }

    async fn scheduled_backups(&self) -> Result<Option<VolumeBackups>> {
        Ok(self.cluster_backup_plan())
    }

    /// Starts a backup on the node that has the volume.
    async fn back_up_volume(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        params: BackUpVolume,
    ) -> Result<OperationView> {
        self.cluster.ledger.linearizable().await?;
        let found = self.cluster.ledger.read(|state| state.volume_by_name(tenant, name).cloned());
        let volume = found.ok_or_else(|| Failure::not_found("volume", name))?;
        self.cluster.ledger.read(|state| state.check_not_external(&volume))?;
        if volume.primary.is_none_or(|primary| !primary.settled) {
            let text = format!("volume {name} has no content yet");
            return Err(Refusal::new("conflict", text).hint("start a machine that uses it").into());
        }
        // Checked before the operation begins, so that a dry run reports unusable keys, too.
        backup::write_key(&params.place)?;
        backup::hooks_of(&params.before, &params.after)?;
        if params.group {
            self.cluster.ledger.read(|state| backup::group_sources(state, &volume))?;
        }
        let text =
            [if params.group { "group backup" } else { "backup" }, tenant.as_str(), name.as_str(), &params.place.to];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &text));
        let context = self.context.clone();
        self.spawn_operation((write, request), ("backup", Some(tenant), name.as_str()), move |progress| async move {
            let result = remote::execute(&context, &volume, &params, &progress).await;
            progress.finish(result);
        })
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
        let me = self.cluster.me;
        let runs_machines = |node: &fabric::model::NodeRecord| node.capacity.memory_bytes > 0;
        if !self.cluster.ledger.read(|state| state.nodes.get(&me).is_some_and(runs_machines)) {
            let message = format!("{} runs no machines, and takes no volumes", self.cluster.name);
            return Err(Refusal::new("conflict", message).hint("name the port of another node: --admin").into());
        }
        let id = VolumeId(random_bytes(&*self.context.seams.entropy));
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
        let is_lost = self.cluster.ledger.read(|state| {
            let volume = state.volume_by_name(tenant, name);
            volume.is_some_and(|volume| state.is_lost(volume))
        });
        let [import, restore] = [import, restore].map(|command| Command::Volume(Box::new(command)));
        let view = || {
            let found = self.cluster.ledger.read(|state| state.volume_by_name(tenant, name).cloned());
            let volume = found.unwrap_or_else(|| self.new_volume_record(tenant, name, &new));
            self.show_volume(&volume, &Default::default())
        };
        if self.replayed_outcome(write, &import)?.is_some() || self.replayed_outcome(write, &restore)?.is_some() {
            // The original request has already imported the data. Drain this one anyway, since a client that is still
            // sending may not read the response.
            let _ = tokio::io::copy(&mut content, &mut tokio::io::sink()).await;
            return Ok(view());
        }
        let command = if is_lost { restore } else { import };
        // Fail now if the ledger would refuse the command after the upload.
        self.dry_run_command(self.actor(&write.caller)?, command.clone())?;
        if write.dry_run {
            return Ok(view());
        }
        self.receive_import(write, (id, is_lost), command, content).await?;
        let volume = self.cluster.ledger.read(|state| state.volume_by_name(tenant, name).cloned());
        if let Some(volume) = volume {
            volume_move::wait_settled(&self.cluster, &volume).await?;
        }
        Ok(view())
    }
}
