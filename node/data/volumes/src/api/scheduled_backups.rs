//! Lists, creates and restores backups in the target of a volume's schedule. Callers never see its credentials, and
//! reach only the repositories of their own volumes.

use std::sync::Arc;

use fabric::model::{Name, VolumeRecord};
use fabric::{Code, Refusal, VolumeId, random_bytes};
use raft_store::command::{Command, ConfigureVolume, RestoreRetained, VolumeCommand};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{BackUpVolume, BackupTarget, RestoreBackup, VolumeBackup, parse_name};
use smartnode_cluster::{IdempotentRequest, Progress};
use smartnode_repository::{Backup, BackupEnv, BackupKey, Repository};

use crate::backup::{self, staging};
use crate::manager::VolumeManager;
use crate::volume_move;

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

pub(super) fn no_schedule(name: &Name) -> Failure {
    Failure::new(Code::Conflict, format!("volume {name} has no backup schedule"))
        .hint(format!("an operator can set one: smartnode volume backup {name} --to TARGET --every 1d"))
}

/// Fails unless the key decrypts the backups in `target`.
pub(super) fn parse_backup_key(text: &str, target: &BackupTarget) -> Result<BackupKey> {
    let key = text.parse::<BackupKey>().map_err(|error| Failure::new(Code::Invalid, error.to_string()))?;
    if *key.write_key() != backup::parse_write_key(target)? {
        return Err(Failure::new(Code::Invalid, "the backups are encrypted with a different key"));
    }
    Ok(key)
}

impl VolumeManager {
    /// Tenants and restored clusters may share a target and its key, so this returns only the backups of `tenant` that
    /// this cluster or one of its ancestors wrote.
    pub(super) async fn backups_in(&self, repository: &Repository, tenant: &Name) -> Result<Vec<Backup>> {
        let (mut backups, _) = repository.list_backups().await.map_err(Refusal::from)?;
        let lineages = self.cluster.ledger().read(backup::schedule::backup_lineages);
        backups.retain(|backup| backup.tenant == tenant.as_str() && lineages.iter().any(|it| it == backup.lineage()));
        Ok(backups)
    }

    pub(super) fn volume_named(&self, tenant: &Name, name: &Name) -> Option<VolumeRecord> {
        self.cluster.ledger().read(|state| state.volume_by_name(tenant, name).cloned())
    }

    /// Returns a volume, and the backup request that its schedule makes.
    pub(super) async fn scheduled_request(&self, tenant: &Name, name: &Name) -> Result<(VolumeRecord, BackUpVolume)> {
        let volume = self.volume_named(tenant, name).ok_or_else(|| Failure::not_found("volume", name))?;
        if volume.backup.is_none() {
            return Err(no_schedule(name));
        }
        let request = backup::scheduled_request(&self.cluster, &volume).await?;
        Ok((volume, request))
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
                Err(Failure::new(Code::InUse, message).hint("try again after it finishes"))
            }
        }
    }

    /// Returns `None` before the first backup, and fails if the repository has disappeared since.
    pub(super) async fn open_repository(
        &self,
        volume: &VolumeRecord,
        target: &BackupTarget,
    ) -> Result<Option<Repository>> {
        let seams = self.cluster.seams();
        let store = backup::open_backup_target(target, seams.clock.clone()).map_err(Refusal::from)?;
        let env = BackupEnv { clock: seams.clock.clone(), entropy: seams.entropy.clone() };
        let key = backup::parse_write_key(target)?;
        let repository = Repository::open(&store, &volume.id.to_string(), &key, &env).await.map_err(Refusal::from)?;
        if repository.is_none() && volume.backup.as_ref().is_some_and(|plan| plan.last_ms.is_some()) {
            return Err(Failure::new(Code::Conflict, format!("the backups of volume {} are missing", volume.name))
                .hint("ask an operator to check that the backup target is available on all voters"));
        }
        Ok(repository)
    }

    pub(super) async fn scheduled_backups(&self, tenant: &Name, name: &Name) -> Result<Vec<VolumeBackup>> {
        let (volume, request) = self.scheduled_request(tenant, name).await?;
        let Some(repository) = self.open_repository(&volume, &request.place).await? else { return Ok(vec![]) };
        let view = |backup: Backup| VolumeBackup {
            lineage: Some(backup.lineage().to_owned()),
            id: backup.id,
            created_ms: backup.made_ms,
            size_bytes: backup.size_bytes,
            volumes: backup.group.map_or(1, |group| group.folders.len() as u32),
        };
        Ok(self.backups_in(&repository, tenant).await?.into_iter().map(view).collect())
    }

    /// Finds the backup of each volume to restore, and chooses its name and node.
    async fn plan_restore(
        &self,
        volume: &VolumeRecord,
        target: &BackupTarget,
        params: &RestoreBackup,
    ) -> Result<Vec<RestoreStep>> {
        let not_found = || {
            Failure::new(Code::NotFound, "the backup does not exist or is incomplete")
                .hint(format!("smartnode volume list-backups {}", volume.name))
        };
        let own = self.open_repository(volume, target).await?.ok_or_else(not_found)?;
        let backups = self.backups_in(&own, &volume.tenant).await?;
        let chosen = backups.into_iter().find(|it| it.id == params.backup).ok_or_else(not_found)?;
        let is_lost = self.cluster.ledger().read(|state| state.is_lost(volume));
        let node = volume.primary.filter(|_| !is_lost).map_or(self.cluster.me(), |primary| primary.node);
        self.cluster.ledger().read(|state| state.check_volume_node(&volume.tenant, node))?;
        let mut steps = Vec::new();
        for folder in chosen.group.as_ref().map_or_else(|| vec![own.folder.clone()], |group| group.folders.clone()) {
            let repository = own.sibling(&folder);
            let is_member = |it: &Backup| it.group == chosen.group;
            let backup = match folder == own.folder {
                true => chosen.clone(),
                false => self
                    .backups_in(&repository, &volume.tenant)
                    .await?
                    .into_iter()
                    .find(is_member)
                    .ok_or_else(not_found)?,
            };
            let name = match &params.to {
                None => parse_name("volume", &backup.volume)?,
                Some(to) if folder == own.folder => parse_name("to", to)?,
                Some(to) => parse_name("to", &format!("{to}-{}", backup.volume))?,
            };
            let id = VolumeId(random_bytes(&*self.cluster.seams().entropy));
            if params.to.is_some() && self.volume_named(&volume.tenant, &name).is_some() {
                return Err(
                    Failure::new(Code::Conflict, format!("volume {name} already exists")).hint("choose a new name")
                );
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
        let (volume, BackUpVolume { place, .. }) = self.scheduled_request(tenant, name).await?;
        if write.if_revision.is_some_and(|revision| revision != volume.revision) {
            return Err(Failure::new(Code::Revision, format!("volume {name} has changed")));
        }
        let key = parse_backup_key(&params.key, &place)?;
        let steps = self.plan_restore(&volume, &place, &params).await?;
        self.check_steps(write, &steps)?;
        self.check_no_transfer(tenant)?;
        let manager = self.shared();
        let commit = Write { idempotency: None, if_revision: None, ..write.clone() };
        let names = steps.iter().map(|step| step.request.name.to_string()).collect();
        let view = self.requests.spawn_operation(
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
        )?;
        // A dry run names the volumes, since a group backup also replaces others than the requested one.
        Ok(if write.dry_run { OperationView { notes: names, ..view } } else { view })
    }

    fn check_steps(&self, write: &Write, steps: &[RestoreStep]) -> Result<()> {
        for step in steps {
            self.requests.dry_run_command(self.requests.actor(&write.caller)?, step.command())?;
        }
        Ok(())
    }

    /// Gives a new volume the constraints of the one that was backed up. The new volume has no copies yet.
    async fn inherit_constraints(&self, write: &Write, step: &RestoreStep) -> Result<()> {
        let RestoreRetained { tenant, name, .. } = &step.request;
        let source = self.volume_named(tenant, &parse_name("volume", &step.backup.volume)?);
        let Some(VolumeRecord { options, .. }) = source.filter(|source| source.name != *name) else { return Ok(()) };
        if options.constraints.is_empty() && options.preferences.is_empty() {
            return Ok(());
        }
        let command = VolumeCommand::Configure(Box::new(ConfigureVolume {
            new_id: None,
            tenant: tenant.clone(),
            name: name.clone(),
            size_bytes: None,
            copies: None,
            sync_interval_ms: None,
            constraints: Some(options.constraints.clone()),
            preferences: Some(options.preferences.clone()),
            expected_revision: None,
        }));
        self.requests.write(write, Command::Volume(Box::new(command))).await.map(drop)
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
            self.inherit_constraints(write, &step).await?;
            let RestoreRetained { tenant, name, node, .. } = &step.request;
            let volume = self.volume_named(tenant, name).ok_or_else(|| Failure::not_found("volume", name))?;
            volume_move::wait_settled(&self.cluster, &volume).await?;
            if self.volume_named(tenant, name).and_then(|it| it.primary).is_none_or(|it| it.node != *node) {
                let message = format!("volume {name} moved during the restore and may have its previous content");
                return Err(Failure::new(Code::StaleEpoch, message).hint("restore the backup again"));
            }
            progress.add_note(format!("volume {name} restored"));
        }
        Ok(())
    }
}
