//! Stops machines that exceed their tenant's monthly budget or per-machine disk cap.
//!
//! The node keeps such machines stopped without changing their desired state, so they restart automatically once the
//! limit no longer applies.
//!
//! Few file systems have quotas, so a disk is measured by walking its files. That is expensive, so it happens only
//! occasionally, or when the host's free space has dropped enough that the machine could have reached its cap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::GIT_FOLLOWER_DISK_BYTES;
use fabric::{MachineId, NewEvent, human};
use smartnode_api_types::types::BUDGET_EXHAUSTED;
use smartnode_cluster::{Cluster, sleep_or_shutdown};
use tokio::time::Instant;

use crate::agent::Agent;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum age of a measurement, since space freed by others can mask a machine's growth.
const REMEASURE_INTERVAL: Duration = Duration::from_secs(120);
/// Minimum time between measurements, as a multiple of the last one's duration.
const COOLDOWN_FACTOR: u32 = 20;

/// Logs that a machine was stopped for exceeding a limit, and returns the event to record.
pub(crate) fn over_limit_event(cluster: &Cluster, machine: MachineId, reason: &str) -> NewEvent {
    let names = cluster
        .ledger()
        .read(|state| state.machines.get(&machine).map(|it| (it.name.to_string(), it.tenant.to_string())));
    let (subject, data) =
        names.map_or((machine.short(), vec![]), |(name, tenant)| (name, vec![("tenant".to_owned(), tenant)]));
    let message = format!("machine {subject} stopped: {reason}");
    tracing::warn!("{message}");
    NewEvent { kind: "machine-over-limit", subject, message, data }
}

/// With a `reason`, marks the machine for the reconciler to keep stopped and records an event. With `None`, allows it
/// to start again.
pub(crate) fn set_blocked(agent: &Agent, machine: MachineId, reason: Option<String>) {
    reason
        .iter()
        .for_each(|reason| _ = agent.cluster.events().record(over_limit_event(&agent.cluster, machine, reason)));
    agent.over_budget.lock().remove(&machine);
    agent.disk_space.send_modify(|state| match reason {
        Some(reason) => _ = state.blocked.insert(machine, reason),
        None => _ = state.blocked.remove(&machine),
    });
}

struct DiskMeasurement {
    bytes: u64,
    /// Cumulative decrease in the host's free space at the time of the measurement, in bytes.
    host_consumed: u64,
    at: Instant,
    took: Duration,
    exceeds_cap: bool,
}

/// The disk caps of this node's machines.
fn disk_caps(cluster: &Cluster) -> BTreeMap<MachineId, u64> {
    let local: Vec<_> = cluster.ledger().read(|state| {
        state.machines_on(cluster.me()).map(|it| (it.id, it.tenant.clone(), it.spec.is_git_follower())).collect()
    });
    let mut by_tenant = BTreeMap::new();
    let capped = local.into_iter().filter_map(|(machine, tenant, is_follower)| {
        let cap =
            by_tenant.entry(tenant).or_insert_with_key(|tenant| cluster.ledger().bounds_of(tenant)?.machine_disk_bytes);
        Some((machine, (*cap).into_iter().chain(is_follower.then_some(GIT_FOLLOWER_DISK_BYTES)).min()?))
    });
    capped.collect()
}

/// Blocks this node's machines while their tenant's budget is exhausted.
fn enforce_budgets(agent: &Agent) {
    let cluster = &agent.cluster;
    let local: Vec<_> =
        cluster.ledger().read(|state| state.machines_on(cluster.me()).map(|it| (it.id, it.tenant.clone())).collect());
    let mut by_tenant = BTreeMap::new();
    let mut is_over = |tenant| {
        *by_tenant
            .entry(tenant)
            .or_insert_with_key(|it| cluster.ledger().bounds_of(it).is_some_and(|it| it.is_over_budget))
    };
    let over: BTreeSet<MachineId> =
        local.into_iter().filter_map(|(machine, tenant)| is_over(tenant).then_some(machine)).collect();
    let blocked = agent.disk_space.borrow().blocked.clone();
    let previously_over = agent.over_budget.lock().clone();
    for machine in previously_over.difference(&over) {
        set_blocked(agent, *machine, None);
    }
    for machine in over.into_iter().filter(|machine| !blocked.contains_key(machine)) {
        set_blocked(agent, machine, Some(BUDGET_EXHAUSTED.to_owned()));
        agent.over_budget.lock().insert(machine);
    }
}

/// Watches the disks and the budgets of machines until the node stops.
pub(crate) async fn run(agent: Arc<Agent>) {
    let (mut measurements, mut consumed, mut free) = (BTreeMap::<MachineId, DiskMeasurement>::new(), 0, 0);
    while sleep_or_shutdown(&agent.cluster, POLL_INTERVAL).await {
        enforce_budgets(&agent);
        let (caps, before) = (disk_caps(&agent.cluster), free);
        free = agent.host.disk().map_or(0, |disk| disk.free_bytes);
        consumed += before.saturating_sub(free);
        for (machine, last) in measurements.extract_if(.., |machine, _| !caps.contains_key(machine)) {
            if last.exceeds_cap {
                set_blocked(&agent, machine, None);
            }
        }
        for (machine, cap) in caps {
            let is_due = |last: &DiskMeasurement| {
                let may_be_over = last.exceeds_cap || last.bytes + (consumed - last.host_consumed) > cap;
                (may_be_over || last.at.elapsed() > REMEASURE_INTERVAL)
                    && last.at.elapsed() > last.took * COOLDOWN_FACTOR
            };
            if !measurements.get(&machine).is_none_or(is_due) {
                continue;
            }
            let at = Instant::now();
            let Ok(bytes) = agent.runtime.layer_bytes(machine).await else { continue };
            let is_over = bytes > cap;
            let last = measurements.insert(
                machine,
                DiskMeasurement { bytes, host_consumed: consumed, at, took: at.elapsed(), exceeds_cap: is_over },
            );
            if is_over != last.is_some_and(|last| last.exceeds_cap) {
                let [used, limit] = [bytes, cap].map(human::bytes);
                let reason = format!(
                    "disk usage is {used}, above the maximum of {limit} (machine_disk_bytes); store data on a \
                         volume"
                );
                set_blocked(&agent, machine, is_over.then_some(reason));
            }
        }
    }
}
