//! Chooses the destination of a move, and predicts what the move takes, before anything moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::ids::{Digest, MachineId, NodeId, VolumeId};
use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Capacity, Desired, MachineRecord, MachineSpec, Resources, Role, VolumeRecord};
use fabric::rpc::{Kind, Peer, Refusal, Router};
use fabric::{records, wire};
use futures_util::future::try_join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api::types::{MachineMove, MoveCheck};
use smartnode_member::asks::{self, ROOM, RoomAnswerV1, RoomAskV1, STATUS, StatusAskV1};
use smartnode_member::cluster::Cluster;
use smartnode_member::schedule::preflight::{self, Check};
use smartnode_member::schedule::{self, Inventory};

use super::outage::Forecast;
use crate::context::{Context, Starting, started};
use crate::volumes::{self, near};

/// Ask the owner of a machine what moving it to another node takes.
pub const SURVEY: Kind = 346;
/// How long measuring a disk for a prediction may take.
const MEASURING: Duration = Duration::from_secs(3);

/// [`SURVEY`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct SurveyAskV1 {
    /// The machine.
    pub machine: MachineId,
    /// The other node.
    pub to: NodeId,
}

/// The answer to [`SURVEY`]: the owner reaches that node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct SurveyAnswerV1 {
    /// Bytes that the machine has written to its disk and its volumes; none if measuring them takes too long.
    pub disk_bytes: Option<u64>,
    /// Round-trip time, microseconds.
    pub path_us: u64,
}

records!(SurveyAskV1 = (342, 1), SurveyAnswerV1 = (343, 1));

/// Resources guaranteed on each node to machines that are about to move there: the ledger does not count them yet.
#[derive(Debug, Default)]
pub struct Taken(BTreeMap<NodeId, Capacity>);

impl Taken {
    /// Counts a machine that will move to this node.
    pub fn add(&mut self, node: NodeId, record: &MachineRecord) {
        let (taken, more) = (self.0.entry(node).or_default(), &record.spec.resources);
        taken.cpu_millis = taken.cpu_millis.saturating_add(more.cpu_millis);
        taken.memory_bytes = taken.memory_bytes.saturating_add(more.memory_bytes);
    }

    fn apply(&self, inventory: &mut Inventory) {
        for (node, taken) in &self.0 {
            if let Some(node) = inventory.get_mut(node) {
                node.free.cpu_millis = node.free.cpu_millis.saturating_sub(taken.cpu_millis);
                node.free.memory_bytes = node.free.memory_bytes.saturating_sub(taken.memory_bytes);
            }
        }
    }
}

/// Chooses a machine's destination: the node named, or the best one other than its owner. It needs room for all machines
/// that move together.
///
/// # Errors
/// When there is none, with everything that stands in the way.
pub fn choose(
    cluster: &Cluster,
    record: &MachineRecord,
    owner: NodeId,
    to: Option<NodeId>,
    taken: &Taken,
) -> Result<NodeId, Refusal> {
    candidates(cluster, record, owner, to, taken).map(|candidates| candidates[0])
}

/// As [`choose`], with the next best nodes behind the first.
fn candidates(
    cluster: &Cluster,
    record: &MachineRecord,
    owner: NodeId,
    to: Option<NodeId>,
    taken: &Taken,
) -> Result<Vec<NodeId>, Refusal> {
    if to == Some(owner) {
        let node = cluster.node_name(owner);
        return Err(Refusal::new("conflict", format!("machine {} is on {node} already", record.name)));
    }
    let (spec, machines, pinned) = cluster.ledger.read(|state| {
        let company = state.moved_with(record);
        let pinned = company.machines().iter().find(|machine| machine.spec.pinned == Some(owner));
        (company.spec(), company.words(), pinned.map(|machine| machine.name.clone()))
    });
    if let Some(machine) = pinned {
        let node = cluster.node_name(owner);
        let words = format!("machine {machine} is pinned to {node} and runs nowhere else");
        let hint = format!(
            "to reboot {node} or to work on it, leave the machine there: smartnode stop --absence 10m, on {node}"
        );
        return Err(Refusal::new("conflict", words).hint(hint));
    }
    let mut inventory = cluster.inventory(record);
    taken.apply(&mut inventory);
    let refuse = |why: String| Refusal::new("no-node", why).hint("smartnode node list");
    if let Some(to) = to {
        let name = cluster.node_name(to);
        let checks = inventory.get(&to).map(|node| preflight::checks(&spec, node, None));
        let why =
            checks.map_or_else(|| Some("it is not in the cluster".into()), |checks| preflight::obstacles(&checks));
        if let Some(why) = why {
            return Err(refuse(format!("{name} cannot take {}: {why}", record.name)));
        }
        return cluster.ledger.read(|state| state.check_travel(record, to)).map(|()| vec![to]);
    }
    inventory.remove(&owner);
    near::within_reach(cluster, record, &mut inventory)?;
    // Machines that wait for room beside these are considered, too, but do not keep the others from moving.
    let whole = with_waiting(cluster, record, &spec);
    if let Some(found) = whole.and_then(|whole| schedule::plan(record.id, &whole, &inventory).ok()) {
        return Ok(found);
    }
    let found = schedule::plan(record.id, &spec, &inventory);
    found.map_err(|reason| refuse(reason.for_all(machines.as_deref()).to_string()))
}

/// The needs of the machines that move together, with those that share their volumes and wait for a node; none when no
/// machine does.
fn with_waiting(cluster: &Cluster, record: &MachineRecord, spec: &MachineSpec) -> Option<MachineSpec> {
    let waiting: Vec<Resources> = cluster.ledger.read(|state| {
        let waits = |other: &&MachineRecord| other.placement.is_none() && other.desired == Desired::Running;
        state.group(record).into_iter().filter(waits).map(|other| other.spec.resources).collect()
    });
    let mut whole = spec.clone();
    for more in &waiting {
        let resources = &mut whole.resources;
        resources.cpu_millis = resources.cpu_millis.saturating_add(more.cpu_millis);
        resources.memory_bytes = resources.memory_bytes.saturating_add(more.memory_bytes);
    }
    (!waiting.is_empty()).then_some(whole)
}

/// Chooses where a machine of `node` could move. A worker asks a voter, since it does not know the other nodes.
///
/// # Errors
/// As [`choose`]; `not-found` when the machine has left `node`.
pub async fn room(context: &Context, record: &MachineRecord, node: NodeId) -> Result<NodeId, Refusal> {
    if context.cluster.role == Role::Worker {
        let question = wire::encode(&RoomAskV1 { machine: record.id });
        return Ok(context.cluster.ask_voters::<RoomAnswerV1>(ROOM, question).await?.node);
    }
    room_here(context, record.id, node).await
}

async fn room_here(context: &Context, machine: MachineId, node: NodeId) -> Result<NodeId, Refusal> {
    let cluster = &context.cluster;
    let record = cluster.ledger.read(|state| state.machines.get(&machine).cloned());
    let owned = record.filter(|record| record.placement.is_some_and(|placement| placement.node == node));
    let record = owned.ok_or_else(|| Refusal::new("not-found", "the node does not own this machine"))?;
    let found = candidates(cluster, &record, node, None, &Taken::default())?;
    let volumes = volumes::used_together(cluster, &record);
    if !volumes.iter().any(|volume| volume.home.is_some_and(|home| home.lost)) {
        return Ok(found[0]);
    }
    Ok(near::newest_first(cluster, &context.hosting, &record, found).await[0])
}

/// Serves [`ROOM`] and [`SURVEY`].
pub fn register(router: &mut Router, starting: &Starting) {
    let here = starting.clone();
    router.on(ROOM, move |peer, body| serve_room(here.clone(), peer, body));
    let here = starting.clone();
    router.on(SURVEY, move |peer, body| serve_survey(here.clone(), peer, body));
}

async fn serve_room(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let context = started(&starting)?;
    let ask: RoomAskV1 = asks::read(&body)?;
    let node = room_here(&context, ask.machine, peer.id).await?;
    Ok(wire::encode(&RoomAnswerV1 { node }))
}

async fn serve_survey(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    asks::operator(peer)?;
    let context = started(&starting)?;
    Ok(wire::encode(&survey_here(&context, asks::read(&body)?).await?))
}

/// Tests the connection to the other node with an empty request, and measures the machine's disk.
async fn survey_here(context: &Context, ask: SurveyAskV1) -> Result<SurveyAnswerV1, Refusal> {
    let cluster = &context.cluster;
    let nothing = wire::encode(&StatusAskV1 { machines: Vec::new() });
    if let Err(error) = cluster.call(ask.to, STATUS, nothing, CALL_TIMEOUT).await {
        let words = format!("{} does not reach {}: {error}", cluster.name, cluster.node_name(ask.to));
        return Err(Refusal::new("unreachable", words).hint("smartnode node list"));
    }
    let path = cluster.transport.round_trips().get(&ask.to).copied().unwrap_or_default();
    let (machines, used) = cluster.ledger.read(|state| {
        let company = state.machines.get(&ask.machine).map(|record| state.moved_with(record));
        let volumes = company.iter().flat_map(|company| company.volumes()).cloned().collect::<Vec<VolumeRecord>>();
        (company.map_or_else(|| vec![ask.machine], |company| company.ids()), volumes)
    });
    let layers = machines.iter().map(|machine| context.hosting.runtime.layer_bytes(*machine));
    let measured = tokio::time::timeout(MEASURING, try_join_all(layers)).await;
    let layers = measured.ok().and_then(Result::ok);
    let volumes = volume_bytes(context, &used, ask.to).await;
    let disk_bytes = layers.map(|layers| layers.into_iter().fold(volumes, u64::saturating_add));
    Ok(SurveyAnswerV1 { disk_bytes, path_us: path.as_micros() as u64 })
}

/// Bytes of volumes, without those of which the other node has a copy: little of these has to be sent.
async fn volume_bytes(context: &Context, used: &[VolumeRecord], to: NodeId) -> u64 {
    let is_there = |volume: &VolumeRecord| volume.copies.iter().any(|copy| copy.node == to);
    let lacking: BTreeSet<VolumeId> = used.iter().filter(|volume| !is_there(volume)).map(|volume| volume.id).collect();
    if lacking.is_empty() {
        return 0;
    }
    let held = context.hosting.volumes.held().await.unwrap_or_default();
    held.iter().filter(|(volume, _)| lacking.contains(volume)).map(|(_, held)| held.bytes).sum()
}

/// Predicts what a move would take, and lists everything that was checked for it. The machines that move along come after
/// the one that was asked for.
///
/// # Errors
/// When its owner cannot be asked, or does not reach the destination.
pub async fn rehearse(
    context: &Context,
    record: &MachineRecord,
    (owner, to): (NodeId, NodeId),
) -> Result<Vec<MachineMove>, Refusal> {
    let (cluster, ask) = (&context.cluster, SurveyAskV1 { machine: record.id, to });
    let SurveyAnswerV1 { disk_bytes, path_us } = if owner == cluster.me {
        survey_here(context, ask).await?
    } else {
        asks::read(&cluster.call(owner, SURVEY, wire::encode(&ask), CALL_TIMEOUT * 2).await?)?
    };
    let (path, past) = (Duration::from_micros(path_us), &record.spec.options.history.moves);
    let image_bytes = image_bytes(cluster, record.image);
    let candidate = cluster.inventory(record).remove(&to);
    let (spec, along) = cluster.ledger.read(|state| {
        let company = state.moved_with(record);
        (company.spec(), company.machines()[1..].iter().map(|other| (*other).clone()).collect::<Vec<_>>())
    });
    let mut checks: Vec<MoveCheck> =
        candidate.iter().flat_map(|node| preflight::checks(&spec, node, image_bytes)).map(told).collect();
    checks.extend(record.spec.options.is_vm().then(|| told(live(cluster, record, (owner, to), along.is_empty()))));
    let (from, to) = (cluster.node_name(owner), cluster.node_name(to));
    let forecast = Forecast::beforehand(path, past);
    checks.push(told(Check {
        name: "path",
        passed: true,
        words: format!("{from} reaches {to} in {:.1} ms", path.as_secs_f64() * 1e3),
    }));
    if !record.spec.options.volumes.is_empty() {
        let names: Vec<&str> = along.iter().map(|other| other.name.as_str()).collect();
        let words = match names.is_empty() {
            true => "its volumes go along: no other machine is using them".to_owned(),
            false => format!("its volumes go along, with the machines that share them: {}", names.join(", ")),
        };
        checks.push(told(Check { name: "volumes", passed: true, words }));
    }
    let missing = image_bytes.filter(|_| candidate.is_some_and(|node| !node.has_image));
    let others = along.iter().map(|other| MachineMove { to: Some(to.clone()), ..of(other, from.clone()) });
    let others: Vec<MachineMove> = others.collect();
    let first = MachineMove {
        to: Some(to),
        transfer_bytes: disk_bytes.map(|disk| disk.saturating_add(missing.unwrap_or(0))),
        predicted_outage_ms: Some(forecast.whole_ms()),
        checks,
        ..of(record, from)
    };
    Ok(std::iter::once(first).chain(others).collect())
}

/// Whether a virtual machine would move while it runs. It moves in any case, so this check passes.
fn live(cluster: &Cluster, record: &MachineRecord, (from, to): (NodeId, NodeId), is_alone: bool) -> Check {
    let supplements = cluster.gossip.supplements();
    let bar = match [from, to].map(|node| supplements.host(node).and_then(|host| host.hypervisor.as_ref())) {
        _ if record.desired != Desired::Running => Some("it does not run".to_owned()),
        _ if !is_alone => Some("other machines share its volumes".to_owned()),
        [Some(from), Some(to)] => super::live::bar(&record.spec.options, from, to),
        _ => Some("a node does not tell of its QEMU".to_owned()),
    };
    let words = match bar {
        None => {
            format!("it moves while it runs, with {} of memory", fabric::human::bytes(record.spec.guest_memory_bytes()))
        }
        Some(bar) => format!("it is shut down and boots there, which adds to its outage: {bar}"),
    };
    Check { name: "live", passed: true, words }
}

/// The size of an image; only known while a tenant has a name for it.
fn image_bytes(cluster: &Cluster, digest: Digest) -> Option<u64> {
    let named = |state: &raft_store::state::State| {
        let image = state.images.values().find(|image| image.digest == digest);
        image.map(|image| image.size_bytes)
    };
    cluster.ledger.read(named)
}

fn told(Check { name, passed, words }: Check) -> MoveCheck {
    MoveCheck { name: name.to_owned(), passed, reason: words }
}

/// The description of a move, with only its machine and its source.
pub fn of(record: &MachineRecord, from: String) -> MachineMove {
    MachineMove { tenant: record.tenant.to_string(), machine: record.name.to_string(), from, ..MachineMove::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smartnode_member::fixtures;

    #[test]
    fn what_is_promised_is_not_free_any_more() {
        let (node, record) = (fixtures::candidate(1), fixtures::machine(1, None));
        let mut inventory = Inventory::from([(node.id, node.clone())]);
        let mut taken = Taken::default();
        (0..2).for_each(|_| taken.add(node.id, &record));
        taken.add(NodeId([9; 32]), &record);
        taken.apply(&mut inventory);
        let needs = &record.spec.resources;
        let free = inventory[&node.id].free;
        assert_eq!(free.memory_bytes, node.free.memory_bytes - 2 * needs.memory_bytes);
        assert_eq!(free.cpu_millis, node.free.cpu_millis - 2 * needs.cpu_millis);
    }
}
