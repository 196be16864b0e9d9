//! Runs the orders of projects and apps, and goes on with those whose runner is gone.
//!
//! The node that receives a request is the first runner of its order. The order's caretaker asks that node whether it still runs
//! it, and takes its turn if not. That is safe even if the runner lives: the ledger refuses the writes of a turn that is over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::codes;
use fabric::ids::{MachineId, OperationId, TokenId};
use fabric::model::{AccessRole, Name};
use fabric::rpc::Refusal;
use raft_store::command::{Actor, Command, Deploy, DeployAsk, DeploymentKey, Ending, NewOrder, Turn};
use raft_store::ledger::LedgerError;
use raft_store::state::{DeploymentOrder as Kept, DeploymentRecord, NOTES_BYTES_MAX, ORDER_BYTES_MAX};
use serde::{Deserialize, Serialize};
use smartnode_api::backend::*;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::RegistryLogin;
use smartnode_deploy::{Accepted, Job, LEVEL, Order, pack, unpack};
use smartnode_machines::operations::Progress;
use smartnode_machines::operations::elsewhere::{self, OperationAskV1};
use smartnode_tend::caretaker::caretaker;
use smartnode_tend::caretaker::driver::caretakers;
use tokio::time::sleep;

use super::NodeBackend;
use super::site::{NodeSite, is_passing};

/// Bytes of an order's content in one command.
const PART_BYTES: usize = 200 << 10;
/// Interval between two looks at an order: of its caretaker at its runner, and of its runner at its turn and its token.
const LOOK: Duration = Duration::from_secs(1);
/// A runner that is asked answers within this time.
const ANSWER: Duration = Duration::from_secs(2);
/// A caretaker takes an order over when its runner has failed this many looks in a row.
const MISSES: u32 = 2;

/// An order with the caller in whose name it is run.
#[derive(Debug, Serialize, Deserialize)]
struct Task {
    order: Order,
    #[serde(rename = "patience_ms")]
    patience_ms: u64,
    subject: String,
    /// None for an operator.
    tenant: Option<Name>,
    role: String,
    token: Option<TokenId>,
    from: Option<std::net::IpAddr>,
}

impl Task {
    fn caller(&self) -> Result<Caller> {
        let role = self.role.parse::<AccessRole>().map_err(|_| Failure::internal("the order has an unknown role"))?;
        let rights = self.tenant.clone().map_or(Rights::Operator, Rights::Tenant);
        Ok(Caller { role, token: self.token, from: self.from, ..Caller::new(self.subject.clone(), rights) })
    }
}

/// An order for its runner.
struct Run {
    key: DeploymentKey,
    /// None while some nodes run a version whose ledger keeps no orders: such an order ends with this node.
    turn: Option<Turn>,
    task: Vec<u8>,
    wishes: Vec<u8>,
    steps: BTreeSet<String>,
    logins: BTreeMap<String, RegistryLogin>,
}

fn command(key: &DeploymentKey, ask: DeployAsk) -> Command {
    Command::Deploy(Box::new(Deploy { key: key.clone(), ask }))
}

/// An order as the ledger knows it.
pub(super) fn view(record: &DeploymentRecord, order: &Kept) -> OperationView {
    let Ending { notes, error } = order.ending.clone().unwrap_or_default();
    let (state, phase) = match (&order.ending, &error) {
        (None, _) => (OperationState::Running, "waiting for a node that goes on with it"),
        (_, None) => (OperationState::Done, "done"),
        (_, Some(error)) if error.code == codes::CANCELLED => (OperationState::Cancelled, "cancelled"),
        _ => (OperationState::Failed, "failed"),
    };
    OperationView {
        id: order.id,
        kind: order.kind.clone(),
        tenant: Some(record.key.tenant.clone()),
        subject: record.key.name.clone(),
        state,
        phase: phase.to_owned(),
        progress_permille: if state == OperationState::Done { 1000 } else { 0 },
        predicted_outage_ms: None,
        outage_ms: None,
        moves: Vec::new(),
        volumes: Vec::new(),
        notes,
        version: Some(order.version).filter(|version| *version > 0),
        created_ms: order.begun_ms,
        updated_ms: order.changed_ms,
        error,
    }
}

impl NodeBackend {
    /// Gives an order to the ledger, and runs it. `known` is its deployment as it was planned for.
    pub(super) async fn begin_order(
        &self,
        write: &Write,
        (key, known): (DeploymentKey, Option<&DeploymentRecord>),
        accepted: Accepted,
        patience: Duration,
    ) -> Result<OperationView> {
        let (Accepted { kind, order, version, wishes, logins, .. }, caller) = (accepted, &write.caller);
        let removes = matches!(order, Order::Down(_));
        let (subject, role, token) = (caller.subject.clone(), caller.role.to_string(), caller.token);
        let (tenant, patience_ms) = (self.actor(caller)?.tenant, patience.as_millis() as u64);
        let task = pack(&Task { order, patience_ms, subject, tenant, role, token, from: caller.from });
        self.check_operations(caller)?;
        let id = self.order_id(write, &key).unwrap_or_else(|| self.context.operations.draw_id());
        // Its caretaker must find it here as soon as the ledger has it.
        let progress = self.context.operations.begin_as(id, kind, key.tenant.clone(), &key.name)?;
        let is_kept = self.cluster.ledger.read(|state| state.settings.feature_level >= LEVEL);
        if is_kept {
            let is_new = known.is_none_or(|known| known.versions.last().is_none_or(|last| last.number != version));
            let content = [&task[..], if is_new { &wishes } else { &[] }].concat();
            let (bytes, task_bytes) = (content.len() as u32, task.len() as u32);
            let (revision, rest) =
                (known.map_or(0, |known| known.revision), self.stage(write, &key, id, content).await?);
            let new = NewOrder { id, kind: kind.to_owned(), version, removes, rest, bytes, task_bytes, revision };
            self.write(&Write { idempotency: None, ..write.clone() }, command(&key, DeployAsk::Begin(new))).await?;
        }
        let begun = OperationView { version: Some(version).filter(|version| *version > 0), ..progress.view() };
        let run = Run {
            key,
            turn: is_kept.then_some(Turn { order: id, number: 1 }),
            task,
            wishes,
            steps: BTreeSet::new(),
            logins,
        };
        tokio::spawn(self.clone().run_order(run, progress));
        Ok(begun)
    }

    /// The id of the order of a request with an idempotency key: a repeated request finds it on any node.
    pub(super) fn order_id(&self, write: &Write, key: &DeploymentKey) -> Option<OperationId> {
        let actor = self.actor(&write.caller).ok().filter(|_| !write.dry_run)?;
        let scoped = self.cluster.ledger.read(|state| Some(state.client_key(&actor, write.idempotency?)))?;
        let named = format!("{} {} {}", key.tenant, key.kind.word(), key.name);
        let digest = fabric::ids::Digest::of(&[&scoped.0, named.as_bytes()].concat());
        digest.0.first_chunk().copied().map(OperationId)
    }

    /// Writes all but the last part of an order's content, which is the result.
    async fn stage(
        &self,
        write: &Write,
        key: &DeploymentKey,
        order: OperationId,
        mut content: Vec<u8>,
    ) -> Result<Vec<u8>> {
        if content.len() > ORDER_BYTES_MAX {
            let [has, most] = [content.len(), ORDER_BYTES_MAX].map(|bytes| fabric::human::bytes(bytes as u64));
            let failure = Failure::new("too-large", format!("compressed, the request has {has}, and may have {most}"));
            return Err(
                failure.hint("put large files into folders; a folder of more than 30 GiB belongs on a node's own disk")
            );
        }
        let rest = content.split_off(content.len().saturating_sub(PART_BYTES));
        for (number, part) in content.chunks(PART_BYTES).enumerate() {
            let stage = DeployAsk::Stage { order, at: (number * PART_BYTES) as u32, bytes: part.to_vec() };
            self.write(&Write { idempotency: None, ..write.clone() }, command(key, stage)).await?;
        }
        Ok(rest)
    }

    async fn run_order(self, run: Run, progress: Progress) {
        let outcome = tokio::select! {
            biased;
            () = self.cluster.shutdown.cancelled() => return,
            outcome = self.carry_out(&run, &progress) => outcome,
        };
        if let Some(turn) = run.turn {
            let is_open = |failure: &Failure| is_passing(failure) || failure.refusal.code == codes::ORDER_OVER;
            if outcome.as_ref().is_err_and(is_open) {
                return;
            }
            let (mut notes, mut bytes) = (progress.view().notes, 0);
            notes.retain(|note| {
                bytes += note.len();
                bytes <= NOTES_BYTES_MAX
            });
            let ending = Ending { notes, error: outcome.clone().err().map(|failure| *failure.refusal) };
            // Without this entry the caretaker runs the order again, and finds little to do.
            let _ = self.write_as_fabric(command(&run.key, DeployAsk::End { turn, ending })).await;
        }
        progress.ended(outcome.map_err(|failure| *failure.refusal));
    }

    /// Runs an order for as long as it is this node's, and its caller has the rights.
    async fn carry_out(&self, run: &Run, progress: &Progress) -> Result<()> {
        let task: Task = unpack(&run.task)?;
        let caller = task.caller()?;
        let fenced = NodeBackend { turn: run.turn.map(|turn| (run.key.clone(), turn)), ..self.clone() };
        let site = NodeSite::new(fenced, &caller, &run.key.tenant, Some((progress, &run.steps)));
        let job = Job { site: &site, patience: Duration::from_millis(task.patience_ms) };
        let ended = async {
            while self.is_valid(&caller).await {
                let is_over = |turn: Turn| {
                    let record = self
                        .cluster
                        .ledger
                        .read(|state| state.order(turn.order).map(|(record, _)| record.is_turn(turn)));
                    record == Some(false)
                };
                if run.turn.is_some_and(is_over) {
                    return Failure::new(codes::ORDER_OVER, "another node goes on with it");
                }
                if progress.cancelled.is_cancelled() {
                    return Failure::new(codes::CANCELLED, "it was cancelled; what it has done stays");
                }
                sleep(LOOK).await;
            }
            Failure::new("unauthenticated", "the token that asked for this is over, or has another role by now")
        };
        tokio::select! {
            biased;
            failure = ended => Err(failure),
            outcome = task.order.run(&job, &run.key.name, &run.wishes, &run.logins) => outcome,
        }
    }

    async fn write_as_fabric(&self, command: Command) -> std::result::Result<(), LedgerError> {
        let applied = self.cluster.ledger.write(Actor::fabric(self.cluster.me), None, command).await?;
        self.cluster.caught_up(applied.index).await;
        Ok(())
    }

    /// What the runner of an order says of it, if it runs it.
    async fn of_runner(&self, order: &Kept) -> Option<OperationView> {
        let ask = OperationAskV1 { id: order.id, cancel: false };
        let told = elsewhere::at(&self.cluster, &self.context.operations, order.runner.node, ask, ANSWER).await;
        told.ok().filter(|view| view.state == OperationState::Running)
    }

    /// The operation of an order, on whichever node it runs; none if the ledger has no such order.
    pub(super) async fn order_view(&self, id: OperationId) -> Option<OperationView> {
        let read = || {
            self.cluster
                .ledger
                .read(|state| state.order(id).map(|(record, order)| (view(record, order), order.clone())))
        };
        if self.context.operations.get(id).is_some_and(|here| read().is_none() && here.state == OperationState::Running)
        {
            return None;
        }
        let _ = self.fresh(&Read { caller: self.root(), linearizable: false }).await;
        let (known, order) = read()?;
        Some(match if order.ending.is_none() { self.of_runner(&order).await } else { None } {
            Some(OperationView { phase, notes, updated_ms, .. }) => OperationView { phase, notes, updated_ms, ..known },
            None => read().map_or(known, |(known, _)| known),
        })
    }

    /// Cancels an order; none if the ledger has no such order.
    pub(super) async fn cancel_order(&self, write: &Write, id: OperationId) -> Result<Option<OperationView>> {
        let Some(key) = self.cluster.ledger.read(|state| Some(state.order(id)?.0.key.clone())) else { return Ok(None) };
        self.write(write, command(&key, DeployAsk::Cancel { order: id })).await?;
        Ok(self.order_view(id).await)
    }

    /// Takes the turn of an order's runner, and runs what is left of it.
    async fn take_over(&self, key: DeploymentKey, order: Kept) -> std::result::Result<(), Refusal> {
        let progress = self.context.operations.begin_as(order.id, &order.kind, key.tenant.clone(), &key.name)?;
        let former = Turn { order: order.id, number: order.runner.turn };
        self.write_as_fabric(command(&key, DeployAsk::Claim(former))).await?;
        let turn = Turn { number: former.number + 1, ..former };
        // Only a replica that has the claim knows all writes of the runners before.
        let run = self.cluster.ledger.read(|state| {
            let (record, order) = state.order(order.id).filter(|(record, _)| record.is_turn(turn))?;
            let version = record.versions.iter().find(|version| version.number == order.version);
            let wishes = version.map(|version| version.wishes.clone()).unwrap_or_default();
            let (task, steps) = (order.task.clone(), order.steps.clone());
            Some(Run { key, turn: Some(turn), task, wishes, steps, logins: BTreeMap::new() })
        });
        if let Some(run) = run {
            tracing::info!(operation = %order.id.short(), "this node goes on with an operation whose node is gone");
            tokio::spawn(self.clone().run_order(run, progress));
        }
        Ok(())
    }
}

/// Takes over the orders of which this node is the caretaker, when their runners fail. Returns when the node stops.
pub async fn tend(backend: NodeBackend) {
    let (cluster, mut missed) = (&backend.cluster, BTreeMap::<(OperationId, u64), u32>::new());
    while cluster.shutdown.run_until_cancelled(sleep(LOOK)).await.is_some() {
        let orders: Vec<(DeploymentKey, Kept)> = cluster.ledger.read(|state| {
            state.deploying().filter_map(|record| Some((record.key.clone(), record.running()?.clone()))).collect()
        });
        let all = if orders.is_empty() { BTreeSet::new() } else { caretakers(cluster) };
        let mine = orders.into_iter().filter(|(_, order)| caretaker(MachineId(order.id.0), &all) == Some(cluster.me));
        let looks = mine.map(async |(key, order)| (backend.of_runner(&order).await.is_none(), key, order));
        let (looks, before) = (futures_util::future::join_all(looks).await, std::mem::take(&mut missed));
        for (_, key, order) in looks.into_iter().filter(|(is_missed, ..)| *is_missed) {
            let turn = (order.id, order.runner.turn);
            let misses = before.get(&turn).map_or(1, |misses| misses + 1);
            missed.insert(turn, misses);
            if misses >= MISSES
                && let Err(refusal) = backend.take_over(key, order).await
            {
                tracing::debug!(reason = %refusal, "an operation was not taken over");
            }
        }
    }
}

/// Whether a request can be planned anew, since another order has come in between.
pub(super) fn is_overtaken(write: &Write, failure: &Failure) -> bool {
    failure.class == Class::Stale && write.if_revision.is_none()
}
