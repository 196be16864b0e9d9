//! Invariant I48: after the faults stop, each volume has the copies that its rules promise, or the alert
//! `protection-broken` is open. The leader also raises each count as far as nodes and quota allow.
//!
//! Source: docs/operations/protection.md, "Copies" and "Alerts". Copies are counted on the simulated disks.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::{Role, VolumeRecord};
use raft_store::policies::units::Unit;
use raft_store::state::State;

use super::rule_limits::free_quota_bytes;

/// The alert's grace time of one minute, the check that starts it, the one that ends it, and a write.
const ALERT_WITHIN_US: u64 = 85_000_000;
/// Two retries of the controller.
const RAISE_WITHIN_US: u64 = 11_000_000;

/// The state of a volume that has fewer copies than its rules ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortage {
    /// The desired count could be higher.
    CountTooLow,
    Unreported,
    Reported,
}

/// Whether a node and the quota allow one more copy than the volume's desired count.
fn can_raise(state: &State, volume: &VolumeRecord, alive: &BTreeSet<NodeId>) -> bool {
    let Some(primary) = volume.primary.filter(|primary| primary.settled && !primary.lost) else { return false };
    let can_fail_over = state.failover_checker(volume);
    let voters = state.nodes.values().filter(|node| node.role == Role::Voter).map(|node| node.id);
    let holders = voters.filter(|node| *node != primary.node && alive.contains(node) && can_fail_over(*node).is_ok());
    holders.count() > volume.desired_copies as usize && free_quota_bytes(state, &volume.tenant) >= volume.size_bytes
}

/// Whether the unit's alert is open. `None` if only the cluster's default applies, which raises none.
fn has_alert(state: &State, unit: &Unit) -> Option<bool> {
    let key = state.protection_source(unit).filter(|key| key.tenant.is_some())?;
    let record = state.stored_protections().find(|record| *record.key == key)?;
    Some(record.problem.is_some_and(|(status, _)| !status.starts_with('\n')))
}

/// The shortages of all volumes, by name. `intact` counts the nodes that have a volume's data.
pub fn shortages(
    state: &State,
    alive: &BTreeSet<NodeId>,
    intact: impl Fn(&VolumeRecord) -> usize,
) -> BTreeSet<(String, Shortage)> {
    let mut all = BTreeSet::new();
    let tenants = state.tenants.keys().filter(|tenant| state.volumes_of(tenant).next().is_some());
    for (unit, members) in tenants.flat_map(|tenant| state.units_with_members(tenant)) {
        for volume in members.volumes.into_iter().filter(|it| it.primary.is_some_and(|primary| primary.settled)) {
            let Some(goal) = state.copy_goal(&unit, volume) else { continue };
            let name = format!("{}/{}", volume.tenant, volume.name);
            if volume.desired_copies < goal.copies && can_raise(state, volume, alive) {
                all.insert((name.clone(), Shortage::CountTooLow));
            }
            let is_broken = goal.is_promised && intact(volume).saturating_sub(1) < goal.copies as usize;
            if let Some(is_reported) = has_alert(state, &unit).filter(|_| is_broken) {
                all.insert((name, if is_reported { Shortage::Reported } else { Shortage::Unreported }));
            }
        }
    }
    all
}

/// When each current shortage began. A new leader starts without it, like the alert's grace time.
#[derive(Debug, Default)]
pub struct ShortageAges(BTreeMap<(String, Shortage), u64>);

impl ShortageAges {
    /// Records the current shortages, and reports one that has lasted too long.
    pub fn check(&mut self, current: BTreeSet<(String, Shortage)>, now_us: u64) -> Option<String> {
        let earlier = std::mem::take(&mut self.0);
        self.0 = current.into_iter().map(|key| (key.clone(), earlier.get(&key).copied().unwrap_or(now_us))).collect();
        self.0.iter().find_map(|((volume, shortage), since_us)| match (shortage, now_us - since_us) {
            (Shortage::CountTooLow, RAISE_WITHIN_US..) => {
                Some(format!("I48: the copy count of volume {volume} stays lower than nodes and quota allow"))
            }
            (Shortage::Unreported, ALERT_WITHIN_US..) => {
                Some(format!("I48: volume {volume} lacks declared copies, and no alert reports it"))
            }
            _ => None,
        })
    }

    pub fn has(&self, shortage: Shortage) -> bool {
        self.0.keys().any(|(_, other)| *other == shortage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a shortage that is present or absent at these seconds is a violation at the last one.
    fn violates(shortage: Shortage, series: &[(u64, bool)]) -> bool {
        let (mut ages, mut violation) = (ShortageAges::default(), None);
        for (second, is_present) in series {
            let current = is_present.then(|| ("a/data".to_owned(), shortage));
            violation = ages.check(current.into_iter().collect(), second * 1_000_000);
        }
        violation.is_some()
    }

    #[test]
    fn only_an_uninterrupted_shortage_without_an_alert_is_a_violation() {
        assert!(violates(Shortage::Unreported, &[(10, true), (95, true)]));
        assert!(!violates(Shortage::Unreported, &[(10, true), (94, true)]));
        assert!(!violates(Shortage::Unreported, &[(10, true), (50, false), (95, true)]));
        assert!(!violates(Shortage::Reported, &[(10, true), (500, true)]));
        assert!(violates(Shortage::CountTooLow, &[(10, true), (21, true)]));
    }
}
