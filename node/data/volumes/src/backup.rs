//! Backs up this node's volumes, on request and on schedule.
//!
//! Only a volume's primary backs it up. A backup captures one point in time, using the protocol that syncs volume
//! copies. The first backup uploads most data before the capture, while the volume is still changing. Later ones read
//! only the blocks written since the previous backup.
//!
//! Nodes can write backups but cannot read them: blocks are encrypted to a key that no node stores.

mod capture;
pub(crate) mod directories;
pub(crate) mod files;
pub(crate) mod hooks;
pub(crate) mod relay;
pub(crate) mod remote;
pub(crate) mod schedule;
pub(crate) mod secrets;
pub(crate) mod sources;
pub(crate) mod staging;
pub(crate) mod units;

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{BackupPlan, BackupSchedule, Retention, VolumeRecord, check_backup};
use fabric::{Clock, Code, Refusal, RpcRouter, StreamRouter, VolumeId, random_bytes};
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::{State, Topic};
use smartnode_api_types::types::{BackUpVolume, BackupTarget};
use smartnode_backup_format::targets::{StoredBackup, merge_warnings};
use smartnode_cluster::{Cluster, Progress, Starting};
use smartnode_repository::{
    Backup, BackupEnv, BackupGroup, BackupKey, BackupWriter, LockEpoch, LockHolder, ObjectStore, RepoError, Repository,
    S3Credentials, StoreConfig, VolumeCheckpoint, WriteKey,
};

use self::capture::{Source, capture, unless_cancelled};
use self::hooks::Hooks;
use self::sources::{UnitRequest, has_data};
use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::server_checks;
use crate::sets;

/// Longest pause between two checks of the schedules.
pub const BACKUP_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Pause before a failed backup is tried again, unless the next one is due sooner.
const RETRY_MS: u64 = 900_000;
/// How much the clocks of nodes may differ.
const CLOCK_SKEW_MS: u64 = 3_600_000;

/// Validates the hourly, daily and weekly counts.
pub(crate) fn check_periods(keep: Retention) -> Result<(), Refusal> {
    let periods = Retention { last: 0, ..keep };
    if periods.is_default() {
        return Ok(());
    }
    periods.check()?;
    Ok(())
}

/// `None` keeps all backups.
pub(crate) fn retention_of(request: &BackUpVolume) -> Option<Retention> {
    let BackUpVolume { keep, keep_hourly: hourly, keep_daily: daily, keep_weekly: weekly, .. } = *request;
    let retention = Retention { last: keep.unwrap_or(0), hourly, daily, weekly };
    (keep.is_some() || !retention.is_default()).then_some(retention)
}

/// Validates the commands to run before and after a backup.
pub(crate) fn validated_hooks(before: &[String], after: &[String]) -> Result<Hooks, Refusal> {
    let hooks = Hooks { before: before.to_vec(), after: after.to_vec() };
    hooks.check().map(|()| hooks)
}

/// Registers the backup RPC handlers.
pub(crate) fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<VolumeManager>) {
    router.on_with(remote::CHECK_DIRECTORY, starting, remote::serve_check);
    router.on_with(directories::DIRECTORY_SERVERS, starting, |_, peer, body| directories::serve(peer, body));
    router.on_with(secrets::FETCH_SECRETS, starting, secrets::serve);
    streams.on_with(files::COPY_FILES, starting, files::serve);
    streams.on_with(relay::RELAY_STORE, starting, relay::serve);
    streams.on_with(remote::BACKUP, starting, remote::serve);
    streams.on_with(staging::STAGE_BACKUP, starting, staging::serve);
}

pub fn parse_write_key(target: &BackupTarget) -> Result<WriteKey, Refusal> {
    let refused = |_| Refusal::new(Code::Invalid, "invalid backup keys").field("recipient", &target.recipient);
    WriteKey::from_parts(&target.recipient, &target.write_key).map_err(refused)
}

/// Opens the backup target that a client specified.
pub fn open_backup_target(target: &BackupTarget, clock: Arc<dyn Clock>) -> Result<Arc<dyn ObjectStore>, RepoError> {
    let BackupTarget { to, endpoint, region, access_key, secret_key, session_token, .. } = target.clone();
    let login = access_key.zip(secret_key);
    let login = login.map(|(access_key, secret_key)| S3Credentials { access_key, secret_key, session_token });
    Ok(StoreConfig { location: to, endpoint, region, login }.open(clock)?)
}

/// Fails if a backup on this node could not open the target. Contacts no server.
pub fn check_backup_target(cluster: &Cluster, target: &BackupTarget) -> Result<(), Refusal> {
    open_backup_target(target, cluster.seams().clock.clone()).map(drop).map_err(Refusal::from)
}

/// The volumes of a group snapshot or backup: `volume`, then the others of its placement group by name.
pub(crate) fn group_of<'a>(state: &'a State, volume: &'a VolumeRecord) -> Vec<&'a VolumeRecord> {
    let mut group = match state.users_of(volume).is_empty() {
        true => state.with_former_peers(volume.id, |member| sets::members_of(state, member)),
        false => sets::members_of(state, volume),
    };
    group.retain(|other| other.id != volume.id && other.snapshot_of.is_none());
    group.sort_by(|a, b| a.name.cmp(&b.name));
    group.insert(0, volume);
    group
}

/// The volumes that a group backup reads, excluding never-used volumes, which have no data. Fails if they cannot be
/// captured at the same instant.
pub(crate) fn group_sources(state: &State, volume: &VolumeRecord) -> Result<Vec<VolumeRecord>, Refusal> {
    let mut group = group_of(state, volume);
    group.retain(|member| has_data(member));
    state.check_group_snapshot(&group)?;
    Ok(group.into_iter().cloned().collect())
}

/// Backs up a local volume or its group. An empty target is initialized only if `may_init` is set. A failure leaves
/// earlier backups unchanged.
pub(crate) async fn create(
    manager: &VolumeManager,
    id: VolumeId,
    (request, may_init): (&BackUpVolume, bool),
    unit: Option<&UnitRequest>,
    progress: &Progress,
) -> Result<StoredBackup, Refusal> {
    progress.set_phase("waiting for another backup", 0);
    let lock = async { Ok::<_, RepoError>(manager.backup_lock.lock().await) };
    let _guard = unless_cancelled(progress, lock).await?;
    let cluster = &manager.cluster;
    // Catch up with the ledger, since the volume may have moved to another node.
    cluster.ledger().linearizable().await?;
    let found = cluster.ledger().read(|state| state.volumes.get(&id).cloned());
    let Some(volume) = found.filter(|volume| local_primary(cluster, volume).is_some_and(|primary| primary.settled))
    else {
        return Err(Refusal::new(Code::Conflict, format!("the volume is no longer on {}", cluster.name()))
            .hint("check the volume's node with `smartnode volume list`, then try again"));
    };
    let members = match unit {
        Some(unit) => cluster.ledger().read(|state| unit.sources(state))?,
        None if request.group => cluster.ledger().read(|state| group_sources(state, &volume))?,
        None => vec![volume.clone()],
    };
    members.iter().try_for_each(|member| server_checks::check_unblocked(manager, member.id))?;
    progress.set_phase("opening the backup repository", 10);
    let hooks = validated_hooks(&request.before, &request.after)?;
    let store = match unit.and_then(|unit| unit.relay) {
        Some(relay) => relay.open(cluster),
        None => open_backup_target(&request.place, cluster.seams().clock.clone())?,
    };
    let mut sources = Vec::new();
    for volume in members {
        // Always allow creating repositories for the other volumes, which may be new to the group. A replaced backup
        // target is still detected, because the requested volume is opened first.
        let writer = open_writer(manager, &volume, &store, (request, may_init || volume.id != id)).await?;
        let Some(path) = manager.store.image_path(volume.id) else {
            return Err(Refusal::new(Code::Backup, "the volume storage on this node does not support backups"));
        };
        sources.push(Source::prepare(volume, path, writer, progress).await?);
    }
    let corruption = sources.iter().find_map(corruption_warning);
    let capturing = capture(manager, &mut sources, progress);
    let (captures, hook_error) = hooks.run_around((manager, &volume), &progress.cancelled, capturing).await?;
    let backups = upload_and_commit(manager, &mut sources, captures, (request.group, unit), progress).await?;
    progress.set_phase("removing old backups", 950);
    let mut prune_error = None;
    for (Source { volume, mut writer, .. }, backup) in sources.into_iter().zip(&backups) {
        if let Some(keep) = retention_of(request) {
            prune_error = writer.prune(keep, backup).await.err().or(prune_error);
        } else if unit.is_some() {
            prune_error = writer.prune_parts(backup.lineage()).await.err().or(prune_error);
        }
        if let Err(error) = writer.close().await {
            tracing::info!(volume = %volume.name, %error, "failed to release the backup lock; waiting for it to expire");
        }
    }
    let warning = match (corruption, merge_warnings(hook_error, prune_error)) {
        (Some(first), Some(second)) => {
            Some(Refusal { message: format!("{}; {}", first.message, second.message), ..first })
        }
        (first, second) => first.or(second),
    };
    Ok(StoredBackup { created_ms: backups[0].made_ms, warning })
}

fn corruption_warning(source: &Source) -> Option<Refusal> {
    let pack = source.base.corrupt_pack.as_ref()?;
    let message = format!("{pack} is corrupt; the new backup does not use it, but older backups may be damaged");
    Some(Refusal::new(Code::Damaged, message).hint("smartnode volume backups verify"))
}

/// Uploads the captured blocks, then records a backup of each volume.
async fn upload_and_commit(
    manager: &VolumeManager,
    sources: &mut [Source],
    captures: Vec<VolumeCheckpoint>,
    (is_group, unit): (bool, Option<&UnitRequest>),
    progress: &Progress,
) -> Result<Vec<Backup>, Refusal> {
    progress.set_phase("uploading changes", 700);
    let group = is_group.then(|| BackupGroup {
        id: VolumeId(random_bytes(&*manager.cluster.seams().entropy)).to_string(),
        folders: sources.iter().map(|source| source.volume.id.to_string()).collect(),
    });
    let created_ms = manager.cluster.ledger().time_of(captures[0].commit.stamp.at_ms);
    let (count, mut uploaded) = (sources.len() as u64, Vec::new());
    for (source, captured) in sources.iter_mut().zip(captures) {
        let metadata = Backup {
            cluster: manager.cluster.id().to_string(),
            tenant: source.volume.tenant.to_string(),
            volume: source.volume.name.to_string(),
            made_ms: created_ms,
            size_bytes: captured.commit.size_bytes,
            group: group.clone(),
            lineage: source.volume.options.lineage.clone(),
            part_of: unit.map(|unit| unit.link.clone()),
            ..Backup::default()
        };
        let (index, meter) = (uploaded.len() as u64, progress.meter());
        let report = |done: u64, all: u64| {
            meter.set(700 + ((index * 250 + done * 250 / all.max(1)) / count) as u32);
            meter.set_bytes(done, all);
        };
        uploaded.push((metadata, unless_cancelled(progress, captured.upload(&mut source.writer, &report)).await?));
    }
    let mut backups = Vec::new();
    for (source, (metadata, content)) in sources.iter_mut().zip(uploaded) {
        let backup = source.writer.commit(metadata, &content).await?;
        if let Err(error) = source.base.save(&backup, &content).await {
            tracing::info!(volume = %source.volume.name, %error, "failed to save the base of the next backup");
        }
        backups.push(backup);
    }
    Ok(backups)
}

/// Opens a volume's backup repository and locks it for writing.
async fn open_writer(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    store: &Arc<dyn ObjectStore>,
    (request, may_init): (&BackUpVolume, bool),
) -> Result<BackupWriter, Refusal> {
    let (cluster, seams) = (&manager.cluster, manager.cluster.seams());
    let key = parse_write_key(&request.place)?;
    let env = BackupEnv { clock: seams.clock.clone(), entropy: seams.entropy.clone() };
    let folder = volume.id.to_string();
    let repository = match Repository::open(store, &folder, &key, &env).await? {
        Some(repository) => repository,
        None if may_init => Repository::create(store, &folder, &key, &env).await?,
        None => {
            let message = format!(
                "backup repository not found in {}; the disk or bucket may have been replaced",
                request.place.to
            );
            return Err(Refusal::new(Code::Backup, message)
                .hint("run `smartnode volume backup` manually to create a new repository"));
        }
    };
    let epoch =
        volume.primary.map(|primary| LockEpoch { lineage: volume.options.lineage.clone(), number: primary.epoch });
    let holder = LockHolder { id: cluster.me().to_string(), name: cluster.name().to_string(), epoch };
    Ok(BackupWriter::begin(repository, &holder).await?)
}

/// When the next backup is due, in Unix milliseconds. `None` during a pause. Ignores a last backup time that is too far
/// in the future, since it must come from a wrong clock.
pub fn next_backup_due_ms(schedule: BackupSchedule<'_>, now_ms: u64) -> Option<u64> {
    if schedule.is_paused {
        return None;
    }
    let plan = schedule.plan;
    let last_ms = plan.last_ms.filter(|last| *last <= now_ms.saturating_add(CLOCK_SKEW_MS));
    let next = last_ms.map_or(0, |last| last.saturating_add(plan.interval_ms));
    let retry =
        plan.problem.as_ref().map_or(0, |_| plan.last_attempt_ms.saturating_add(RETRY_MS.min(plan.interval_ms)));
    Some(next.max(retry))
}

/// Runs the scheduled backups of this node's volumes, one at a time, until shutdown.
pub(crate) async fn run(manager: &VolumeManager) {
    let cluster = &manager.cluster;
    let mut ledger = cluster.ledger().watch(&[Topic::Node(cluster.me()), Topic::Settings]);
    loop {
        let now_ms = cluster.ledger().now_ms();
        let next = cluster.ledger().read(|state| {
            let is_here =
                |volume: &&VolumeRecord| local_primary(cluster, volume).is_some_and(|primary| primary.settled);
            let planned = state.volumes_on(cluster.me()).filter(is_here);
            planned.filter_map(|volume| Some((next_backup_due_ms(volume.backup_schedule()?, now_ms)?, volume.id))).min()
        });
        let wait = next.map_or(BACKUP_POLL_INTERVAL, |(at, _)| {
            Duration::from_millis(at.saturating_sub(now_ms)).min(BACKUP_POLL_INTERVAL)
        });
        if let Some((_, volume)) = next.filter(|_| wait.is_zero()) {
            if let Err(refusal) = run_scheduled(manager, volume).await {
                tracing::info!(volume = %volume.short(), reason = %refusal, "failed to record a scheduled backup in the ledger");
                tokio::time::sleep(BACKUP_POLL_INTERVAL).await;
            }
            continue;
        }
        tokio::select! {
            biased;
            () = tokio::time::sleep(wait) => {}
            changed = ledger.changed() => if changed.is_err() { return },
        }
    }
}

/// The backup request that a volume's schedule makes. Fails if there is no schedule.
pub(crate) async fn scheduled_request(cluster: &Cluster, volume: &VolumeRecord) -> Result<BackUpVolume, Refusal> {
    let secrets::ScheduleSecrets { target, hooks, periods, .. } = secrets::load_for_volume(cluster, volume).await?;
    let (keep, group) = (volume.backup.as_ref().map(|plan| plan.keep), volume.options.backup_group);
    let Retention { hourly: keep_hourly, daily: keep_daily, weekly: keep_weekly, .. } = periods;
    Ok(BackUpVolume {
        place: target,
        keep,
        keep_hourly,
        keep_daily,
        keep_weekly,
        before: hooks.before,
        after: hooks.after,
        group,
    })
}

/// Runs a client's backup. One with the settings of the schedule counts as the schedule's latest backup.
async fn create_on_request(
    manager: &VolumeManager,
    id: VolumeId,
    (request, unit): (&BackUpVolume, Option<&UnitRequest>),
    progress: &Progress,
) -> Result<StoredBackup, Refusal> {
    let stored = create(manager, id, (request, true), unit, progress).await?;
    let cluster = &manager.cluster;
    let found = cluster.ledger().read(|state| state.volumes.get(&id).cloned());
    if let Some(volume) = found
        && let Some(primary) = volume.primary
        && scheduled_request(cluster, &volume).await.is_ok_and(|scheduled| scheduled == *request)
    {
        let (created_ms, problem) = (Some(stored.created_ms), stored.warning.as_ref().map(|it| it.message.clone()));
        let entry = VolumeCommand::BackedUp { volume: id, epoch: primary.epoch, created_ms, problem };
        if let Err(reason) = cluster.propose(Command::Volume(Box::new(entry))).await {
            tracing::info!(volume = %volume.name, %reason, "failed to record a backup in the ledger");
        }
    }
    Ok(stored)
}

/// Runs a due backup and records the result in the ledger.
async fn run_scheduled(manager: &VolumeManager, id: VolumeId) -> Result<(), Refusal> {
    let volume = manager.cluster.ledger().read(|state| state.volumes.get(&id).cloned());
    let parts = volume.as_ref().and_then(|volume| Some((volume, volume.primary?, volume.backup.as_deref()?)));
    let Some((volume, primary, plan)) = parts else { return Ok(()) };
    let backup = async {
        let request = scheduled_request(&manager.cluster, volume).await?;
        let progress =
            manager.requests.operations().begin("backup", Some(volume.tenant.clone()), volume.name.as_str())?;
        let result = create(manager, id, (&request, plan.last_ms.is_none()), None, &progress).await;
        match &result {
            Ok(_) => progress.succeed(),
            Err(refusal) => progress.fail(refusal.clone()),
        }
        result
    };
    let (created_ms, problem) = match backup.await {
        Ok(StoredBackup { created_ms, warning }) => (Some(created_ms), warning),
        Err(refusal) => (None, Some(refusal)),
    };
    if let Some(problem) = &problem {
        tracing::warn!(volume = %volume.name, reason = %problem, "scheduled volume backup reported an error");
    }
    let problem = problem.map(|refusal| refusal.message);
    let entry = VolumeCommand::BackedUp { volume: id, epoch: primary.epoch, created_ms, problem };
    let entry = manager.cluster.propose(Command::Volume(Box::new(entry))).await?;
    // Until the local replica shows the result, the same backup would still appear due.
    manager.cluster.wait_for_index(entry.index).await;
    Ok(())
}

/// Builds a schedule for the ledger. `owner_id` identifies the volume or cluster.
pub fn build_backup_plan(
    cluster: &Cluster,
    owner_id: &str,
    mut config: secrets::ScheduleSecrets,
    (every_ms, keep): (u64, u32),
) -> Result<Box<BackupPlan>, Refusal> {
    if config.target.recipient.is_empty() {
        let key = config.target.write_key.parse::<BackupKey>();
        let key = key.map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        (config.target.recipient, config.target.write_key) = key.write_key().parts();
    }
    // Keys that cannot be used are refused now, and not when the first backup is due.
    parse_write_key(&config.target)?;
    check_periods(config.periods)?;
    let to = config.target.to.clone();
    let sealed = secrets::seal(cluster, owner_id, config, &*cluster.seams().entropy)?;
    let plan = BackupPlan::new(to, every_ms, keep, sealed);
    check_backup(&plan)?;
    Ok(Box::new(plan))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_after_interval_or_sooner_on_failure() {
        let plan = BackupPlan::new("/mnt".into(), 86_400_000, 7, vec![]);
        assert_eq!(next_backup_due_ms(BackupSchedule { plan: &plan, is_paused: true }, 9), None);
        let due_ms = |plan: &BackupPlan, now_ms| next_backup_due_ms(BackupSchedule::from_plan(plan), now_ms).unwrap();
        assert_eq!(due_ms(&plan, 9), 0, "at once");
        let succeeded = BackupPlan { last_ms: Some(1_000), ..plan.clone() };
        assert_eq!(due_ms(&succeeded, 2_000), 86_401_000);
        assert_eq!(
            due_ms(&BackupPlan { last_ms: Some(2 * CLOCK_SKEW_MS), ..succeeded.clone() }, 2_000),
            0,
            "that was never"
        );
        let failed = BackupPlan { last_attempt_ms: 86_401_000, problem: Some("it is full".into()), ..succeeded };
        assert_eq!(due_ms(&failed, 86_402_000), 86_401_000 + RETRY_MS);
        let never =
            BackupPlan { last_attempt_ms: 5_000, problem: Some("it is full".into()), interval_ms: 60_000, ..plan };
        assert_eq!(due_ms(&never, 5_000), 65_000);
    }
}
