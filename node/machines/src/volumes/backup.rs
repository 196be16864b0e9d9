//! Backs up this node's volumes: on request, through any node, and by their schedules.
//!
//! Only a volume's home backs it up. A backup has the content of one point in time, taken in the same way as for
//! copies. Most data that the place of the backups lacks is sent before that, while the volume changes. So little has
//! to wait on this node's disk, and no copy waits for a slow place.

pub mod elsewhere;
pub mod hooks;
pub mod secrets;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fabric::ids::VolumeId;
use fabric::model::{BackupPlan, Beginning, VolumeRecord};
use fabric::rpc::{Refusal, Router};
use fabric::seams::{Clock, draw};
use fabric::transport::StreamRouter;
use futures_util::future::join_all;
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;
use smartnode_api::types::{BackUpVolume, BackupPlace};
use smartnode_backup::places::{Made, rest};
use smartnode_storage::space::to_spare;
use smartnode_storage::stream::StreamError;
use smartnode_storage::vault::{
    Backup, BackupGroup, Holder, Login, Moment, Place, Repository, Store, Surroundings, VaultError, WriteKey, Writer,
    add_present, take,
};
use smartnode_storage::volumes::on_no_node;

use self::hooks::Hooks;
use super::keeper::{PIPE_BYTES, pipe};
use super::{home_here, sets};
use crate::context::{Context, Starting};
use crate::operations::Progress;

/// Longest pause between two checks of the schedules.
pub const LOOK: Duration = Duration::from_secs(60);
/// Pause before a failed backup is tried again, unless the next one is due sooner.
const RETRY_MS: u64 = 900_000;
/// How much the clocks of nodes may differ.
const AHEAD_MS: u64 = 3_600_000;
/// How often taking the content of one point in time is tried.
const TRIES: u32 = 5;
/// Pause between two tries: a machine may be starting with the volume.
const REST: Duration = Duration::from_secs(2);
/// File beside a volume in which blocks wait to be sent.
const WAITING: &str = "backup";
/// From this feature level on, every node understands requests for group backups.
const GROUP_LEVEL: u32 = 5;

/// The commands that a client wants to run before and after a backup.
///
/// # Errors
/// When they exceed a limit.
pub fn hooks_of(before: &[String], after: &[String]) -> Result<Hooks, Refusal> {
    let hooks = Hooks { before: before.to_vec(), after: after.to_vec() };
    hooks.check().map(|()| hooks)
}

/// Serves what other nodes ask about backups.
pub fn register(router: &mut Router, streams: &mut StreamRouter, starting: &Starting) {
    let here = starting.clone();
    router.on(secrets::OPEN, move |peer, body| secrets::serve(here.clone(), peer, body));
    let here = starting.clone();
    streams.on(elsewhere::BACKUP, move |request| elsewhere::serve(here.clone(), request));
}

/// The key to write to a place.
///
/// # Errors
/// When the client has sent invalid keys.
pub fn keys(place: &BackupPlace) -> Result<WriteKey, Refusal> {
    let refused = |_| Refusal::new("invalid", "these are no keys of backups").field("recipient", &place.recipient);
    WriteKey::of_parts(&place.recipient, &place.write_key).map_err(refused)
}

/// Opens a place as a client names it.
///
/// # Errors
/// When the place is invalid.
pub fn open(place: &BackupPlace, clock: Arc<dyn Clock>) -> Result<Arc<dyn Store>, VaultError> {
    let BackupPlace { to, endpoint, region, access_key, secret_key, session_token, .. } = place.clone();
    let login = access_key.zip(secret_key);
    let login = login.map(|(access_key, secret_key)| Login { access_key, secret_key, session_token });
    Ok(Place { to, endpoint, region, login }.open(clock)?)
}

/// Does some work, unless the client cancels it.
async fn unless_cancelled<T>(
    progress: &Progress,
    work: impl Future<Output = Result<T, VaultError>>,
) -> Result<T, Refusal> {
    tokio::select! {
        biased;
        () = progress.cancelled.cancelled() => Err(Refusal::new("cancelled", "the backup was called off")),
        done = work => Ok(done?),
    }
}

/// The volumes of a group snapshot or backup: `volume`, then the others of its placement group by name.
pub fn group_of<'a>(state: &'a State, volume: &'a VolumeRecord) -> Vec<&'a VolumeRecord> {
    let mut group = match state.users_of(volume).is_empty() {
        true => state.with_former_peers(volume.id, |member| sets::of(state, member)),
        false => sets::of(state, volume),
    };
    group.retain(|other| other.id != volume.id && other.snapshot_of.is_none());
    group.sort_by(|a, b| a.name.cmp(&b.name));
    group.insert(0, volume);
    group
}

/// The volumes that a group backup reads. Volumes that were never used have no data and are left out.
///
/// # Errors
/// When they cannot be read at one instant.
pub fn group_sources(state: &State, volume: &VolumeRecord) -> Result<Vec<VolumeRecord>, Refusal> {
    if state.settings.feature_level < GROUP_LEVEL {
        return Err(Refusal::new(raft_store::codes::FEATURE_LEVEL, "group backups need version 0.5 on all nodes")
            .hint("smartnode node upgrade"));
    }
    let mut group = group_of(state, volume);
    group.retain(|member| member.home.is_some_and(|home| home.settled || home.begins != Beginning::Empty));
    state.check_capture(&group)?;
    Ok(group.into_iter().cloned().collect())
}

/// A volume that is being backed up.
struct Source {
    volume: VolumeRecord,
    epoch: u64,
    path: PathBuf,
    writer: Writer,
}

/// Backs up a volume of this node, or its group. Only the `first` backup may begin with an empty place.
///
/// # Errors
/// When there is no new backup. Earlier ones are unchanged.
pub async fn make(
    context: &Context,
    id: VolumeId,
    (asked, first): (&BackUpVolume, bool),
    progress: &Progress,
) -> Result<Made, Refusal> {
    progress.phase("waiting for another backup", 0);
    let turn = async { Ok::<_, VaultError>(context.hosting.backing_up.lock().await) };
    let _turn = unless_cancelled(progress, turn).await?;
    let cluster = &context.cluster;
    // The volume may have left this node.
    cluster.ledger.linearizable().await?;
    let found = cluster.ledger.read(|state| state.volumes.get(&id).cloned());
    let Some(volume) = found.filter(|volume| home_here(cluster, volume).is_some_and(|home| home.settled)) else {
        return Err(Refusal::new("conflict", format!("the volume is not on {} any more", cluster.name))
            .hint("look where it is, and try again: smartnode volume list"));
    };
    let members = match asked.group {
        true => cluster.ledger.read(|state| group_sources(state, &volume))?,
        false => vec![volume.clone()],
    };
    progress.phase("looking at the backups", 10);
    let hooks = hooks_of(&asked.before, &asked.after)?;
    let mut sources = Vec::new();
    for volume in members {
        // Another member may be new to the group. The named volume, which comes first, detects a replaced store.
        let mut writer = begin(context, volume.id, (asked, first || volume.id != id)).await?;
        let Some(path) = context.hosting.volumes.file(volume.id) else {
            return Err(Refusal::new("backup", "this node keeps volumes in a way that cannot be backed up"));
        };
        if writer.is_empty() {
            send_present(&mut writer, &path, progress).await?;
        }
        sources.push(Source { epoch: volume.home.map_or(0, |home| home.epoch), volume, path, writer });
    }
    let taking = capture(context, &mut sources, progress);
    let (moments, failed) = hooks.around((context, &volume), &progress.cancelled, taking).await?;
    let backups = store(context, &mut sources, moments, asked.group, progress).await?;
    progress.phase("removing old backups", 950);
    let mut prune_error = None;
    for (Source { volume, mut writer, .. }, backup) in sources.into_iter().zip(&backups) {
        if let Some(keep) = asked.keep {
            prune_error = writer.prune(keep as usize, Some(backup)).await.err().or(prune_error);
        }
        if let Err(error) = writer.end().await {
            tracing::info!(volume = %volume.name, %error, "failed to release the backup lock; waiting for it to expire");
        }
    }
    Ok(Made { made_ms: backups[0].made_ms, rest: rest(failed, prune_error) })
}

/// Uploads the captured blocks, then records a backup of each volume.
async fn store(
    context: &Context,
    sources: &mut [Source],
    moments: Vec<Moment>,
    is_group: bool,
    progress: &Progress,
) -> Result<Vec<Backup>, Refusal> {
    progress.phase("sending what has changed", 700);
    let group = is_group.then(|| BackupGroup {
        id: VolumeId(draw(&*context.seams.entropy)).to_string(),
        folders: sources.iter().map(|source| source.volume.id.to_string()).collect(),
    });
    let made_ms = context.cluster.ledger.time_of(moments[0].stamp.at_ms);
    let (meter, count, mut uploaded) = (progress.meter(), sources.len() as u64, Vec::new());
    for (source, moment) in sources.iter_mut().zip(moments) {
        let about = Backup {
            cluster: context.cluster.id.to_string(),
            tenant: source.volume.tenant.to_string(),
            volume: source.volume.name.to_string(),
            made_ms,
            size_bytes: moment.size_bytes,
            group: group.clone(),
            ..Backup::default()
        };
        let index = uploaded.len() as u64;
        let report = |done: u64, all: u64| meter.at(700 + ((index * 250 + done * 250 / all.max(1)) / count) as u32);
        uploaded.push((about, unless_cancelled(progress, moment.add(&mut source.writer, &report)).await?));
    }
    let mut backups = Vec::new();
    for (source, (about, content)) in sources.iter_mut().zip(uploaded) {
        backups.push(source.writer.keep(about, &content).await?);
    }
    Ok(backups)
}

/// Opens the backups of a volume, and locks them for writing.
async fn begin(context: &Context, id: VolumeId, (asked, first): (&BackUpVolume, bool)) -> Result<Writer, Refusal> {
    let (cluster, seams) = (&context.cluster, &context.seams);
    let (store, key) = (open(&asked.place, seams.clock.clone())?, keys(&asked.place)?);
    let around = Surroundings { clock: seams.clock.clone(), entropy: seams.entropy.clone() };
    let folder = id.to_string();
    let repository = match Repository::open(&store, &folder, &key, &around).await? {
        Some(repository) => repository,
        None if first => Repository::begin(&store, &folder, &key, &around).await?,
        None => {
            let words = format!("the backups in {} are gone: is the disk or bucket another one?", asked.place.to);
            return Err(Refusal::new("backup", words).hint("to begin anew, run smartnode volume backup once by hand"));
        }
    };
    let holder = Holder { id: cluster.me.to_string(), name: cluster.name.to_string() };
    Ok(Writer::begin(repository, &holder).await?)
}

/// Sends the present content of a volume, while it changes.
async fn send_present(writer: &mut Writer, path: &Path, progress: &Progress) -> Result<(), Refusal> {
    progress.phase("sending the volume", 20);
    let meter = progress.meter();
    let tell = |done: u64, all: u64| meter.at(20 + (done * 630 / all.max(1)) as u32);
    unless_cancelled(progress, add_present(writer, path, &tell)).await
}

/// Captures the volumes at one instant. If too much has changed since they were sent, they are sent again first.
async fn capture(context: &Context, sources: &mut [Source], progress: &Progress) -> Result<Vec<Moment>, Refusal> {
    let mut tries = TRIES;
    loop {
        progress.phase("taking a moment of the volume", 650);
        let error = match try_capture(context, sources, progress).await {
            Ok(moments) => return Ok(moments),
            Err(error) => error,
        };
        tries -= 1;
        if tries == 0 || progress.cancelled.is_cancelled() {
            return Err(error.into());
        }
        tracing::info!(volume = %sources[0].volume.name, %error, "failed to capture a backup; retrying");
        tokio::time::sleep(REST).await;
        if matches!(error, VaultError::TooMuch) {
            // This takes less time than before, so less changes meanwhile.
            for source in &mut *sources {
                send_present(&mut source.writer, &source.path, progress).await?;
            }
        }
    }
}

async fn try_capture(context: &Context, sources: &[Source], progress: &Progress) -> Result<Vec<Moment>, VaultError> {
    let (mut senders, mut receivers) = (Vec::new(), Vec::new());
    for source in sources {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        senders.push(((source.volume.id, source.epoch), pipe(near)));
        receivers.push(async move {
            let mut claim = context.hosting.coming.claim();
            let mut room = |needed| context.hosting.host.disk().map(|disk| claim.ask(needed, to_spare(disk)));
            take(&source.writer, pipe(far), &source.path.with_file_name(WAITING), &mut room).await
        });
    }
    // A restore or a move since the backup began may have replaced only some of the volumes.
    let is_unchanged = |state: &State| {
        sources.iter().all(|it| state.volumes.get(&it.volume.id).and_then(|now| now.home) == it.volume.home)
    };
    let wanted = || !progress.cancelled.is_cancelled() && context.cluster.ledger.read(is_unchanged);
    let sending = sets::give(context, senders, on_no_node(draw(&*context.seams.entropy)), &wanted);
    let (sent, received) = tokio::join!(sending, join_all(receivers));
    let mut moments = Vec::new();
    for result in received {
        match result {
            // The sender or another receiver has the cause.
            Err(VaultError::Stream(_)) if sent.is_err() => {}
            result => moments.push(result?),
        }
    }
    sent.map_err(StreamError::Refused)?;
    Ok(moments)
}

/// When the next backup is due, Unix milliseconds. A last backup with a time too far ahead does not count: its clock
/// was wrong.
pub fn due(plan: &BackupPlan, now_ms: u64) -> u64 {
    let last_ms = plan.last_ms.filter(|last| *last <= now_ms.saturating_add(AHEAD_MS));
    let next = last_ms.map_or(0, |last| last.saturating_add(plan.every_ms));
    let again = plan.problem.as_ref().map_or(0, |_| plan.tried_ms.saturating_add(RETRY_MS.min(plan.every_ms)));
    next.max(again)
}

/// Makes backups by the schedules of this node's volumes, one after the other, until the node stops.
pub async fn run(context: &Context) {
    let cluster = &context.cluster;
    let mut ledger = cluster.ledger.changed();
    loop {
        let now_ms = cluster.ledger.now_ms();
        let next = cluster.ledger.read(|state| {
            let is_here = |volume: &&VolumeRecord| home_here(cluster, volume).is_some_and(|home| home.settled);
            let planned = state.volumes_on(cluster.me).filter(is_here);
            planned.filter_map(|volume| Some((due(volume.backup.as_deref()?, now_ms), volume.id))).min()
        });
        let wait = next.map_or(LOOK, |(at, _)| Duration::from_millis(at.saturating_sub(now_ms)).min(LOOK));
        if let Some((_, volume)) = next.filter(|_| wait.is_zero()) {
            if let Err(refusal) = by_schedule(context, volume).await {
                tracing::info!(volume = %volume.short(), reason = %refusal, "the ledger has not heard of a backup");
                tokio::time::sleep(LOOK).await;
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

/// Makes the backup that is due, and tells the ledger the result.
async fn by_schedule(context: &Context, id: VolumeId) -> Result<(), Refusal> {
    let volume = context.cluster.ledger.read(|state| state.volumes.get(&id).cloned());
    let parts = volume.as_ref().and_then(|volume| Some((volume, volume.home?, volume.backup.as_deref()?)));
    let Some((volume, home, plan)) = parts else { return Ok(()) };
    let making = async {
        let secrets::Kept { place, hooks: Hooks { before, after }, .. } =
            secrets::open(&context.cluster, volume).await?;
        let asked = BackUpVolume { place, keep: Some(plan.keep), before, after, group: volume.options.backup_group };
        let progress = context.operations.begin("backup", Some(volume.tenant.clone()), volume.name.as_str())?;
        let made = make(context, id, (&asked, plan.last_ms.is_none()), &progress).await;
        match &made {
            Ok(_) => progress.done(),
            Err(refusal) => progress.failed(refusal.clone()),
        }
        made
    };
    let (made_ms, problem) = match making.await {
        Ok(Made { made_ms, rest }) => (Some(made_ms), rest),
        Err(refusal) => (None, Some(refusal)),
    };
    if let Some(problem) = &problem {
        tracing::warn!(volume = %volume.name, reason = %problem, "a backup is not as it should be");
    }
    let problem = problem.map(|refusal| refusal.message);
    let told = VolumeCommand::BackedUp { volume: id, epoch: home.epoch, made_ms, problem };
    let told = context.cluster.propose(Command::Volume(Box::new(told))).await?;
    // Until its ledger replica shows the result, this node would take the same backup for due.
    context.cluster.reached(told.index).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_after_its_time_and_one_that_failed_sooner() {
        let plan = BackupPlan {
            to: "/mnt".into(),
            every_ms: 86_400_000,
            keep: 7,
            sealed: vec![],
            last_ms: None,
            tried_ms: 0,
            problem: None,
        };
        assert_eq!(due(&plan, 9), 0, "at once");
        let made = BackupPlan { last_ms: Some(1_000), ..plan.clone() };
        assert_eq!(due(&made, 2_000), 86_401_000);
        assert_eq!(due(&BackupPlan { last_ms: Some(2 * AHEAD_MS), ..made.clone() }, 2_000), 0, "that was never");
        let failed = BackupPlan { tried_ms: 86_401_000, problem: Some("it is full".into()), ..made };
        assert_eq!(due(&failed, 86_402_000), 86_401_000 + RETRY_MS);
        let never = BackupPlan { tried_ms: 5_000, problem: Some("it is full".into()), every_ms: 60_000, ..plan };
        assert_eq!(due(&never, 5_000), 65_000);
    }
}
