//! Long work through the admin port: moves, drains, balancing, leaving, stopping.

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
use smartnode_machines::moving::destination::{self, Taken};
use smartnode_machines::moving::driver::{self, Order};
use smartnode_machines::moving::many::{self, Leaving, Turn};
use smartnode_machines::moving::{balancing, outage, repeated};
use smartnode_machines::operations::{Progress, Request, elsewhere};
use smartnode_machines::volumes::leaving;

use super::cluster::only_here;
use super::{NodeBackend, views};

/// The result of work that does not answer a client: its error needs no class, only a refusal.
type Refused<T> = std::result::Result<T, Refusal>;

/// Hint of the refusal to remove the last node that may vote.
pub(super) const LAST_VOTER_HINT: &str = "admit another first: smartnode token create --role voter; or end the cluster: \
     smartnode leave on each node, on this one last";
/// The daemon ends this long after the answer, so that the answer gets out.
const LAST_WORDS: Duration = Duration::from_millis(100);

impl NodeBackend {
    fn end_soon(&self) {
        let shutdown = self.cluster.shutdown.clone();
        tokio::spawn(async move {
            tokio::time::sleep(LAST_WORDS).await;
            shutdown.cancel();
        });
    }

    /// The operation of a dry run: it has ended, and lists the moves that would be made.
    pub(super) fn rehearsed(
        &self,
        kind: &str,
        (tenant, subject): (Option<&Name>, &Name),
        (moves, volumes): (Vec<MachineMove>, Vec<VolumeMove>),
    ) -> Result<OperationView> {
        let progress = self.context.operations.begin(kind, tenant.cloned(), subject.as_str())?;
        let predicted = moves.iter().find_map(|planned| planned.predicted_outage_ms);
        predicted.into_iter().for_each(|outage_ms| progress.predict(outage_ms));
        progress.tell(moves);
        progress.tell_volumes(volumes);
        let (id, view) = (progress.id(), progress.view());
        progress.done();
        Ok(self.context.operations.get(id).unwrap_or(view))
    }

    /// Makes the move an operation that clients can follow.
    fn follow_move(
        &self,
        asked: (&Write, Option<Request>),
        record: MachineRecord,
        what: Move,
    ) -> Result<OperationView> {
        let (context, tenant, name) = (self.context.clone(), record.tenant.clone(), record.name.clone());
        self.begin(asked, ("move", Some(&tenant), name.as_str()), move |progress| async move {
            let moved = what.carry_out(&context, &record, &progress).await;
            progress.ended(moved);
        })
    }

    /// Destinations for the machines of a node if it were drained now. Empty on a worker, which does not know the other nodes.
    fn rehearse_drain(&self, node: NodeId) -> Vec<MachineMove> {
        if self.cluster.role == Role::Worker {
            return Vec::new();
        }
        let parties = self.cluster.ledger.read(|state| many::parties(state, state.machines_on(node)));
        self.plan_moves(node, &parties, &mut Taken::default())
    }

    /// Selects a destination for each placement group that leaves a node, and adds its resources to `taken`.
    pub(super) fn plan_moves(
        &self,
        node: NodeId,
        parties: &[Vec<MachineRecord>],
        taken: &mut Taken,
    ) -> Vec<MachineMove> {
        let from = self.cluster.node_name(node);
        let plan = parties.iter().flat_map(|party| {
            let chosen = destination::choose(&self.cluster, &party[0], node, None, taken);
            chosen.iter().for_each(|to| party.iter().for_each(|record| taken.add(*to, record)));
            let (to, reason) = match chosen {
                Ok(to) => (Some(self.cluster.node_name(to)), None),
                Err(refusal) => (None, Some(refusal.message)),
            };
            let told = |record: &MachineRecord| MachineMove {
                to: to.clone(),
                reason: reason.clone(),
                ..destination::of(record, from.clone())
            };
            party.iter().map(told).collect::<Vec<_>>()
        });
        plan.collect()
    }

    /// Whether the cluster ends when this node leaves it.
    ///
    /// # Errors
    /// When other nodes would remain, none of which may vote.
    async fn is_last_node(&self) -> Result<bool> {
        let me = self.cluster.me;
        let look = || self.cluster.ledger.read(|state| (state.nodes.len() == 1, state.check_not_last_voter(me)));
        if look().1.is_ok() {
            return Ok(false);
        }
        // This replica may be older than the admission of another node.
        self.cluster.ledger.linearizable().await?;
        match look() {
            (_, Ok(())) => Ok(false),
            (true, Err(_)) => Ok(true),
            (false, Err(refusal)) => Err(refusal.hint(LAST_VOTER_HINT).into()),
        }
    }

    /// Ends the cluster with its last node: no other node can take its machines over, or remove it. The daemon ends the
    /// machines after it has stopped.
    fn end_cluster(&self, write: &Write, LeaveCluster { purge, force }: LeaveCluster) -> Result<OperationView> {
        let last = self.cluster.ledger.read(|state| state.names_on(self.cluster.me));
        if let Some(volumes) = last.filter(|_| !force) {
            let words = format!("this is the last node, and has the only copy of {volumes}");
            return Err(Failure::new(codes::LAST_COPY, words).hint(
                "back them up first: smartnode volume backup NAME --to PLACE; or end them with the cluster: smartnode leave --force",
            ));
        }
        let progress = self.context.operations.begin("leave", None, self.cluster.name.as_str())?;
        let (id, view) = (progress.id(), progress.view());
        progress.done();
        if !write.dry_run {
            let _ = self.context.left.set(purge);
            self.end_soon();
        }
        Ok(self.context.operations.get(id).unwrap_or(view))
    }

    /// Refuses to leave if a machine cannot leave this node. Otherwise that would be known only after all others had moved.
    async fn check_may_leave(&self) -> Result<()> {
        self.cluster.ledger.linearizable().await?;
        let me = self.cluster.me;
        // Machines of services do not count: a service that runs on every node removes its machine from a drained one.
        let is_bound = |record: &&MachineRecord| {
            record.spec.pinned == Some(me) && record.spec.service().is_none() && record.desired != Desired::Deleted
        };
        let bound: Vec<MachineRecord> =
            self.cluster.ledger.read(|state| state.machines_on(me).filter(is_bound).cloned().collect());
        match &bound[..] {
            [] => Ok(()),
            [first, rest @ ..] => Err(bound_here(first, rest.len(), &self.cluster.name).into()),
        }
    }

    async fn leave_now(&self, write: &Write, asked: &LeaveCluster, begun: u64, progress: &Progress) -> Result<()> {
        match many::drain(&self.context, self.cluster.me, begun, progress).await {
            Err(refusal) if asked.force && refusal.code != "cancelled" => {
                tracing::warn!(reason = %refusal, "this node leaves all the same, as it was told to");
            }
            drained => drained?,
        }
        progress.phase("removing", 900);
        // The client's key and revision were for the cordon that began this; the removal is another write.
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        // The other nodes cut off a removed node at once, perhaps before it has their answer, and no node would send
        // that later. So being expelled means that the removal is done.
        tokio::select! {
            biased;
            () = self.cluster.transport.expelled() => {}
            removed = self.remove(&write, self.cluster.me, asked.force) => removed?,
        }
        let _ = self.context.left.set(asked.purge);
        self.cluster.membership.leave().await;
        Ok(())
    }

    /// Moves a machine of this node, with its disk, to the best other node. Cancelling `all` cancels the move.
    ///
    /// # Errors
    /// When the machine stays, with the reason.
    pub async fn move_away(&self, record: &MachineRecord, all: &Progress) -> Refused<()> {
        let machine = Leaving { record: record.clone(), from: self.cluster.me, to: None };
        many::one(&self.context, &machine, &Turn::default(), all).await
    }

    /// Whether another node could run a machine of this one.
    pub async fn has_room_elsewhere(&self, record: &MachineRecord) -> bool {
        destination::room(&self.context, record, self.cluster.me).await.is_ok()
    }

    /// The refusal of a failed drain or leave, which says that the node is still cordoned. The cordon is not undone:
    /// the operator wants the node empty, and the failure is seldom a reason to fill it again.
    fn stays_cordoned(&self, node: NodeId, refusal: Refusal) -> Refusal {
        let closed = self.cluster.ledger.read(|state| {
            let node = state.nodes.get(&node).filter(|node| node.cordoned);
            node.map(|node| node.name.clone())
        });
        match closed {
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
            _ => return Err(only_here("stopping the daemon").into()),
        }
        if absence_ms > 0
            && let Err(failure) = self.context.lease.leave(Duration::from_millis(absence_ms)).await
        {
            // Without a leader, no node can take machines over either, so stopping is still safe.
            tracing::warn!(reason = %failure, "the absence was not announced");
        }
        self.end_soon();
        Ok(())
    }

    async fn leave(&self, write: &Write, asked: LeaveCluster) -> Result<OperationView> {
        let here = matches!(&write.caller.rights, Rights::Node(node) if *node == self.cluster.me);
        if !here && write.caller.rights != Rights::Operator {
            return Err(only_here("leaving the cluster").into());
        }
        // Checked first, since the ledger would refuse the removal only after the node had been emptied.
        if self.is_last_node().await? {
            return self.end_cluster(write, asked);
        }
        if !asked.force {
            self.check_may_leave().await?;
        }
        let patch = NodePatch { cordoned: Some(true), draining: Some(true), ..NodePatch::default() };
        let node = self.cluster.me;
        let command = Command::UpdateNode { node, patch: Box::new(patch), expected_revision: None };
        let progress = self.context.operations.begin("leave", None, self.cluster.name.as_str())?;
        let begun = match self.write_at(write, command).await {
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
            match backend.leave_now(&write, &asked, begun, &progress).await {
                Ok(()) => {
                    progress.done();
                    backend.end_soon();
                }
                Err(failure) => progress.failed(backend.stays_cordoned(node, *failure.refusal)),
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
                Role::Voter => leaving::rehearse(&self.cluster, node.id, leaving::Selection::All),
                Role::Worker | Role::Witness => Vec::new(),
            };
            return self.rehearsed("drain", (None, &node.name), (self.rehearse_drain(node.id), volumes));
        }
        // The operation is registered first: if the registry is full, the node must not stay cordoned without a drain.
        let progress = self.context.operations.begin("drain", None, node.name.as_str())?;
        let begun = match self.write_at(write, command).await {
            Ok(applied) => applied.index,
            Err(failure) => {
                progress.failed((*failure.refusal).clone());
                return Err(failure);
            }
        };
        let (view, backend) = (progress.view(), self.clone());
        tokio::spawn(async move {
            let drained = many::drain(&backend.context, node.id, begun, &progress).await;
            progress.ended(drained.map_err(|refusal| backend.stays_cordoned(node.id, refusal)));
        });
        Ok(view)
    }

    async fn balance(&self, write: &Write) -> Result<OperationView> {
        if self.cluster.role == Role::Worker {
            let words = "a worker is not told of the other nodes, and cannot even them out";
            return Err(Refusal::new("denied", words)
                .hint("run the command on a node that was admitted as voter")
                .into());
        }
        let request = write.idempotency.map(|key| Request::new(&write.caller.subject, key, &["balance"]));
        let before = self.context.operations.repeated(request)?;
        if let Some(view) = before.filter(|view| view.state != OperationState::Failed) {
            return Ok(view);
        }
        self.cluster.ledger.linearizable().await?;
        let (moves, _) = balancing::plan(&self.context, |_, _| false).await;
        let name = |node: &NodeId| self.cluster.node_name(*node);
        if write.dry_run {
            let told = moves.iter().map(|Leaving { record, from, to }| MachineMove {
                to: to.as_ref().map(name),
                ..destination::of(record, name(from))
            });
            return self.rehearsed("balance", (None, &self.cluster.name), (told.collect(), Vec::new()));
        }
        let context = self.context.clone();
        self.begin((write, request), ("balance", None, self.cluster.name.as_str()), move |progress| async move {
            let moved = many::all(&context, moves, &progress).await;
            progress.ended(moved);
        })
    }

    async fn move_machine(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        wanted: &MoveMachine,
    ) -> Result<OperationView> {
        let (to, max_outage) = (wanted.to.as_deref(), wanted.max_outage()?);
        let words = [tenant.as_str(), name.as_str(), to.unwrap_or_default()];
        let request = write.idempotency.map(|key| Request::new(&write.caller.subject, key, &words));
        // A repeated request begins no new move: the machine may have arrived by now.
        let before = self.context.operations.repeated(request)?;
        if let Some(view) = before.as_ref().filter(|view| view.state != OperationState::Failed) {
            return Ok(view.clone());
        }
        self.turn_to_write(&write.caller).await?;
        if request.is_some() || write.if_revision.is_some() {
            self.cluster.ledger.linearizable().await?;
        }
        let record = self.record(tenant, name)?;
        let actor = self.actor(&write.caller)?;
        let ledger = &self.cluster.ledger;
        let key = write.idempotency.map(|key| ledger.read(|state| state.client_key(&actor, key)));
        if let Some(key) = key
            && let Some(known) = ledger.read(|state| state.keyed_move(record.id, key))
        {
            return match (known, before) {
                // The operation on this node has more details of the reason than the ledger.
                (KeyedMove::GivenUp | KeyedMove::Refused(_), Some(view)) => Ok(view),
                _ => self.follow_move((write, request), record, Move::Known(key)),
            };
        }
        let (record, owner) = self.owned(tenant, name)?;
        check_revision(write.if_revision, record.revision)?;
        let to = to.map(|to| views::find_node(&self.cluster, to)).transpose()?.map(|node| node.id);
        let to = destination::choose(&self.cluster, &record, owner, to, &Taken::default())?;
        outage::check_limit(max_outage, &record.spec.options.history.moves)?;
        if write.dry_run {
            let found = destination::rehearse(&self.context, &record, (owner, to)).await?;
            return self.rehearsed("move", (Some(tenant), name), (found, Vec::new()));
        }
        let about = destination::of(&record, self.cluster.node_name(owner));
        let mut view = self.follow_move((write, request), record, Move::To(Order { to, key, max_outage }))?;
        if view.moves.is_empty() {
            // Clients that do not wait for the operation also learn where the machine goes.
            view.moves.push(MachineMove { to: Some(self.cluster.node_name(to)), ..about });
        }
        Ok(view)
    }

    /// Proposes to abort the move that is under way, whichever node drives it. The ledger accepts either this ABORT or
    /// the driver's SWITCH, whichever comes first.
    async fn cancel_move(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView> {
        // The move may have begun through another node a moment ago.
        self.cluster.ledger.linearizable().await?;
        let (record, owner) = self.owned(tenant, name)?;
        let moving = record.placement.and_then(|placement| Some((placement.moving?.id, placement.epoch)));
        let (id, from_epoch) = moving.unwrap_or_default();
        let command = Command::MoveAbort { machine: record.id, id, from_epoch };
        // A repeated request finds no move any more, since the first one has aborted it.
        if self.answered(write, &command)?.is_some() {
            return Ok(self.view(record).await);
        }
        check_revision(write.if_revision, record.revision)?;
        if moving.is_none() {
            let on = self.cluster.node_name(owner);
            let words = format!("machine {name} is not being moved: it is on {on}");
            return Err(Refusal::new(codes::NO_MOVE, words).hint(format!("smartnode machine inspect {name}")).into());
        }
        let outcome = self.write(write, command).await?;
        Ok(self.written(&outcome, record).await)
    }

    async fn operation(&self, id: OperationId) -> Result<OperationView> {
        if let Some(order) = self.order_view(id).await {
            return Ok(order);
        }
        Ok(elsewhere::find(&self.cluster, &self.context.operations, id, false).await?)
    }

    async fn list_operations(&self, query: &Query) -> Result<Page<OperationView>> {
        let mut all = self.context.operations.list();
        // This node may have run only a part of an order.
        self.cluster.ledger.read(|state| {
            for view in all.iter_mut().filter(|view| view.state != OperationState::Running) {
                state.order(view.id).into_iter().for_each(|(record, order)| *view = super::orders::view(record, order));
            }
        });
        let page = self.page(query, all.into_iter().map(|operation| (operation.id.to_string(), operation)));
        // The registry of operations belongs to this node, so the list is complete on a worker, too.
        Ok(Page { partial: false, ..page })
    }

    async fn cancel_operation(&self, write: &Write, id: OperationId) -> Result<OperationView> {
        if let Some(order) = self.cancel_order(write, id).await? {
            return Ok(order);
        }
        Ok(elsewhere::find(&self.cluster, &self.context.operations, id, !write.dry_run).await?)
    }
}

/// A move that a client asks for.
enum Move {
    /// A new move.
    To(Order),
    /// A move that an earlier request has begun, by that request's key in the ledger.
    Known(IdempotencyKey),
}

impl Move {
    async fn carry_out(self, context: &Arc<Context>, record: &MachineRecord, progress: &Progress) -> Refused<()> {
        match self {
            Move::To(order) => driver::carry_out(context, record, order, progress).await,
            Move::Known(key) => match repeated::end(&context.cluster, record, key, progress).await {
                Some(end) => end,
                None => Err(Refusal::new("unreachable", "how the move has ended cannot be asked now")),
            },
        }
    }
}

/// Checks the client's `If-Match` where no write to the ledger carries it.
fn check_revision(expected: Option<u64>, actual: u64) -> Refused<()> {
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
fn bound_here(machine: &MachineRecord, others: usize, node: &Name) -> Refusal {
    let MachineRecord { tenant, name, .. } = machine;
    let what = match others {
        0 => format!("machine {tenant}/{name} is"),
        others => format!("machine {tenant}/{name} and {others} more are"),
    };
    Refusal::new(codes::PINNED, format!("{what} pinned to {node} and would run nowhere else; nothing was changed")).hint(format!(
        "let it run elsewhere: smartnode machine update {name} --node none; or delete it; or leave without it: smartnode leave --force"
    ))
}

fn with_cordon(node: &Name, mut refusal: Refusal) -> Refusal {
    let left = format!("{node} takes no new machines until: smartnode node uncordon {node}");
    refusal.hint = Some(match refusal.hint {
        Some(hint) => format!("{hint}. {left}"),
        None => left,
    });
    refusal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_that_failed_tells_of_the_cordon_that_stays() {
        let hint = |refusal| with_cordon(&"n1".parse().unwrap(), refusal).hint.unwrap();
        let cordon = "n1 takes no new machines until: smartnode node uncordon n1";
        assert_eq!(hint(Refusal::new("no-node", "no room").hint("make room")), format!("make room. {cordon}"));
        assert_eq!(hint(Refusal::new("no-node", "no room")), cordon);
    }
}
