//! Writes a unit backup: the volumes of each placement group, then all other content, and last the record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, Retention};
use fabric::{Code, Digest, Refusal, VolumeId, random_bytes};
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::{MONITOR_KIND, State};
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::{OperationState, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::BackupTarget;
use smartnode_cluster::Progress;
use smartnode_repository::{
    Backup, BackupEnv, BackupWriter, LockEpoch, LockHolder, ObjectStore, RecordWriter, RepoError, Repository, UnitLink,
    UnitPart, UnitRecord, WriteKey, unit_folder_prefix,
};
use smartnode_volumes::{has_data, open_backup_target, parse_write_key};
use tokio::time::Instant;

use super::capture::deployment_key;
use super::definition::Definition;
use crate::handle::Protect;
use crate::outcomes::{Activity, Place, Success};

pub(super) const BACKUP_KIND: &str = "unit-backup";
/// The version of [`Root`] that this build writes and reads.
pub(super) const ROOT_FORMAT: u32 = 1;
const LOCK_TIMEOUT: Duration = Duration::from_secs(1_200);
const LOCK_PAUSE: Duration = Duration::from_secs(1);

/// The document that a record names. Only the backup key decrypts it.
#[derive(Serialize, Deserialize)]
pub(super) struct Root<D> {
    pub format: u32,
    /// Nodes can read the document's digest, which would otherwise confirm a guessed secret.
    salt: Digest,
    pub definition: D,
}

pub(super) fn repository_failure(error: RepoError) -> Failure {
    Refusal::from(error).into()
}

/// A backup target that is ready for requests.
pub(super) struct OpenTarget {
    pub store: Arc<dyn ObjectStore>,
    pub key: WriteKey,
    pub env: BackupEnv,
}

/// The kind of the deployment that is changing a unit, if any.
pub(super) fn running_deployment(state: &State, unit: &Unit) -> Option<String> {
    let request = state.deployments.get(&deployment_key(unit)?)?.running()?;
    (request.kind != MONITOR_KIND).then(|| request.kind.clone())
}

/// Fails unless the unit is in a state that is worth a backup.
pub(super) fn check_can_back_up(state: &State, unit: &Unit) -> Result<()> {
    if state.is_unit_standby(unit) {
        return Err(
            Failure::new(Code::Conflict, format!("{unit} is a standby")).hint("back it up at its primary's site")
        );
    }
    let members = state.unit_members(unit);
    if members.volumes.iter().any(|volume| volume.options.is_standby()) {
        let message = format!("{unit} has a volume whose primary is at another site");
        return Err(Failure::new(Code::Conflict, message).hint("smartnode standby list"));
    }
    if members.is_empty() {
        return Err(Failure::new(Code::Conflict, format!("{unit} has no services, machines or volumes"))
            .hint(format!("its earlier backups stay: smartnode protect backups {unit}")));
    }
    match running_deployment(state, unit) {
        Some(kind) => Err(Failure::new(Code::InUse, format!("{unit} is being changed by the operation {kind:?}"))
            .hint("try again after it finishes")),
        None => Ok(()),
    }
}

/// The workloads whose absence from a later backup is suspicious. An app's jobs and previews change with each version.
fn lasting_workloads(definition: &Definition) -> Vec<String> {
    let Unit { kind, name: unit, .. } = &definition.unit;
    let names = definition.workloads().map(|(name, _)| name);
    names.filter(|name| *kind != UnitKind::App || *name == unit.as_str()).map(str::to_owned).collect()
}

impl Protect {
    pub(super) fn connect_target(&self, target: &BackupTarget) -> Result<OpenTarget> {
        let seams = self.cluster.seams();
        let store = open_backup_target(target, seams.clock.clone()).map_err(repository_failure)?;
        let env = BackupEnv { clock: seams.clock.clone(), entropy: seams.entropy.clone() };
        Ok(OpenTarget { store, key: parse_write_key(target)?, env })
    }

    /// Whether this node runs an operation of this kind for the unit.
    pub(super) fn is_running(&self, kind: &str, unit: &Unit) -> bool {
        let subject = unit.to_string();
        self.parts.requests.operations().list().iter().any(|view| {
            let is_same = view.kind == kind && view.subject == subject && view.tenant.as_ref() == Some(&unit.tenant);
            is_same && view.state == OperationState::Running
        })
    }

    /// Backs up a unit and records the outcome. Only an operator `may_replace` a target that has lost all content.
    pub(super) async fn back_up(
        &self,
        unit: &Unit,
        target: &Name,
        may_replace: bool,
        progress: &Progress,
    ) -> Result<()> {
        let writing = Box::pin(self.write_backup(unit, target, may_replace, progress));
        let Some(result) = progress.cancelled.run_until_cancelled(writing).await else {
            return Err(Failure::new(Code::Cancelled, "the backup was cancelled"));
        };
        let failure = match result {
            Ok((success, warnings)) => {
                self.record_outcome(unit, Activity::Backup, Ok(success)).await;
                if warnings.is_empty() {
                    return Ok(());
                }
                Failure::new(Code::Backup, format!("backup created, but a later step failed: {}", warnings.join("; ")))
            }
            Err(failure) => failure,
        };
        self.record_outcome(unit, Activity::Backup, Err(failure.refusal.message.clone())).await;
        Err(failure)
    }

    /// Also declares the remains of an unfinished restore to be the unit, so that its schedule continues.
    pub(super) async fn back_up_on_request(
        &self,
        unit: &Unit,
        target: &Name,
        is_operator: bool,
        progress: &Progress,
    ) -> Result<()> {
        self.back_up(unit, target, is_operator, progress).await?;
        if self.is_half_restored(unit) { self.save_journal(unit, None) } else { Ok(()) }
    }

    async fn open_unit_repository(&self, unit: &Unit, target: &OpenTarget, may_be_empty: bool) -> Result<Repository> {
        let OpenTarget { store, key, env } = target;
        let prefix = unit_folder_prefix(key, unit.tenant.as_str(), &unit.to_string());
        let folder = format!("{prefix}{}", self.cluster.id());
        if let Some(repository) = Repository::open(store, &folder, key, env).await.map_err(repository_failure)? {
            return Ok(repository);
        }
        if !may_be_empty && store.list_folders().await.map_err(|it| repository_failure(it.into()))?.is_empty() {
            return Err(Failure::new(
                Code::Backup,
                "the backup target is empty; its disk or bucket may have been replaced",
            )
            .hint(format!("an operator can start again: smartnode protect backup {unit}")));
        }
        Repository::create(store, &folder, key, env).await.map_err(repository_failure)
    }

    /// A backup under a later leader takes the lock over.
    fn lock_holder(&self, progress: &Progress) -> LockHolder {
        let epoch =
            LockEpoch { lineage: self.read(State::backup_lineage), number: self.cluster.ledger().status().term };
        LockHolder { id: progress.id().to_string(), name: "another backup".to_owned(), epoch: Some(epoch) }
    }

    /// Returns warnings about the steps after the backup.
    async fn write_backup(
        &self,
        unit: &Unit,
        name: &Name,
        may_replace: bool,
        progress: &Progress,
    ) -> Result<(Success, Vec<String>)> {
        let (settings, target) = self.open_target(&unit.tenant, name)?;
        let is_first =
            self.outcome(unit, Activity::Backup).await.last_success.is_none_or(|it| it.source != name.as_str());
        progress.set_phase("opening the backup target", 0);
        let repository =
            self.open_unit_repository(unit, &self.connect_target(&target)?, may_replace || is_first).await?;
        let holder = self.lock_holder(progress);
        let writer = lock_repository(&repository, &holder, progress).await.map_err(repository_failure)?;
        let started_ms = self.cluster.ledger().now_ms();
        let mut record = RecordWriter::begin(writer, started_ms).await.map_err(repository_failure)?;
        let mut definition = self.capture(unit).await?;
        self.read(|state| check_can_back_up(state, unit))?;

        let (link, mut warnings) = (record.link().clone(), Vec::new());
        let parts = self.back_up_volumes(&definition, (&target, &repository, &link), &mut warnings, progress).await?;
        self.back_up_stores(&mut definition, &mut record, progress).await?;
        self.back_up_images(&mut definition, &mut record, progress).await?;
        let salt = Digest(random_bytes(&*self.cluster.seams().entropy));
        let root = serde_json::to_vec(&Root { format: ROOT_FORMAT, salt, definition: &definition });
        let root = root.map_err(|error| Failure::internal(error.to_string()))?;
        let root = record.add(&root).await.map_err(repository_failure)?;

        let volumes = parts.iter().map(|part| part.volume.clone()).collect();
        let metadata = Backup {
            cluster: self.cluster.id().to_string(),
            tenant: unit.tenant.to_string(),
            made_ms: started_ms,
            size_bytes: parts.iter().map(|part| part.size_bytes).sum(),
            lineage: self.read(State::backup_lineage),
            unit: Some(Box::new(UnitRecord {
                name: unit.to_string(),
                workloads: lasting_workloads(&definition),
                parts,
                root,
            })),
            ..Backup::default()
        };
        let (backup, writer) = record.commit(metadata).await.map_err(repository_failure)?;
        progress.add_note(format!("backed up {unit} to {name} as {}", backup.id));
        for volume in &definition.external_volumes {
            progress.add_note(format!("warning: volume {volume} is external or a snapshot, and has no backup"));
        }
        progress.set_phase("removing old backups", 950);
        let pruned = prune((writer, &holder), &repository, &backup, settings.retention).await;
        warnings.extend(pruned.err().map(|it| format!("failed to prune old backups: {}", Refusal::from(it).message)));
        let finished_ms = self.cluster.ledger().now_ms();
        let duration_ms = finished_ms.saturating_sub(started_ms);
        let (source, place) = (name.to_string(), Some(Place::new(&settings.location, Some(&target))));
        let volume_ids = definition.volumes.iter().map(|volume| volume.id).collect();
        Ok((Success { finished_ms, duration_ms, data_ms: started_ms, source, volumes, volume_ids, place }, warnings))
    }

    async fn back_up_volumes(
        &self,
        definition: &Definition,
        (target, repository, link): (&BackupTarget, &Repository, &UnitLink),
        warnings: &mut Vec<String>,
        progress: &Progress,
    ) -> Result<Vec<UnitPart>> {
        let mut groups: BTreeMap<u32, Vec<VolumeId>> = BTreeMap::new();
        for volume in &definition.volumes {
            // A volume that was deleted meanwhile fails its group's backup.
            if self.read(|state| state.volumes.get(&volume.id).is_none_or(has_data)) {
                groups.entry(volume.group).or_default().push(volume.id);
            }
        }
        let mut parts = Vec::new();
        for ids in groups.into_values() {
            warnings.extend(self.parts.volumes.back_up_for_unit(ids.clone(), (target, link), progress).await?);
            for id in ids {
                parts.push(find_part(repository.sibling(&id.to_string()), link).await?);
            }
        }
        Ok(parts)
    }
}

/// Waits for another backup of the unit. The lock of a node that has failed expires within the limit.
async fn lock_repository(
    repository: &Repository,
    holder: &LockHolder,
    progress: &Progress,
) -> std::result::Result<BackupWriter, RepoError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    // Two writers that start at once may both give up, so their pauses differ.
    let pause = LOCK_PAUSE + Duration::from_millis(4 * u64::from(progress.id().0[15]));
    loop {
        match BackupWriter::begin(repository.clone(), holder).await {
            Err(RepoError::Locked(_)) if Instant::now() < deadline => {
                progress.set_phase("waiting for another backup", 0)
            }
            result => return result,
        }
        tokio::time::sleep(pause).await;
    }
}

async fn find_part(repository: Repository, link: &UnitLink) -> Result<UnitPart> {
    let (backups, _) = repository.list_backups().await.map_err(repository_failure)?;
    let Some(backup) = backups.into_iter().rfind(|backup| backup.part_of.as_ref() == Some(link)) else {
        return Err(Failure::new(Code::Backup, "a volume's node wrote its backup, but the target does not list it")
            .hint("mount a target directory on all nodes, from the same storage"));
    };
    let Backup { id, volume, made_ms, size_bytes, .. } = backup;
    Ok(UnitPart { volume, folder: repository.folder, id, made_ms, size_bytes })
}

fn part_folders(backup: &Backup) -> impl Iterator<Item = &String> {
    backup.unit.iter().flat_map(|unit| &unit.parts).map(|part| &part.folder)
}

/// Removes the expired records, and their parts for volumes that the unit no longer has. Each other volume removes its
/// own during its next backup, when its node has the lock anyway.
async fn prune(
    (mut writer, holder): (BackupWriter, &LockHolder),
    repository: &Repository,
    created: &Backup,
    keep: Retention,
) -> std::result::Result<(), RepoError> {
    let (earlier, _) = repository.list_backups().await?;
    let removed = writer.prune(keep, created).await;
    writer.close().await?;
    if removed? == 0 {
        return Ok(());
    }
    let current: BTreeSet<&String> = part_folders(created).collect();
    let former: BTreeSet<&String> = earlier.iter().flat_map(part_folders).filter(|it| !current.contains(it)).collect();
    // An epoch would compete with those of a volume that another unit still uses.
    let holder = LockHolder { epoch: None, ..holder.clone() };
    for folder in former {
        let mut writer = BackupWriter::begin(repository.sibling(folder), &holder).await?;
        writer.prune_parts(created.lineage()).await?;
        writer.close().await?;
    }
    Ok(())
}
