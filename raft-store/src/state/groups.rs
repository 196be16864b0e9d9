//! Groups: machines that share volumes to which at least one of them writes.
//!
//! A file system is mounted on one node only. So the machines of a group run on one node and get another one together,
//! in one entry. Groups are not recorded: they follow from the volumes that machines name, directly or through other
//! machines. A machine that shares nothing is a group of its own.
//!
//! Below feature level 4 only one machine can write to a volume, and every machine counts as a group of its own.

use std::collections::BTreeSet;
use std::fmt;

use fabric::ids::{MachineId, NodeId};
use fabric::model::{
    Beginning, Desired, GROUP_MACHINES_MAX, MachineRecord, MachineSpec, OnLoss, Resources, Restart, VolumeCopy,
    VolumeHome, VolumeRecord,
};
use fabric::rpc::Refusal;

use super::State;
use super::eligibility::ELIGIBILITY_LEVEL;
use crate::codes;

/// From this feature level on, several machines can write to one volume.
const GROUPS_LEVEL: u32 = 4;

/// The nodes besides its home that have a volume's present content, or the content with which its epoch begins.
pub(super) fn good_copies(volume: &VolumeRecord, home: VolumeHome) -> impl Iterator<Item = NodeId> + '_ {
    let is_good = move |copy: &&VolumeCopy| {
        // Copies that are recorded during a restore hold the previous content, to which a failover falls back.
        let is_fallback = matches!(home.begins, Beginning::Volume(_));
        copy.epoch == home.epoch || (!home.settled && (is_fallback || home.begins == Beginning::Epoch(copy.epoch)))
    };
    volume.copies.iter().filter(is_good).map(|copy| copy.node).chain(home.from)
}

/// Whether a machine writes to a volume of its tenant.
fn writes(machine: &MachineRecord, volume: &VolumeRecord) -> bool {
    machine.spec.options.writes_to(Some(&volume.name))
}

/// The owner of a machine.
fn owner(machine: &MachineRecord) -> Option<NodeId> {
    machine.placement.map(|placement| placement.node)
}

/// Whether a machine's program runs once and does not begin again elsewhere, as after `run --like`. If others of its
/// group leave a dead node, it stays behind and keeps none of them waiting.
pub(super) fn runs_once(machine: &MachineRecord) -> bool {
    let never = machine.spec.restart == Restart::Never && machine.spec.options.on_loss == OnLoss::Wait;
    never && machine.spec.service().is_none()
}

/// Why a machine has to be on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tie {
    Pinned,
    Owner,
    /// One of its volumes is a directory of that host.
    Directory,
}

impl fmt::Display for Tie {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Tie::Pinned => "is pinned to",
            Tie::Owner => "is on",
            Tie::Directory => "uses a directory of",
        })
    }
}

/// A volume that machines need on their node.
#[derive(Debug, Clone, Copy)]
struct NeededVolume<'a> {
    volume: &'a VolumeRecord,
    /// A machine that does not come along writes to it and has an owner, so the volume stays where it is.
    is_held: bool,
}

impl NeededVolume<'_> {
    /// Whether a node has the volume for these machines. If the home is `gone` or has lost the content, a good copy is
    /// enough.
    fn is_at(&self, node: NodeId, gone: bool) -> bool {
        let Some(home) = self.volume.home else { return true };
        let mut copies = good_copies(self.volume, home);
        if home.node == node {
            // If no other node has the content either, it may come back: its disk may only not be mounted.
            return !home.lost || copies.next().is_none();
        }
        let is_new = !home.settled && home.begins == Beginning::Empty;
        !self.is_held && (is_new || ((gone || home.lost) && copies.any(|copy| copy == node)))
    }
}

/// Machines that get a node together, with all volumes that they use.
#[derive(Debug, Clone)]
pub struct Company<'a> {
    state: &'a State,
    /// At least one; the first stands for all.
    machines: Vec<&'a MachineRecord>,
    volumes: Vec<NeededVolume<'a>>,
}

impl<'a> Company<'a> {
    /// The machines, of which the first stands for all.
    pub fn machines(&self) -> &[&'a MachineRecord] {
        &self.machines
    }

    /// The ids of the machines, in the same order.
    pub fn ids(&self) -> Vec<MachineId> {
        self.machines.iter().map(|machine| machine.id).collect()
    }

    /// The volumes that the machines use, each one once.
    pub fn volumes(&self) -> impl Iterator<Item = &'a VolumeRecord> + '_ {
        self.volumes.iter().map(|needed| needed.volume)
    }

    /// Why a node cannot provide all volumes, in words that follow a machine's name; none when it can. `is_gone` says
    /// which nodes are dead.
    pub fn lacks(&self, node: NodeId, is_gone: impl Fn(NodeId) -> bool) -> Option<String> {
        let is_lacking = |needed: &&NeededVolume<'_>| {
            let gone = needed.volume.home.is_some_and(|home| is_gone(home.node));
            !needed.is_at(node, gone)
        };
        let lacks_volume = || {
            let mut lacking = self.volumes.iter().filter(is_lacking).map(|needed| needed.volume);
            let unprotected = lacking.clone().find(|volume| self.prevents_failover(volume));
            let volume = unprotected.or_else(|| lacking.next())?;
            let location = self.state.whereabouts(volume, volume.home?);
            Some(match unprotected {
                Some(_) if !volume.home?.lost => format!("{location}; {} has no copy", volume.name),
                _ => location,
            })
        };
        let folder = self.machines.iter().find_map(|machine| self.state.lacks_folder(machine, node));
        let words = folder.or_else(lacks_volume)?;
        Some(if self.machines.len() > 1 { words.replacen("its volume", "the volume", 1) } else { words })
    }

    /// Whether a volume has no copy although another volume of these machines has one.
    fn prevents_failover(&self, volume: &VolumeRecord) -> bool {
        let is_copied =
            |volume: &VolumeRecord| volume.home.is_some_and(|home| good_copies(volume, home).next().is_some());
        self.state.settings.feature_level >= ELIGIBILITY_LEVEL && !is_copied(volume) && self.volumes().any(is_copied)
    }

    /// Whether a node that is not the home of a volume has it all the same: as a copy of what its home has lost.
    pub(super) fn has_copy(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        self.volumes.iter().any(|needed| needed.volume.id == volume.id && needed.is_at(node, false))
    }

    /// Those of `nodes` that can provide the volumes. The proposing node has checked whether the homes are alive.
    pub(super) fn near(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        nodes.iter().copied().filter(|node| self.lacks(*node, |_| true).is_none()).collect()
    }

    /// Why the machines wait when no node with their volumes can run them.
    pub(super) fn bound(&self) -> Option<String> {
        self.lacks(NodeId::default(), |_| true)
    }

    /// The nodes with good copies of all volumes. Volumes without any copy are ignored.
    fn copied_to(&self) -> BTreeSet<NodeId> {
        let copies = |volume: &VolumeRecord| Some(good_copies(volume, volume.home?).collect::<BTreeSet<NodeId>>());
        let all = self.volumes().filter_map(copies).filter(|nodes| !nodes.is_empty());
        all.reduce(|all, more| &all & &more).unwrap_or_default()
    }

    /// The guaranteed resources of all machines for which `counts` holds, in thousandths of a core and bytes.
    pub(super) fn needs(&self, counts: impl Fn(&MachineRecord) -> bool) -> (u64, u64) {
        let counted = self.machines.iter().filter(|machine| counts(machine)).map(|machine| machine.spec.resources);
        counted.fold((0_u64, 0_u64), |(cpu_millis, memory_bytes), needs| {
            (cpu_millis.saturating_add(needs.cpu_millis.into()), memory_bytes.saturating_add(needs.memory_bytes))
        })
    }

    /// The spec by which a node is looked for: that of the first machine, with the resources of all, and the node to
    /// which any of them is pinned.
    pub fn spec(&self) -> MachineSpec {
        let first = &self.machines[0].spec;
        let (cpu_millis, memory_bytes) = self.needs(|_| true);
        let cpu_millis = u32::try_from(cpu_millis).unwrap_or(u32::MAX);
        let resources = Resources { cpu_millis, memory_bytes, ..first.resources };
        let pinned = first.pinned.or_else(|| self.machines.iter().find_map(|machine| machine.spec.pinned));
        MachineSpec { resources, pinned, ..first.clone() }
    }

    /// `3 machines that share the volume uploads`; none for a single machine.
    pub fn words(&self) -> Option<String> {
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

    /// The group of a machine, which comes first. It may have another spec than its record.
    pub fn group<'a>(&'a self, machine: &'a MachineRecord) -> Vec<&'a MachineRecord> {
        let mut found = vec![machine];
        if !self.has_groups() || machine.spec.options.volumes.is_empty() {
            return found;
        }
        let (mut known, mut seen, mut at) = (BTreeSet::from([machine.id]), BTreeSet::new(), 0);
        while let Some(next) = found.get(at).copied() {
            for (_, volume) in self.mounts_of(next) {
                // Machines can share what no node keeps from wherever they are.
                if !seen.insert(volume.id) || volume.options.outside.is_some() {
                    continue;
                }
                let others = self.users_of(volume).into_iter().filter(|user| user.id != machine.id);
                let others: Vec<&MachineRecord> = others.collect();
                if writes(machine, volume) || others.iter().any(|user| writes(user, volume)) {
                    found.extend(others.into_iter().filter(|user| known.insert(user.id)));
                }
            }
            at += 1;
        }
        found
    }

    /// These machines with their volumes. Of the others, those that are `leaving` hold no volume.
    fn company<'a>(&'a self, machines: Vec<&'a MachineRecord>, leaving: &BTreeSet<MachineId>) -> Company<'a> {
        let along: BTreeSet<MachineId> = machines.iter().map(|machine| machine.id).collect();
        let mut volumes: Vec<NeededVolume<'a>> = Vec::new();
        for (_, volume) in machines.iter().copied().flat_map(|machine| self.mounts_of(machine)) {
            if volumes.iter().any(|known| known.volume.id == volume.id) {
                continue;
            }
            let holds = |user: &&MachineRecord| {
                // A machine that is being deleted does not start any more, and its volume may have moved on.
                let is_past = user.desired == Desired::Deleted && owner(user) != volume.home.map(|home| home.node);
                let stays = !along.contains(&user.id) && !leaving.contains(&user.id);
                stays && user.placement.is_some() && !is_past && writes(user, volume)
            };
            let is_held = self.users_of(volume).iter().any(holds);
            volumes.push(NeededVolume { volume, is_held });
        }
        Company { state: self, machines, volumes }
    }

    /// The machine alone, as if it shared nothing.
    pub(super) fn alone<'a>(&'a self, machine: &'a MachineRecord) -> Company<'a> {
        self.company(vec![machine], &BTreeSet::new())
    }

    /// The machines that move to another node with this one: those of its group that are on the same node, whether they
    /// run or not. A machine that is being deleted does not move.
    pub fn moved_with<'a>(&'a self, machine: &'a MachineRecord) -> Company<'a> {
        if machine.desired == Desired::Deleted {
            return self.alone(machine);
        }
        let mut along = self.group(machine);
        let is_there = |other: &MachineRecord| other.placement.is_some() && owner(other) == owner(machine);
        along.retain(|other| other.id == machine.id || (is_there(other) && other.desired != Desired::Deleted));
        self.company(along, &BTreeSet::new())
    }

    /// The machines that get a node with this one when it is placed, or taken over from a dead node.
    ///
    /// Machines without an owner are placed together, unless others of their group have a node: each of them joins
    /// these by itself, if there is room. By a takeover all machines that are to run leave the dead node, except those
    /// that run once. If only such ones and stopped ones are there, they let go of their volumes, and the machines that
    /// wait for these are placed.
    pub fn placed_with<'a>(&'a self, machine: &'a MachineRecord) -> Company<'a> {
        let group = self.group(machine);
        let is_new = |other: &&MachineRecord| other.placement.is_none() && other.desired == Desired::Running;
        let new = || group.iter().copied().filter(|other| other.id != machine.id).filter(is_new);
        let Some(at) = owner(machine) else {
            let has_place = group.iter().any(|other| other.placement.is_some() && other.desired != Desired::Deleted);
            let others = new().filter(|_| !has_place);
            return self.company(std::iter::once(machine).chain(others).collect(), &BTreeSet::new());
        };
        let there: Vec<&MachineRecord> = group.iter().copied().filter(|other| owner(other) == Some(at)).collect();
        let leaving: BTreeSet<MachineId> = there.iter().map(|other| other.id).collect();
        let running = there.into_iter().filter(|other| other.desired == Desired::Running);
        let (once, mut heirs): (Vec<&MachineRecord>, Vec<&MachineRecord>) = running.partition(|other| runs_once(other));
        if heirs.is_empty() {
            heirs.extend(new());
        }
        if heirs.is_empty() {
            heirs = once;
        }
        if heirs.is_empty() {
            heirs.push(machine);
        }
        self.company(heirs, &leaving)
    }

    /// Another machine of its group that has an owner and writes to volumes. A machine without an owner can only join it.
    pub fn holder<'a>(&'a self, machine: &'a MachineRecord) -> Option<&'a MachineRecord> {
        let holds = |other: &&MachineRecord| {
            other.placement.is_some() && other.desired != Desired::Deleted && other.spec.options.writes_to(None)
        };
        self.group(machine).into_iter().skip(1).find(holds)
    }

    /// The nodes with good copies of all volumes of a machine, and of those that get a node together with it.
    pub fn copied_to(&self, machine: &MachineRecord) -> BTreeSet<NodeId> {
        self.placed_with(machine).copied_to()
    }

    /// Whether a machine, or another one of its group, runs under a lease.
    pub fn is_leased(&self, machine: &MachineRecord) -> bool {
        machine.spec.exclusive || self.group(machine).iter().any(|other| other.spec.exclusive)
    }

    /// Checks that a machine with this spec can be in its group: that the group does not become too large, and that its
    /// machines can be on one node.
    pub(super) fn check_group(&self, machine: &MachineRecord) -> Result<(), Refusal> {
        let group = self.group(machine);
        if group.len() > GROUP_MACHINES_MAX {
            let words = format!("{} machines would share volumes, and at most {GROUP_MACHINES_MAX} can", group.len());
            return Err(Refusal::new(codes::LIMIT, words)
                .field("machine", &machine.name)
                .hint("give some of them volumes of their own"));
        }
        let mut ties = group.into_iter().flat_map(|other| self.ties(other));
        let Some((first, node, how)) = ties.next() else { return Ok(()) };
        let Some((second, other, so)) = ties.find(|(_, other, _)| *other != node) else { return Ok(()) };
        let (from, to) = (self.name_of(node), self.name_of(other));
        let (one, two) = (&first.name, &second.name);
        let why = format!("{one} {how} {from}, {two} {so} {to}");
        let words = match first.id == second.id {
            true => format!("{one} cannot be on two nodes: it {how} {from} and {so} {to}"),
            false => format!("{one} and {two} would share volumes, and have to be on one node for that: {why}"),
        };
        let hint = match (how, so) {
            (_, Tie::Owner) => format!("smartnode machine move {two} --to {from}"),
            (_, Tie::Pinned) => format!("pin both to one node, or none: smartnode machine update {two} --node none"),
            (Tie::Owner, Tie::Directory) => format!("smartnode machine move {one} --to {to}"),
            (Tie::Pinned, Tie::Directory) => format!("pin {one} to {to}, or to no node"),
            (Tie::Directory, Tie::Directory) => "use directories of one node, or an export of an NFS server".into(),
        };
        let is_pinned = how == Tie::Pinned || so == Tie::Pinned;
        Err(Refusal::new(if is_pinned { codes::PINNED } else { codes::IN_USE }, words)
            .field("machine", &machine.name)
            .hint(hint))
    }

    /// The nodes on which a machine has to be, each with the reason. One that only reads volumes follows the others.
    fn ties<'a>(&'a self, machine: &'a MachineRecord) -> impl Iterator<Item = (&'a MachineRecord, NodeId, Tie)> + 'a {
        let stays = machine.desired != Desired::Deleted;
        let is_there = move |node: &NodeId| stays && self.nodes.contains_key(node);
        let placed = owner(machine).filter(is_there).filter(|_| machine.spec.options.writes_to(None));
        let pinned = machine.spec.pinned.map(|node| (node, Tie::Pinned));
        let first = pinned.or_else(|| placed.map(|node| (node, Tie::Owner)));
        let directories = self.folder_nodes(machine).filter(is_there).map(|node| (node, Tie::Directory));
        first.into_iter().chain(directories).map(move |(node, tie)| (machine, node, tie))
    }
}
