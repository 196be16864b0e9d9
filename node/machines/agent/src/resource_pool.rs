//! Caps the total CPU time, memory and process count of a node's machines, and picks the machine to kill or stop when a
//! resource runs low.
//!
//! Machines may borrow (use more than their memory guarantee) while memory is free. Under pressure, the kernel first
//! reclaims pages, starting with the borrowers. If that is not enough, it kills a process, by default the largest. To
//! make it pick a borrower instead, each machine's OOM score is lowered in proportion to its guarantee, and borrowers
//! get a higher score.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::MachineId;
use fabric::model::Name;
use smartnode_cluster::{Cluster, sleep_or_shutdown};
use smartnode_runtime::{BurstLimits, ObservedMachine, Pool};
use tokio::time::Instant;

use crate::agent::Agent;
use crate::host_load::HostLoad;
use crate::lending::{BorrowingTracker, MachineMemory, memory_caps};
use crate::tenant_bounds::set_blocked;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval between updates of restricted tenants' caps. While memory is short, every poll updates them.
const CAP_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// Memory is short when less than 1/N of the offered memory is available.
const LOW_MEMORY_DIVISOR: u64 = 4;
/// OOM scores, in order: a machine without a guarantee, a machine above its guarantee while memory is low, and the
/// machine furthest above it.
const SCORE_DEFAULT: u32 = smartnode_runtime::limits::OOM_SCORE_ADJ as u32;
const SCORE_BORROWER: u32 = 900;
const SCORE_TOP_BORROWER: u32 = 1_000;
/// How long a machine that was stopped for having too many processes stays down.
const BLOCK_DURATION: Duration = Duration::from_secs(60);

/// Enforces the caps until shutdown.
pub(crate) async fn run(agent: Arc<Agent>) {
    let (offered, mut changes) = (agent.offered_capacity.memory_bytes, agent.runtime.watch());
    let (mut applied, mut blocked, mut memory_was_low) = (BTreeMap::new(), BTreeMap::<MachineId, Instant>::new(), true);
    let (mut borrowers, mut burst_limits, mut updated_at) =
        (BorrowingTracker::default(), BurstLimits::default(), Instant::now());
    let (mut host_load, mut guaranteed_millis) = (HostLoad::default(), 0);
    loop {
        let pool = agent.runtime.limit_pool(offered).unwrap_or_default();
        let host_available = Some(agent.host.usage().memory_available_bytes).filter(|bytes| *bytes > 0);
        let available = offered.saturating_sub(pool.memory_bytes).min(host_available.unwrap_or(u64::MAX));
        let memory_low = available < offered / LOW_MEMORY_DIVISOR;
        let pids_low = pool.processes > pid_threshold(pool.processes_max)
            || pool.tenant_processes > pid_threshold(pool.tenant_processes_max());
        let now = Instant::now();
        let weight_limits = [borrowers.observe(now, &pool), host_load.observe(now, &pool, guaranteed_millis)];
        let cpu_millis = weight_limits.into_iter().flatten().min();
        let is_due = cpu_millis != burst_limits.cpu_millis
            || (!pool.tenants.is_empty() && updated_at.elapsed() >= CAP_UPDATE_INTERVAL);
        if memory_low || memory_was_low || pids_low || is_due || changes.has_changed().unwrap_or(false) {
            changes.mark_unchanged();
            let mut up = agent.runtime.list().await.unwrap_or_default();
            up.retain(ObservedMachine::is_up);
            guaranteed_millis = up.iter().filter_map(|it| it.limits).map(|it| u64::from(it.resources.cpu_millis)).sum();
            burst_limits =
                BurstLimits { cpu_millis, memory_bytes: memory_caps(&memory_usage(&agent.cluster, &up), offered) };
            for tenant in pool.tenants.keys() {
                // A tenant's machines stay in its cgroup after it stops being restricted.
                burst_limits.memory_bytes.entry(tenant.clone()).or_insert(offered);
            }
            agent.runtime.set_burst_limits(&burst_limits);
            updated_at = Instant::now();
            apply_scores(&agent, &up, &oom_scores(&up, offered, memory_low), &mut applied).await;
            let is_stopping = up.iter().any(|machine| blocked.contains_key(&machine.id));
            if let Some(machine) = (pids_low && !is_stopping).then(|| pid_offender(&agent, &up, &pool)).flatten() {
                let why = "the tenant has too many processes on the node, and this machine has the most; it will restart \
                     in 1 minute";
                set_blocked(&agent, machine, Some(why.to_owned()));
                blocked.insert(machine, Instant::now());
            }
        }
        blocked
            .extract_if(.., |_, since| since.elapsed() > BLOCK_DURATION)
            .for_each(|(machine, _)| set_blocked(&agent, machine, None));
        memory_was_low = memory_low;
        if !sleep_or_shutdown(&agent.cluster, POLL_INTERVAL).await {
            // Machines keep running after the daemon exits, so do not leave their CPU weight lowered.
            return agent.runtime.set_burst_limits(&BurstLimits::default());
        }
    }
}

/// Returns the top-level tenant that the machine's usage is charged to, and whether the tenant is restricted.
pub(crate) fn share_owner(cluster: &Cluster, machine: MachineId) -> Option<(Name, bool)> {
    let tenant = cluster.ledger().read(|state| state.machines.get(&machine).map(|it| it.tenant.clone()))?;
    Some(cluster.ledger().bounds_of(&tenant).map_or((tenant, false), |bounds| (bounds.root, bounds.is_restricted)))
}

fn memory_usage(cluster: &Cluster, up: &[ObservedMachine]) -> Vec<MachineMemory> {
    // A guest that fills its memory must not be killed for QEMU's overhead.
    let qemu_overhead = |machine: &ObservedMachine| {
        cluster.ledger().read(|state| {
            let spec = state.machines.get(&machine.id).map(|it| &it.spec).filter(|spec| spec.options.is_vm());
            spec.map_or(0, |spec| spec.vm_memory_limit_bytes() - spec.guest_memory_bytes())
        })
    };
    let usage = |machine: &ObservedMachine| MachineMemory {
        tenant: share_owner(cluster, machine.id).and_then(|(tenant, restricted)| restricted.then_some(tenant)),
        guaranteed_bytes: guaranteed_memory(machine) + qemu_overhead(machine),
        used_bytes: machine.status.memory_bytes,
    };
    up.iter().map(usage).collect()
}

fn guaranteed_memory(machine: &ObservedMachine) -> u64 {
    machine.limits.map_or(0, |limits| limits.resources.memory_bytes)
}

/// Applies the OOM scores that changed. `applied` holds each machine's last score and PID, so that a restarted machine
/// gets its score again.
async fn apply_scores(
    agent: &Agent,
    up: &[ObservedMachine],
    scores: &BTreeMap<MachineId, u32>,
    applied: &mut BTreeMap<MachineId, (u32, Option<u32>)>,
) {
    applied.retain(|machine, _| scores.contains_key(machine));
    for (machine, score) in up.iter().filter_map(|machine| Some((machine, *scores.get(&machine.id)?))) {
        let wanted = (score, machine.status.pid);
        // Errors are harmless: the machine may have exited.
        if applied.insert(machine.id, wanted) != Some(wanted)
            && let Err(error) = agent.runtime.set_oom_score(machine.id, score).await
        {
            tracing::debug!(machine = %machine.id.short(), %error, "failed to set the OOM score");
        }
    }
}

/// The scores of machines that share `offered` bytes.
fn oom_scores(running: &[ObservedMachine], offered: u64, memory_low: bool) -> BTreeMap<MachineId, u32> {
    let borrowed = |machine: &ObservedMachine| machine.status.memory_bytes.saturating_sub(guaranteed_memory(machine));
    let most = running.iter().map(borrowed).max().unwrap_or(0);
    let score = |machine: &ObservedMachine| match borrowed(machine) {
        bytes if memory_low && bytes > 0 && bytes == most => SCORE_TOP_BORROWER,
        bytes if memory_low && bytes > 0 => SCORE_BORROWER,
        _ => {
            SCORE_DEFAULT
                - (guaranteed_memory(machine).saturating_mul(1_000) / offered.max(1)).min(u64::from(SCORE_DEFAULT) - 1)
                    as u32
        }
    };
    running.iter().map(|machine| (machine.id, score(machine))).collect()
}

/// The number of processes above which a cap counts as reached.
fn pid_threshold(cap: u64) -> u64 {
    cap * 9 / 10
}

/// Picks the machine to stop when PIDs run low: the one with the most processes in the restricted tenant with the most
/// processes. Returns `None` unless that tenant exceeds an even share or is near its cap. Once it reached the cap, none
/// of its machines could start or move here.
fn pid_offender(agent: &Agent, up: &[ObservedMachine], pool: &Pool) -> Option<MachineId> {
    let mut tenants: BTreeMap<(Name, bool), Vec<(u64, MachineId)>> = BTreeMap::new();
    for machine in up {
        let Some(owner) = share_owner(&agent.cluster, machine.id) else { continue };
        tenants.entry(owner).or_default().push((agent.runtime.process_count(machine.id), machine.id));
    }
    let share = (pool.processes_max / tenants.len().max(1) as u64).min(pid_threshold(pool.tenant_processes_max()));
    let candidates = tenants.iter().filter(|((_, restricted), _)| *restricted).map(|(_, machines)| machines);
    let (sum, machines) = candidates.map(|all| (all.iter().map(|(count, _)| count).sum::<u64>(), all)).max()?;
    machines.iter().max().map(|(_, machine)| *machine).filter(|_| sum > share)
}

#[cfg(test)]
mod tests {
    use fabric::model::{MachineState, MachineStatus, Resources, Restart};
    use smartnode_runtime::Limits;

    use super::*;
    use smartnode_cluster::fixtures;

    fn machine(number: u8, guaranteed_mib: u64, used_mib: u64) -> ObservedMachine {
        let id = MachineId([number; 16]);
        let resources = Resources { memory_bytes: guaranteed_mib << 20, ..Resources::default() };
        let limits = Some(Limits { resources, restart: Restart::Always });
        let status = MachineStatus { memory_bytes: used_mib << 20, ..fixtures::status(id, MachineState::Running) };
        ObservedMachine { limits, ..fixtures::observed(status) }
    }

    #[test]
    fn largest_borrower_gets_the_highest_oom_score() {
        let all = [machine(1, 4_096, 4_000), machine(2, 64, 900), machine(3, 512, 600), machine(4, 64, 10)];
        let scores_if = |is_short| oom_scores(&all, 8 << 30, is_short).into_values().collect::<Vec<_>>();
        assert_eq!(scores_if(true), [200, SCORE_TOP_BORROWER, SCORE_BORROWER, 693]);
        assert_eq!(scores_if(false), [200, 693, 638, 693]);
    }
}
