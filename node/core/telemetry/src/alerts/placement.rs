//! Alerts for failovers and updates that could not be scheduled on any node, and for services concentrated on one node.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::{Desired, MachineRecord, RolloutState, ServiceRecord, VolumeRecord};
use raft_store::state::{Purpose, State};
use smartnode_api_types::types::AlertKind;

use super::{Alert, Observed, tenant_command};

/// A node must be up this long before an alert suggests moving machines to it.
const NODE_STABLE_MS: u64 = 60_000;

pub(super) fn volume_alerts(state: &State, volumes: &[&VolumeRecord]) -> Vec<Alert> {
    let mut alerts = unprotected_alerts(state, volumes);
    alerts.extend(volumes.iter().filter_map(|volume| unusable_copies_alert(state, volume)));
    alerts
}

pub(super) fn service_alerts(
    state: &State,
    services: &[&ServiceRecord],
    observed: &Observed,
    now_ms: u64,
) -> Vec<Alert> {
    let blocked = services.iter().filter_map(|service| blocked_update_alert(state, service));
    blocked.chain(services.iter().filter_map(|service| spread_alert(state, observed, service, now_ms))).collect()
}

fn volume_alert(volume: &VolumeRecord, code: &'static str, reason: String, hint: String) -> Alert {
    let (tenant, name) = (Some(volume.tenant.clone()), volume.name.to_string());
    Alert { kind: AlertKind::Volume, tenant, name, code, reason, since_ms: None, hint }
}

/// Alerts for each volume that has no copies while others in its placement group do, which prevents the group from
/// failing over. Copies that a protection rule has added are covered by that rule's own alert.
fn unprotected_alerts(state: &State, volumes: &[&VolumeRecord]) -> Vec<Alert> {
    let (mut visited, mut alerts) = (BTreeSet::new(), BTreeMap::new());
    let is_copied = |volume: &VolumeRecord| volume.stated_copies().is_some_and(|copies| copies > 0);
    let copied = volumes.iter().filter(|volume| is_copied(volume));
    for machine in copied.flat_map(|volume| state.users_of(volume)) {
        if machine.desired != Desired::Running || !visited.insert(machine.id) {
            continue;
        }
        let group = state.scheduling_group(machine);
        visited.extend(group.ids());
        let Some(copied) = group.volumes().find(|volume| is_copied(volume)) else { continue };
        let machines = group.describe().unwrap_or_else(|| format!("machine {}", group.machines()[0].name));
        for volume in group.volumes().filter(|volume| volume.desired_copies == 0 && volume.options.outside.is_none()) {
            let (name, other) = (&volume.name, &copied.name);
            let reason =
                format!("unprotected: {name} has no copy, so {machines} cannot fail over, even though {other} has one");
            let hint = tenant_command(&volume.tenant, &format!("volume copies {name} {}", copied.desired_copies));
            alerts.insert(volume.id, volume_alert(volume, "unprotected", reason, hint));
        }
    }
    alerts.into_values().collect()
}

/// Alerts if all of a volume's copies are on nodes that cannot run its machines.
fn unusable_copies_alert(state: &State, volume: &VolumeRecord) -> Option<Alert> {
    volume.primary.filter(|primary| primary.settled && !volume.deleted && volume.desired_copies > 0)?;
    let check = state.failover_checker(volume);
    // Workers have no records of other nodes.
    let nodes: Vec<_> = volume.copies.iter().filter_map(|copy| state.nodes.get(&copy.node)).collect();
    let reasons = nodes.iter().map(|node| Some(format!("{} {}", node.name, check(node.id).err()?)));
    let reasons = reasons.collect::<Option<Vec<_>>>().filter(|reasons| !reasons.is_empty())?;
    let in_pool = |node| state.check_eligibility(node, &volume.tenant, Purpose::Primary).is_ok();
    let hint = match nodes.iter().find(|node| node.cordoned && in_pool(node.id)) {
        Some(node) => format!("smartnode node uncordon {}", node.name),
        None => format!("add or dedicate another node for tenant {}: smartnode node list", volume.tenant),
    };
    let reason = format!("unprotected: no copy is usable for failover: {}", reasons.join(", "));
    Some(volume_alert(volume, "no-usable-copy", reason, hint))
}

fn blocked_update_alert(state: &State, service: &ServiceRecord) -> Option<Alert> {
    let refusal = state.blocked_replacements(service, &|_| None).into_values().next()?;
    let reason = format!("update blocked: {}", refusal.message);
    Some(Alert::for_service(service, "update-blocked", reason, &format!("service inspect {}", service.name)))
}

/// A node with more than half of a service's machines.
struct Crowding<'a> {
    node: NodeId,
    /// One of the machines on that node.
    machine: &'a MachineRecord,
    /// The service's machines per node.
    counts: BTreeMap<NodeId, usize>,
}

pub(super) fn is_crowded(state: &State, service: &ServiceRecord) -> bool {
    state.nodes.len() > 1 && find_crowding(state, service).is_some()
}

fn find_crowding<'a>(state: &'a State, service: &ServiceRecord) -> Option<Crowding<'a>> {
    let (spec, total) = (&service.spec.machine, service.members.len());
    // Skip machines that need a hypervisor or devices, because the ledger does not record which nodes have them.
    let is_movable = spec.pinned.is_none() && !spec.options.is_vm() && spec.options.devices.is_empty();
    // Replaced machines can outlast the rollout, and a drain replaces machines without one.
    let is_replacing =
        total > service.replicas() as usize || service.members.values().any(|it| it.drain_start_ms.is_some());
    let is_settled = matches!(service.rollout.state, RolloutState::Done | RolloutState::RolledBack) && !is_replacing;
    if total < 2 || !is_movable || !is_settled || service.spec.job.is_some() || service.spec.every_node {
        return None;
    }
    let machines = service.members.keys().filter_map(|id| state.machines.get(id));
    let placed = machines.filter_map(|it| Some((it, it.placement?.node)));
    let mut counts = BTreeMap::<_, usize>::new();
    placed.clone().for_each(|(_, node)| *counts.entry(node).or_default() += 1);
    let (machine, node) = placed.clone().find(|(_, node)| counts[node] * 2 > total)?;
    Some(Crowding { node, machine, counts })
}

/// Alerts if more than half of a service's machines run on one node while another eligible node runs none of them.
fn spread_alert(state: &State, observed: &Observed, service: &ServiceRecord, now_ms: u64) -> Option<Alert> {
    let (spec, total) = (&service.spec.machine, service.members.len());
    let Crowding { node: crowded, machine, counts } =
        find_crowding(state, service).filter(|it| !observed.is_down(it.node))?;
    // Machines that share a volume must share a node.
    if state.scheduling_group(machine).machines().len() > 1 {
        return None;
    }
    let reason = format!("{} of {total} machines run on one node, although another is available", counts[&crowded]);
    let alert = Alert::for_service(service, "spread-lost", reason, &format!("machine move {}", machine.name));
    let is_open = observed.reported.get(&alert.key()).is_some();
    let has_alternative = observed.nodes.iter().any(|(node, view)| {
        let free = state.free_capacity(*node);
        !counts.contains_key(node)
            && !observed.is_down(*node)
            && (is_open || view.since_ms.saturating_add(NODE_STABLE_MS) <= now_ms)
            && free.cpu_millis >= spec.resources.cpu_millis
            && free.memory_bytes >= spec.resources.memory_bytes
            && state.is_service_node(service, *node, Purpose::Placement { now_ms })
            && state.missed_preferences(*node, &spec.options.preferences)
                <= state.missed_preferences(crowded, &spec.options.preferences)
    });
    has_alternative.then_some(alert)
}
