//! Admin API for long-running operations: move, drain, balance, leave and stop.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::{IdempotencyKey, NodeId, OperationId};
use fabric::model::{Desired, MachineRecord, Name, Role};
use fabric::rpc::Refusal;
use raft_store::codes;
use raft_store::command::{Command, NodePatch};
use raft_store::state::KeyedMove;
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::{LeaveCluster, MachineMove, MoveMachine, VolumeMove};
use smartnode_machines::context::Context;
use smartnode_machines::migration::batch::{self, Eviction, PlacementLock};
use smartnode_machines::migration::destination::{self, PlannedUsage};
use smartnode_machines::migration::driver::{self, MoveParams};
use smartnode_machines::migration::{balancing, idempotency, outage};
use smartnode_machines::operations::{IdempotentRequest, Progress, remote};
use smartnode_machines::volumes::evacuation;

use super::cluster::local_root_only;
use super::{NodeBackend, views};

/// The result of background work, whose errors need no API error class.
type TaskResult<T> = std::result::Result<T, Refusal>;

/// The hint shown when removal of the last voter is refused.
pub(super) const LAST_VOTER_HINT: &str = "admit another first: smartnode token create --role voter; or end the cluster: \
     smartnode leave on each node, on this one last";
/// Delay before the daemon exits, so that the response can be sent.
const SHUTDOWN_DELAY: Duration = Duration::from_millis(100);

impl NodeBackend {
    fn schedule_shutdown(&self) {
        let shutdown = self.cluster.shutdown.clone();
        tokio::spawn(async move {
            tokio::time::sleep(SHUTDOWN_DELAY).await;
            shutdown.cancel();
        });
    }

    /// Creates a completed operation that lists the moves a dry run would make.
    pub(super) fn dry_run_operation(
        &self,
        kind: &str,
        (tenant, subject): (Option<&Name>, &Name),
        (moves, volumes): (Vec<MachineMove>, Vec<VolumeMove>),
    ) -> Result<OperationView> {
        let progress = self.context.operations.begin(kind, tenant.cloned(), subject.as_str())?;
        let predicted = moves.iter().find_map(|planned| planned.predicted_outage_ms);
        predicted.into_iter().for_each(|outage_ms| progress.set_predicted_outage(outage_ms));
        progress.report_moves(moves);
        progress.report_volumes(volumes);
        let (id, view) = (progress.id(), progress.view());
        progress.done();
        Ok(self.context.operations.get(id).unwrap_or(view))
    }

    /// Runs a move as an operation that clients can follow.
    fn start_move_operation(
        &self,
        params: (&Write, Option<IdempotentRequest>),
        record: MachineRecord,
        action: Move,
    ) -> Result<OperationView> {
        let (context, tenant, name) = (self.context.clone(), record.tenant.clone(), record.name.clone());
        self.spawn_operation(params, ("move", Some(&tenant), name.as_str()), move |progress| async move {
            let moved = action.run(&context, &record, &progress).await;
            progress.finish(moved);
        })
    }

    /// Destinations for the machines of a node if it were drained now. Empty on a worker, which does not know the other nodes.
    fn plan_drain(&self, node: NodeId) -> Vec<MachineMove> {
        if self.cluster.role == Role::Worker {
            return Vec::new();
        }
        let groups = self.cluster.ledger.read(|state| batch::move_groups(state, state.machines_on(node)));
        self.plan_moves(node, &groups, &mut PlannedUsage::default())
    }

    /// Selects a destination for each placement group that leaves a node, and adds its resources to `taken`.
    pub(super) fn plan_moves(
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
                to: to.clone(),
                reason: reason.clone(),
                ..destination::describe(record, from.clone())
            };
            group.iter().map(planned).collect::<Vec<_>>()
        });
        plan.collect()
    }

    /// Whether the cluster ends when this node leaves it.
    ///
    /// # Errors
    /// When other nodes would remain, none of which may vote.
    async fn is_last_node(&self) -> Result<bool> {
        let me = self.cluster.me;
        let check = || self.cluster.ledger.read(|state| (state.nodes.len() == 1, state.check_not_last_voter(me)));
        if check().1.is_ok() {
            return Ok(false);
        }
        // This replica may be older than the admission of another node.
        self.cluster.ledger.linearizable().await?;
        match check() {
            (_, Ok(())) => Ok(false),
            (true, Err(_)) => Ok(true),
            (false, Err(refusal)) => Err(refusal.hint(LAST_VOTER_HINT).into()),
        }
    }

    /// Dissolves the cluster when its last node leaves: no other node can take over its machines or remove it. The
    /// daemon stops the machines after shutting down.
    fn dissolve_cluster(&self, write: &Write, LeaveCluster { purge, force }: LeaveCluster) -> Result<OperationView> {
        let last = self.cluster.ledger.read(|state| state.describe_last_copies(self.cluster.me));
        if let Some(volumes) = last.filter(|_| !force) {
            let message = format!("this is the last node, and has the only copy of {volumes}");
            return Err(Failure::new(codes::LAST_COPY, message).hint(
                "back them up first: smartnode volume backup NAME --to PLACE; or end them with the cluster: smartnode leave --force",
            ));
        }
        let progress = self.context.operations.begin("leave", None, self.cluster.name.as_str())?;
        let (id, view) = (progress.id(), progress.view());
        progress.done();
        if !write.dry_run {
            let _ = self.context.purge_on_exit.set(purge);
            self.schedule_shutdown();
        }
        Ok(self.context.operations.get(id).unwrap_or(view))
    }

    /// Refuses to leave if a machine cannot leave this node. Otherwise that would be known only after all others had moved.
    async fn check_may_leave(&self) -> Result<()> {
        self.cluster.ledger.linearizable().await?;
        let me = self.cluster.me;
        // Machines of services do not count: a service that runs on every node removes its machine from a drained one.
        let is_pinned = |record: &&MachineRecord| {
            record.spec.pinned == Some(me) && record.spec.service().is_none() && record.desired != Desired::Deleted
        };
        let pinned: Vec<MachineRecord> =
            self.cluster.ledger.read(|state| state.machines_on(me).filter(is_pinned).cloned().collect());
        match &pinned[..] {
            [] => Ok(()),
            [first, rest @ ..] => Err(pinned_refusal(first, rest.len(), &self.cluster.name).into()),
        }
    }

    async fn leave_now(
        &self,
        write: &Write,
        params: &LeaveCluster,
        drain_index: u64,
        progress: &Progress,
    ) -> Result<()> {
        match batch::drain(&self.context, self.cluster.me, drain_index, progress).await {
            Err(refusal) if params.force && refusal.code != "cancelled" => {
                tracing::warn!(reason = %refusal, "this node leaves all the same, as it was told to");
            }
            drained => drained?,
        }
        progress.phase("removing", 900);
        // The client's idempotency key and revision applied to the initial cordon. The removal is a separate write.
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        // Peers disconnect a removed node immediately, possibly before it receives the response, which is never resent.
        // Being expelled therefore means that the removal succeeded.
        tokio::select! {
            biased;
            () = self.cluster.transport.wait_removed() => {}
            removed = self.remove(&write, self.cluster.me, params.force) => removed?,
        }
        let _ = self.context.purge_on_exit.set(params.purge);
        self.cluster.membership.leave().await;
        Ok(())
    }

    /// Moves a local machine and its disk to the best other node. Cancelling `parent` cancels the move.
    pub async fn move_away(&self, record: &MachineRecord, parent: &Progress) -> TaskResult<()> {
        let machine = Eviction { record: record.clone(), from: self.cluster.me, to: None };
        batch::move_one(&self.context, &machine, &PlacementLock::default(), parent).await
    }

    /// Whether another node has capacity for a local machine.
    pub async fn fits_elsewhere(&self, record: &MachineRecord) -> bool {
        destination::find_node(&self.context, record, self.cluster.me).await.is_ok()
    }

    /// Adds a hint to a failed drain or leave that the node is still cordoned. The cordon stays because the operator
    /// wants the node empty, and a failure is rarely a reason to fill it again.
    fn add_cordon_hint(&self, node: NodeId, refusal: Refusal) -> Refusal {
        let cordoned = self.cluster.ledger.read(|state| {
            let node = state.nodes.get(&node).filter(|node| node.cordoned);
            node.map(|node| node.name.clone())
        });
        match cordoned {
            Some(name) => with_cordon(&name, refusal),
            None => refusal,
        }
    }
}

#[async_trait]
impl OperationBackend for NodeBackend {
    async fn stop(&self, caller: &Caller, absence_ms: u64) -> Result<()> {
        match &caller.rights {
            Rights::Operator => {}
            Rights::Node(node) if *node == self.cluster.me => {}
            _ => return Err(local_root_only("stopping the daemon").into()),
        }
        if absence_ms > 0
            && let Err(failure) = self.context.lease.begin_absence(Duration::from_millis(absence_ms)).await
        {
            // Without a leader, no node can take machines over either, so stopping is still safe.
            tracing::warn!(reason = %failure, "the absence was not announced");
        }
        self.schedule_shutdown();
        Ok(())
    }

    async fn leave(&self, write: &Write, params: LeaveCluster) -> Result<OperationView> {
        let is_local = matches!(&write.caller.rights, Rights::Node(node) if *node == self.cluster.me);
        if !is_local && write.caller.rights != Rights::Operator {
            return Err(local_root_only("leaving the cluster").into());
        }
        // Checked first, since the ledger would refuse the removal only after the node had been emptied.
        if self.is_last_node().await? {
            return self.dissolve_cluster(write, params);
        }
        if !params.force {
            self.check_may_leave().await?;
        }
        let patch = NodePatch { cordoned: Some(true), draining: Some(true), ..NodePatch::default() };
        let node = self.cluster.me;
        let command = Command::UpdateNode { node, patch: Box::new(patch), expected_revision: None };
        let progress = self.context.operations.begin("leave", None, self.cluster.name.as_str())?;
        let drain_index = match self.write_at(write, command).await {
            Ok(applied) => applied.index,
            Err(failure) => {
                progress.failed((*failure.refusal).clone());
                return Err(failure);
            }
        };
        let view = progress.view();
        if write.dry_run {
            progress.done();
            return Ok(view);
        }
        let (backend, write) = (self.clone(), write.clone());
        tokio::spawn(async move {
            match backend.leave_now(&write, &params, drain_index, &progress).await {
                Ok(()) => {
                    progress.done();
                    backend.schedule_shutdown();
                }
                Err(failure) => progress.failed(backend.add_cordon_hint(node, *failure.refusal)),
            }
        });
        Ok(view)
    }

    async fn drain(&self, write: &Write, node: &str) -> Result<OperationView> {
        let node = views::find_node(&self.cluster, node)?;
        let patch = NodePatch { cordoned: Some(true), draining: Some(true), ..NodePatch::default() };
        let command =
            Command::UpdateNode { node: node.id, patch: Box::new(patch), expected_revision: write.if_revision };
        if write.dry_run {
            self.write(write, command).await?;
            let volumes = match self.cluster.role {
                Role::Voter => evacuation::dry_run(&self.cluster, node.id, evacuation::Selection::All),
                Role::Worker | Role::Witness => Vec::new(),
            };
            return self.dry_run_operation("drain", (None, &node.name), (self.plan_drain(node.id), volumes));
        }
        // The operation is registered first: if the registry is full, the node must not stay cordoned without a drain.
        let progress = self.context.operations.begin("drain", None, node.name.as_str())?;
        let drain_index = match self.write_at(write, command).await {
            Ok(applied) => applied.index,
            Err(failure) => {
                progress.failed((*failure.refusal).clone());
                return Err(failure);
            }
        };
        let (view, backend) = (progress.view(), self.clone());
        tokio::spawn(async move {
            let drained = batch::drain(&backend.context, node.id, drain_index, &progress).await;
            progress.finish(drained.map_err(|refusal| backend.add_cordon_hint(node.id, refusal)));
        });
        Ok(view)
    }

    async fn balance(&self, write: &Write) -> Result<OperationView> {
        if self.cluster.role == Role::Worker {
            let message = "a worker is not told of the other nodes, and cannot even them out";
            return Err(Refusal::new("denied", message)
                .hint("run the command on a node that was admitted as voter")
                .into());
        }
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &["balance"]));
        let previous = self.context.operations.repeated(request)?;
        if let Some(view) = previous.filter(|view| view.state != OperationState::Failed) {
            return Ok(view);
        }
        self.cluster.ledger.linearizable().await?;
        let (moves, _) = balancing::plan(&self.context, |_, _| false).await;
        let name = |node: &NodeId| self.cluster.node_name(*node);
        if write.dry_run {
            let planned = moves.iter().map(|Eviction { record, from, to }| MachineMove {
                to: to.as_ref().map(name),
                ..destination::describe(record, name(from))
            });
            return self.dry_run_operation("balance", (None, &self.cluster.name), (planned.collect(), Vec::new()));
        }
        let context = self.context.clone();
        self.spawn_operation(
            (write, request),
            ("balance", None, self.cluster.name.as_str()),
            move |progress| async move {
                let moved = batch::move_all(&context, moves, &progress).await;
                progress.finish(moved);
            },
        )
    }

    async fn move_machine(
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
        let previous = self.context.operations.repeated(request)?;
        if let Some(view) = previous.as_ref().filter(|view| view.state != OperationState::Failed) {
            return Ok(view.clone());
        }
        self.throttle_write(&write.caller).await?;
        if request.is_some() || write.if_revision.is_some() {
            self.cluster.ledger.linearizable().await?;
        }
        let record = self.record(tenant, name)?;
        let actor = self.actor(&write.caller)?;
        let ledger = &self.cluster.ledger;
        let key = write.idempotency.map(|key| ledger.read(|state| state.client_key(&actor, key)));
        if let Some(key) = key
            && let Some(recorded) = ledger.read(|state| state.keyed_move(record.id, key))
        {
            return match (recorded, previous) {
                // The local operation has a more detailed reason than the ledger.
                (KeyedMove::Aborted | KeyedMove::Refused(_), Some(view)) => Ok(view),
                _ => self.start_move_operation((write, request), record, Move::Existing(key)),
            };
        }
        let (record, owner) = self.record_and_owner(tenant, name)?;
        check_revision(write.if_revision, record.revision)?;
        let to = to.map(|to| views::find_node(&self.cluster, to)).transpose()?.map(|node| node.id);
        let to = destination::choose(&self.cluster, &record, owner, to, &PlannedUsage::default())?;
        outage::check_limit(max_outage, &record.spec.options.history.moves)?;
        if write.dry_run {
            let moves = destination::dry_run(&self.context, &record, (owner, to)).await?;
            return self.dry_run_operation("move", (Some(tenant), name), (moves, Vec::new()));
        }
        let planned = destination::describe(&record, self.cluster.node_name(owner));
        let mut view =
            self.start_move_operation((write, request), record, Move::New(MoveParams { to, key, max_outage }))?;
        if view.moves.is_empty() {
            // Clients that do not wait for the operation also learn where the machine goes.
            view.moves.push(MachineMove { to: Some(self.cluster.node_name(to)), ..planned });
        }
        Ok(view)
    }

    /// Proposes to abort the move that is under way, whichever node drives it. The ledger accepts either this ABORT or
    /// the driver's SWITCH, whichever comes first.
    async fn cancel_move(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView> {
        // The move may have just been started through another node.
        self.cluster.ledger.linearizable().await?;
        let (record, owner) = self.record_and_owner(tenant, name)?;
        let moving = record.placement.and_then(|placement| Some((placement.moving?.id, placement.epoch)));
        let (id, from_epoch) = moving.unwrap_or_default();
        let command = Command::MoveAbort { machine: record.id, id, from_epoch };
        // A repeated request finds no move any more, since the first one has aborted it.
        if self.replayed_outcome(write, &command)?.is_some() {
            return Ok(self.view(record).await);
        }
        check_revision(write.if_revision, record.revision)?;
        if moving.is_none() {
            let on = self.cluster.node_name(owner);
            let message = format!("machine {name} is not being moved: it is on {on}");
            return Err(Refusal::new(codes::NO_MOVE, message).hint(format!("smartnode machine inspect {name}")).into());
        }
        let outcome = self.write(write, command).await?;
        Ok(self.written_view(&outcome, record).await)
    }

    async fn operation(&self, id: OperationId) -> Result<OperationView> {
        if let Some(deployment) = self.deployment_operation(id).await {
            return Ok(deployment);
        }
        Ok(remote::find(&self.cluster, &self.context.operations, id, false).await?)
    }

    async fn list_operations(&self, query: &Query) -> Result<Page<OperationView>> {
        let mut all = self.context.operations.list();
        // This node may have executed only part of a deployment.
        self.cluster.ledger.read(|state| {
            for view in all.iter_mut().filter(|view| view.state != OperationState::Running) {
                state
                    .deployment_request(view.id)
                    .into_iter()
                    .for_each(|(record, request)| *view = super::executor::view(record, request));
            }
        });
        let page = self.page(query, all.into_iter().map(|operation| (operation.id.to_string(), operation)));
        // The registry of operations belongs to this node, so the list is complete on a worker, too.
        Ok(Page { partial: false, ..page })
    }

    async fn cancel_operation(&self, write: &Write, id: OperationId) -> Result<OperationView> {
        if let Some(deployment) = self.cancel_deployment(write, id).await? {
            return Ok(deployment);
        }
        Ok(remote::find(&self.cluster, &self.context.operations, id, !write.dry_run).await?)
    }
}

enum Move {
    New(MoveParams),
    /// A move that an earlier request started, identified by its idempotency key.
    Existing(IdempotencyKey),
}

impl Move {
    async fn run(self, context: &Arc<Context>, record: &MachineRecord, progress: &Progress) -> TaskResult<()> {
        match self {
            Move::New(request) => driver::execute(context, record, request, progress).await,
            Move::Existing(key) => match idempotency::await_outcome(&context.cluster, record, key, progress).await {
                Some(result) => result,
                None => Err(Refusal::new("unreachable", "how the move has ended cannot be asked now")),
            },
        }
    }
}

/// Checks the client's `If-Match` where no write to the ledger carries it.
fn check_revision(expected: Option<u64>, actual: u64) -> TaskResult<()> {
    match expected.filter(|expected| *expected != actual) {
        None => Ok(()),
        Some(revision) => {
            Err(Refusal::new(codes::REVISION, format!("it has changed: revision {actual}, not {revision}"))
                .field("revision", revision)
                .hint("read it again, then repeat the change"))
        }
    }
}

/// The refusal to leave while machines are pinned to this node.
fn pinned_refusal(machine: &MachineRecord, others: usize, node: &Name) -> Refusal {
    let MachineRecord { tenant, name, .. } = machine;
    let subject = match others {
        0 => format!("machine {tenant}/{name} is"),
        others => format!("machine {tenant}/{name} and {others} more are"),
    };
    Refusal::new(codes::PINNED, format!("{subject} pinned to {node} and would run nowhere else; nothing was changed")).hint(format!(
        "let it run elsewhere: smartnode machine update {name} --node none; or delete it; or leave without it: smartnode leave --force"
    ))
}

fn with_cordon(node: &Name, mut refusal: Refusal) -> Refusal {
    let note = format!("{node} takes no new machines until: smartnode node uncordon {node}");
    refusal.hint = Some(match refusal.hint {
        Some(hint) => format!("{hint}. {note}"),
        None => note,
    });
    refusal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_drain_hint_mentions_the_cordon() {
        let hint = |refusal| with_cordon(&"n1".parse().unwrap(), refusal).hint.unwrap();
        let cordon = "n1 takes no new machines until: smartnode node uncordon n1";
        assert_eq!(hint(Refusal::new("no-node", "no room").hint("make room")), format!("make room. {cordon}"));
        assert_eq!(hint(Refusal::new("no-node", "no room")), cordon);
    }
}
