//! Lists, creates and restores backups in the target of a volume's schedule. Callers never see its credentials, and
//! reach only the repositories of their own volumes.

use std::sync::Arc;

use fabric::ids::VolumeId;
use fabric::model::{Name, VolumeRecord};
use fabric::rpc::Refusal;
use fabric::seams::random_bytes;
use raft_store::codes;
use raft_store::command::{Command, RestoreRetained, VolumeCommand};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{BackUpVolume, BackupTarget, RestoreBackup, VolumeBackup, parse_name};
use smartnode_cluster::{IdempotentRequest, Progress};
use smartnode_storage::repository::{Backup, BackupEnv, BackupKey, Repository};

use crate::backup::{self, secrets, staging};
use crate::manager::VolumeManager;
use crate::volume_move;

/// From this feature level on, every node accepts staged backups.
const STAGING_LEVEL: u32 = 5;

/// The restore of one volume.
struct RestoreStep {
    repository: Repository,
    backup: Backup,
    request: RestoreRetained,
}

impl RestoreStep {
    fn command(&self) -> Command {
        Command::Volume(Box::new(VolumeCommand::RestoreRetained(Box::new(self.request.clone()))))
    }
}

async fn backups_in(repository: &Repository) -> Result<Vec<Backup>> {
    Ok(repository.list_backups().await.map_err(Refusal::from)?.0)
}

impl VolumeManager {
    fn volume_named(&self, tenant: &Name, name: &Name) -> Option<VolumeRecord> {
        self.cluster.ledger().read(|state| state.volume_by_name(tenant, name).cloned())
    }

    /// Returns a volume, and the backup request that its schedule makes.
    pub(super) async fn scheduled_request(&self, tenant: &Name, name: &Name) -> Result<(VolumeRecord, BackUpVolume)> {
        let volume = self.volume_named(tenant, name).ok_or_else(|| Failure::not_found("volume", name))?;
        let Some(keep) = volume.backup.as_ref().map(|plan| plan.keep) else {
            let hint = format!("an operator can set one: smartnode volume backup {name} --to TARGET --every 1d");
            return Err(Failure::new("conflict", format!("volume {name} has no backup schedule")).hint(hint));
        };
        let secrets::ScheduleSecrets { target, hooks, .. } = secrets::load_for_volume(&self.cluster, &volume).await?;
        let (keep, group) = (Some(keep), volume.options.backup_group);
        Ok((volume, BackUpVolume { place: target, keep, before: hooks.before, after: hooks.after, group }))
    }

    /// Limits a tenant to one backup or restore per API node, since each occupies a node's disk and link.
    pub(super) fn check_no_transfer(&self, tenant: &Name) -> Result<()> {
        let is_transfer = |view: &OperationView| {
            view.state == OperationState::Running
                && view.tenant.as_ref() == Some(tenant)
                && ["backup", "restore-backup"].contains(&view.kind.as_str())
        };
        match self.requests.operations().list().into_iter().find(is_transfer) {
            None => Ok(()),
            Some(view) => {
                let message = format!("a backup or restore of volume {} is in progress", view.subject);
                Err(Failure::new(codes::IN_USE, message).hint("try again after it finishes"))
            }
        }
    }

    async fn open_repository(&self, id: VolumeId, target: &BackupTarget) -> Result<Option<Repository>> {
        let seams = self.cluster.seams();
        let store = backup::open_backup_target(target, seams.clock.clone()).map_err(Refusal::from)?;
        let env = BackupEnv { clock: seams.clock.clone(), entropy: seams.entropy.clone() };
        let key = backup::parse_write_key(target)?;
        Ok(Repository::open(&store, &id.to_string(), &key, &env).await.map_err(Refusal::from)?)
    }

    pub(super) async fn scheduled_backups(&self, tenant: &Name, name: &Name) -> Result<Vec<VolumeBackup>> {
        let (volume, request) = self.scheduled_request(tenant, name).await?;
        let Some(repository) = self.open_repository(volume.id, &request.place).await? else { return Ok(vec![]) };
        let view = |backup: Backup| VolumeBackup {
            id: backup.id,
            created_ms: backup.made_ms,
            size_bytes: backup.size_bytes,
            volumes: backup.group.map_or(1, |group| group.folders.len() as u32),
        };
        Ok(backups_in(&repository).await?.into_iter().map(view).collect())
    }

    /// Finds the backup of each volume to restore, and chooses its name and node.
    async fn plan_restore(
        &self,
        volume: &VolumeRecord,
        target: &BackupTarget,
        params: &RestoreBackup,
    ) -> Result<Vec<RestoreStep>> {
        let not_found = || {
            Failure::new(codes::NOT_FOUND, "the backup does not exist or is incomplete")
                .hint(format!("smartnode volume list-backups {}", volume.name))
        };
        let own = self.open_repository(volume.id, target).await?.ok_or_else(not_found)?;
        let chosen = backups_in(&own).await?.into_iter().find(|it| it.id == params.backup).ok_or_else(not_found)?;
        let is_lost = self.cluster.ledger().read(|state| state.is_lost(volume));
        let node = volume.primary.filter(|_| !is_lost).map_or(self.cluster.me(), |primary| primary.node);
        self.cluster.ledger().read(|state| state.check_volume_node(&volume.tenant, node))?;
        let mut steps = Vec::new();
        for folder in chosen.group.as_ref().map_or_else(|| vec![own.folder.clone()], |group| group.folders.clone()) {
            let repository = own.sibling(&folder);
            let is_member = |it: &Backup| it.group == chosen.group && it.tenant == volume.tenant.as_str();
            let backup = match folder == own.folder {
                true => chosen.clone(),
                false => backups_in(&repository).await?.into_iter().find(is_member).ok_or_else(not_found)?,
            };
            let name = match &params.to {
                None => parse_name("volume", &backup.volume)?,
                Some(to) if folder == own.folder => parse_name("to", to)?,
                Some(to) => parse_name("to", &format!("{to}-{}", backup.volume))?,
            };
            let id = VolumeId(random_bytes(&*self.cluster.seams().entropy));
            if params.to.is_some() && self.volume_named(&volume.tenant, &name).is_some() {
                return Err(Failure::new("conflict", format!("volume {name} already exists")).hint("choose a new name"));
            }
            let request = RestoreRetained {
                tenant: volume.tenant.clone(),
                name,
                node,
                retained_id: id,
                size_bytes: backup.size_bytes,
                id: VolumeId(random_bytes(&*self.cluster.seams().entropy)),
                copies: 0,
                sync_interval_ms: volume.interval_ms,
                // No volume has revision 0, so one that takes the new name during the transfer is not replaced.
                expected_revision: params.to.as_ref().map(|_| 0),
            };
            steps.push(RestoreStep { repository, backup, request });
        }
        Ok(steps)
    }

    pub(super) async fn start_restore(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        params: RestoreBackup,
    ) -> Result<OperationView> {
        let args = ["restore", tenant.as_str(), name.as_str(), &params.backup, params.to.as_deref().unwrap_or("")];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &args));
        let previous = self.requests.operations().find_by_request(request)?;
        if let Some(view) = previous.filter(|view| view.state != OperationState::Failed) {
            return Ok(view);
        }
        self.cluster.ledger().linearizable().await?;
        if self.cluster.ledger().read(|state| state.settings.feature_level) < STAGING_LEVEL {
            return Err(Failure::new(codes::FEATURE_LEVEL, "this restore needs version 0.5 on all nodes"));
        }
        let (volume, BackUpVolume { place, .. }) = self.scheduled_request(tenant, name).await?;
        if write.if_revision.is_some_and(|revision| revision != volume.revision) {
            return Err(Failure::new(codes::REVISION, format!("volume {name} has changed")));
        }
        let key = params.key.parse::<BackupKey>().map_err(|error| Failure::new(codes::INVALID, error.to_string()))?;
        if *key.write_key() != backup::parse_write_key(&place)? {
            return Err(Failure::new(codes::INVALID, "the backups are encrypted with a different key"));
        }
        let steps = self.plan_restore(&volume, &place, &params).await?;
        self.check_steps(write, &steps)?;
        self.check_no_transfer(tenant)?;
        let manager = self.shared();
        let commit = Write { idempotency: None, if_revision: None, ..write.clone() };
        self.requests.spawn_operation(
            (write, request),
            ("restore-backup", Some(tenant), name.as_str()),
            move |progress| async move {
                let mut pending = steps;
                let result = manager.run_restore(&commit, &mut pending, &Arc::new(key), &progress).await;
                for step in pending {
                    staging::discard(&manager, step.request.node, step.request.retained_id).await;
                }
                progress.finish(result.map_err(|failure| *failure.refusal));
            },
        )
    }

    fn check_steps(&self, write: &Write, steps: &[RestoreStep]) -> Result<()> {
        for step in steps {
            self.requests.dry_run_command(self.requests.actor(&write.caller)?, step.command())?;
        }
        Ok(())
    }

    /// Transfers all volumes before it replaces any. Leaves in `pending` the steps that the ledger has not applied.
    async fn run_restore(
        &self,
        write: &Write,
        pending: &mut Vec<RestoreStep>,
        key: &Arc<BackupKey>,
        progress: &Progress,
    ) -> Result<()> {
        for RestoreStep { repository, backup, request } in pending.iter() {
            progress.set_phase(&format!("downloading {}", backup.volume), 0);
            staging::stage(self, (repository, backup, key), (request.node, request.retained_id), progress).await?;
        }
        self.check_steps(write, pending)?;
        progress.set_phase("swapping volume data", 950);
        while let Some(step) = pending.pop() {
            if let Err(failure) = self.requests.write(write, step.command()).await {
                // After a timeout the command may have been applied, so its content must stay.
                if ![Class::Timeout, Class::Unreachable].contains(&failure.class) {
                    pending.push(step);
                }
                return Err(failure);
            }
            let RestoreRetained { tenant, name, node, .. } = &step.request;
            let volume = self.volume_named(tenant, name).ok_or_else(|| Failure::not_found("volume", name))?;
            volume_move::wait_settled(&self.cluster, &volume).await?;
            if self.volume_named(tenant, name).and_then(|it| it.primary).is_none_or(|it| it.node != *node) {
                let message = format!("volume {name} moved during the restore and may have its previous content");
                return Err(Failure::new(codes::STALE_EPOCH, message).hint("restore the backup again"));
            }
            progress.add_note(format!("volume {name} restored"));
        }
        Ok(())
    }
}
