//! Collects the balancer's inputs from the ledger and the nodes.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{Desired, MachineRecord};
use fabric::{MachineId, NodeId};
use raft_store::state::{Purpose, State};
use smartnode_scheduler::{
    Inventory, MachineLoad, PendingMachine, VolumeLocality, combine_loads, inventory, pending_machine,
};

use crate::migrator::Migrator;
use crate::{budget, eviction};

/// Maximum pending machines in one plan.
const PENDING_MAX: usize = 32;

/// Selects the machines that a plan neither moves nor makes room for.
pub(crate) type Exclusion<'a> = &'a (dyn Fn(&State, MachineId) -> bool + Sync);

/// The loads of the placed machines in `records`, with one entry for machines that move together.
pub(super) async fn machine_loads(
    migrator: &Migrator,
    records: &[MachineRecord],
    is_excluded: Exclusion<'_>,
) -> Vec<MachineLoad> {
    let statuses = migrator.agent.observe(records).await.statuses;
    let now_ms = migrator.cluster.now_ms();
    let groups: Vec<_> = {
        let state = &migrator.cluster.ledger().read(State::clone);
        let weigh = |record: &MachineRecord| {
            let mut load = MachineLoad::from_record(record, statuses.get(&record.id), now_ms)?;
            if state.is_machine_draining(record.id) {
                (load.service, load.immovable) = (None, true);
            }
            // Without these checks, every pass would plan a move that is then rejected or waits.
            let is_blocked =
                state.check_volume_migration(record, NodeId::default()).is_err() || budget::is_protected(state, record);
            load.immovable |= is_blocked || !is_in_pool(state, record) || is_excluded(state, record.id);
            Some(load)
        };
        let weigh_group = |group: Vec<MachineRecord>| Some((combine_loads(group.iter().filter_map(&weigh))?, group));
        eviction::migration_groups(state, records.iter()).into_iter().filter_map(weigh_group).collect()
    };
    let constrain = |(load, group): (MachineLoad, Vec<MachineRecord>)| {
        let nodes = smartnode_scheduler::compare_nodes(&migrator.cluster, &group, load.node);
        MachineLoad { barred: nodes.barred, preferred: nodes.preferred, ..load }
    };
    groups.into_iter().map(constrain).collect()
}

/// One inventory per pool. The shared nodes form one pool, and each tenant's dedicated nodes form another.
pub(super) fn pools(migrator: &Migrator, records: &[MachineRecord]) -> Vec<Inventory> {
    let representatives: BTreeMap<_, &MachineRecord> = migrator.cluster.ledger().read(|state| {
        let members = records.iter().filter(|record| is_in_pool(state, record));
        members.filter_map(|record| Some((state.dedicated_to(record.placement?.node).cloned(), record))).collect()
    });
    let pool_of = |member: &MachineRecord| {
        // Only the tenant may select the nodes, not one machine's constraints or volumes.
        let mut plain = member.clone();
        plain.spec.options = Default::default();
        inventory(&migrator.cluster, &plain)
    };
    representatives.into_values().map(pool_of).collect()
}

/// Whether a machine is on a node that its tenant may use. This can be false if nodes were dedicated to a tenant after
/// the machine was placed.
fn is_in_pool(state: &State, machine: &MachineRecord) -> bool {
    machine.placement.is_some_and(|at| state.check_eligibility(at.node, &machine.tenant, Purpose::Primary).is_ok())
}

/// Whether a machine waits for a node: it has none, or the scheduler found none to replace its dead one.
pub(super) fn is_pending(machine: &MachineRecord) -> bool {
    machine.desired == Desired::Running
        && machine.placement.is_none_or(|at| at.confirmed && machine.wait_reason.is_some())
}

/// The pending machines that free capacity would help, oldest first.
pub(super) fn pending_machines(migrator: &Migrator, is_excluded: Exclusion<'_>) -> Vec<PendingMachine> {
    let mut waiting: Vec<MachineRecord> = migrator.cluster.ledger().read(|state| {
        let (mut grouped, mut waiting) = (BTreeSet::new(), Vec::new());
        for machine in state.machines.values().filter(|machine| is_pending(machine)) {
            let is_blocked = state.waits_for_disk(machine) || state.move_wait_reason(machine).is_some();
            if !is_blocked && !is_excluded(state, machine.id) && !grouped.contains(&machine.id) {
                let group = state.scheduling_group(machine);
                grouped.extend(group.ids());
                waiting.push(MachineRecord { spec: group.spec(), ..machine.clone() });
            }
        }
        waiting
    });
    waiting.sort_by_key(|machine| machine.created_ms);
    let describe = |machine: &MachineRecord| {
        let nodes = inventory(&migrator.cluster, machine);
        if machine.placement.and_then(|at| nodes.get(&at.node)).is_some_and(|owner| owner.alive) {
            return None;
        }
        pending_machine(machine.id, &machine.spec, &nodes, &migrator.volumes.nodes_with_volumes(machine, &nodes))
    };
    waiting.iter().filter_map(describe).take(PENDING_MAX).collect()
}
