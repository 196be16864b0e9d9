//! Admin API for long-running operations: move, drain, balance, leave and stop.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord, Name, Role};
use fabric::{Code, IdempotencyKey, NodeId, Refusal};
use raft_store::command::{Command, NodePatch};
use raft_store::state::KeyedMoveStatus;
use smartnode_api_types::backend::*;
use smartnode_api_types::types::{DataLoss, DrainNode, LeaveCluster, MachineMove, MoveMachine, VolumeMove};
use smartnode_cluster::{IdempotentRequest, LAST_VOTER_HINT, Progress, find_node, local_root_only};
use smartnode_volumes::Selection;

use crate::destination::{self, PlannedUsage};
use crate::driver::{self, MoveParams};
use crate::eviction::{self, Eviction};
use crate::graceful::{Pacer, Policy};
use crate::migrator::Migrator;
use crate::{balancing, budget, drain, idempotency, outage};

/// The result of a background task. Its error is a plain `Refusal`, since it does not become an HTTP response.
type TaskResult<T> = std::result::Result<T, Refusal>;

/// Delay before the daemon exits, so that the response can be sent.
const SHUTDOWN_DELAY: Duration = Duration::from_millis(100);

/// Describes the most that a leave would lose.
fn forecast_notes(node: &Name, loss: &DataLoss) -> Vec<String> {
    let lists = [("has", &loss.lost), ("may have", &loss.possibly_lost)];
    let lists = lists.into_iter().filter(|(_, items)| !items.is_empty());
    lists.map(|(verb, items)| format!("{node} {verb} the only copy of {}", DataLoss::summarize(items))).collect()
}

impl Migrator {
    fn schedule_shutdown(&self) {
        let (shutdown, agent) = (self.cluster.shutdown().clone(), self.agent.clone());
        tokio::spawn(async move {
            tokio::time::sleep(SHUTDOWN_DELAY).await;
            // The lease is renewed only until the shutdown.
            agent.drain_tunnels().await;
            shutdown.cancel();
        });
    }

    /// Runs a move as an operation that clients can follow.
    fn start_move_operation(
        &self,
        params: (&Write, Option<IdempotentRequest>),
        record: MachineRecord,
        action: Move,
    ) -> Result<OperationView> {
        let (migrator, tenant, name) = (self.to_arc(), record.tenant.clone(), record.name.clone());
        self.requests.spawn_operation(params, ("move", Some(&tenant), name.as_str()), move |progress| async move {
            let moved = action.run(&migrator, &record, &progress).await;
            progress.finish(moved);
        })
    }

    /// Plans where a node's machines would move if it were drained now. Returns nothing on a worker, which has no
    /// records of other nodes.
    pub(super) fn plan_drain(&self, node: NodeId, options: DrainNode) -> Vec<MachineMove> {
        if self.cluster.role() == Role::Worker {
            return Vec::new();
        }
        let groups = self.cluster.ledger().read(|state| {
            // Machines of an `every_node` service do not move: the service deletes them when their node is drained.
            let must_move = |record: &&MachineRecord| {
                record.desired != Desired::Deleted
                    && !(options.keep_pinned && drain::is_pinned(state, record))
                    && !state.service_of(record.id).is_some_and(|service| service.spec.every_node)
            };
            eviction::migration_groups(state, state.machines_on(node).filter(must_move))
        });
        let mut moves = self.plan_moves(node, &groups, &mut PlannedUsage::default());
        for (planned, record) in moves.iter_mut().zip(groups.iter().flatten()).filter(|_| !options.force) {
            if self.cluster.ledger().read(|state| budget::needs_force(state, record, options.max_unavailable)) {
                planned.reason.get_or_insert_with(|| "the move would disrupt its service and needs --force".to_owned());
            }
        }
        moves
    }

    fn has_pinned_user(&self, planned: &VolumeMove) -> bool {
        let (Ok(tenant), Ok(name)) = (planned.tenant.parse::<Name>(), planned.volume.parse::<Name>()) else {
            return false;
        };
        self.cluster.ledger().read(|state| {
            let volume = state.volume_by_name(&tenant, &name);
            volume.is_some_and(|volume| state.users_of(volume).iter().any(|user| user.spec.pinned.is_some()))
        })
    }

    fn check_graceful(&self, caller: &Caller, record: &MachineRecord) -> TaskResult<()> {
        // The causes of a wait include the capacity of nodes.
        if caller.rights != Rights::Operator {
            return Err(Refusal::new(Code::Denied, "only operators can request a graceful move"));
        }
        if self.cluster.ledger().read(|state| budget::is_protected(state, record)) {
            return Err(Refusal::new(
                Code::Conflict,
                format!("moving {} would disrupt its service or job", record.name),
            )
            .hint(format!("smartnode --tenant {} machine move {}", record.tenant, record.name)));
        }
        Ok(())
    }

    /// Selects a destination for each placement group that leaves a node, and adds its resources to `taken`.
    pub fn plan_moves(
        &self,
        node: NodeId,
        groups: &[Vec<MachineRecord>],
        taken: &mut PlannedUsage,
    ) -> Vec<MachineMove> {
        let from = self.cluster.node_name(node);
        let plan = groups.iter().flat_map(|group| {
            let chosen = destination::choose(&self.cluster, &group[0], node, None, taken);
            chosen.iter().for_each(|to| group.iter().for_each(|record| taken.add(*to, record)));
            let (to, reason) = match chosen {
                Ok(to) => (Some(self.cluster.node_name(to)), None),
                Err(refusal) => (None, Some(refusal.message)),
            };
            let planned = |record: &MachineRecord| MachineMove {
                to: to.clone().map(Into::into),
                reason: reason.clone(),
                ..destination::describe_move(record, from.clone())
            };
            group.iter().map(planned).collect::<Vec<_>>()
        });
        plan.collect()
    }

    /// Whether this is the cluster's only node.
    ///
    /// # Errors
    /// If it is the last voter and other nodes would remain.
    async fn is_last_node(&self) -> Result<bool> {
        let me = self.cluster.me();
        let check = || self.cluster.ledger().read(|state| (state.nodes.len() == 1, state.check_not_last_voter(me)));
        if check().1.is_ok() {
            return Ok(false);
        }
        // The local replica may not show a recently joined node yet.
        self.cluster.ledger().linearizable().await?;
        match check() {
            (_, Ok(())) => Ok(false),
            // The view of a worker that is being promoted also lists it as the only node and voter.
            (true, Err(_)) => Ok(self.cluster.ledger().status().leader == Some(me)),
            (false, Err(refusal)) => Err(refusal.hint(LAST_VOTER_HINT).into()),
        }
    }

    /// Below feature level 7, no other node takes over a quarantined disk.
    async fn note_quarantined_disks(&self, progress: &Progress, purge: bool) {
        if self.cluster.ledger().read(|state| state.has_safe_defaults()) {
            return;
        }
        let disks = match self.runtime.quarantined_disks().await {
            Ok(disks) if disks.is_empty() => return,
            Ok(disks) => fabric::human::count(disks.len(), "quarantined disk"),
            Err(_) => "any quarantined disks".to_owned(),
        };
        let outcome = if purge { "deleted by --purge" } else { "kept in quarantine/ in the data directory" };
        progress.add_note(format!("{disks} not moved to another node, but {outcome}"));
    }

    /// Dissolves the cluster when its last node leaves. There is no other node to take over the machines or to remove
    /// this node from the ledger. The daemon stops the machines after shutting down.
    async fn dissolve_cluster(
        &self,
        write: &Write,
        LeaveCluster { purge, force }: LeaveCluster,
    ) -> Result<OperationView> {
        let loss = self.cluster.plan_dissolution(force).await?;
        let progress = self.requests.operations().begin("leave", None, self.cluster.name().as_str())?;
        let notes = if write.dry_run { forecast_notes(self.cluster.name(), &loss) } else { loss.describe() };
        notes.into_iter().for_each(|note| progress.add_note(note));
        self.note_quarantined_disks(&progress, purge).await;
        let (id, view) = (progress.id(), progress.view());
        progress.succeed();
        if !write.dry_run {
            self.cluster.data_stores().seal_permanently();
            let _ = self.purge_on_exit.set(purge);
            self.schedule_shutdown();
        }
        Ok(self.requests.operations().get(id).unwrap_or(view))
    }

    /// Rejects leaving while a machine is pinned to this node. Otherwise the drain would fail only after all other
    /// machines had moved.
    async fn check_may_leave(&self) -> Result<()> {
        self.cluster.ledger().linearizable().await?;
        let me = self.cluster.me();
        // Ignore machines that belong to a service: an `every_node` service deletes its pinned machine when the node is
        // drained.
        let is_pinned = |record: &&MachineRecord| {
            record.spec.pinned == Some(me) && record.spec.service().is_none() && record.desired != Desired::Deleted
        };
        let pinned: Vec<MachineRecord> =
            self.cluster.ledger().read(|state| state.machines_on(me).filter(is_pinned).cloned().collect());
        match &pinned[..] {
            [] => Ok(()),
            [first, rest @ ..] => Err(pinned_refusal(first, rest.len(), self.cluster.name()).into()),
        }
    }

    async fn drain_and_leave(
        &self,
        write: &Write,
        params: &LeaveCluster,
        drain_index: u64,
        progress: &Progress,
    ) -> Result<()> {
        let policy = if params.force { Policy::forced(Some(0), None) } else { Policy::default() };
        match drain::drain(&self.to_arc(), self.cluster.me(), drain_index, policy, progress).await {
            Err(refusal) if params.force && refusal.code != Code::Cancelled => {
                tracing::warn!(reason = %refusal, "failed to drain the node; leaving anyway because of --force");
            }
            drained => drained?,
        }
        if !params.force {
            self.cluster.check_strict_copies_replaced(self.cluster.me())?;
        }
        progress.set_phase("removing", 900);
        // The client's idempotency key and revision applied to the initial cordon. The removal is a separate write.
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        let loss = self.requests.hand_over_and_remove(&write, self.cluster.me(), params.force).await?;
        loss.describe().into_iter().for_each(|note| progress.add_note(note));
        let _ = self.purge_on_exit.set(params.purge);
        self.cluster.membership().leave().await;
        Ok(())
    }

    /// Adds a hint that the node is still cordoned to the error of a failed drain or leave. The cordon is not lifted,
    /// because the operator still wants the node empty.
    fn add_cordon_hint(&self, node: NodeId, refusal: Refusal) -> Refusal {
        let cordoned = self.cluster.ledger().read(|state| {
            let node = state.nodes.get(&node).filter(|node| node.cordoned);
            node.map(|node| node.name.clone())
        });
        match cordoned {
            Some(name) => with_uncordon_hint(&name, refusal),
            None => refusal,
        }
    }
}

impl Migrator {
    /// Stops the daemon after the response is sent. Machines keep running. `absence_ms` is the expected downtime, which
    /// is announced to the cluster.
    pub async fn stop(&self, caller: &Caller, absence_ms: u64) -> Result<()> {
        match &caller.rights {
            Rights::Operator => {}
            Rights::Node(node) if *node == self.cluster.me() => {}
            _ => return Err(local_root_only("stopping the daemon").into()),
        }
        if absence_ms > 0
            && let Err(failure) = self.agent.lease().begin_absence(Duration::from_millis(absence_ms)).await
        {
            // Without a leader, no node can take machines over either, so stopping is still safe.
            tracing::warn!(reason = %failure, "failed to announce this node's planned downtime");
        }
        self.schedule_shutdown();
        Ok(())
    }

    /// Drains this node, removes it permanently, deletes its data if `purge` is set, and stops the daemon. With `force`
    /// it leaves even if machines or last volume copies cannot move; they are lost.
    pub async fn leave(&self, write: &Write, params: LeaveCluster) -> Result<OperationView> {
        let is_local = matches!(&write.caller.rights, Rights::Node(node) if *node == self.cluster.me());
        if !is_local && write.caller.rights != Rights::Operator {
            return Err(local_root_only("leaving the cluster").into());
        }
        // Check for the last voter first. Otherwise the ledger would reject the removal only after the node had been
        // drained.
        if self.is_last_node().await? {
            return self.dissolve_cluster(write, params).await;
        }
        if !params.force {
            self.check_may_leave().await?;
            self.cluster.check_strict_removal(self.cluster.me())?;
        }
        let patch = NodePatch { cordoned: Some(true), draining: Some(true), ..NodePatch::default() };
        let node = self.cluster.me();
        let command = Command::UpdateNode { node, patch: Box::new(patch), expected_revision: None };
        let progress = self.requests.operations().begin("leave", None, self.cluster.name().as_str())?;
        // A dry run of a command needs the whole ledger, which only a voter has.
        let cordoned = match write.dry_run && self.cluster.role() != Role::Voter {
            true => Ok(0),
            false => self.requests.write_with_index(write, command).await.map(|applied| applied.index),
        };
        let drain_index = match cordoned {
            Ok(index) => index,
            Err(failure) => {
                progress.fail((*failure.refusal).clone());
                return Err(failure);
            }
        };
        if write.dry_run && params.force {
            let loss = self.cluster.data_loss(&[node].into()).await;
            forecast_notes(self.cluster.name(), &loss).into_iter().for_each(|note| progress.add_note(note));
        }
        self.note_quarantined_disks(&progress, params.purge).await;
        let view = progress.view();
        if write.dry_run {
            progress.succeed();
            return Ok(view);
        }
        let (migrator, write) = (self.to_arc(), write.clone());
        tokio::spawn(async move {
            match migrator.drain_and_leave(&write, &params, drain_index, &progress).await {
                Ok(()) => {
                    progress.succeed();
                    migrator.schedule_shutdown();
                }
                Err(failure) => progress.fail(migrator.add_cordon_hint(node, *failure.refusal)),
            }
        });
        Ok(view)
    }

    /// Cordons the node and moves all its machines away. Uncordoning the node stops the drain.
    pub async fn drain(&self, write: &Write, node: &str, options: DrainNode) -> Result<OperationView> {
        let node = find_node(&self.cluster, node)?;
        let patch = NodePatch { cordoned: Some(true), draining: Some(true), ..NodePatch::default() };
        let command =
            Command::UpdateNode { node: node.id, patch: Box::new(patch), expected_revision: write.if_revision };
        if write.dry_run {
            self.requests.write(write, command).await?;
            let mut volumes = match self.cluster.role() {
                Role::Voter => self.volumes.plan_evacuation(node.id, Selection::All),
                Role::Worker | Role::Witness => Vec::new(),
            };
            volumes.retain(|planned| !(options.keep_pinned && self.has_pinned_user(planned)));
            let moves = self.plan_drain(node.id, options);
            return self.requests.dry_run_operation("drain", (None, &node.name), (moves, volumes));
        }
        // The operation is registered first: if the registry is full, the node must not stay cordoned without a drain.
        let progress = self.requests.operations().begin("drain", None, node.name.as_str())?;
        let drain_index = match self.requests.write_with_index(write, command).await {
            Ok(applied) => applied.index,
            Err(failure) => {
                progress.fail((*failure.refusal).clone());
                return Err(failure);
            }
        };
        let (view, migrator) = (progress.view(), self.to_arc());
        tokio::spawn(async move {
            let drained =
                drain::drain(&migrator, node.id, drain_index, Policy { options, wait_limit: None }, &progress).await;
            progress.finish(drained.map_err(|refusal| migrator.add_cordon_hint(node.id, refusal)));
        });
        Ok(view)
    }

    /// Moves machines from heavily loaded nodes to lightly loaded ones.
    pub async fn balance(&self, write: &Write) -> Result<OperationView> {
        if self.cluster.role() == Role::Worker {
            let message = "a worker cannot rebalance the cluster";
            return Err(Refusal::new(Code::Denied, message).hint("run the command on a voter").into());
        }
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &["balance"]));
        let previous = self.requests.operations().find_by_request(request)?;
        if let Some(view) = previous.filter(|view| view.state != OperationState::Failed) {
            return Ok(view);
        }
        self.cluster.ledger().linearizable().await?;
        let plan = balancing::plan(self, &|_, _| false).await;
        let name = |node: &NodeId| self.cluster.node_name(*node);
        if write.dry_run {
            let planned = plan.moves.iter().map(|Eviction { record, from, to }| MachineMove {
                to: to.as_ref().map(|to| name(to).into()),
                ..destination::describe_move(record, name(from))
            });
            return self.requests.dry_run_operation(
                "balance",
                (None, self.cluster.name()),
                (planned.collect(), Vec::new()),
            );
        }
        let migrator = self.to_arc();
        self.requests.spawn_operation(
            (write, request),
            ("balance", None, self.cluster.name().as_str()),
            move |progress| async move {
                let moved = balancing::balance(&migrator, plan, &progress).await;
                progress.finish(moved);
            },
        )
    }

    /// Moves a machine. A dry run returns the plan.
    pub async fn move_machine(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        params: &MoveMachine,
    ) -> Result<OperationView> {
        let (to, max_outage) = (params.to.as_deref(), params.max_outage()?);
        let args = [tenant.as_str(), name.as_str(), to.unwrap_or_default()];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &args));
        // A replayed request must not start another move: the machine may have arrived by now.
        let previous = self.requests.operations().find_by_request(request)?;
        if let Some(view) = previous.as_ref().filter(|view| view.state != OperationState::Failed) {
            return Ok(view.clone());
        }
        self.requests.throttle_write(&write.caller).await?;
        if request.is_some() || write.if_revision.is_some() {
            self.cluster.ledger().linearizable().await?;
        }
        let record = self.requests.machine_record(tenant, name)?;
        let actor = self.requests.actor(&write.caller)?;
        let ledger = self.cluster.ledger();
        let key = write.idempotency.map(|key| ledger.read(|state| state.client_key(&actor, key)));
        if let Some(key) = key
            && let Some(recorded) = ledger.read(|state| state.move_status_by_key(record.id, key))
        {
            return match (recorded, previous) {
                // For a failed move, prefer the local operation record, which has a more detailed reason than the
                // ledger.
                (KeyedMoveStatus::Aborted | KeyedMoveStatus::Refused(_), Some(view)) => Ok(view),
                _ => self.start_move_operation((write, request), record, Move::Existing(key)),
            };
        }
        let (record, owner) = self.requests.record_and_owner(tenant, name)?;
        check_revision(write.if_revision, record.revision)?;
        let to = to.map(|to| find_node(&self.cluster, to)).transpose()?.map(|node| node.id);
        let to = destination::choose(&self.cluster, &record, owner, to, &PlannedUsage::default())?;
        if params.graceful {
            self.check_graceful(&write.caller, &record)?;
        }
        outage::check_limit(max_outage, &record.spec.options.history.moves)?;
        if write.dry_run {
            let moves = destination::dry_run(self, &record, (owner, to), params.cold).await?;
            return self.requests.dry_run_operation("move", (Some(tenant), name), (moves, Vec::new()));
        }
        let planned = destination::describe_move(&record, self.cluster.node_name(owner));
        let request_params = MoveParams { to, key, max_outage, cold: params.cold };
        let action = if params.graceful { Move::Graceful(request_params, owner) } else { Move::New(request_params) };
        let mut view = self.start_move_operation((write, request), record, action)?;
        if view.moves.is_empty() {
            // Include the destination in the response, for clients that do not wait for the operation.
            view.moves.push(MachineMove { to: Some(self.cluster.node_name(to).into()), ..planned });
        }
        Ok(view)
    }

    /// Cancels a move in progress, whichever node is running it. The `MoveAbort` proposed here races with the source
    /// node's `MoveSwitch`, and the ledger accepts the first.
    pub async fn cancel_move(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView> {
        // The move may have just been started through another node.
        self.cluster.ledger().linearizable().await?;
        let (record, owner) = self.requests.record_and_owner(tenant, name)?;
        let moving = record.placement.and_then(|placement| Some((placement.active_move?.id, placement.epoch)));
        let (id, from_epoch) = moving.unwrap_or_default();
        let command = Command::MoveAbort { machine: record.id, id, from_epoch };
        // Check for a retried request first: its original has already aborted the move, so no move would be found.
        if self.requests.replayed_outcome(write, &command)?.is_some() {
            return Ok(self.agent.observed_view(record).await);
        }
        check_revision(write.if_revision, record.revision)?;
        if moving.is_none() {
            let on = self.cluster.node_name(owner);
            let message = format!("machine {name} is on {on} and is not being moved");
            return Err(Refusal::new(Code::NoMove, message).hint(format!("smartnode machine inspect {name}")).into());
        }
        let outcome = self.requests.write(write, command).await?;
        Ok(self.agent.view_after_write(&outcome, record).await)
    }
}

enum Move {
    New(MoveParams),
    /// A move from this node that respects the disruption budget.
    Graceful(MoveParams, NodeId),
    /// A move that an earlier request started, identified by its idempotency key.
    Existing(IdempotencyKey),
}

impl Move {
    async fn run(self, migrator: &Arc<Migrator>, record: &MachineRecord, progress: &Progress) -> TaskResult<()> {
        match self {
            Move::New(request) => driver::execute(migrator, record, request, progress).await,
            Move::Graceful(request, from) => {
                let pacer = Pacer::new(migrator, progress, Policy::optional());
                let transfer = Box::pin(driver::execute(migrator, record, request, progress));
                pacer.run(record, (from, Some(request.to)), Some(transfer)).await
            }
            Move::Existing(key) => match idempotency::await_outcome(&migrator.cluster, record, key, progress).await {
                Some(result) => result,
                None => Err(Refusal::new(Code::Unreachable, "failed to read the result of the move from the ledger")),
            },
        }
    }
}

/// Checks the client's `If-Match` revision, for requests whose ledger command does not check it.
fn check_revision(expected: Option<u64>, actual: u64) -> TaskResult<()> {
    match expected.filter(|expected| *expected != actual) {
        None => Ok(()),
        Some(revision) => Err(Refusal::new(
            Code::Revision,
            format!("the resource was modified: expected revision {revision}, found {actual}"),
        )
        .field("revision", revision)
        .hint("fetch the latest revision and try again")),
    }
}

/// The refusal to leave while machines are pinned to this node.
fn pinned_refusal(machine: &MachineRecord, others: usize, node: &Name) -> Refusal {
    let MachineRecord { tenant, name, .. } = machine;
    let subject = match others {
        0 => format!("machine {tenant}/{name} is"),
        others => format!("machine {tenant}/{name} and {others} more are"),
    };
    Refusal::new(Code::Pinned, format!("{subject} pinned to {node}; nothing was changed")).hint(format!(
        "unpin the machine with `smartnode --tenant {tenant} machine update {name} --node none`, delete it, or leave anyway with \
         `smartnode leave --force`"
    ))
}

fn with_uncordon_hint(node: &Name, mut refusal: Refusal) -> Refusal {
    let note = format!("{node} stays cordoned until you run `smartnode node uncordon {node}`");
    refusal.hint = Some(match refusal.hint {
        Some(hint) => format!("{hint}; {note}"),
        None => note,
    });
    refusal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_drain_hint_mentions_the_cordon() {
        let hint = |refusal| with_uncordon_hint(&"n1".parse().unwrap(), refusal).hint.unwrap();
        let cordon = "n1 stays cordoned until you run `smartnode node uncordon n1`";
        assert_eq!(hint(Refusal::new(Code::NoNode, "no room").hint("make room")), format!("make room; {cordon}"));
        assert_eq!(hint(Refusal::new(Code::NoNode, "no room")), cordon);
    }
}
