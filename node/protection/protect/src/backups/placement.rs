//! Checks that the nodes have capacity for a restored unit, and chooses a node for each group of its volumes.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{self, MachineRecord, Name, VolumeMount, VolumeRecord};
use fabric::{Code, Digest, MachineId, NodeId, human};
use raft_store::state::State;
use smartnode_api_types::backend::{Caller, Result, Rights};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{CreateMachine, Desired, MachineSpec, parse_name};
use smartnode_cluster::reports_disk_full;
use smartnode_scheduler::rank_nodes;

use super::definition::Definition;
use super::disk::{DiskNeeds, FreeSpace, Shortage};
use crate::handle::Protect;

/// The node of each group of volumes.
pub(super) type GroupNodes = BTreeMap<u32, NodeId>;

/// Machines that must share a node, as one spec with their total resources.
struct Bundle {
    name: String,
    spec: MachineSpec,
    group: Option<u32>,
}

/// The bundles of the workloads that `is_new` selects. Each group of volumes has one, and those come first.
fn bundles(definition: &Definition, is_new: impl Fn(&str) -> bool) -> Vec<Bundle> {
    let services =
        definition.services.iter().filter(|it| !it.is_stopped && !it.spec.every_node && it.spec.job.is_none());
    let services = services.map(|it| (&it.name, &it.spec.machine, it.spec.replicas));
    let machines = definition.machines.iter().filter(|it| !it.is_stopped).map(|it| (&it.name, &it.spec, 1));
    let groups: BTreeMap<&str, u32> =
        definition.volumes.iter().map(|it| (it.settings.name.as_str(), it.group)).collect();
    let (mut grouped, mut single) = (BTreeMap::<u32, Bundle>::new(), Vec::new());
    for (name, spec, replicas) in services.chain(machines).filter(|(name, ..)| is_new(name)) {
        for number in 1..=replicas {
            let mounts = spec.volumes.iter().filter_map(|text| VolumeMount::parse(text)).filter(|it| !it.read_only);
            let mut sources = mounts.map(|mount| mount.source.replace('#', &number.to_string()));
            let group = sources.find_map(|source| groups.get(source.as_str()).copied());
            let bundle = Bundle { name: name.clone(), spec: spec.clone(), group };
            match group.map(|group| (group, grouped.get_mut(&group))) {
                None => single.push(bundle),
                Some((group, None)) => _ = grouped.insert(group, bundle),
                Some((_, Some(Bundle { spec: total, .. }))) => {
                    total.cpu_millis = total.cpu_millis.saturating_add(spec.cpu_millis);
                    total.memory_bytes = total.memory_bytes.saturating_add(spec.memory_bytes);
                    total.constraints.extend(spec.constraints.iter().cloned());
                    total.node = total.node.take().or_else(|| spec.node.clone());
                }
            }
        }
    }
    for volume in &definition.volumes {
        grouped.entry(volume.group).or_insert_with(|| {
            let spec = MachineSpec { cpu_millis: 0, memory_bytes: 0, ..MachineSpec::with_image("none") };
            let spec = MachineSpec { constraints: volume.settings.constraints.clone(), ..spec };
            Bundle { name: volume.settings.name.clone(), spec, group: Some(volume.group) }
        });
    }
    single.sort_by_key(|bundle| std::cmp::Reverse(bundle.spec.memory_bytes));
    grouped.into_values().chain(single).collect()
}

pub(super) fn pinned_node(state: &State, spec: &MachineSpec) -> Option<NodeId> {
    Some(state.node_by_name(&spec.node.as_ref()?.as_str().parse().ok()?)?.id)
}

/// The node on which an existing volume must receive new content, if any.
pub(super) fn required_node(state: &State, volume: &VolumeRecord) -> Option<NodeId> {
    let primary = volume.primary.filter(|_| !state.is_lost(volume)).map(|primary| primary.node);
    primary.or_else(|| Some(state.pinning_machine(volume)?.placement?.node))
}

/// The fields of a bundle that the scheduler reads.
fn scheduled_spec(bundle: &MachineSpec, pinned: Option<NodeId>) -> Result<model::MachineSpec> {
    let spec = MachineSpec::with_image("none");
    let mut spec = CreateMachine { name: "none".into(), spec, desired: Desired::Running }.into_model(pinned)?.spec;
    (spec.resources.cpu_millis, spec.resources.memory_bytes) = (bundle.cpu_millis, bundle.memory_bytes);
    (spec.options.constraints, spec.options.preferences) = (bundle.constraints.clone(), bundle.preferences.clone());
    spec.options.kind = bundle.kind.into();
    Ok(spec)
}

impl Protect {
    fn free_space(&self) -> FreeSpace {
        let states = self.cluster.gossip().states();
        let known = states.iter().filter(|(_, state)| state.free.disk_bytes > 0 || reports_disk_full(state));
        FreeSpace(known.map(|(node, state)| (*node, state.free.disk_bytes)).collect())
    }

    /// A tenant does not learn a node's name or space.
    fn disk_failure(&self, caller: &Caller, subject: &str, shortage: Shortage) -> Failure {
        let mut message =
            format!("not enough disk space for {subject}: {} needed", human::bytes(shortage.needed_bytes));
        if caller.rights == Rights::Operator {
            let (free, node) = (human::bytes(shortage.free_bytes), self.cluster.node_name(shortage.node));
            message += &format!(", {free} available on node {node}");
        }
        Failure::new(Code::Capacity, message).hint("free up disk space or add a node, then repeat the command")
    }

    /// Fails if the workloads or their data do not fit. Unless this `is_clone`, existing workloads and volumes keep their nodes.
    pub(super) fn place_unit(
        &self,
        caller: &Caller,
        definition: &Definition,
        needs: &DiskNeeds,
        is_clone: bool,
    ) -> Result<GroupNodes> {
        let (state, tenant) = (self.read(State::clone), &definition.unit.tenant);
        let mut nodes = GroupNodes::new();
        for volume in definition.volumes.iter().filter(|_| !is_clone) {
            let existing = state.volume_by_name(tenant, &parse_name("volume", &volume.settings.name)?);
            nodes.extend(existing.and_then(|it| required_node(&state, it)).map(|node| (volume.group, node)));
        }
        let exists =
            |name: Name| state.service(tenant, &name).is_some() || state.machine_by_name(tenant, &name).is_some();
        let lacks_space = |name: &str, it| self.disk_failure(caller, &format!("{name} of {}", definition.unit), it);
        let (mut space, mut unpacked) = (self.free_space(), BTreeSet::<(NodeId, &str)>::new());
        // This node stores the chunks of the images, and each machine's node unpacks them.
        let chunk_bytes = needs.images.values().fold(0, |total: u64, bytes| total.saturating_add(*bytes));
        space.reserve(&[(self.cluster.me(), chunk_bytes)]).map_err(|it| lacks_space("the images", it))?;
        let mut taken: BTreeMap<NodeId, (u32, u64)> = BTreeMap::new();
        for Bundle { name, spec, group } in bundles(definition, |name| is_clone || !name.parse().is_ok_and(exists)) {
            let required = group.and_then(|group| nodes.get(&group).copied());
            let data_bytes = group.and_then(|group| needs.groups.get(&group).copied()).unwrap_or(0);
            let image = needs.images.get_key_value(&spec.image);
            if let Some(node) = required.filter(|_| spec.memory_bytes == 0) {
                space.reserve(&[(node, data_bytes)]).map_err(|it| lacks_space(&name, it))?;
                continue;
            }
            let spec = scheduled_spec(&spec, required.or(pinned_node(&state, &spec).filter(|_| !is_clone)))?;
            let key = (MachineId::default(), tenant.clone(), parse_name("name", &name)?);
            let machine = MachineRecord::new(key, spec, Digest::default(), 0);
            let mut inventory = self.parts.scheduler.inventory(&machine);
            for (id, (cpu_millis, memory_bytes)) in &taken {
                let Some(node) = inventory.get_mut(id) else { continue };
                node.free.cpu_millis = node.free.cpu_millis.saturating_sub(*cpu_millis);
                node.free.memory_bytes = node.free.memory_bytes.saturating_sub(*memory_bytes);
            }
            let ranked = rank_nodes(machine.id, &machine.spec, &inventory).map_err(|error| {
                let cause = if caller.rights == Rights::Operator { format!(": {error}") } else { String::new() };
                Failure::new(Code::Capacity, format!("no node can take {name} of {}{cause}", definition.unit))
                    .hint("free some capacity or add a node, then repeat the command")
            })?;
            let with_bytes = |node: NodeId| {
                let image = image.filter(|(name, _)| !unpacked.contains(&(node, name.as_str())));
                (node, data_bytes.saturating_add(image.map_or(0, |(_, bytes)| *bytes)))
            };
            let candidates: Vec<(NodeId, u64)> = ranked.into_iter().map(with_bytes).collect();
            let node = space.reserve(&candidates).map_err(|it| lacks_space(&name, it))?;
            unpacked.extend(image.map(|(name, _)| (node, name.as_str())));
            let (cpu_millis, memory_bytes) = taken.entry(node).or_default();
            *cpu_millis += machine.spec.resources.cpu_millis;
            *memory_bytes += machine.spec.resources.memory_bytes;
            nodes.extend(group.map(|group| (group, node)));
        }
        Ok(nodes)
    }
}

#[cfg(test)]
mod tests {
    use raft_store::policies::units::UnitKind;
    use serde_json::json;

    use super::super::definition::fixtures;
    use super::*;

    #[test]
    fn machines_that_write_to_one_group_need_one_node() {
        let service = |name: &str, replicas: u32, memory_bytes: u64, volumes: &[&str]| {
            let machine = json!({ "image": "a", "memory_bytes": memory_bytes, "volumes": volumes });
            fixtures::service(name, json!({ "machine": machine, "replicas": replicas }))
        };
        let mut shop = fixtures::unit(UnitKind::Project, "shop");
        shop.services = vec![
            service("web", 2, 1, &["html:/a:ro"]),
            service("db", 1, 10, &["data:/a"]),
            service("dump", 1, 20, &["wal:/a"]),
            service("cache", 2, 100, &["cache-#:/a"]),
        ];
        let volumes = [("data", 0), ("wal", 0), ("cache-1", 1), ("cache-2", 2), ("html", 3)];
        shop.volumes = volumes.map(|(name, group)| fixtures::volume(name, group)).into();
        let needs = |is_new: fn(&str) -> bool| -> Vec<(Option<u32>, u64)> {
            bundles(&shop, is_new).iter().map(|it| (it.group, it.spec.memory_bytes)).collect()
        };
        assert_eq!(
            needs(|_| true),
            [(Some(0), 30), (Some(1), 100), (Some(2), 100), (Some(3), 0), (None, 1), (None, 1)]
        );
        assert_eq!(needs(|name| name == "db"), [(Some(0), 10), (Some(1), 0), (Some(2), 0), (Some(3), 0)]);
    }
}
