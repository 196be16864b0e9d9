//! Predicts which data and machines are affected by the removal of nodes. Read-only.

use std::collections::BTreeSet;

use fabric::NodeId;
use fabric::model::{Desired, MachineRecord, OnLoss};

use super::super::State;
use super::super::groups::runs_once;

/// The volumes and machines affected by removing nodes, each as `tenant/name`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemovalImpact {
    /// Volumes and snapshots without a copy on a remaining node.
    pub lost_volumes: BTreeSet<String>,
    /// Volumes that fall back to a copy and lose their latest writes.
    pub reverted_volumes: BTreeSet<String>,
    /// Machines that cannot start on any remaining node.
    pub blocked_machines: BTreeSet<String>,
    /// Exclusive machines that need no lease, and so keep running if their host is up.
    pub unleased_machines: BTreeSet<String>,
}

impl State {
    /// The impact of removing all of these nodes together.
    pub fn removal_impact(&self, removed: &BTreeSet<NodeId>) -> RemovalImpact {
        let mut impact = RemovalImpact::default();
        for volume in removed.iter().flat_map(|node| self.volumes_on(*node)) {
            let (holders, name) = (self.nodes_with_good_copy(volume), format!("{}/{}", volume.tenant, volume.name));
            if holders.is_empty() {
                continue;
            }
            if holders.is_subset(removed) {
                impact.lost_volumes.insert(name);
            } else if volume.snapshot_of.is_none()
                && volume.primary.is_some_and(|primary| removed.contains(&primary.node))
            {
                impact.reverted_volumes.insert(name);
            }
        }
        for machine in removed.iter().flat_map(|node| self.machines_on(*node)).filter(|it| self.is_lease_waived(it)) {
            impact.unleased_machines.insert(format!("{}/{}", machine.tenant, machine.name));
        }
        let machines = removed.iter().flat_map(|node| self.machines_on(*node));
        impact.blocked_machines = machines
            .filter(|machine| machine.desired != Desired::Deleted && !self.can_fail_over(machine, removed))
            .map(|machine| format!("{}/{}", machine.tenant, machine.name))
            .collect();
        impact
    }

    /// Whether the machine could run on a remaining node. Considers disks, pins and volumes, but not free capacity.
    fn can_fail_over(&self, machine: &MachineRecord, removed: &BTreeSet<NodeId>) -> bool {
        let is_bound = |member: &&MachineRecord| {
            let waits = member.spec.options.on_loss == OnLoss::Wait && !runs_once(member);
            waits || member.spec.pinned.is_some_and(|node| removed.contains(&node))
        };
        let group = self.scheduling_group(machine);
        let mut remaining = self.nodes.keys().filter(|node| !removed.contains(node));
        !group.machines().iter().any(is_bound)
            && remaining.any(|node| group.missing_volume_reason(*node, |_| true).is_none())
    }
}
