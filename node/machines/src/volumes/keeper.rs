//! Carries out what the ledger says about volumes, apart from the start of machines: makes clones and snapshots, lets
//! volumes grow, and removes content that is not needed any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::events::Happening;
use fabric::ids::{NodeId, VolumeId};
use fabric::model::{Beginning, VolumeHome, VolumeRecord};
use fabric::rpc::Refusal;
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;
use smartnode_storage::images::Pipe;
use smartnode_storage::space::to_spare;
use smartnode_storage::volumes::{Held, on_no_node, percent_used};
use tokio::io::DuplexStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::ailing::Restarts;
use super::group_snapshot;
use super::{deletion, home_here, kept};
use crate::cleanup::driver::QUARANTINE;
use crate::context::Context;

/// Pause before a step that has failed is tried again.
const RETRY: Duration = Duration::from_secs(2);
/// Pause between two checks of the disk.
const LOOK: Duration = Duration::from_secs(30);
/// How long a copy is kept that is not needed any more: it may be needed again.
const COPY_KEPT: Duration = Duration::from_secs(600);
/// Most volumes that are filled from others at the same time: up to 64 MiB of each wait in memory.
const FILLED_AT_ONCE: usize = 4;
/// A volume of which this percentage is in use is reported as nearly full, until it is less than `FULL_STILL`.
const FULL: u64 = 90;
const FULL_STILL: u64 = 85;
/// Size of the buffer between two volumes of this node.
pub const PIPE_BYTES: usize = 4 << 20;

/// A step for one volume.
#[derive(Debug)]
enum Step {
    /// Begin with it: no machine will do so.
    Begin(VolumeRecord, VolumeHome),
    /// Let it grow: its size may have been raised.
    Grow(VolumeRecord),
    /// Remove it: it was deleted.
    Remove(VolumeRecord),
}

/// The volume from which a volume of this node is to be filled.
fn source(me: NodeId, volume: &VolumeRecord) -> Option<VolumeId> {
    match volume.home.filter(|home| home.node == me && !home.settled && !home.lost && !volume.deleted)?.begins {
        Beginning::Volume(source) => Some(source),
        _ => None,
    }
}

/// The next step for a volume that is not filled from another one. `size` is the size that it was last given.
fn step(state: &State, me: NodeId, volume: &VolumeRecord, size: Option<u64>) -> Option<Step> {
    if volume.deleted {
        return Some(Step::Remove(volume.clone()));
    }
    let home = volume.home.filter(|home| home.node == me)?;
    if home.settled {
        return (!home.lost && size != Some(volume.size_bytes)).then(|| Step::Grow(volume.clone()));
    }
    let here = state.users_of(volume).into_iter().filter_map(|user| {
        let there = user.placement.filter(|there| there.node == me)?;
        Some((there.confirmed, user.spec.options.writes_to(Some(&volume.name))))
    });
    let here: Vec<(bool, bool)> = here.collect();
    // What a machine writes here must not count as nothing because another one does not start.
    let is_written = here.contains(&(true, true));
    let is_ours = is_written || is_ours_to_begin(home.begins, here.iter().map(|(confirmed, _)| *confirmed));
    is_ours.then(|| Step::Begin(volume.clone(), home))
}

/// Whether this node begins with a volume by itself; `machines` tells for each machine here that uses it whether its
/// placement is confirmed.
///
/// A machine that is placed here begins with its volumes, and they settle with its confirmation. If the machine was
/// confirmed before it got this volume, there is no further confirmation, and a volume that has not settled counts as
/// empty when its node dies: so the node settles it. An empty volume without a machine does not settle anywhere, since
/// it may be needed on another node.
fn is_ours_to_begin(begins: Beginning, machines: impl Iterator<Item = bool>) -> bool {
    let said: Vec<bool> = machines.collect();
    said.iter().all(|said| *said) && (!said.is_empty() || begins != Beginning::Empty)
}

/// Works until the node stops.
pub async fn run(context: Arc<Context>) {
    let cluster = &context.cluster;
    let (mut ledger, mut sizes) = (cluster.ledger.changed(), BTreeMap::new());
    let (mut unneeded, mut due) = (BTreeMap::new(), Instant::now() + LOOK);
    let mut restarts = Restarts::default();
    // Filling a volume may take hours, and nothing else waits for it.
    let (mut filling, mut busy) = (JoinSet::new(), BTreeSet::new());
    loop {
        if due <= Instant::now() {
            sweep(&context, &mut unneeded, &mut sizes).await;
            restart_ailing(&context, &mut restarts).await;
            due = Instant::now() + LOOK;
        }
        let (steps, empty) = cluster.ledger.read(|state| {
            let here = state.volumes_on(cluster.me).filter(|volume| !busy.contains(&volume.id));
            let (empty, others): (Vec<_>, Vec<_>) = here.partition(|volume| source(cluster.me, volume).is_some());
            let next = |volume: &VolumeRecord| step(state, cluster.me, volume, sizes.get(&volume.id).copied());
            let steps: Vec<Step> = others.into_iter().filter_map(next).collect();
            // One task fills all members of a group snapshot.
            let tasks = empty.into_iter().map(|volume| group_snapshot::pending_group(volume).unwrap_or(volume.id));
            (steps, tasks.filter(|id| !busy.contains(id)).collect::<BTreeSet<VolumeId>>())
        });
        for id in empty.into_iter().take(FILLED_AT_ONCE.saturating_sub(busy.len())) {
            busy.insert(id);
            filling.spawn(fill(context.clone(), id));
        }
        // A deletion may be waiting for a primary whose death changes nothing in the ledger.
        let is_deleting = steps.iter().any(|step| matches!(step, Step::Remove(_)));
        let mut failed = false;
        for step in steps {
            if let Err(refusal) = take(&context, &step, &mut sizes).await {
                tracing::info!(?step, reason = %refusal, "a volume waits");
                failed = true;
            }
        }
        let changed = async {
            match failed {
                true => tokio::time::sleep(RETRY).await,
                false => drop(ledger.changed().await),
            }
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(due) => {}
            Some(Ok(id)) = filling.join_next() => {
                busy.remove(&id);
            }
            () = changed => {}
            () = tokio::time::sleep(RETRY), if is_deleting => {}
        }
    }
}

/// Fills a volume from the one that it is made of; gives its id when that is done, or may be tried again.
async fn fill(context: Arc<Context>, id: VolumeId) -> VolumeId {
    let filled = async {
        if group_snapshot::fill(&context, id).await? {
            return Ok(());
        }
        let volume = context.cluster.ledger.read(|state| state.volumes.get(&id).cloned());
        let parts =
            volume.and_then(|volume| Some((volume.home?, source(context.cluster.me, &volume)?, volume.size_bytes)));
        let Some((home, source, size)) = parts else { return Ok(()) };
        // An earlier try may have filled it without the ledger's knowledge. It must not be filled again then: a machine
        // may have written to it since.
        let begin = || context.hosting.volumes.begin(id, home.epoch, home.begins, size);
        if begin().await.is_err() {
            if context.cluster.ledger.read(|state| state.volumes.contains_key(&source)) {
                copy(&context, id, source, home.epoch).await?;
            } else {
                kept::put_back(&context, id, (source, home.epoch)).await?;
                begin().await?;
            }
        }
        settle(&context, id, home.epoch).await
    };
    let filled: Result<(), Refusal> = filled.await;
    if let Err(refusal) = filled {
        tracing::info!(volume = %id.short(), reason = %refusal, "a volume waits for its content");
        tokio::time::sleep(RETRY).await;
    }
    id
}

async fn take(context: &Context, step: &Step, sizes: &mut BTreeMap<VolumeId, u64>) -> Result<(), Refusal> {
    let volumes = &context.hosting.volumes;
    match step {
        Step::Begin(volume, home) => {
            super::damage::verify_group(context, volume).await?;
            volumes.begin(volume.id, home.epoch, home.begins, volume.size_bytes).await?;
            settle(context, volume.id, home.epoch).await
        }
        Step::Grow(volume) => {
            volumes.grow(volume.id, volume.size_bytes).await?;
            volumes.describe(volume.id, kept::about(volume)).await?;
            sizes.insert(volume.id, volume.size_bytes);
            Ok(())
        }
        Step::Remove(volume) => {
            sizes.remove(&volume.id);
            deletion::remove(context, volume).await
        }
    }
}

async fn settle(context: &Context, volume: VolumeId, epoch: u64) -> Result<(), Refusal> {
    let settle = VolumeCommand::Settle { volume, epoch, copies: Vec::new() };
    context.cluster.submit(Command::Volume(Box::new(settle))).await.map(drop)
}

/// One end of the connection between a volume and a copy on this node.
pub fn pipe(end: DuplexStream) -> Pipe {
    let (reader, writer) = tokio::io::split(end);
    Pipe { reader: Box::new(reader), writer: Box::new(writer) }
}

/// Sends the content of a volume at one point in time to a receiver on this node, as long as it is `wanted`.
///
/// # Errors
/// When the volume cannot be read now, or the receiver does not keep up.
pub async fn give(
    context: &Context,
    (from, epoch): (VolumeId, u64),
    (copy, to): (NodeId, Pipe),
    wanted: &(dyn Fn() -> bool + Sync),
) -> Result<(), Refusal> {
    super::sets::give(context, vec![((from, epoch), to)], copy, wanted).await.map(drop)
}

/// Fills a volume with the content of another one of this node at one point in time, in the same way as a copy on
/// another node.
async fn copy(context: &Context, to: VolumeId, from: VolumeId, epoch: u64) -> Result<(), Refusal> {
    let (volumes, source) =
        (&context.hosting.volumes, context.cluster.ledger.read(|state| state.volumes.get(&from).cloned()));
    let source = source.and_then(|source| home_here(&context.cluster, &source));
    let source = source.ok_or_else(|| Refusal::new("volume", "the volume that it is made of is not here any more"))?;
    let copy = on_no_node(to.0);
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    let is_wanted = |volume: &VolumeRecord| !volume.deleted && volume.home.is_some_and(|home| home.epoch == epoch);
    let wanted = || context.cluster.ledger.read(|state| state.volumes.get(&to).is_some_and(is_wanted));
    let sending = give(context, (from, source.epoch), (copy, pipe(near)), &wanted);
    let _coming = context.hosting.copying.comes(to);
    let mut claim = context.hosting.coming.claim();
    let mut room = |needed| context.hosting.host.disk().map(|disk| claim.ask(needed, to_spare(disk)));
    let (sent, received) = tokio::join!(sending, volumes.receive(to, pipe(far), &mut room));
    // The receiver's error comes first: it is the cause of the sender's.
    received?;
    sent?;
    Ok(volumes.own(to, epoch).await?)
}

/// How long content is kept that the ledger does not assign to this node, and that other nodes have, too.
fn kept_for(held: &Held) -> Duration {
    // It is unknown what damaged content was, so it is kept longer.
    if held.problem.is_none() { COPY_KEPT } else { QUARANTINE }
}

/// The problem of a volume that is nearly full; `is_known` tells that it had a problem when it was checked before.
fn fullness(volume: &VolumeRecord, percent: u64, is_known: bool) -> Option<String> {
    let least = if is_known { FULL_STILL } else { FULL };
    (percent >= least).then(|| format!("it is {percent} % full: smartnode volume grow {} SIZE", volume.name))
}

/// The volumes of these that are nearly full, each with its problem in words.
async fn nearly_full(context: &Context, volumes: &[VolumeRecord]) -> BTreeMap<VolumeId, String> {
    let (known, mut full) = (context.hosting.copying.problems(), BTreeMap::new());
    for volume in volumes {
        let Some(file) = context.hosting.volumes.file(volume.id) else { continue };
        let percent = percent_used(file).await.unwrap_or_default();
        full.extend(fullness(volume, percent, known.contains_key(&volume.id)).map(|words| (volume.id, words)));
    }
    full
}

/// Checks the volumes whose home is this node: reports those with errors or little space, and lets those grow that could
/// not while they were in use.
async fn inspect(context: &Context, held: &BTreeMap<VolumeId, Held>, sizes: &mut BTreeMap<VolumeId, u64>) {
    let cluster = &context.cluster;
    let volumes: Vec<VolumeRecord> = cluster.ledger.read(|state| {
        let here = state.volumes_on(cluster.me).filter(|volume| home_here(cluster, volume).is_some());
        here.cloned().collect()
    });
    let mut problems = nearly_full(context, &volumes).await;
    let here = || volumes.iter().filter_map(|volume| Some((volume.id, volume, held.get(&volume.id)?)));
    let is_small = |(_, volume, held): &(VolumeId, &VolumeRecord, &Held)| {
        held.size_bytes.is_some_and(|bytes| bytes < volume.size_bytes)
    };
    for (id, ..) in here().filter(is_small) {
        sizes.remove(&id);
    }
    problems.extend(here().filter_map(|(id, _, held)| Some((id, held.problem.clone()?))));
    let news = context.hosting.copying.found(problems.clone());
    for (id, volume, held) in here().filter(|(id, ..)| news.contains(id)) {
        let (problem, subject) = (&problems[&id], volume.name.to_string());
        let message = format!("volume {} on {} is not well: {problem}", volume.name, cluster.name);
        tracing::warn!(volume = %id.short(), "{message}");
        cluster.events.record(match held.problem {
            Some(_) => Happening { kind: "volume-errors", subject, message, data: vec![] },
            None => Happening { kind: "volume-full", subject, message, data: vec![] },
        });
    }
}

/// Has the file systems checked that were found to have errors.
async fn restart_ailing(context: &Context, restarts: &mut Restarts) {
    for id in context.hosting.copying.problems().into_keys() {
        let volume = context.cluster.ledger.read(|state| state.volumes.get(&id).cloned());
        if let (Some(volume), Some(_)) = (volume, context.hosting.volumes.ailing(id).await) {
            restarts.begin(context, &volume).await;
        }
    }
}

/// Garbage collection: removes the content of volumes that has not been needed for long.
async fn sweep(context: &Context, unneeded: &mut BTreeMap<VolumeId, Instant>, sizes: &mut BTreeMap<VolumeId, u64>) {
    let (cluster, volumes) = (&context.cluster, &context.hosting.volumes);
    kept::sweep(context).await;
    let Ok(held) = volumes.held().await else { return };
    inspect(context, &held, sizes).await;
    volumes.tidy(cluster.ledger.time().min(cluster.clock.wall()).saturating_sub(QUARANTINE).as_millis() as u64).await;
    if let Err(refusal) = kept::retain_orphans(context).await {
        tracing::info!(reason = %refusal, "failed to retain orphaned volume content");
    }
    let here = || kept::assigned(context);
    let needed = here();
    unneeded.retain(|id, _| held.contains_key(id) && !needed.contains(id));
    let now = Instant::now();
    let loose = held.iter().filter(|(id, _)| !needed.contains(id));
    let old: Vec<VolumeId> = loose
        .filter(|(id, held)| now.duration_since(*unneeded.entry(**id).or_insert(now)) > kept_for(held))
        .map(|(id, _)| *id)
        .collect();
    // This node's ledger replica may be older than their arrival.
    if old.is_empty() || cluster.ledger.linearizable().await.is_err() {
        return;
    }
    for id in old {
        // Removing the one before may have taken long: this one may be needed again.
        if here().contains(&id) || kept::is_lost(context, id) {
            continue;
        }
        // It may have changed since the check: content that only this node has is kept aside, and not removed.
        if let Err(refusal) = kept::keep_last(context, id).await {
            tracing::warn!(volume = %id.short(), reason = %refusal, "what nobody needs of a volume stays");
            continue;
        }
        match volumes.remove(id).await {
            Ok(()) => tracing::info!(volume = %id.short(), "removed what nobody needed of a volume"),
            Err(error) => tracing::warn!(volume = %id.short(), %error, "what nobody needs of a volume stays"),
        }
    }
}

#[cfg(test)]
mod tests {
    use smartnode_storage::volumes::Stamp;

    use super::kept::is_last;
    use super::*;

    #[test]
    fn a_volume_that_a_running_machine_gets_is_begun_with() {
        let ours = |begins, said: &[bool]| is_ours_to_begin(begins, said.iter().copied());
        assert!(ours(Beginning::Empty, &[true]) && ours(Beginning::Epoch(1), &[]));
        assert!(!ours(Beginning::Empty, &[]), "it is nowhere yet");
        assert!(
            !ours(Beginning::Empty, &[false]) && !ours(Beginning::Epoch(1), &[true, false]),
            "a machine will say so"
        );
    }

    #[test]
    fn a_volume_is_told_before_it_is_full() {
        let key = (VolumeId([1; 16]), "default".parse().unwrap(), "data".parse().unwrap());
        let volume = VolumeRecord::new(key, 1 << 30, (0, 10_000), 0);
        let full = |percent, is_known| fullness(&volume, percent, is_known);
        assert_eq!(full(93, false).unwrap(), "it is 93 % full: smartnode volume grow data SIZE");
        assert_eq!([full(89, false), full(84, true)], [None, None]);
        assert!(full(89, true).is_some(), "it is told once, and not with each file that comes and goes");
    }

    #[test]
    fn what_only_this_node_has_is_kept_aside() {
        let stamp = Some(Stamp { epoch: 2, at_ms: 0, nonce: 0 });
        let held = |stamp| Held { epoch: 2, stamp, ..Held::default() };
        assert!(!is_last(&held(stamp)), "others have it, too");
        assert!(!is_last(&Held::default()), "part of a copy");
        assert!(is_last(&held(None)));
        assert_eq!(kept_for(&held(stamp)), COPY_KEPT);
        assert_eq!(kept_for(&Held { problem: Some("its note is damaged".into()), ..Held::default() }), QUARANTINE);
    }
}
