//! Moves many machines: for drains, the power-off of a host, and the balancing of nodes.
//!
//! A few machines move at a time, so that one large disk does not hold up the others, and each of them gets its share
//! of the network. A machine that cannot move does not hold up the others either.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fabric::human;
use fabric::ids::NodeId;
use fabric::model::{Desired, MachineRecord};
use fabric::rpc::Refusal;
use futures_util::stream::{self, StreamExt};
use raft_store::state::State;
use smartnode_api::types::MachineMove;
use smartnode_member::cluster::{Cluster, until};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::destination::{self, room};
use super::driver::move_machine;
use super::ends::NOT_STARTED;
use crate::context::Context;
use crate::operations::Progress;
use crate::volumes::leaving;

/// Moves at a time.
const AT_ONCE: usize = 4;
/// How long a move may keep the next one from choosing its destination.
const TURN: Duration = Duration::from_secs(1);
/// How long to wait for machines that are being deleted.
const DELETION: Duration = Duration::from_secs(30);
/// Pauses before further tries of a machine that did not start at its destination, which may be short of processes for a moment.
const AGAIN: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(10)];
/// Most machines that an error names.
const NAMED_MAX: usize = 8;

/// A machine that is to leave a node.
#[derive(Debug, Clone)]
pub struct Leaving {
    /// The machine.
    pub record: MachineRecord,
    /// Its owner.
    pub from: NodeId,
    /// Its destination; if none, it is chosen when the move begins.
    pub to: Option<NodeId>,
}

/// Machines with those that move along with each, since they share volumes. The first of them stands for all.
pub fn parties<'a>(state: &'a State, machines: impl Iterator<Item = &'a MachineRecord>) -> Vec<Vec<MachineRecord>> {
    let (mut seen, mut parties) = (BTreeSet::new(), Vec::new());
    for machine in machines {
        if seen.contains(&machine.id) {
            continue;
        }
        let party = state.moved_with(machine);
        seen.extend(party.ids());
        parties.push(party.machines().iter().map(|record| (*record).clone()).collect());
    }
    parties
}

/// Lock for choosing a destination: each move sees the resources that the one before has reserved.
pub type Turn = Mutex<()>;

/// Moves every machine of a node away, and the volumes that no machine takes along, unless the drain is taken back.
/// `begun` is the ledger index at which the drain began.
///
/// # Errors
/// Names the machines and volumes that did not move; `cancelled`.
pub async fn drain(context: &Arc<Context>, node: NodeId, begun: u64, progress: &Progress) -> Result<(), Refusal> {
    let machines = leaving_node(&context.cluster, node, |_| true);
    let taken_back = async {
        if !context.cluster.reached(begun).await {
            std::future::pending::<()>().await;
        }
        until(&context.cluster, |state| state.nodes.get(&node).is_none_or(|node| !node.draining)).await;
    };
    let work = async {
        let mut moved = all(context, machines, progress).await;
        // If the machine that stood for others was deleted before their move, these are still there.
        let others = leaving_node(&context.cluster, node, |machine| machine.desired != Desired::Deleted);
        if moved.is_ok() && !others.is_empty() {
            moved = all(context, others, progress).await;
        }
        if progress.cancelled.is_cancelled() {
            return moved;
        }
        let stayed = leaving::clear(context, node, leaving::Selection::All, progress).await?;
        both(moved, stayed)
    };
    unless(progress, taken_back, work).await
}

/// Moves the misplaced machines and volumes of these nodes into their tenants' pools.
///
/// # Errors
/// As [`drain`].
pub async fn relocate(context: &Arc<Context>, nodes: &[NodeId], progress: &Progress) -> Result<(), Refusal> {
    let (mut machines, mut stayed) = (Vec::new(), Vec::new());
    for &from in nodes {
        let groups = context.cluster.ledger.read(|state| parties(state, state.misplaced_machines(from)));
        let first = groups.into_iter().filter_map(|group| group.into_iter().next());
        machines.extend(first.map(|record| Leaving { record, from, to: None }));
    }
    let moved = all(context, machines, progress).await;
    for &node in nodes {
        stayed.extend(leaving::clear(context, node, leaving::Selection::Misplaced, progress).await?);
    }
    if progress.cancelled.is_cancelled() {
        return moved.and(Err(Refusal::new("cancelled", "the relocation was cancelled")));
    }
    both(moved, stayed)
}

/// The machines of a node for which `counts` holds: one for all that move together.
fn leaving_node(cluster: &Cluster, node: NodeId, counts: impl Fn(&MachineRecord) -> bool) -> Vec<Leaving> {
    let parties = cluster.ledger.read(|state| {
        let machines = state.machines_on(node).filter(|machine| counts(machine));
        parties(state, machines)
    });
    let first = parties.into_iter().filter_map(|party| party.into_iter().next());
    first.map(|record| Leaving { record, from: node, to: None }).collect()
}

/// The result of a drain: one error names both the machines and the volumes that stay.
fn both(moved: Result<(), Refusal>, stayed: Vec<(String, Refusal)>) -> Result<(), Refusal> {
    let Some(volumes) = (!stayed.is_empty()).then(|| not_carried(stayed)) else { return moved };
    match moved {
        Ok(()) => Err(volumes),
        Err(machines) => {
            let message = format!("{}. {}", machines.message, volumes.message);
            Err(Refusal { message, hint: machines.hint.clone().or(volumes.hint), ..machines })
        }
    }
}

/// As [`all`]. Machines that have not moved yet when `called_off` returns stay where they are.
///
/// # Errors
/// As [`drain`].
pub(crate) async fn all_unless(
    context: &Arc<Context>,
    machines: Vec<Leaving>,
    progress: &Progress,
    called_off: impl Future<Output = ()>,
) -> Result<(), Refusal> {
    unless(progress, called_off, all(context, machines, progress)).await
}

/// Does some work, and cancels it when `called_off` returns.
async fn unless(
    progress: &Progress,
    called_off: impl Future<Output = ()>,
    work: impl Future<Output = Result<(), Refusal>>,
) -> Result<(), Refusal> {
    let called_off = async {
        called_off.await;
        progress.cancelled.cancel();
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        biased;
        end = work => end,
        never = called_off => match never {},
    }
}

/// Moves all of these, a few at a time.
///
/// # Errors
/// As [`drain`].
pub async fn all(context: &Arc<Context>, machines: Vec<Leaving>, progress: &Progress) -> Result<(), Refusal> {
    let (count, turn, deletions) = (machines.len(), Turn::default(), Instant::now() + DELETION);
    progress.phase("moving", 0);
    let moves: Vec<_> =
        machines.into_iter().map(|machine| one_of_many(context, machine, &turn, deletions, progress)).collect();
    let mut ends = stream::iter(moves).buffer_unordered(AT_ONCE);
    let (mut done, mut failed) = (0, Vec::new());
    while let Some((name, end)) = ends.next().await {
        done += 1;
        progress.phase("moving", (done * 900 / count) as u32);
        if let Err(refusal) = end {
            failed.push((name, refusal));
        }
    }
    if progress.cancelled.is_cancelled() {
        let moved = done - failed.len();
        return Err(Refusal::new("cancelled", format!("{moved} of {} had been moved", human::count(count, "machine"))));
    }
    if failed.is_empty() { Ok(()) } else { Err(not_moved(count, failed)) }
}

/// Moves one of many machines; gives its name, and how its move has ended.
async fn one_of_many(
    context: &Arc<Context>,
    machine: Leaving,
    turn: &Turn,
    deletions: Instant,
    progress: &Progress,
) -> (String, Result<(), Refusal>) {
    let name = format!("{}/{}", machine.record.tenant, machine.record.name);
    let mut end = one(context, &machine, turn, progress).await;
    for pause in AGAIN {
        if end.as_ref().is_err_and(|refusal| refusal.message.contains(NOT_STARTED)) {
            let _ = timeout(pause, progress.cancelled.cancelled()).await;
            end = one(context, &machine, turn, progress).await;
        }
    }
    let Err(refusal) = end else { return (name, Ok(())) };
    if refusal.code != "cancelled" {
        if has_gone(&context.cluster, machine.from, &machine.record, deletions).await {
            return (name, Ok(()));
        }
        tracing::warn!(machine = %name, reason = %refusal, "a machine did not move");
    }
    (name, Err(refusal))
}

/// Moves one machine, as an operation of its own. Cancelling `whole` cancels it.
///
/// # Errors
/// When it did not move; `whole` lists that, too.
pub async fn one(context: &Arc<Context>, machine: &Leaving, turn: &Turn, whole: &Progress) -> Result<(), Refusal> {
    let Leaving { record, from, to } = machine;
    let choosing = turn.lock().await;
    if whole.cancelled.is_cancelled() {
        return Err(Refusal::new("cancelled", "it was cancelled before the machine's move began"));
    }
    let found = match to {
        Some(to) => Ok(*to),
        None => room(context, record, *from).await,
    };
    let to = match found {
        Ok(to) => to,
        // The machine has left the node meanwhile.
        Err(refusal) if refusal.code == "not-found" => return Ok(()),
        Err(refusal) => {
            let about = destination::of(record, context.cluster.node_name(*from));
            whole.tell([MachineMove { reason: Some(refusal.message.clone()), ..about }]);
            return Err(refusal);
        }
    };
    let step = context.operations.begin("move", Some(record.tenant.clone()), record.name.as_str())?;
    let moved = {
        let mut moving = pin!(move_machine(context, record, to, None, &step));
        let has_room = |state: &State| {
            let placement = state.machines.get(&record.id).and_then(|record| record.placement);
            placement.is_none_or(|placement| placement.node != *from || placement.moving.is_some())
        };
        let early = tokio::select! {
            biased;
            end = &mut moving => Some(end),
            _ = timeout(TURN, until(&context.cluster, has_room)) => None,
        };
        drop(choosing);
        match early {
            Some(end) => end,
            None => tokio::select! {
                biased;
                end = &mut moving => end,
                () = whole.cancelled.cancelled() => {
                    step.cancelled.cancel();
                    moving.await
                }
            },
        }
    };
    let seen = step.view();
    let reason = moved.as_ref().err().map(|refusal| refusal.message.clone());
    whole.tell(seen.moves.into_iter().map(|told| MachineMove {
        outage_ms: seen.outage_ms,
        reason: reason.clone(),
        ..told
    }));
    match &moved {
        Ok(()) => step.done(),
        Err(refusal) => step.failed(refusal.clone()),
    }
    moved
}

/// Whether a machine that did not move has left the node all the same. Waits for a machine that is being deleted, and
/// for one that its service runs on every node and removes from this one.
async fn has_gone(cluster: &Cluster, node: NodeId, record: &MachineRecord, deadline: Instant) -> bool {
    let mut changed = cluster.ledger.changed();
    let desired = || {
        cluster.ledger.read(|state| {
            let now = state.machines.get(&record.id)?;
            now.placement.is_some_and(|placement| placement.node == node).then_some(now.desired)
        })
    };
    // By the machine's spec, since workers do not know services.
    let is_taken = record.spec.pinned == Some(node) && record.spec.service().is_some();
    let gone = async {
        loop {
            match desired() {
                None => return true,
                Some(now) if (is_taken || now == Desired::Deleted) && changed.changed().await.is_ok() => {}
                Some(_) => return false,
            }
        }
    };
    timeout_at(deadline, gone).await.unwrap_or(false)
}

/// One error for all machines that stay.
fn not_moved(all: usize, failed: Vec<(String, Refusal)>) -> Refusal {
    one_of_all(format!("{} of {} did not move", failed.len(), human::count(all, "machine")), failed)
}

/// One error for all volumes that stay, and would be lost with their node.
fn not_carried(failed: Vec<(String, Refusal)>) -> Refusal {
    one_of_all(format!("{} did not move", human::count(failed.len(), "volume")), failed)
}

/// Combines errors into one, with the code and hint of the first.
fn one_of_all(what: String, failed: Vec<(String, Refusal)>) -> Refusal {
    let mut words: Vec<String> =
        failed.iter().take(NAMED_MAX).map(|(name, refusal)| format!("{name}: {}", refusal.message)).collect();
    if failed.len() > NAMED_MAX {
        words.push(format!("and {} more", failed.len() - NAMED_MAX));
    }
    let message = format!("{what}: {}", words.join("; "));
    let first = failed.into_iter().next().map(|(_, refusal)| refusal);
    let (code, hint) = first.map_or(("internal".into(), None), |refusal| (refusal.code, refusal.hint));
    Refusal { hint, ..Refusal::new(&code, message) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_names_the_machines_that_did_not_move() {
        let one =
            |n: usize| (format!("default/m{n}"), Refusal::new("no-node", format!("no room for {n}")).hint("make room"));
        let refusal = not_moved(5, vec![one(1), one(4)]);
        let words = "2 of 5 machines did not move: default/m1: no room for 1; default/m4: no room for 4";
        assert_eq!((refusal.code.as_str(), refusal.message.as_str()), ("no-node", words));
        assert_eq!(refusal.hint.as_deref(), Some("make room"));
        let many = not_moved(20, (0..12).map(one).collect());
        assert!(many.message.ends_with("and 4 more"), "{many}");

        let volume = ("default/data".to_owned(), Refusal::new("no-node", "no other node can take it"));
        assert_eq!(both(Ok(()), vec![]), Ok(()));
        let alone = both(Ok(()), vec![volume.clone()]).unwrap_err();
        assert_eq!(alone.message, "1 volume did not move: default/data: no other node can take it");
        let both = both(Err(not_moved(5, vec![one(1)])), vec![volume]).unwrap_err();
        assert!(both.message.contains("1 of 5 machines") && both.message.ends_with(&alone.message), "{both}");
    }
}
