//! Placement groups: machines that share a volume that at least one of them writes to.
//!
//! A file system is mounted on only one node, so a group's machines run on the same node and are rescheduled together,
//! in one log entry. Groups are not stored. They are derived from the machines' mounts, following shared volumes
//! transitively. A machine that shares no volume is a group by itself.
//!
//! Below feature level 4 a volume has at most one writer, and every machine is its own group.

use std::collections::BTreeSet;
use std::fmt;

use fabric::model::{
    Desired, EpochOrigin, GROUP_MACHINES_MAX, MachineRecord, MachineSpec, OnLoss, Resources, Restart, VolumeCopy,
    VolumePrimary, VolumeRecord,
};
use fabric::{Code, MachineId, NodeId, Reason, Refusal, reason};

use super::State;
use super::eligibility::ELIGIBILITY_LEVEL;

/// From this feature level on, several machines can write to one volume.
const GROUPS_LEVEL: u32 = 4;

/// The nodes, other than the primary, that have a good copy: one with the volume's current content, or with the content
/// that the current epoch started from.
pub(super) fn good_copies(volume: &VolumeRecord, primary: VolumePrimary) -> impl Iterator<Item = NodeId> + '_ {
    let is_good = move |copy: &&VolumeCopy| {
        // During a restore, copies still hold the content from before the restore. A failover falls back to that
        // content.
        let is_fallback = matches!(primary.origin, EpochOrigin::Volume(_));
        copy.epoch == primary.epoch
            || (!primary.settled && (is_fallback || primary.origin == EpochOrigin::Epoch(copy.epoch)))
    };
    volume.copies.iter().filter(is_good).map(|copy| copy.node).chain(primary.previous_node)
}

fn writes_volume(machine: &MachineRecord, volume: &VolumeRecord) -> bool {
    machine.spec.options.writes_to(Some(&volume.name))
}

fn owner_node(machine: &MachineRecord) -> Option<NodeId> {
    machine.placement.map(|placement| placement.node)
}

/// Whether a machine runs once and is never restarted elsewhere, as after `run --like`. When its group fails over, it
/// stays behind and does not block the others.
pub(super) fn runs_once(machine: &MachineRecord) -> bool {
    let never = machine.spec.restart == Restart::Never && machine.spec.options.on_loss == OnLoss::Wait;
    never && machine.spec.service().is_none()
}

/// Why a machine has to be on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeConstraint {
    Pinned,
    Owner,
    /// The machine mounts a host directory on that node.
    HostDirectory,
}

impl fmt::Display for NodeConstraint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            NodeConstraint::Pinned => "is pinned to",
            NodeConstraint::Owner => "is on",
            NodeConstraint::HostDirectory => "uses a directory of",
        })
    }
}

/// A volume that must be available on the group's node.
#[derive(Debug, Clone, Copy)]
struct NeededVolume<'a> {
    volume: &'a VolumeRecord,
    /// A scheduled machine outside this group writes to the volume, so it cannot move.
    has_other_writer: bool,
}

impl NeededVolume<'_> {
    /// Whether `node` can provide the volume. If the primary is down or has lost the content, a good copy is enough.
    fn is_available_on(&self, node: NodeId, primary_down: bool) -> bool {
        let Some(primary) = self.volume.primary else { return true };
        let mut copies = good_copies(self.volume, primary);
        if primary.node == node {
            // If the primary has lost the content and no copy exists, keep waiting on the primary: its disk may just be
            // unmounted.
            return !primary.lost || copies.next().is_none();
        }
        let is_new = !primary.settled && primary.origin == EpochOrigin::Empty;
        !self.has_other_writer && (is_new || ((primary_down || primary.lost) && copies.any(|copy| copy == node)))
    }
}

/// Machines that are scheduled together, with all their volumes.
#[derive(Debug, Clone)]
pub struct PlacementGroup<'a> {
    state: &'a State,
    /// Never empty; the first represents the group.
    machines: Vec<&'a MachineRecord>,
    volumes: Vec<NeededVolume<'a>>,
}

impl<'a> PlacementGroup<'a> {
    pub fn machines(&self) -> &[&'a MachineRecord] {
        &self.machines
    }

    pub fn ids(&self) -> Vec<MachineId> {
        self.machines.iter().map(|machine| machine.id).collect()
    }

    /// The volumes that the machines use, without duplicates.
    pub fn volumes(&self) -> impl Iterator<Item = &'a VolumeRecord> + '_ {
        self.volumes.iter().map(|needed| needed.volume)
    }

    /// Why `node` cannot provide all volumes; `None` if it can.
    pub fn missing_volume_reason(&self, node: NodeId, is_down: impl Fn(NodeId) -> bool) -> Option<Reason> {
        // `article` is only used in the message format of version 0.4.
        let article = if self.machines.len() > 1 { "the" } else { "its" };
        let is_lacking = |needed: &&NeededVolume<'_>| {
            let primary_down = needed.volume.primary.is_some_and(|primary| is_down(primary.node));
            !needed.is_available_on(node, primary_down)
        };
        let lacks_volume = || {
            let mut lacking = self.volumes.iter().filter(is_lacking).map(|needed| needed.volume);
            let unprotected = lacking.clone().find(|volume| self.prevents_failover(volume));
            let volume = unprotected.or_else(|| lacking.next())?;
            let location = self.state.volume_wait_reason(volume, volume.primary?, article);
            Some(match unprotected {
                Some(_) if !volume.primary?.lost => reason!(VolumeWithoutCopy, location, volume.name),
                _ => location,
            })
        };
        let folder = self.machines.iter().find_map(|machine| self.state.missing_host_dir(machine, node, article));
        folder.or_else(lacks_volume)
    }

    /// Whether `volume` has no good copy, although another volume of the group has one.
    fn prevents_failover(&self, volume: &VolumeRecord) -> bool {
        let is_copied =
            |volume: &VolumeRecord| volume.primary.is_some_and(|primary| good_copies(volume, primary).next().is_some());
        self.state.settings.feature_level >= ELIGIBILITY_LEVEL && !is_copied(volume) && self.volumes().any(is_copied)
    }

    /// Whether `node` can provide the volume, assuming that the primary is up. A copy qualifies if the primary has lost
    /// the content.
    pub(super) fn can_provide(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        self.volumes.iter().any(|needed| needed.volume.id == volume.id && needed.is_available_on(node, false))
    }

    /// Filters `nodes` to those that can provide all volumes. Primaries are assumed to be down, because the command's
    /// sender has already checked their liveness.
    pub(super) fn nodes_with_volumes(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        nodes.iter().copied().filter(|node| self.missing_volume_reason(*node, |_| true).is_none()).collect()
    }

    /// The wait reason to record when none of the nodes that have the group's volumes can run it.
    pub(super) fn waiting_reason(&self) -> Option<Reason> {
        self.missing_volume_reason(NodeId::default(), |_| true)
    }

    /// The nodes with good copies of all volumes. Volumes without any copy are ignored.
    fn nodes_with_copies(&self) -> BTreeSet<NodeId> {
        let copies = |volume: &VolumeRecord| Some(good_copies(volume, volume.primary?).collect::<BTreeSet<NodeId>>());
        let all = self.volumes().filter_map(copies).filter(|nodes| !nodes.is_empty());
        all.reduce(|all, more| &all & &more).unwrap_or_default()
    }

    /// Total guaranteed (CPU millicores, memory bytes) of the machines selected by `include`.
    pub(super) fn total_resources(&self, include: impl Fn(&MachineRecord) -> bool) -> (u64, u64) {
        let counted = self.machines.iter().filter(|machine| include(machine)).map(|machine| machine.spec.resources);
        counted.fold((0_u64, 0_u64), |(cpu_millis, memory_bytes), needs| {
            (cpu_millis.saturating_add(needs.cpu_millis.into()), memory_bytes.saturating_add(needs.memory_bytes))
        })
    }

    /// A combined spec for scheduling: the first machine's spec, with the group's total resources and any member's
    /// pinned node.
    pub fn spec(&self) -> MachineSpec {
        let first = &self.machines[0].spec;
        let (cpu_millis, memory_bytes) = self.total_resources(|_| true);
        let cpu_millis = u32::try_from(cpu_millis).unwrap_or(u32::MAX);
        let resources = Resources { cpu_millis, memory_bytes, ..first.resources };
        let pinned = first.pinned.or_else(|| self.machines.iter().find_map(|machine| machine.spec.pinned));
        MachineSpec { resources, pinned, ..first.clone() }
    }

    /// Describes the group, such as `3 machines that share the volume uploads`. `None` for a single machine.
    pub fn describe(&self) -> Option<String> {
        let count = self.machines.len();
        let is_shared = |volume: &&VolumeRecord| {
            let uses = |machine: &&&MachineRecord| {
                machine.spec.options.mounts().any(|mount| mount.source == volume.name.as_str())
            };
            self.machines.iter().filter(uses).count() > 1
        };
        let shared = (count > 1).then(|| self.volumes().find(is_shared).map(|volume| &volume.name))?;
        Some(match shared {
            Some(name) => format!("{count} machines that share the volume {name}"),
            None => format!("{count} machines that share volumes"),
        })
    }
}

impl State {
    /// Whether several machines can write to one volume.
    pub fn has_groups(&self) -> bool {
        self.settings.feature_level >= GROUPS_LEVEL
    }

    /// A machine's group, with the machine first. `machine` may differ from its stored record.
    pub fn group_members<'a>(&'a self, machine: &'a MachineRecord) -> Vec<&'a MachineRecord> {
        let mut members = vec![machine];
        if !self.has_groups() || machine.spec.options.volumes.is_empty() {
            return members;
        }
        let (mut seen_machines, mut seen_volumes, mut cursor) = (BTreeSet::from([machine.id]), BTreeSet::new(), 0);
        while let Some(next) = members.get(cursor).copied() {
            for (_, volume) in self.mounts_of(next) {
                // External volumes can be shared across nodes.
                if !seen_volumes.insert(volume.id) || volume.options.outside.is_some() {
                    continue;
                }
                let others = self.users_of(volume).into_iter().filter(|user| user.id != machine.id);
                let others: Vec<&MachineRecord> = others.collect();
                if writes_volume(machine, volume) || others.iter().any(|user| writes_volume(user, volume)) {
                    members.extend(others.into_iter().filter(|user| seen_machines.insert(user.id)));
                }
            }
            cursor += 1;
        }
        members
    }

    /// Builds a group from `machines`. Any other scheduled machine that writes to a volume pins it to its node, unless
    /// that machine is in `leaving`.
    fn placement_group<'a>(
        &'a self,
        machines: Vec<&'a MachineRecord>,
        leaving: &BTreeSet<MachineId>,
    ) -> PlacementGroup<'a> {
        let ids: BTreeSet<MachineId> = machines.iter().map(|machine| machine.id).collect();
        let mut volumes: Vec<NeededVolume<'a>> = Vec::new();
        for (_, volume) in machines.iter().copied().flat_map(|machine| self.mounts_of(machine)) {
            if volumes.iter().any(|needed| needed.volume.id == volume.id) {
                continue;
            }
            let pins_volume = |user: &&MachineRecord| {
                // A machine that is being deleted never starts again, and its volume may already have moved.
                let is_stale =
                    user.desired == Desired::Deleted && owner_node(user) != volume.primary.map(|primary| primary.node);
                let stays = !ids.contains(&user.id) && !leaving.contains(&user.id);
                stays && user.placement.is_some() && !is_stale && self.may_write(user, volume)
            };
            let is_held = self.users_of(volume).iter().any(pins_volume);
            volumes.push(NeededVolume { volume, has_other_writer: is_held });
        }
        PlacementGroup { state: self, machines, volumes }
    }

    /// A group that contains only `machine`, even if it shares volumes.
    pub(super) fn solo_group<'a>(&'a self, machine: &'a MachineRecord) -> PlacementGroup<'a> {
        self.placement_group(vec![machine], &BTreeSet::new())
    }

    /// A group of machines that need the same node, whatever they share. There must be at least one.
    pub(super) fn joint_group<'a>(&'a self, machines: Vec<&'a MachineRecord>) -> PlacementGroup<'a> {
        self.placement_group(machines, &BTreeSet::new())
    }

    /// The machines that migrate together with `machine`: all group members on the same node, running or stopped.
    /// Machines that are being deleted are excluded.
    pub fn migration_group<'a>(&'a self, machine: &'a MachineRecord) -> PlacementGroup<'a> {
        if machine.desired == Desired::Deleted {
            return self.solo_group(machine);
        }
        let mut members = self.group_members(machine);
        let is_colocated =
            |other: &MachineRecord| other.placement.is_some() && owner_node(other) == owner_node(machine);
        members.retain(|other| other.id == machine.id || (is_colocated(other) && other.desired != Desired::Deleted));
        self.placement_group(members, &BTreeSet::new())
    }

    /// The machines to schedule together with `machine`, for a first placement or a takeover from a dead node.
    ///
    /// A group's unscheduled machines are placed together. If part of the group already has a node, each one instead
    /// joins that node separately, as capacity allows.
    ///
    /// A takeover moves all machines that should be running, except run-once machines. If only run-once and stopped
    /// machines are on the dead node, their volumes are released and the group's unscheduled machines are placed
    /// instead.
    pub fn scheduling_group<'a>(&'a self, machine: &'a MachineRecord) -> PlacementGroup<'a> {
        let group = self.group_members(machine);
        let is_unscheduled = |other: &&MachineRecord| other.placement.is_none() && other.desired == Desired::Running;
        let unscheduled = || group.iter().copied().filter(|other| other.id != machine.id).filter(is_unscheduled);
        let Some(node) = owner_node(machine) else {
            let is_scheduled = group.iter().any(|other| other.placement.is_some() && other.desired != Desired::Deleted);
            let others = unscheduled().filter(|_| !is_scheduled);
            return self.placement_group(std::iter::once(machine).chain(others).collect(), &BTreeSet::new());
        };
        let colocated: Vec<&MachineRecord> =
            group.iter().copied().filter(|other| owner_node(other) == Some(node)).collect();
        let leaving: BTreeSet<MachineId> = colocated.iter().map(|other| other.id).collect();
        let running = colocated.into_iter().filter(|other| other.desired == Desired::Running);
        let (once, mut to_place): (Vec<&MachineRecord>, Vec<&MachineRecord>) =
            running.partition(|other| runs_once(other));
        if to_place.is_empty() {
            to_place.extend(unscheduled());
        }
        if to_place.is_empty() {
            to_place = once;
        }
        if to_place.is_empty() {
            to_place.push(machine);
        }
        self.placement_group(to_place, &leaving)
    }

    /// Finds another group member that is scheduled and writes to a volume. `machine` must be placed on that member's
    /// node.
    pub fn group_anchor<'a>(&'a self, machine: &'a MachineRecord) -> Option<&'a MachineRecord> {
        let is_scheduled_writer = |other: &&MachineRecord| {
            other.placement.is_some() && other.desired != Desired::Deleted && other.spec.options.writes_to(None)
        };
        self.group_members(machine).into_iter().skip(1).find(is_scheduled_writer)
    }

    /// The nodes with good copies of all volumes in a machine's scheduling group.
    pub fn nodes_with_copies(&self, machine: &MachineRecord) -> BTreeSet<NodeId> {
        self.scheduling_group(machine).nodes_with_copies()
    }

    /// Whether any machine in this machine's group is exclusive, and so needs a lease.
    pub fn is_leased(&self, machine: &MachineRecord) -> bool {
        machine.spec.exclusive || self.group_members(machine).iter().any(|other| other.spec.exclusive)
    }

    /// Checks that the machine's group stays within the size limit, and that all its members can run on one node.
    pub(super) fn check_group(&self, machine: &MachineRecord) -> Result<(), Refusal> {
        let group = self.group_members(machine);
        if group.len() > GROUP_MACHINES_MAX {
            let message = reason!(GroupLimit, group.len(), GROUP_MACHINES_MAX);
            return Err(Refusal::new(Code::Limit, message)
                .field("machine", &machine.name)
                .hint(reason!(UseSeparateVolumes)));
        }
        self.check_one_mode(machine)?;
        let mut constraints = group.into_iter().flat_map(|other| self.node_constraints(other));
        let Some((first, node, first_kind)) = constraints.next() else { return Ok(()) };
        let Some((second, other, second_kind)) = constraints.find(|(_, other, _)| *other != node) else {
            return Ok(());
        };
        let (from, to) = (self.name_of(node), self.name_of(other));
        let (one, two) = (&first.name, &second.name);
        let why = format!("{one} {first_kind} {from}, {two} {second_kind} {to}");
        let message = match first.id == second.id {
            true => reason!(ConflictingNodes, one, first_kind, from, second_kind, to),
            false => reason!(GroupConflictingNodes, one, two, why),
        };
        let hint = match (first_kind, second_kind) {
            (_, NodeConstraint::Owner) => reason!(MoveMachineTo, two, from),
            (_, NodeConstraint::Pinned) => reason!(UnpinOrPinBoth, two),
            (NodeConstraint::Owner, NodeConstraint::HostDirectory) => reason!(MoveMachineTo, one, to),
            (NodeConstraint::Pinned, NodeConstraint::HostDirectory) => reason!(PinOrUnpin, one, to),
            (NodeConstraint::HostDirectory, NodeConstraint::HostDirectory) => reason!(UseOneHost),
        };
        let is_pinned = first_kind == NodeConstraint::Pinned || second_kind == NodeConstraint::Pinned;
        Err(Refusal::new(if is_pinned { Code::Pinned } else { Code::InUse }, message)
            .field("machine", &machine.name)
            .hint(hint))
    }

    /// The nodes that a machine is bound to, each with the reason. A machine that only reads volumes is not bound to
    /// its current node.
    fn node_constraints<'a>(
        &'a self,
        machine: &'a MachineRecord,
    ) -> impl Iterator<Item = (&'a MachineRecord, NodeId, NodeConstraint)> + 'a {
        let is_live = machine.desired != Desired::Deleted;
        let applies = move |node: &NodeId| is_live && self.nodes.contains_key(node);
        let placed = owner_node(machine).filter(applies).filter(|_| machine.spec.options.writes_to(None));
        let pinned = machine.spec.pinned.map(|node| (node, NodeConstraint::Pinned));
        let first = pinned.or_else(|| placed.map(|node| (node, NodeConstraint::Owner)));
        let directories =
            self.host_dir_nodes(machine).filter(applies).map(|node| (node, NodeConstraint::HostDirectory));
        first.into_iter().chain(directories).map(move |(node, constraint)| (machine, node, constraint))
    }
}
