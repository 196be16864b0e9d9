//! Keeps the copies of this node's volumes up to date.
//!
//! The volumes of a placement group form a set. Each set has a task that syncs all its copies to the same instant every
//! few seconds. A sync briefly pauses writers; the longer that pause, the later the next sync starts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, EpochOrigin, MachineRecord, VolumePrimary, VolumeRecord};
use fabric::{Code, ConnectionClass, NewEvent, NodeId, Refusal, RpcKind, VolumeId, human, random_bytes, records, wire};
use futures_util::future::join_all;
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::{State, Topic};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{LEDGER_RETRY_DELAY, wait_for_topics};
use smartnode_volume_store::{SetSync, SyncResult, VolumeError};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::copy_lag::CopyStatus;
use crate::lookup::is_moving;
use crate::manager::VolumeManager;
use crate::sets::{self, Member, RUN_TO_PAUSE_RATIO};
use crate::{copy_placement, damage};

mod lag_limit;
mod listing;

/// Opens a stream that brings a copy of a volume up to date.
pub(crate) const COPY: RpcKind = 365;
/// Minimum time between syncs.
const SYNC_GAP_MIN: Duration = Duration::from_secs(1);
/// Minimum time before a sync that a growing backlog requests.
const EARLY_SYNC_GAP_MIN: Duration = Duration::from_millis(100);
/// A bulk transfer yields after this time, because a sync blocks moves, snapshots and the volume's other copies.
const PASS_TIME_LIMIT: Duration = Duration::from_secs(3);
/// While a set keeps syncing to some copies, the broken streams of the others are reopened this often.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(10);
/// How long another node may take to open the stream of a copy.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyRequestV1 {
    pub volume: VolumeId,
    /// The primary's epoch.
    pub epoch: u64,
}

records!(CopyRequestV1 = (487, 1));

/// Whether an asynchronous volume has settled and has or needs copies.
fn is_replicated(volume: &VolumeRecord) -> bool {
    let is_settled = !volume.deleted && volume.primary.is_some_and(|primary| primary.settled);
    let is_periodic = !volume.options.is_standby() && volume.options.sync.is_none();
    is_settled && is_periodic && (volume.desired_copies > 0 || !volume.copies.is_empty())
}

/// The configuration of a set member. A change restarts the set's task, which syncs immediately.
#[derive(Debug, PartialEq, Eq)]
struct MemberConfig {
    volume: VolumeId,
    primary: Option<VolumePrimary>,
    copies_wanted: u32,
    every_ms: u64,
    is_replicated: bool,
    is_stranded: bool,
    has_ineligible_copy: bool,
    /// A new variant of a machine's image can make a node eligible for a missing copy.
    image_variants: usize,
    constraints: Vec<String>,
    preferences: Vec<String>,
}

/// The configuration of all members of a volume's set on this node.
fn member_configs(state: &State, id: VolumeId, me: NodeId) -> Vec<MemberConfig> {
    let config = |volume: &VolumeRecord| MemberConfig {
        volume: volume.id,
        primary: volume.primary,
        copies_wanted: volume.desired_copies,
        every_ms: volume.interval_ms,
        is_replicated: is_replicated(volume),
        is_stranded: is_stranded(state, volume),
        has_ineligible_copy: copy_placement::has_ineligible_copy(state, volume),
        image_variants: state.users_of(volume).iter().map(|it| it.spec.options.history.image_variants.len()).sum(),
        constraints: volume.options.constraints.clone(),
        preferences: volume.options.preferences.clone(),
    };
    sets::members_on_node(state, id, me).into_iter().map(config).collect()
}

fn is_current(state: &State, set: &[MemberConfig], me: NodeId) -> bool {
    set.first().is_some_and(|first| member_configs(state, first.volume, me) == set)
}

/// Syncs copies until shutdown.
pub(crate) async fn run(manager: Arc<VolumeManager>) {
    let cluster = &manager.cluster;
    // After a restart, the local replica may lack members of a set, or copies that this node has listed. A sync could
    // then leave out a volume and advance the other copies beyond it.
    while cluster.ledger().linearizable().await.is_err() {
        tokio::time::sleep(LEDGER_RETRY_DELAY).await;
    }
    let (mut ledger, mut tasks) =
        (cluster.ledger().watch(&[Topic::Node(cluster.me()), Topic::Settings]), JoinSet::new());
    let (mut busy, mut tracked) = (BTreeSet::new(), BTreeSet::new());
    loop {
        let copied: BTreeSet<VolumeId> = cluster.ledger().read(|state| {
            let is_here = |volume: &&VolumeRecord| volume.primary.is_some_and(|primary| primary.node == cluster.me());
            let here = state.volumes_on(cluster.me()).filter(is_here);
            here.filter(|volume| is_replicated(volume)).map(|volume| volume.id).collect()
        });
        for id in &tracked - &copied {
            if !busy.contains(&id) {
                tracked.remove(&id);
                manager.replication.forget(id);
            }
        }
        for id in copied {
            if busy.contains(&id) {
                continue;
            }
            // When sets merge, their old tasks have to exit first.
            let set = cluster.ledger().read(|state| member_configs(state, id, cluster.me()));
            if !set.iter().any(|member| busy.contains(&member.volume)) {
                busy.extend(set.iter().map(|member| member.volume));
                tracked.extend(set.iter().map(|member| member.volume));
                tasks.spawn(sync_set(manager.clone(), set));
            }
        }
        tokio::select! {
            biased;
            Some(Ok(set)) = tasks.join_next() => for member in set {
                busy.remove(&member.volume);
            },
            changed = ledger.changed() => if changed.is_err() { return },
        }
    }
}

/// The records and the tracked copies of a set's volumes.
fn with_copies(manager: &VolumeManager, ids: impl Iterator<Item = VolumeId>) -> Vec<(VolumeRecord, Vec<CopyStatus>)> {
    let volumes: Vec<VolumeRecord> =
        manager.cluster.ledger().read(|state| ids.filter_map(|id| state.volumes.get(&id).cloned()).collect());
    volumes.into_iter().map(|volume| (volume.clone(), manager.tracked_copies(volume.id).all)).collect()
}

/// Syncs one set, and bounds its lag, until its configuration changes.
async fn sync_set(manager: Arc<VolumeManager>, set: Vec<MemberConfig>) -> Vec<MemberConfig> {
    let ids: Vec<VolumeId> = set.iter().filter(|member| member.is_replicated).map(|member| member.volume).collect();
    let limit = || {
        let up = manager.cluster.membership().active();
        let (members, moving_to) = (with_copies(&manager, ids.iter().copied()), set_destinations(&manager, &set));
        lag_limit::lag_limit(&members, &moving_to, |node| up.contains_key(&node))
    };
    let backlog = Notify::new();
    tokio::select! {
        biased;
        () = sync_regularly(&manager, &set, &backlog) => {}
        () = manager.store.limit_lag(&ids, &limit, &backlog) => {}
    }
    set
}

/// `backlog` is notified while the copies lack so much that a sync cannot wait for its interval.
async fn sync_regularly(manager: &VolumeManager, set: &[MemberConfig], backlog: &Notify) {
    let cluster = &manager.cluster;
    // Sync as often as possible for a stranded machine, which can start on another node once the copies there are
    // complete.
    let interval_ms = |member: &MemberConfig| if member.is_stranded { 0 } else { member.every_ms };
    let every_ms = set.iter().filter(|member| member.is_replicated).map(interval_ms).min().unwrap_or_default();
    let topics = [Topic::Node(cluster.me()), Topic::Nodes, Topic::Tenants, Topic::Settings];
    let signal = manager.replication.sync_signal();
    while cluster.ledger().read(|state| is_current(state, set, cluster.me())) {
        // A request that arrives during this sync starts another.
        let (started, requested) = (Instant::now(), signal.notified());
        let updated = update_copies(manager, set).await;
        let remaining = Duration::from_millis(every_ms).saturating_sub(started.elapsed());
        let delay = match updated {
            Ok(UpdateOutcome::Done { pause }) => remaining.max(pause * RUN_TO_PAUSE_RATIO),
            Ok(UpdateOutcome::Interrupted) => Duration::ZERO,
            Err(refusal) => {
                tracing::info!(volume = %set[0].volume.short(), reason = %refusal, "failed to update volume copies");
                remaining
            }
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep(delay.max(SYNC_GAP_MIN)) => {}
            () = requested => {}
            () = wait_for_topics(cluster, &topics, |state| !is_current(state, set, cluster.me())) => {}
            () = async { backlog.notified().await; tokio::time::sleep_until(started + EARLY_SYNC_GAP_MIN).await } => {}
        }
    }
}

/// Whether a machine that writes to the volume is waiting for a node while none of its writers is placed, for example
/// because they fail to start on the primary. If any writer is placed, the others must run on that node anyway.
fn is_stranded(state: &State, volume: &VolumeRecord) -> bool {
    let writes = |user: &&MachineRecord| user.spec.options.writes_to(Some(&volume.name));
    let writers: Vec<&MachineRecord> = state.users_of(volume).into_iter().filter(writes).collect();
    let waits = |user: &&MachineRecord| user.desired == Desired::Running && user.placement.is_none();
    writers.iter().any(waits) && writers.iter().all(|user| user.placement.is_none())
}

/// The nodes to which volumes of the set are moving. The move itself updates the copies on those nodes.
fn set_destinations(manager: &VolumeManager, set: &[MemberConfig]) -> BTreeSet<NodeId> {
    move_destinations(manager, set.iter().map(|member| member.volume))
}

pub(crate) fn move_destinations(
    manager: &VolumeManager,
    ids: impl Iterator<Item = VolumeId> + Clone,
) -> BTreeSet<NodeId> {
    let targets = ids.clone().filter_map(|id| manager.replication.outgoing_to(id));
    let mut nodes: BTreeSet<NodeId> = targets.collect();
    manager.cluster.ledger().read(|state| {
        let volumes = ids.filter_map(|id| state.volumes.get(&id));
        let users = volumes.flat_map(|volume| state.users_of(volume));
        nodes.extend(users.filter_map(|user| Some(user.placement?.active_move?.to)));
    });
    nodes
}

/// Adds a node's copy to the syncs of a local volume.
pub(crate) async fn open_copy_stream(
    manager: &VolumeManager,
    volume: VolumeId,
    epoch: u64,
    node: NodeId,
) -> Result<(), Refusal> {
    let header = wire::encode(&CopyRequestV1 { volume, epoch });
    let stream = manager.cluster.open_stream(node, ConnectionClass::Bulk, COPY, header, OPEN_TIMEOUT).await?;
    Ok(manager.store.connect_copy(volume, node, stream.into()).await?)
}

/// The nodes to avoid because their copies of this volume, or of a volume used with it, lag or were corrupted.
pub(crate) fn unfit_nodes(manager: &VolumeManager, volume: &VolumeRecord, now_ms: u64) -> BTreeSet<NodeId> {
    let group = manager.cluster.ledger().read(|state| copy_placement::volume_group(state, volume));
    let unfit_for =
        |volume: &VolumeRecord| manager.replication.copies_of(volume.id).unfit_nodes(now_ms, volume.interval_ms);
    group.iter().flat_map(unfit_for).collect()
}

/// The outcome of a set's update.
enum UpdateOutcome {
    /// All copies that keep up are current. `pause` is how long writers were paused in the last sync.
    Done { pause: Duration },
    /// Other work needed a volume, so the update should be retried soon.
    Interrupted,
}

/// The volumes and nodes of one update.
struct SyncPlan {
    volumes: Vec<VolumeRecord>,
    /// One for each volume.
    members: Vec<Member>,
    /// The nodes that should have copies, best first.
    chosen: Vec<NodeId>,
}

fn primary_epoch(volume: &VolumeRecord) -> u64 {
    volume.primary.map_or(0, |primary| primary.epoch)
}

/// Assigns copy nodes to volumes. Each volume takes a prefix of the same node list, so that the first nodes get every
/// volume of the set.
async fn plan_sync(
    manager: &VolumeManager,
    volumes: Vec<VolumeRecord>,
    excluded: &BTreeSet<NodeId>,
) -> Result<SyncPlan, Refusal> {
    let Some(most_copied) = volumes.iter().max_by_key(|volume| volume.desired_copies) else {
        return Ok(SyncPlan { volumes, members: Vec::new(), chosen: Vec::new() });
    };
    let mut unfit = unfit_nodes(manager, most_copied, manager.cluster.ledger().stamp_ms());
    let mut chosen = copy_placement::select_nodes(&manager.cluster, most_copied, unfit.clone()).await?;
    let is_slow = |node: &NodeId| volumes.iter().any(|volume| manager.replication.copies_of(volume.id).is_slow(*node));
    if chosen.len() < most_copied.desired_copies as usize && unfit.iter().any(is_slow) {
        // A copy behind a slow link is better than none.
        unfit.retain(|node| !is_slow(node));
        chosen = copy_placement::select_nodes(&manager.cluster, most_copied, unfit.clone()).await?;
    }
    let nodes_for = |volume: &VolumeRecord| -> BTreeSet<NodeId> {
        let prefix = &chosen[..chosen.len().min(volume.desired_copies as usize)];
        copy_placement::sync_targets(volume, prefix, &unfit).into_iter().collect()
    };
    let all = &volumes.iter().flat_map(nodes_for).collect::<BTreeSet<NodeId>>() - excluded;
    // To keep a node's copies consistent, syncing any volume to it must include every volume that has a listed copy
    // there.
    let member = |volume: &VolumeRecord| Member {
        volume: volume.id,
        epoch: primary_epoch(volume),
        nodes: (&nodes_for(volume) | &sets::listed_copies(manager, volume.id)).intersection(&all).copied().collect(),
    };
    let members = volumes.iter().map(member).collect();
    Ok(SyncPlan { volumes, members, chosen })
}

/// Whether a failover would roll an unsettled volume back to an earlier epoch or an empty file system. If so, the other
/// members' copies must not advance, or the set would become inconsistent.
async fn would_roll_back(manager: &VolumeManager, volume: &VolumeRecord) -> bool {
    let Some(primary) = volume.primary.filter(|primary| !primary.settled) else { return false };
    if primary.origin != EpochOrigin::Empty {
        return primary.previous_node.is_some() || !volume.copies.is_empty();
    }
    let is_starting = |user: &&MachineRecord| user.desired == Desired::Running && user.placement.is_some();
    manager.cluster.ledger().read(|state| state.users_of(volume).iter().any(is_starting))
        && manager.store.list_local().await.is_ok_and(|stored| stored.contains_key(&volume.id))
}

/// Removes volumes with errors from the plan, so that their copies keep the last good content.
///
/// # Errors
/// Fails if the whole set must wait, because its other copies would otherwise get ahead of the volume that cannot be
/// sent.
async fn drop_unsendable(manager: &VolumeManager, all: &[VolumeRecord], plan: &mut SyncPlan) -> Result<(), Refusal> {
    let now_ms = manager.cluster.ledger().stamp_ms();
    let report = |member: &Member, refusal: &Refusal| {
        let replication = &manager.replication;
        replication.update_copies(member.volume, |copies| {
            member.nodes.iter().for_each(|node| copies.record_error(*node, refusal, now_ms))
        });
    };
    for volume in all {
        let mut problem = "not ready yet".to_owned();
        if manager.cluster.ledger().read(|state| sets::is_left_behind(state, volume)) {
            problem = "resuming from a copy, like the other volumes of its machine".to_owned();
        } else if let Some(index) = plan.members.iter().position(|member| member.volume == volume.id) {
            let Some(errors) = damage::sync_block_reason(manager, volume.id).await else { continue };
            plan.volumes.remove(index);
            report(&plan.members.remove(index), &Refusal::new(Code::Errors, errors.clone()));
            if sets::listed_copies(manager, volume.id).is_empty() {
                continue;
            }
            problem = errors;
        } else if !would_roll_back(manager, volume).await {
            continue;
        }
        let refusal = Refusal::new(Code::Errors, format!("waiting for volume {}: {problem}", volume.name));
        plan.members.iter().for_each(|member| report(member, &refusal));
        return Err(refusal);
    }
    Ok(())
}

/// Adds a copy to the syncs, or records why that failed.
async fn connect_copy(manager: &VolumeManager, member: &Member, node: NodeId) {
    let joined = match copy_placement::ensure_node_up(&manager.cluster, node) {
        Ok(()) => open_copy_stream(manager, member.volume, member.epoch, node).await,
        down => down,
    };
    if let Err(refusal) = joined {
        let (volume, now_ms) = (member.volume, manager.cluster.ledger().stamp_ms());
        tracing::info!(volume = %volume.short(), node = %node.short(), reason = %refusal, "failed to open a volume copy");
        manager.replication.update_copies(volume, |copies| copies.record_error(node, &refusal, now_ms));
    } else if !sets::listed_copies(manager, member.volume).contains(&node) {
        manager.replication.update_copies(member.volume, |copies| copies.add_copy(node));
    }
}

/// Updates all copies of a set to one instant. Copies that are far behind take several syncs.
async fn update_copies(manager: &VolumeManager, set: &[MemberConfig]) -> Result<UpdateOutcome, Refusal> {
    let (cluster, now_ms) = (&manager.cluster, manager.cluster.ledger().stamp_ms());
    let is_unchanged = || cluster.ledger().read(|state| is_current(state, set, cluster.me()));
    let all: Vec<VolumeRecord> = cluster
        .ledger()
        .read(|state| set.iter().filter_map(|member| state.volumes.get(&member.volume).cloned()).collect());
    let mut volumes = Vec::new();
    for volume in &all {
        if !is_replicated(volume) {
            continue;
        }
        let wanted = volume.desired_copies as usize;
        manager.replication.update_copies(volume.id, |copies| copies.record_count(volume.copies.len(), wanted, now_ms));
        match wanted {
            // The damage may have been found after the copy count was lowered.
            0 if damage::needs_copies(manager, &all).await => {}
            0 => publish_copies(manager, volume, BTreeSet::new(), false).await?,
            _ => volumes.push(volume.clone()),
        }
    }
    let moving_to = set_destinations(manager, set);
    let mut plan = plan_sync(manager, volumes, &moving_to).await?;
    if plan.members.iter().all(|member| member.nodes.is_empty()) {
        publish_all(manager, &plan, &vec![SyncResult::default(); plan.members.len()]).await?;
        return Ok(UpdateOutcome::Done { pause: Duration::ZERO });
    }
    drop_unsendable(manager, &all, &mut plan).await?;
    let mut connecting = Vec::new();
    for member in &plan.members {
        member.nodes.iter().for_each(|node| connecting.push(connect_copy(manager, member, *node)));
    }
    join_all(connecting).await;
    let done = catch_up(manager, &plan, &|| is_unchanged() && set_destinations(manager, set) == moving_to).await;
    // Close all streams together. A move to one of these nodes reconnects each time it loses a stream, so closing them
    // one by one would interrupt it repeatedly.
    let mut leaving = Vec::new();
    for member in &plan.members {
        member.nodes.iter().for_each(|node| leaving.push(manager.store.disconnect_copy(member.volume, *node)));
    }
    join_all(leaving).await;
    done
}

/// Syncs until no copy is behind.
async fn catch_up(
    manager: &VolumeManager,
    plan: &SyncPlan,
    is_current: &(dyn Fn() -> bool + Sync),
) -> Result<UpdateOutcome, Refusal> {
    let mut connected_at = Instant::now();
    while is_current() {
        let tracked = with_copies(manager, plan.members.iter().map(|member| member.volume));
        let rebuild = lag_limit::node_to_rebuild(&tracked, manager.cluster.ledger().stamp_ms());
        let pass_time_limit = Some(PASS_TIME_LIMIT);
        let options = SetSync { pass_time_limit, may_spool: true, rebuild, is_current, ..SetSync::new(Vec::new()) };
        let (at_ms, results) = match sets::sync(manager, &plan.members, options).await {
            Err(VolumeError::Preempted) => break,
            result => result?,
        };
        let mut is_unfit = false;
        for ((volume, member), sync) in plan.volumes.iter().zip(&plan.members).zip(&results) {
            is_unfit |= manager.replication.update_copies(volume.id, |copies| {
                copies.record_sync(&member.nodes, at_ms, sync);
                copies.unfit_nodes(at_ms, volume.interval_ms).iter().any(|node| member.nodes.contains(node))
            });
        }
        publish_all(manager, plan, &results).await?;
        let pause = sets::max_pause(&results);
        let is_replaced = is_unfit && has_alternative(manager, plan).await;
        // Under a fast writer, a copy keeps lagging although it reaches one spooled checkpoint after another.
        let has_checkpoints =
            results.iter().all(|sync| sync.lagging.keys().all(|node| sync.advanced.contains_key(node)));
        let needs_repair = !is_replaced && has_checkpoints && scrub_members(manager, plan).await;
        if is_replaced || (results.iter().all(|sync| sync.lagging.is_empty()) && !needs_repair) {
            return Ok(UpdateOutcome::Done { pause });
        }
        if connected_at.elapsed() >= RECONNECT_INTERVAL {
            reconnect(manager, plan, &results).await;
            connected_at = Instant::now();
        }
        tokio::time::sleep(pause * RUN_TO_PAUSE_RATIO).await;
    }
    Ok(UpdateOutcome::Interrupted)
}

/// Opens the streams that a sync lacked.
async fn reconnect(manager: &VolumeManager, plan: &SyncPlan, results: &[SyncResult]) {
    let mut connecting = Vec::new();
    for (member, sync) in plan.members.iter().zip(results) {
        let missing =
            member.nodes.iter().filter(|node| !sync.copies.contains(node) && !sync.lagging.contains_key(node));
        missing.for_each(|node| connecting.push(connect_copy(manager, member, *node)));
    }
    join_all(connecting).await;
}

/// Whether a new plan would use other nodes. If not, a slow copy must continue in this update: every new update
/// compares an incomplete copy from the start, so it would never finish.
async fn has_alternative(manager: &VolumeManager, current: &SyncPlan) -> bool {
    plan_sync(manager, current.volumes.clone(), &BTreeSet::new())
        .await
        .is_ok_and(|next| next.members.iter().zip(&current.members).any(|(next, current)| next.nodes != current.nodes))
}

/// Scrubs a batch of each member, and returns whether a copy needs repair. Starts at a random member, because the first
/// may use up the scrub throttle.
async fn scrub_members(manager: &VolumeManager, plan: &SyncPlan) -> bool {
    let first = usize::from(u16::from_le_bytes(random_bytes(&*manager.cluster.seams().entropy)));
    let mut needs_repair = false;
    for index in first..first + plan.volumes.len() {
        needs_repair |= scrub_volume(manager, &plan.volumes[index % plan.volumes.len()]).await;
    }
    needs_repair
}

/// Compares a sample of the copies' content with the volume. Returns whether a copy needs repair.
async fn scrub_volume(manager: &VolumeManager, volume: &VolumeRecord) -> bool {
    let cluster = &manager.cluster;
    if cluster.ledger().read(|state| is_moving(state, volume)) {
        return false;
    }
    let Ok(compared) = manager.store.scrub(volume.id).await else { return false };
    for (node, bytes) in &compared.damaged {
        manager.replication.update_copies(volume.id, |copies| copies.record_damage(*node, cluster.ledger().stamp_ms()));
        let (name, node, bytes) = (&volume.name, cluster.node_name(*node), human::bytes(*bytes));
        let advice = "the copy is being repaired, but that node's disk may be failing";
        let message = format!("found {bytes} of corrupt data in the copy of volume {name} on {node}; {advice}");
        tracing::warn!("{message}");
        let subject = name.to_string();
        cluster.events().record(NewEvent { kind: "volume-copy-damaged", subject, message, data: vec![] });
    }
    !compared.damaged.is_empty()
}

/// Updates the ledger's lists of copies after a sync.
async fn publish_all(manager: &VolumeManager, plan: &SyncPlan, results: &[SyncResult]) -> Result<(), Refusal> {
    let members = |(volume, result): (&VolumeRecord, &SyncResult)| listing::MemberCopies {
        wanted: volume.desired_copies as usize,
        listed: sets::recorded_copies(manager, volume.id)
            .into_iter()
            .filter(|node| !result.incomplete.contains(node))
            .collect(),
        committed: result.copies.iter().chain(result.advanced.keys()).copied().collect(),
    };
    let members: Vec<_> = plan.volumes.iter().zip(results).map(members).collect();
    for (index, copies) in listing::publish_steps(&members, &plan.chosen) {
        publish_copies(manager, &plan.volumes[index], copies, !members[index].committed.is_empty()).await?;
    }
    Ok(())
}

/// Records `copies` as the volume's copies in the ledger, unless the list is unchanged. `was_sent` is whether a copy
/// was just synced.
async fn publish_copies(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    copies: BTreeSet<NodeId>,
    was_sent: bool,
) -> Result<(), Refusal> {
    let (id, replication) = (volume.id, &manager.replication);
    let primary = manager.cluster.ledger().read(|state| state.volumes.get(&id)?.primary);
    // A successful sync proves that the content is on this disk, even if this node had reported it lost.
    let is_back = was_sent && primary.is_some_and(|primary| primary.lost);
    let is_listed = replication.proposed_copies(id).is_empty() && sets::recorded_copies(manager, id) == copies;
    if primary != volume.primary || (is_listed && !is_back) {
        return Ok(());
    }
    replication.record_proposed(id, &copies);
    let settle =
        VolumeCommand::ReportCopies { volume: id, epoch: primary_epoch(volume), copies: copies.into_iter().collect() };
    let index = manager.cluster.propose(Command::Volume(Box::new(settle))).await?.index;
    // Until the local replica shows the new list, only the proposal makes syncs include these copies.
    manager.cluster.ledger().wait_applied(index).await?;
    replication.clear_proposed(id);
    Ok(())
}
