//! Asks the owners of machines for their status, in parallel and with a deadline. The result names those that did not
//! answer.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::human;
use fabric::ids::{MachineId, NodeId};
use fabric::model::{Desired, MachineRecord, MachineState, MachineStatus, Name};
use fabric::rpc::Rpc;
use futures_util::future::join_all;
use smartnode_api::backend::Liveness;
use smartnode_member::asks::{STATUS, STATUS_MACHINES_MAX};
use smartnode_member::cluster::Cluster;
use smartnode_member::details::{self, Asked};
use smartnode_member::host::Host;
use smartnode_member::liveness::liveness;
use smartnode_member::room;
use smartnode_runtime::Observed;

use crate::hosting::Hosting;
use crate::readings::scrape;
use crate::reconcile::backoff::Retry;
use crate::reconcile::limits;

/// Inaccuracy of a control group's count of memory.
const COUNTED_WITHIN_BYTES: u64 = 4 << 20;
/// How long a list of machines waits for owners.
const DEADLINE: Duration = Duration::from_secs(1);

/// Statuses by machine, and the names of owners that did not answer.
pub struct Observations {
    /// The statuses that arrived.
    pub statuses: BTreeMap<MachineId, MachineStatus>,
    /// Owners that did not answer.
    pub unreachable: Vec<Name>,
}

/// Asks the owners of these machines.
pub async fn observe(cluster: &Cluster, hosting: &Hosting, records: &[MachineRecord]) -> Observations {
    let mut by_owner: BTreeMap<NodeId, Vec<MachineId>> = BTreeMap::new();
    for record in records {
        // A node that was removed will never answer.
        if let Some(placement) = record.placement.filter(|placement| !cluster.is_removed(placement.node)) {
            by_owner.entry(placement.node).or_default().push(record.id);
        }
    }
    let asked = by_owner
        .into_iter()
        .map(|(owner, machines)| async move { (owner, ask(cluster, hosting, owner, machines).await) });
    let mut found = Observations { statuses: BTreeMap::new(), unreachable: Vec::new() };
    for (owner, answer) in join_all(asked).await {
        match answer {
            Some(statuses) => found.statuses.extend(statuses.into_iter().map(|status| (status.id, status))),
            None => found.unreachable.extend(cluster.node_name(owner).parse()),
        }
    }
    found
}

async fn ask(
    cluster: &Cluster,
    hosting: &Hosting,
    owner: NodeId,
    machines: Vec<MachineId>,
) -> Option<Vec<MachineStatus>> {
    if owner == cluster.me {
        return Some(statuses(cluster, hosting, &machines, &asked_of(cluster, &machines)).await);
    }
    // Asking a dead node would only take until the deadline.
    if matches!(liveness(cluster, owner).0, Liveness::Down) {
        return None;
    }
    let mut found = Vec::with_capacity(machines.len());
    for part in machines.chunks(STATUS_MACHINES_MAX) {
        let question = details::question(part, &asked_of(cluster, part));
        let answer = cluster.transport.call(owner, STATUS, question, DEADLINE).await.ok()?;
        found.extend(details::decode(&answer).ok()?);
    }
    Some(found)
}

/// What services have to know of these machines besides their status: the metrics by which they scale, and whether
/// clients still use a machine that is being replaced.
fn asked_of(cluster: &Cluster, machines: &[MachineId]) -> Asked {
    cluster.ledger.read(|state| {
        let metric = |id: &MachineId| Some((*id, state.service_of(*id)?.spec.options.metric.clone()?));
        let leaving = machines.iter().filter(|id| state.is_leaving(**id)).copied().collect();
        Asked { metrics: machines.iter().filter_map(metric).collect(), leaving }
    })
}

/// Statuses of machines of this node, with what else is asked of them; machines that it does not have are left out.
pub async fn statuses(
    cluster: &Cluster,
    hosting: &Hosting,
    machines: &[MachineId],
    asked: &Asked,
) -> Vec<MachineStatus> {
    let mut found = Vec::with_capacity(machines.len());
    let mut readings = scrape::readings(cluster, hosting, &asked.metrics);
    let explainer = Explainer::new(cluster, hosting);
    for machine in machines {
        if let Ok(mut status) = hosting.runtime.status(*machine).await {
            explainer.explain(&mut status);
            status.details.cpu_millis = hosting.history.cpu_millis(*machine).filter(|_| status.pid.is_some());
            status.details.metric = readings.remove(machine);
            if asked.leaving.contains(machine) {
                status.details.in_use = hosting.runtime.is_in_use(*machine).await;
            }
            if machines.len() == 1 {
                status.details.past_runs = hosting.runtime.past_runs(*machine).await;
            }
            found.push(status);
        }
    }
    found
}

/// The statuses of machines that the runtime has just listed, with the reasons that this node knows besides.
pub fn explained<'a>(
    cluster: &Cluster,
    hosting: &Hosting,
    observed: impl Iterator<Item = &'a Observed>,
) -> Vec<MachineStatus> {
    let explainer = Explainer::new(cluster, hosting);
    let explain = |machine: &Observed| {
        let mut status = machine.status.clone();
        explainer.explain(&mut status);
        status
    };
    observed.map(explain).collect()
}

/// Explains in statuses why machines of this node are not as they should be, where their supervisors cannot know it.
struct Explainer<'a> {
    cluster: &'a Cluster,
    hosting: &'a Hosting,
    room: room::Room,
    unpublished: BTreeMap<MachineId, String>,
    lacks: Option<&'static str>,
}

impl<'a> Explainer<'a> {
    fn new(cluster: &'a Cluster, hosting: &'a Hosting) -> Self {
        let (room, unpublished) = (hosting.room.borrow().clone(), hosting.unpublished.borrow().clone());
        Explainer { cluster, hosting, room, unpublished, lacks: hosting.host.lacks_for_networks() }
    }

    fn explain(&self, status: &mut MachineStatus) {
        let Explainer { cluster, hosting, .. } = self;
        let machine = status.id;
        if let Some(retry) = hosting.retries.borrow().get(&machine) {
            retried(status, retry, cluster.clock.boottime());
        }
        if status.state == MachineState::Running {
            if let Some(why) = self.unpublished.get(&machine) {
                status.reason = Some(why.clone());
            }
            if let Some(lack) = self.lacks.filter(|_| has_networks(cluster, machine)) {
                status.reason = Some(format!("it has no network: {lack}"));
            }
        }
        if status.state == MachineState::Running && status.reason.is_none() {
            let cap = cluster.ledger.read(|state| {
                let record = state.machines.get(&machine)?;
                limits(&record.spec, hosting.offered).resources.burst_memory_bytes
            });
            status.reason = above_cap(status.memory_bytes, cap);
        }
        if let Some(why) =
            self.room.barred.get(&machine).filter(|_| status.state != MachineState::Running && wanted(cluster, machine))
        {
            (status.state, status.reason) = (MachineState::Stopped, Some(format!("over a limit: {why}")));
        } else if self.room.full && wanted(cluster, machine) {
            without_room(status, &*hosting.host, self.room.holds(machine));
        }
    }
}

/// Whether the machine is to be in a network.
fn has_networks(cluster: &Cluster, machine: MachineId) -> bool {
    cluster.ledger.read(|state| state.machines.get(&machine).is_some_and(|record| !record.interfaces.is_empty()))
}

/// Whether the ledger wants the machine to run here.
fn wanted(cluster: &Cluster, machine: MachineId) -> bool {
    cluster.ledger.read(|state| {
        state.machines.get(&machine).is_some_and(|record| {
            record.desired == Desired::Running && record.placement.is_some_and(|placement| placement.node == cluster.me)
        })
    })
}

/// The reason when a machine uses more memory than its cap: the cap was lowered, and is not in force yet, since memory
/// in use is not taken away.
fn above_cap(used_bytes: u64, cap: Option<u64>) -> Option<String> {
    let cap = cap.filter(|cap| used_bytes.saturating_sub(COUNTED_WITHIN_BYTES) > *cap)?;
    let (used, cap) = (human::bytes(used_bytes), human::bytes(cap));
    Some(format!("it uses {used} of memory: its new cap of {cap} holds once it uses less, or has been restarted"))
}

/// Explains a machine that stays down because the disk is full.
fn without_room(status: &mut MachineStatus, host: &dyn Host, held: bool) {
    let down = matches!(status.state, MachineState::Stopped | MachineState::Restarting);
    if down || (held && matches!(status.state, MachineState::Failed | MachineState::Exited)) {
        status.state = MachineState::Stopped;
        let free = host.disk().unwrap_or_default().free_bytes;
        status.reason = Some(room::words(free, held));
    }
}

/// Explains a machine that lost its supervisor: this node restarts it, and no supervisor is there to report that.
fn retried(status: &mut MachineStatus, retry: &Retry, now: Duration) {
    let done = if status.state == MachineState::Failed { retry.attempt - 1 } else { retry.attempt };
    status.restarts = status.restarts.saturating_add(done);
    if status.state == MachineState::Failed {
        status.state = MachineState::Restarting;
        let left = retry.not_before.saturating_sub(now);
        let when = if left.is_zero() { "now".to_owned() } else { format!("in {}", human::duration(left)) };
        let why = status.reason.take().unwrap_or_else(|| "it was lost".into());
        status.reason = Some(format!("{why}; attempt {} {when}", retry.attempt));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cap_that_is_not_in_force_yet_is_told() {
        assert_eq!(above_cap(300 << 20, None), None);
        assert_eq!(above_cap(257 << 20, Some(256 << 20)), None);
        let words = "it uses 300 MiB of memory: its new cap of 256 MiB holds once it uses less, or has been restarted";
        assert_eq!(above_cap(300 << 20, Some(256 << 20)).as_deref(), Some(words));
    }
}
