//! Queries the owners of machines for their status, in parallel and with a timeout. The result lists owners that did
//! not respond.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord, MachineState, MachineStatus, Name};
use fabric::{MachineId, NodeId, Rpc, human};
use futures_util::future::{BoxFuture, join_all};
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{
    Cluster, DiskSpaceState, Host, STATUS_MACHINES_MAX, STATUS_RPC, StatusExtras, decode_status_response,
    disk_full_message, encode_status_request, liveness,
};
use smartnode_runtime::{ObservedMachine, restart_reason};

use crate::agent::Agent;
use crate::reconcile::backoff::Retry;
use crate::reconcile::effective_limits;
use crate::scaling_metrics::scrape;

/// Allowance for the inaccuracy of a cgroup's memory counter.
const MEMORY_SLACK_BYTES: u64 = 4 << 20;
/// Timeout for a status request to an owner node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

pub struct Observations {
    pub statuses: BTreeMap<MachineId, MachineStatus>,
    /// Owners that did not respond.
    pub unreachable: Vec<Name>,
}

impl Agent {
    /// Fetches the status of each machine from its owner node.
    pub fn observe<'a>(&'a self, records: &'a [MachineRecord]) -> BoxFuture<'a, Observations> {
        Box::pin(async move {
            let mut by_owner: BTreeMap<NodeId, Vec<MachineId>> = BTreeMap::new();
            for record in records {
                // A removed node will never respond.
                if let Some(placement) = record.placement.filter(|placement| !self.cluster.is_removed(placement.node)) {
                    by_owner.entry(placement.node).or_default().push(record.id);
                }
            }
            let calls = by_owner
                .into_iter()
                .map(|(owner, machines)| async move { (owner, query_owner(self, owner, machines).await) });
            let mut result = Observations { statuses: BTreeMap::new(), unreachable: Vec::new() };
            for (owner, response) in join_all(calls).await {
                match response {
                    Some(statuses) => result.statuses.extend(statuses.into_iter().map(|status| (status.id, status))),
                    None => result.unreachable.extend(self.cluster.node_name(owner).parse()),
                }
            }
            result
        })
    }
}

async fn query_owner(agent: &Agent, owner: NodeId, machines: Vec<MachineId>) -> Option<Vec<MachineStatus>> {
    let cluster = &agent.cluster;
    if owner == cluster.me() {
        return Some(local_statuses(agent, &machines, &extras_for(cluster, &machines)).await);
    }
    // A request to a dead node would only time out.
    if matches!(liveness(cluster, owner).0, Liveness::Down) {
        return None;
    }
    let mut result = Vec::with_capacity(machines.len());
    for batch in machines.chunks(STATUS_MACHINES_MAX) {
        let request = encode_status_request(batch, &extras_for(cluster, batch));
        let response = cluster.transport().call(owner, STATUS_RPC, request, STATUS_TIMEOUT).await.ok()?;
        result.extend(decode_status_response(&response).ok()?);
    }
    Some(result)
}

/// The extra data that services need: their scaling metrics, and whether clients still use a machine that is being
/// replaced.
fn extras_for(cluster: &Cluster, machines: &[MachineId]) -> StatusExtras {
    cluster.ledger().read(|state| {
        let metric = |id: &MachineId| Some((*id, state.service_of(*id)?.spec.options.metric.clone()?));
        let leaving = machines.iter().filter(|id| state.is_machine_draining(**id)).copied().collect();
        StatusExtras { metrics: machines.iter().filter_map(metric).collect(), leaving }
    })
}

/// Statuses of local machines, with the requested extras. Unknown machines are omitted.
pub(crate) async fn local_statuses(agent: &Agent, machines: &[MachineId], extras: &StatusExtras) -> Vec<MachineStatus> {
    let mut result = Vec::with_capacity(machines.len());
    let mut readings = scrape::cached_readings(agent, &extras.metrics);
    let explainer = StatusAnnotator::new(agent);
    for machine in machines {
        if let Ok(mut status) = agent.runtime.status(*machine).await {
            explainer.explain(&mut status);
            status.details.has_lost_logs = agent.telemetry().is_ok_and(|hooks| hooks.has_lost_logs(*machine));
            status.details.cpu_millis = agent.cpu_millis(*machine).filter(|_| status.pid.is_some());
            status.details.metric = readings
                .remove(machine)
                .map(|reading| reading.map_err(|error| fabric::model::MetricUnavailable(error.to_string())));
            if status.pid.is_some()
                && let Ok(network) = agent.network()
            {
                status.details.dhcp_addresses = network.dhcp_addresses(*machine);
            }
            if extras.leaving.contains(machine) {
                status.details.in_use = agent.runtime.is_in_use(*machine).await;
            }
            if machines.len() == 1 {
                status.details.past_runs = agent.runtime.past_runs(*machine).await;
            }
            result.push(status);
        }
    }
    result
}

impl Agent {
    /// The statuses of listed machines, with node-level reasons added.
    pub fn statuses_with_reasons<'a>(&self, observed: impl Iterator<Item = &'a ObservedMachine>) -> Vec<MachineStatus> {
        // Lazy, because it examines the host and there may be no machines.
        let explainer = std::cell::LazyCell::new(|| StatusAnnotator::new(self));
        let explain = |machine: &ObservedMachine| {
            let mut status = machine.status.clone();
            explainer.explain(&mut status);
            status
        };
        observed.map(explain).collect()
    }
}

/// Adds node-level reasons, which supervisors cannot see, to machine statuses.
struct StatusAnnotator<'a> {
    agent: &'a Agent,
    space: DiskSpaceState,
    port_errors: BTreeMap<MachineId, String>,
    network_error: Option<&'static str>,
    /// Whether the host has a default route only for IPv6.
    is_ipv6_only: bool,
}

impl<'a> StatusAnnotator<'a> {
    fn new(agent: &'a Agent) -> Self {
        let (space, port_errors) = (agent.disk_space.borrow().clone(), agent.port_errors());
        let is_ipv6_only =
            smartnode_cluster::default_source(&*agent.cluster.seams().udp).is_some_and(|ip| ip.is_ipv6());
        StatusAnnotator { agent, space, port_errors, is_ipv6_only, network_error: agent.host.missing_network_feature() }
    }

    fn explain(&self, status: &mut MachineStatus) {
        let (agent, cluster) = (self.agent, &self.agent.cluster);
        let machine = status.id;
        if let Some(retry) = agent.restart_backoffs.borrow().get(&machine) {
            explain_retry(status, retry, cluster.clock().boottime());
        }
        agent.interruptions().explain(cluster, status);
        if status.state == MachineState::Running {
            if let Some(why) = self.port_errors.get(&machine) {
                status.reason = Some(why.clone());
            }
            if let Some(error) = self.network_error.filter(|_| has_networks(cluster, machine)) {
                status.reason = Some(format!("network unavailable: {error}"));
            }
        }
        if status.state == MachineState::Running && status.reason.is_none() {
            let cap = cluster.ledger().read(|state| {
                let record = state.machines.get(&machine)?;
                effective_limits(&record.spec, agent.offered_capacity).resources.burst_memory_bytes
            });
            status.reason = above_cap_reason(status.memory_bytes, cap);
            if status.reason.is_none() && self.is_ipv6_only && needs_ipv4_egress(cluster, machine) {
                status.reason = Some(smartnode_api_types::types::NO_IPV4_EGRESS.to_owned());
            }
        }
        if let Some(why) = self
            .space
            .blocked
            .get(&machine)
            .filter(|_| status.state != MachineState::Running && should_run(cluster, machine))
        {
            (status.state, status.reason) = (MachineState::Stopped, Some(format!("limit exceeded: {why}")));
        } else if self.space.full && should_run(cluster, machine) {
            explain_disk_full(status, &*agent.host, self.space.blocks(machine));
        }
    }
}

/// Whether the machine has any network interface.
fn has_networks(cluster: &Cluster, machine: MachineId) -> bool {
    cluster.ledger().read(|state| state.machines.get(&machine).is_some_and(|record| !record.interfaces.is_empty()))
}

/// Whether the machine's default route leads to an overlay network without IPv6.
fn needs_ipv4_egress(cluster: &Cluster, machine: MachineId) -> bool {
    cluster.ledger().read(|state| {
        let first = state.machines.get(&machine).and_then(|record| record.interfaces.first());
        first.and_then(|interface| state.networks.get(&interface.vni)).is_some_and(|network| {
            state.lan_of(network).is_none() && network.subnets.iter().all(|subnet| subnet.base().is_ipv4())
        })
    })
}

/// Whether the machine's desired state is to run on this node.
fn should_run(cluster: &Cluster, machine: MachineId) -> bool {
    cluster.ledger().read(|state| {
        state.machines.get(&machine).is_some_and(|record| {
            record.desired == Desired::Running
                && record.placement.is_some_and(|placement| placement.node == cluster.me())
        })
    })
}

/// The status reason for a machine that exceeds a lowered memory cap. The new cap is not enforced yet, since memory in
/// use is not reclaimed.
fn above_cap_reason(used_bytes: u64, cap: Option<u64>) -> Option<String> {
    let cap = cap.filter(|cap| used_bytes.saturating_sub(MEMORY_SLACK_BYTES) > *cap)?;
    let (used, cap) = (human::bytes(used_bytes), human::bytes(cap));
    Some(format!("using {used} of memory; the new limit of {cap} applies when usage drops or the machine restarts"))
}

/// Sets the status reason of a machine that cannot run because the host's disk is full.
fn explain_disk_full(status: &mut MachineStatus, host: &dyn Host, blocked: bool) {
    let down = matches!(status.state, MachineState::Stopped | MachineState::Restarting);
    if down || (blocked && matches!(status.state, MachineState::Failed | MachineState::Exited)) {
        status.state = MachineState::Stopped;
        let free = host.disk().unwrap_or_default().free_bytes;
        status.reason = Some(disk_full_message(free, blocked));
    }
}

/// Adds the restart count and pending restart to the status of a machine whose supervisor died. Normally the supervisor
/// reports these.
fn explain_retry(status: &mut MachineStatus, retry: &Retry, now: Duration) {
    let past_attempts = if status.state == MachineState::Failed { retry.attempt - 1 } else { retry.attempt };
    status.restarts = status.restarts.saturating_add(past_attempts);
    if status.state == MachineState::Failed {
        status.state = MachineState::Restarting;
        let delay = retry.not_before.saturating_sub(now);
        let when = if delay.is_zero() { "now".to_owned() } else { format!("in {}", human::duration(delay)) };
        let why = status.reason.take().unwrap_or_else(|| "supervisor exited unexpectedly".into());
        status.reason = Some(restart_reason::with_attempt(&why, retry.attempt, &when));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_memory_cap_is_reported() {
        assert_eq!(above_cap_reason(300 << 20, None), None);
        assert_eq!(above_cap_reason(257 << 20, Some(256 << 20)), None);
        let expected =
            "using 300 MiB of memory; the new limit of 256 MiB applies when usage drops or the machine restarts";
        assert_eq!(above_cap_reason(300 << 20, Some(256 << 20)).as_deref(), Some(expected));
    }
}
