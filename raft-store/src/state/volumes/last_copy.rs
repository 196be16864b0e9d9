//! Protects the last good copy of a volume. Only a command that names the volume, or a forced node removal, may remove
//! it.
//!
//! The check runs when the entry is applied, so two concurrent commands cannot each rely on the copy that the other one
//! removes. Requires feature level 4.

use std::collections::BTreeSet;

use fabric::human::count;
use fabric::model::{EpochOrigin, NodeRecord, Role, VolumePrimary, VolumeRecord};
use fabric::{Code, NodeId, Reason, Refusal, reason};

use super::super::State;
use super::deletion::Retention;
use super::good_copies;
use crate::command::Command;

/// From this feature level on, a node with the last copy of a volume cannot be removed.
const LAST_COPY_LEVEL: u32 = 4;
/// Maximum volumes listed in a message.
const LISTED_MAX: usize = 8;

/// Whether a volume has content, or is being cloned or restored. A new volume is empty until a machine has used it.
fn has_content(volume: &VolumeRecord) -> bool {
    !volume.deleted && volume.primary.is_some_and(|primary| primary.settled || primary.origin != EpochOrigin::Empty)
}

/// `volume default/a` or `volumes default/a, default/b and 3 more`.
fn describe_volumes<'a>(volumes: impl Iterator<Item = &'a VolumeRecord>) -> Option<String> {
    let mut names: Vec<String> = volumes.map(|volume| format!("{}/{}", volume.tenant, volume.name)).collect();
    names.sort();
    let more = names.len().saturating_sub(LISTED_MAX);
    names.truncate(LISTED_MAX);
    match (&names[..], more) {
        ([], _) => None,
        ([only], 0) => Some(format!("volume {only}")),
        (names, 0) => Some(format!("volumes {}", names.join(", "))),
        (names, more) => Some(format!("volumes {} and {more} more", names.join(", "))),
    }
}

impl State {
    /// Whether the node of a listed copy is still in the cluster. A worker's view has only the worker's own node record,
    /// so it relies on the ledger to delist the copies of removed nodes. A full ledger always has a voter whose
    /// promotion has finished.
    pub(super) fn is_holder_admitted(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
            || (self.nodes.len() == 1
                && self.nodes.values().all(|it| it.role == Role::Worker || self.pending_role(it.id).is_some()))
    }

    /// The cluster nodes with a good copy of a volume, including its primary. Empty if it has no content.
    pub fn nodes_with_good_copy(&self, volume: &VolumeRecord) -> BTreeSet<NodeId> {
        let Some(primary) = volume.primary.filter(|_| has_content(volume)) else { return BTreeSet::new() };
        let is_superseded = volume.damage().is_some() && !self.secondary_nodes(volume).is_empty();
        let on_primary = (!primary.lost && !is_superseded).then_some(primary.node);
        let has_usable_copies = !self.has_obsolete_copies(volume);
        on_primary
            // A removed primary stays in the record, so a worker cannot count on another node's primary.
            .filter(|node| self.nodes.contains_key(node))
            .into_iter()
            .chain(good_copies(volume, primary).filter(|node| has_usable_copies && self.is_holder_admitted(*node)))
            .chain(volume.options.sync.iter().flat_map(|sync| sync.set.in_sync()).chain(volume.dropped_copies()))
            .collect()
    }

    /// Whether a volume had content that no node of the cluster has any more.
    pub fn is_lost(&self, volume: &VolumeRecord) -> bool {
        has_content(volume) && self.nodes_with_good_copy(volume).is_empty()
    }

    /// The volumes whose only good copy is on a node.
    pub fn last_copies_on(&self, node: NodeId) -> impl Iterator<Item = &VolumeRecord> + '_ {
        self.volumes_on(node).filter(move |volume| {
            let mut holders = &self.nodes_with_good_copy(volume) - &self.partial_holders(volume);
            if volume.dropped_copies().all(|dropped| dropped != node) {
                holders.retain(|holder| volume.dropped_copies().all(|dropped| dropped != *holder));
            }
            holders.iter().eq([&node])
        })
    }

    /// Lists the volumes whose only good copy is on `node`, for messages.
    pub fn describe_last_copies(&self, node: NodeId) -> Option<String> {
        describe_volumes(self.last_copies_on(node))
    }

    /// Chooses the node that retains a deleted volume's content for undeletion. This is the primary, or a node with a
    /// good copy if the primary was removed or lost the content.
    pub(super) fn retaining_primary(&self, volume: &VolumeRecord) -> Option<VolumePrimary> {
        let primary = volume.primary?;
        let is_available = !primary.lost && self.nodes.contains_key(&primary.node);
        if is_available || self.settings.feature_level < LAST_COPY_LEVEL {
            return Some(primary);
        }
        let is_dropped = |node: &NodeId| volume.dropped_copies().any(|dropped| dropped == *node);
        let fallback = self.nodes_with_good_copy(volume).into_iter().min_by_key(is_dropped);
        Some(fallback.map_or(primary, |node| VolumePrimary { node, lost: false, ..primary }))
    }

    /// Refuses to remove a node with machines, or with the last copy of a volume.
    pub(crate) fn check_node_empty(&self, node: &NodeRecord) -> Result<(), Refusal> {
        let machines = self.index.claims.get(&node.id).map_or(0, |claims| claims.count());
        let machines = machines.saturating_sub(self.idle_standby_machines(node.id).len());
        let machines = (machines > 0).then(|| count(machines, "machine"));
        let protects_last_copy = self.settings.feature_level >= LAST_COPY_LEVEL;
        let volumes =
            self.describe_last_copies(node.id).filter(|_| protects_last_copy).map(|names| reason!(OnlyCopyOf, names));
        let (code, what) = match (machines, volumes) {
            (None, None) => return Ok(()),
            (Some(machines), None) => (Code::InUse, Reason::from(machines)),
            (None, Some(volumes)) => (Code::LastCopy, volumes),
            (Some(machines), Some(volumes)) => (Code::LastCopy, reason!(Both, machines, volumes)),
        };
        Err(Refusal::new(code, reason!(NodeNotEmpty, node.name, what))
            .field("node", node.id)
            .hint(reason!(DrainOrForce)))
    }

    /// Removes a departed node from all volume records.
    pub(in crate::state) fn remove_node_from_volumes(&mut self, node: NodeId) {
        for machine in self.machines_on(node).map(|machine| machine.id).collect::<Vec<_>>() {
            self.settle_started(machine);
        }
        let (on_node, reports_loss) = (self.volumes_on(node).cloned(), self.settings.feature_level >= LAST_COPY_LEVEL);
        for volume in on_node.collect::<Vec<_>>() {
            let remaining = self.without_holder(&volume, node, Retention::Failed);
            // Store a lost volume even if unchanged: `lost_volume_details` finds it by its new revision.
            if remaining != volume || (reports_loss && self.is_lost(&remaining)) {
                self.put_or_drop_volume(remaining);
            }
        }
    }

    /// Audit details listing the volumes lost with a removed node, phrased to follow the node's name.
    pub(in crate::state) fn lost_volume_details(&self, command: &Command) -> Option<String> {
        let Command::RemoveNode { .. } = command else { return None };
        if self.settings.feature_level < LAST_COPY_LEVEL {
            return None;
        }
        let lost = self.volumes.values().filter(|volume| volume.revision == self.revision() && self.is_lost(volume));
        describe_volumes(lost).map(|names| format!("which had the only copy of {names}"))
    }
}
