//! Keeps a placement group's block servers running, and passes them the ledger's sets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::StoreId;
use fabric::{Code, MachineId, NewEvent, NodeId, Refusal, VolumeId};
use futures_util::future::join_all;
use raft_store::command::SyncCommand;
use raft_store::state::{State, Topic};
use smartnode_sync_volumes::{Progress, Report, StoreError};
use smartnode_volume_store::VolumeError;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::links::Links;
use super::{Member, Members, checked_store, copies, read_members, status, store};
use crate::manager::VolumeManager;
use crate::server_states::ServerState;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Used while a machine or a copy is about to proceed.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// After this long without a change, nothing is about to proceed.
const BUSY_PERIOD: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A machine that has been stopped cannot exit before its flush does.
const BLOCKED_UNUSED_MAX: Duration = Duration::from_secs(15);
/// Neither can one that was killed when its lease expired.
const BLOCKED_UNLEASED_MAX: Duration = Duration::from_secs(30);

/// Runs until `cancel`, and has closed all connections when it returns.
pub(super) async fn run(manager: Arc<VolumeManager>, members: Members, cancel: CancellationToken) {
    let (mut links, reported) = (Links::default(), Notify::new());
    let work = async {
        tokio::join!(
            follow(&manager, &members, &mut links, &reported),
            copies::propose_changes(&manager, &members, &reported),
            copies::place(&manager, &members),
        )
    };
    cancel.run_until_cancelled(work).await;
    links.close(|_| true).await;
    cancel.cancelled().await;
}

/// The store that flushes wait for, by volume and node.
fn awaited_stores(members: &[Member]) -> BTreeSet<(VolumeId, NodeId, u64)> {
    let copies = members.iter().flat_map(|it| it.sync.set.copies.iter().map(move |copy| (it.volume.id, copy)));
    copies.filter_map(|(id, (node, state))| state.awaited_store().map(|StoreId(store)| (id, *node, store))).collect()
}

async fn follow(manager: &Arc<VolumeManager>, ids: &Members, links: &mut Links, reported: &Notify) {
    let mut ledger = manager.cluster.ledger().watch(&[Topic::Node(manager.cluster.me())]);
    let (mut servers, mut awaited) = (Vec::from_iter(ids.iter().map(|_| Server::default())), BTreeSet::new());
    let (mut changed_at, mut previous) = (Instant::now(), Vec::new());
    while let Some(members) = read_members(manager, ids) {
        previous.iter().zip(&members).for_each(|(before, member)| status::report_changes(manager, before, member));
        // A node's dropped copies are from one instant only if all its connections end before any flush proceeds.
        let before = std::mem::replace(&mut awaited, awaited_stores(&members));
        let dropped: BTreeSet<NodeId> = before.difference(&awaited).map(|(_, node, _)| *node).collect();
        links.close(|node| dropped.contains(&node)).await;
        let updates = servers.iter_mut().zip(&members).map(|(server, member)| server.update(manager, member));
        if join_all(updates).await.contains(&true) {
            changed_at = Instant::now();
        }
        let is_configured = servers.iter().all(|server| !matches!(server.state, ServerState::Starting));
        let serving = members.iter().zip(&servers).filter(|(_, server)| server.state.report().is_some());
        links.update(manager, serving.map(|(member, _)| member).filter(|_| is_configured)).await;
        for (member, server) in members.iter().zip(&servers) {
            status::publish(manager, member, &server.state, &links.errors(member.volume.id));
        }
        previous = members;
        reported.notify_one();
        let is_busy = changed_at.elapsed() < BUSY_PERIOD && !servers.iter().all(Server::is_steady);
        tokio::select! {
            biased;
            Ok(_) = ledger.changed() => {}
            () = links.ended() => changed_at = Instant::now(),
            () = sleep(if is_busy { BUSY_POLL_INTERVAL } else { POLL_INTERVAL }) => {}
        }
    }
}

#[derive(Debug, Default)]
struct Server {
    state: ServerState,
    /// Set after a failure.
    retry_at: Option<Instant>,
    is_adopted: bool,
    repaired_blocks: u64,
}

impl Server {
    fn is_steady(&self) -> bool {
        let is_current = |report: &Report| report.copies.values().all(|copy| copy.progress == Progress::Current);
        self.state.report().is_some_and(|report| report.is_serving && is_current(report))
    }

    /// Returns whether the server or one of its copies has made progress.
    async fn update(&mut self, manager: &Arc<VolumeManager>, member: &Member) -> bool {
        if self.retry_at.take_if(|at| *at <= Instant::now()).is_none() && self.retry_at.is_some() {
            return false;
        }
        let state = configure(manager, member).await.unwrap_or_else(|state| state);
        if let ServerState::Running(report) = &state {
            self.check(manager, member, report).await;
        } else if !matches!(state, ServerState::Starting) {
            self.retry_at = Some(Instant::now() + RETRY_DELAY);
        }
        let progress = |state: &ServerState| {
            let copies = |report: &Report| BTreeMap::from_iter(report.copies.iter().map(|(at, it)| (*at, it.progress)));
            state.report().map(|report| (report.version, report.is_serving, copies(report)))
        };
        progress(&std::mem::replace(&mut self.state, state)) != progress(&self.state)
    }

    async fn check(&mut self, manager: &VolumeManager, member: &Member, report: &Report) {
        let (Ok(volumes), volume) = (store(manager), &member.volume) else { return };
        if !std::mem::replace(&mut self.is_adopted, true) {
            self.repaired_blocks = report.repaired_blocks;
            if let Err(error) = volumes.upgrade_server(volume.id).await {
                tracing::warn!(volume = %volume.name, %error, "failed to upgrade a block server");
            }
        }
        if report.is_verified.is_some() != volume.is_switching_mode()
            && let Err(error) = volumes.set_verifying(volume.id, volume.is_switching_mode()).await
        {
            tracing::debug!(volume = %volume.name, %error, "failed to request a verification");
        }
        let repaired = report.repaired_blocks.saturating_sub(self.repaired_blocks);
        self.repaired_blocks = report.repaired_blocks;
        if repaired > 0 {
            let (blocks, node) = (fabric::human::count(repaired as usize, "corrupt block"), manager.cluster.name());
            let message =
                format!("replaced {blocks} of volume {} from a copy; the disk of {node} may be failing", volume.name);
            record_event(manager, status::volume_event("volume-block-repaired", volume, message));
        }
        if let Some(reason) = abort_reason(manager, member, Duration::from_millis(report.blocked_ms)) {
            tracing::warn!(volume = %volume.name, reason, "aborting blocked writes");
            volumes.server(volume.id).iter().for_each(|parent| parent.abort());
        }
    }
}

fn record_event(manager: &VolumeManager, event: NewEvent) {
    tracing::warn!("{}", event.message);
    manager.cluster.events().record(event);
}

fn abort_reason(manager: &VolumeManager, member: &Member, blocked: Duration) -> Option<&'static str> {
    if blocked < BLOCKED_UNUSED_MAX {
        return None;
    }
    let ledger = manager.cluster.ledger();
    let is_cut_off =
        blocked >= BLOCKED_UNLEASED_MAX && ledger.state_age().is_none_or(|age| age >= BLOCKED_UNLEASED_MAX);
    ledger.read(|state| {
        let is_waived = state.users_of(&member.volume).into_iter().any(|user| state.is_lease_waived(user));
        let unleased = (is_cut_off && !is_waived).then_some("this node has no quorum");
        if state.is_volume_in_use(&member.volume) { unleased } else { Some("no machine should be using the volume") }
    })
}

/// Starts the server if necessary, and passes it the set.
async fn configure(manager: &Arc<VolumeManager>, member: &Member) -> Result<ServerState, ServerState> {
    let (volumes, id) = (store(manager).map_err(ServerState::Failed)?, member.volume.id);
    if volumes.server(id).is_none_or(|parent| parent.epoch != member.sync.epoch) {
        if manager.cluster.shutdown().is_cancelled() {
            return Ok(ServerState::Starting);
        }
        checked_store(manager).map_err(ServerState::Failed)?;
        if let Err(error) = volumes.start_server(id, member.sync.clone()).await {
            return Err(start_failure(manager, member, error).await);
        }
    }
    match volumes.configure(id, member.sync.set.clone()).await {
        Ok(report) => Ok(report.map_or(ServerState::Starting, ServerState::Running)),
        Err(error @ VolumeError::Store(StoreError::Superseded)) => {
            // The ledger has a later version too, and refuses this, unless a recovery has discarded entries.
            let renew = SyncCommand::Renew { volume: id, version: member.sync.set.version };
            let renewed = manager.cluster.submit(renew.into()).await;
            renewed.map(|_| ServerState::Starting).map_err(|_| ServerState::Failed(error.into()))
        }
        Err(error) => Err(ServerState::Failed(error.into())),
    }
}

async fn start_failure(manager: &Arc<VolumeManager>, member: &Member, error: VolumeError) -> ServerState {
    match error {
        VolumeError::Preempted => ServerState::Starting,
        VolumeError::ServerExited(output) => {
            kill_machines(manager, member, &output).await;
            ServerState::Starting
        }
        VolumeError::InUse => {
            ServerState::Failed(Refusal::new(Code::InUse, "mounted without replication; restart its machines"))
        }
        VolumeError::WrongEpoch { .. } => ServerState::Missing,
        VolumeError::Damaged(_) => ServerState::Damaged,
        error => ServerState::Failed(error.into()),
    }
}

/// Kills the machines whose I/O fails because the server has exited. The reconciler restarts them.
async fn kill_machines(manager: &Arc<VolumeManager>, member: &Member, output: &str) {
    let up: BTreeSet<MachineId> =
        manager.machines.list().await.into_iter().flatten().filter(|it| it.is_up()).map(|it| it.id).collect();
    let (users, view) = manager.cluster.ledger().read_at(|view, state: &State| {
        let users = state.users_of(&member.volume).into_iter().filter(|user| up.contains(&user.id));
        (Vec::from_iter(users.map(|user| (user.id, user.name.clone()))), view)
    });
    for (id, name) in users {
        let Some(lock) = manager.agent.locks().lock_for_action(id, view) else { continue };
        let cause = format!("the block processes of volume {} exited", member.volume.name);
        let message = format!("restarting machine {name}, because {cause}");
        manager.agent.interruptions().record(&manager.cluster, id, cause);
        tracing::info!(volume = %member.volume.name, output, "last output of the block server");
        record_event(manager, status::volume_event("volume-errors", &member.volume, message));
        // The machine may be waiting for another volume of this group.
        let runtime = manager.machines.clone();
        tokio::spawn(async move { (runtime.stop(id, Duration::ZERO).await, drop(lock)) });
    }
}
