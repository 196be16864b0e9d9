//! Chooses a move's destination and estimates its cost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Capacity, Desired, MachineRecord, MachineSpec, Resources, Role, VolumeRecord};
use fabric::{Code, Digest, MachineId, NodeId, Peer, Refusal, RpcKind, RpcRouter, VolumeId, records, wire};
use futures_util::future::try_join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::types::{MachineMove, MoveCheck};
use smartnode_cluster::{
    Cluster, FIND_NODE_RPC, FindNodeRequestV1, FindNodeResponseV1, STATUS_RPC, Starting, StatusRequestV1,
    decode_message, require_started, require_voter,
};
use smartnode_scheduler::{Inventory, PreflightCheck, preflight_checks, preflight_failure};
use smartnode_volumes::group_volumes;

use crate::live;
use crate::migrator::Migrator;
use crate::outage::Forecast;

/// Requests a move estimate from a machine's owner.
pub(crate) const ESTIMATE_MOVE: RpcKind = 346;
/// Timeout for measuring a machine's disk for a move estimate.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct EstimateRequestV1 {
    pub machine: MachineId,
    pub to: NodeId,
}

/// A successful response implies that the owner can reach the destination.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct EstimateResponseV1 {
    /// Bytes that the machine has written to its disk and its volumes; none if measuring them takes too long.
    pub disk_bytes: Option<u64>,
    /// Round-trip time in microseconds.
    pub rtt_us: u64,
}

records!(EstimateRequestV1 = (342, 1), EstimateResponseV1 = (343, 1));

/// Per-node resources for planned moves that the ledger does not count yet.
#[derive(Debug, Default)]
pub struct PlannedUsage(BTreeMap<NodeId, Capacity>);

impl PlannedUsage {
    /// Counts a machine that will move to this node.
    pub fn add(&mut self, node: NodeId, record: &MachineRecord) {
        let (planned, extra) = (self.0.entry(node).or_default(), &record.spec.resources);
        planned.cpu_millis = planned.cpu_millis.saturating_add(extra.cpu_millis);
        planned.memory_bytes = planned.memory_bytes.saturating_add(extra.memory_bytes);
    }

    fn apply(&self, inventory: &mut Inventory) {
        for (node, planned) in &self.0 {
            if let Some(node) = inventory.get_mut(node) {
                node.free.cpu_millis = node.free.cpu_millis.saturating_sub(planned.cpu_millis);
                node.free.memory_bytes = node.free.memory_bytes.saturating_sub(planned.memory_bytes);
            }
        }
    }
}

/// Validates the destination `to`, or picks the best node other than the owner if `to` is `None`. The destination needs
/// capacity for all machines that move together.
///
/// # Errors
/// Lists all obstacles if no node qualifies.
pub(crate) fn choose(
    cluster: &Cluster,
    record: &MachineRecord,
    owner: NodeId,
    to: Option<NodeId>,
    planned: &PlannedUsage,
) -> Result<NodeId, Refusal> {
    ranked_candidates(cluster, record, owner, to, planned).map(|candidates| candidates[0])
}

/// Like [`choose`], but returns all candidates, best first.
fn ranked_candidates(
    cluster: &Cluster,
    record: &MachineRecord,
    owner: NodeId,
    to: Option<NodeId>,
    planned: &PlannedUsage,
) -> Result<Vec<NodeId>, Refusal> {
    if to == Some(owner) {
        let node = cluster.node_name(owner);
        return Err(Refusal::new(Code::Conflict, fabric::reason!(AlreadyOnNode, record.name, node)));
    }
    let (spec, machines, pinned) = cluster.ledger().read(|state| {
        let group = state.migration_group(record);
        let pinned = group.machines().iter().find(|machine| machine.spec.pinned == Some(owner));
        (group.spec(), group.describe(), pinned.map(|machine| machine.name.clone()))
    });
    if let Some(machine) = pinned {
        let node = cluster.node_name(owner);
        let message = fabric::reason!(MachinePinned, machine, node);
        let hint = format!(
            "for a reboot or maintenance without moving the machine, run `smartnode stop --absence 10m` on {node}; \
             to move only the other machines, run `smartnode node drain {node} --keep-pinned`"
        );
        return Err(Refusal::new(Code::Conflict, message).hint(hint));
    }
    let mut inventory = smartnode_scheduler::inventory(cluster, record);
    planned.apply(&mut inventory);
    let refuse = |why: String| Refusal::new(Code::NoNode, why).hint("smartnode node list");
    if let Some(to) = to {
        let name = cluster.node_name(to);
        let checks = inventory.get(&to).map(|node| preflight_checks(&spec, node, None));
        let why =
            checks.map_or_else(|| Some("the node is not a cluster member".into()), |checks| preflight_failure(&checks));
        if let Some(why) = why {
            return Err(refuse(format!("cannot move machine {} to {name}: {why}", record.name)));
        }
        return cluster.ledger().read(|state| state.check_volume_migration(record, to)).map(|()| vec![to]);
    }
    inventory.remove(&owner);
    retain_volume_targets(cluster, record, &mut inventory)?;
    // Prefer nodes that also fit the group's unplaced machines, but do not require it.
    let total = with_unplaced_resources(cluster, record, &spec);
    if let Some(found) = total.and_then(|total| smartnode_scheduler::rank_nodes(record.id, &total, &inventory).ok()) {
        return Ok(found);
    }
    let found = smartnode_scheduler::rank_nodes(record.id, &spec, &inventory);
    found.map_err(|reason| refuse(reason.for_group(machines.as_deref()).to_string()))
}

/// Keeps only the nodes that a machine's volumes can move to. Fails if there are none.
fn retain_volume_targets(cluster: &Cluster, record: &MachineRecord, inventory: &mut Inventory) -> Result<(), Refusal> {
    if record.spec.options.volumes.is_empty() {
        return Ok(());
    }
    let mut refused = None;
    cluster.ledger().read(|state| {
        inventory.retain(|node, _| match state.check_volume_migration(record, *node) {
            Ok(()) => true,
            Err(refusal) => {
                refused = Some(refusal);
                false
            }
        });
    });
    refused.filter(|_| inventory.is_empty()).map_or(Ok(()), Err)
}

/// Adds the resources of the group's unplaced machines to `spec`. `None` if there are none.
fn with_unplaced_resources(cluster: &Cluster, record: &MachineRecord, spec: &MachineSpec) -> Option<MachineSpec> {
    let waiting: Vec<Resources> = cluster.ledger().read(|state| {
        let is_pending = |other: &&MachineRecord| other.placement.is_none() && other.desired == Desired::Running;
        state.group_members(record).into_iter().filter(is_pending).map(|other| other.spec.resources).collect()
    });
    let mut total = spec.clone();
    for extra in &waiting {
        let resources = &mut total.resources;
        resources.cpu_millis = resources.cpu_millis.saturating_add(extra.cpu_millis);
        resources.memory_bytes = resources.memory_bytes.saturating_add(extra.memory_bytes);
    }
    (!waiting.is_empty()).then_some(total)
}

/// Chooses a destination for a machine on `node`. A worker queries a voter, since it has no records of other nodes.
///
/// # Errors
/// As [`choose`]; `not-found` if the machine has left `node`.
pub(crate) async fn find_destination(
    migrator: &Migrator,
    record: &MachineRecord,
    node: NodeId,
) -> Result<NodeId, Refusal> {
    if migrator.cluster.role() == Role::Worker {
        let request = wire::encode(&FindNodeRequestV1 { machine: record.id });
        return Ok(migrator.cluster.call_voters::<FindNodeResponseV1>(FIND_NODE_RPC, request).await?.node);
    }
    find_destination_local(migrator, record.id, node).await
}

/// For this long after a start, healthy peers may still look unreachable.
const DISCOVERY_TIME: Duration = Duration::from_secs(3);

/// Gives a daemon that has just started time to learn the address of `node`, which may have joined while it was down.
pub(crate) async fn wait_until_discovered(migrator: &Migrator, node: NodeId) {
    while migrator.started.elapsed() < DISCOVERY_TIME && migrator.cluster.transport().address_of(node).is_none() {
        tokio::time::sleep(DISCOVERY_TIME / 10).await;
    }
}

async fn find_destination_local(migrator: &Migrator, machine: MachineId, node: NodeId) -> Result<NodeId, Refusal> {
    let cluster = &migrator.cluster;
    let record = cluster.ledger().read(|state| state.machines.get(&machine).cloned());
    let owned = record.filter(|record| record.placement.is_some_and(|placement| placement.node == node));
    let record = owned
        .ok_or_else(|| Refusal::new(Code::NotFound, "the machine is not assigned to the source node of the move"))?;
    let ranked = loop {
        match ranked_candidates(cluster, &record, node, None, &PlannedUsage::default()) {
            Err(_) if migrator.started.elapsed() < DISCOVERY_TIME => tokio::time::sleep(DISCOVERY_TIME / 10).await,
            ranked => break ranked?,
        }
    };
    let volumes = group_volumes(cluster, &record);
    if !volumes.iter().any(|volume| volume.primary.is_some_and(|primary| primary.lost)) {
        return Ok(ranked[0]);
    }
    migrator.volumes.best_copy_holder(&record, ranked).await
}

/// Serves [`FIND_NODE_RPC`] and [`ESTIMATE_MOVE`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Migrator>) {
    router.on_with(FIND_NODE_RPC, starting, serve_find_node);
    router.on_with(ESTIMATE_MOVE, starting, serve_estimate);
}

async fn serve_find_node(starting: Starting<Migrator>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let migrator = require_started(&starting)?;
    let request: FindNodeRequestV1 = decode_message(&body)?;
    let node = find_destination_local(&migrator, request.machine, peer.id).await?;
    Ok(wire::encode(&FindNodeResponseV1 { node }))
}

async fn serve_estimate(starting: Starting<Migrator>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let migrator = require_started(&starting)?;
    Ok(wire::encode(&estimate_local(&migrator, decode_message(&body)?).await?))
}

/// Tests the connection to the other node with an empty request, and measures the machine's disk.
async fn estimate_local(migrator: &Migrator, request: EstimateRequestV1) -> Result<EstimateResponseV1, Refusal> {
    let cluster = &migrator.cluster;
    let ping = wire::encode(&StatusRequestV1 { machines: Vec::new() });
    if let Err(error) = cluster.call(request.to, STATUS_RPC, ping, CALL_TIMEOUT).await {
        let message = format!("{} cannot reach {}: {error}", cluster.name(), cluster.node_name(request.to));
        return Err(Refusal::new(Code::Unreachable, message).hint("smartnode node list"));
    }
    let rtt = cluster.transport().round_trips().get(&request.to).copied().unwrap_or_default();
    let (machines, used) = cluster.ledger().read(|state| {
        let group = state.machines.get(&request.machine).map(|record| state.migration_group(record));
        let volumes = group.iter().flat_map(|group| group.volumes()).cloned().collect::<Vec<VolumeRecord>>();
        (group.map_or_else(|| vec![request.machine], |group| group.ids()), volumes)
    });
    let layers = machines.iter().map(|machine| migrator.runtime.layer_bytes(*machine));
    let measured = tokio::time::timeout(MEASURE_TIMEOUT, try_join_all(layers)).await;
    let layers = measured.ok().and_then(Result::ok);
    let volumes = volume_bytes_to_send(migrator, &used, request.to).await;
    let disk_bytes = layers.map(|layers| layers.into_iter().fold(volumes, u64::saturating_add));
    Ok(EstimateResponseV1 { disk_bytes, rtt_us: rtt.as_micros() as u64 })
}

/// Total size of the volumes that the destination has no copy of.
async fn volume_bytes_to_send(migrator: &Migrator, used: &[VolumeRecord], to: NodeId) -> u64 {
    let has_copy = |volume: &VolumeRecord| volume.copies.iter().any(|copy| copy.node == to);
    let missing: BTreeSet<VolumeId> = used.iter().filter(|volume| !has_copy(volume)).map(|volume| volume.id).collect();
    if missing.is_empty() {
        return 0;
    }
    let stored = migrator.agent.volume_store().list_local().await.unwrap_or_default();
    stored.iter().filter(|(volume, _)| missing.contains(volume)).map(|(_, stored)| stored.bytes).sum()
}

/// Estimates a move and lists all its checks. The requested machine comes first, followed by those that move with it.
///
/// # Errors
/// Fails if the owner is unreachable or cannot reach the destination.
pub(crate) async fn dry_run(
    migrator: &Migrator,
    record: &MachineRecord,
    (owner, to): (NodeId, NodeId),
    cold: bool,
) -> Result<Vec<MachineMove>, Refusal> {
    let (cluster, request) = (&migrator.cluster, EstimateRequestV1 { machine: record.id, to });
    let EstimateResponseV1 { disk_bytes, rtt_us: path_us } = if owner == cluster.me() {
        estimate_local(migrator, request).await?
    } else {
        decode_message(&cluster.call(owner, ESTIMATE_MOVE, wire::encode(&request), CALL_TIMEOUT * 2).await?)?
    };
    let (rtt, past) = (Duration::from_micros(path_us), &record.spec.options.history.moves);
    let image_bytes = image_bytes(cluster, record.image);
    let candidate = smartnode_scheduler::inventory(cluster, record).remove(&to);
    let (spec, companions) = cluster.ledger().read(|state| {
        let group = state.migration_group(record);
        (group.spec(), group.machines()[1..].iter().map(|other| (*other).clone()).collect::<Vec<_>>())
    });
    let mut checks: Vec<MoveCheck> =
        candidate.iter().flat_map(|node| preflight_checks(&spec, node, image_bytes)).map(to_api).collect();
    let is_vm = record.spec.options.is_vm();
    let (check, is_live) = is_vm.then(|| live_check(cluster, record, (owner, to), companions.is_empty(), cold)).unzip();
    checks.extend(check.into_iter().chain(lan_note(cluster, record)).map(to_api));
    let (from, to) = (cluster.node_name(owner), cluster.node_name(to));
    let forecast = Forecast::initial(rtt, past);
    checks.push(to_api(PreflightCheck {
        name: "path",
        passed: true,
        message: format!("round trip from {from} to {to} is {:.1} ms", rtt.as_secs_f64() * 1e3),
    }));
    if !record.spec.options.volumes.is_empty() {
        let names: Vec<&str> = companions.iter().map(|other| other.name.as_str()).collect();
        let message = match names.is_empty() {
            true => "volumes move with the machine; no other machine uses them".to_owned(),
            false => format!("volumes move too, along with the machines that share them: {}", names.join(", ")),
        };
        checks.push(to_api(PreflightCheck { name: "volumes", passed: true, message }));
    }
    let missing = image_bytes.filter(|_| candidate.is_some_and(|node| !node.has_image));
    let others = companions
        .iter()
        .map(|other| MachineMove { to: Some(to.as_str().into()), ..describe_move(other, from.clone()) });
    let others: Vec<MachineMove> = others.collect();
    let first = MachineMove {
        to: Some(to.into()),
        transfer_bytes: disk_bytes.map(|disk| disk.saturating_add(missing.unwrap_or(0))),
        // A guest's boot time is unknown.
        predicted_outage_ms: is_live.unwrap_or(true).then(|| forecast.total_ms()),
        checks,
        ..describe_move(record, from)
    };
    Ok(std::iter::once(first).chain(others).collect())
}

/// A destination opens a network only for a real move, so a dry run cannot test its LAN interface.
fn lan_note(cluster: &Cluster, record: &MachineRecord) -> Option<PreflightCheck> {
    let has_lan = cluster.ledger().read(|state| {
        record.interfaces.iter().filter_map(|it| state.networks.get(&it.vni)).any(|it| state.lan_of(it).is_some())
    });
    let message = "not checked: the move tests the destination's LAN interface before it stops the machine".to_owned();
    (has_lan && record.desired == Desired::Running).then_some(PreflightCheck { name: "lan", passed: true, message })
}

/// Reports whether a VM would migrate live. The check always passes, since it can move either way.
fn live_check(
    cluster: &Cluster,
    record: &MachineRecord,
    (from, to): (NodeId, NodeId),
    is_alone: bool,
    cold: bool,
) -> (PreflightCheck, bool) {
    let supplements = cluster.gossip().supplements();
    let obstacle = match [from, to].map(|node| supplements.host(node).and_then(|host| host.hypervisor.as_ref())) {
        _ if record.desired != Desired::Running => Some("the machine is not running".to_owned()),
        _ if !is_alone => Some("volumes are shared with other machines".to_owned()),
        [Some(from), Some(to)] => live::incompatibility(&record.spec.options, from, to),
        _ => Some("a node has not reported its QEMU version".to_owned()),
    };
    let is_live = obstacle.is_none() && !cold;
    let message = match obstacle {
        None if cold => "a cold move was requested, so the guest will reboot, which increases downtime".to_owned(),
        None => {
            format!("live migration with {} of memory", fabric::human::bytes(record.spec.guest_memory_bytes()))
        }
        Some(obstacle) => {
            format!("live migration is not possible, so the guest must reboot, which increases downtime: {obstacle}")
        }
    };
    (PreflightCheck { name: "live", passed: true, message }, is_live)
}

/// An image's size. `None` if no tenant has it registered under a name.
fn image_bytes(cluster: &Cluster, digest: Digest) -> Option<u64> {
    let find_size = |state: &raft_store::state::State| {
        let image = state.images.values().find(|image| image.digest == digest);
        image.map(|image| image.size_bytes)
    };
    cluster.ledger().read(find_size)
}

fn to_api(PreflightCheck { name, passed, message }: PreflightCheck) -> MoveCheck {
    MoveCheck { name: name.to_owned(), passed, reason: message }
}

/// A [`MachineMove`] with only the machine and source node filled in.
pub(crate) fn describe_move(record: &MachineRecord, from: String) -> MachineMove {
    MachineMove {
        tenant: record.tenant.to_string(),
        machine: record.name.to_string(),
        from: from.into(),
        ..MachineMove::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smartnode_cluster::fixtures;
    use smartnode_scheduler::fixtures::candidate;

    #[test]
    fn planned_moves_reduce_free_capacity() {
        let (node, record) = (candidate(1), fixtures::machine(1, None));
        let mut inventory = Inventory::from([(node.id, node.clone())]);
        let mut planned = PlannedUsage::default();
        (0..2).for_each(|_| planned.add(node.id, &record));
        planned.add(NodeId([9; 32]), &record);
        planned.apply(&mut inventory);
        let needs = &record.spec.resources;
        let free = inventory[&node.id].free;
        assert_eq!(free.memory_bytes, node.free.memory_bytes - 2 * needs.memory_bytes);
        assert_eq!(free.cpu_millis, node.free.cpu_millis - 2 * needs.cpu_millis);
    }
}
