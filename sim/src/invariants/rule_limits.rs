//! Invariant I49: a protection rule never removes a volume's last good copy or a copy that a user has stated, and never
//! exceeds a volume quota.
//!
//! Source: docs/operations/protection.md, "Copies". Usage is recomputed from the volume records. No simulated operator
//! lowers a volume quota.

use fabric::model::{Name, VolumeRecord};
use raft_store::state::State;

/// The tenant's volume quota, and the bytes that it and its descendants use.
fn quota_and_usage(state: &State, tenant: &Name) -> Option<(u64, u64)> {
    let quota = state.tenants.get(tenant)?.quota.later.volume_bytes?;
    let counted = state.volumes.values().filter(|it| !it.deleted && it.options.outside.is_none());
    let own = counted.filter(|volume| state.is_within(&volume.tenant, tenant));
    Some((quota, own.map(|volume| volume.size_bytes * (1 + u64::from(volume.desired_copies))).sum()))
}

/// The bytes that the tenant's quota and those of its ancestors still allow.
pub fn free_quota_bytes(state: &State, tenant: &Name) -> u64 {
    let lineage = std::iter::successors(Some(tenant), |name| state.tenants.get(*name)?.parent.as_ref());
    let quotas = lineage.take(state.tenants.len()).filter_map(|name| quota_and_usage(state, name));
    quotas.map(|(quota, used)| quota.saturating_sub(used)).min().unwrap_or(u64::MAX)
}

pub fn check_quota(state: &State, tenant: &Name) -> Option<String> {
    let (quota, used) = quota_and_usage(state, tenant).filter(|(quota, used)| used > quota)?;
    Some(format!("I49: the volumes of tenant {tenant} use {used} bytes, exceeding its quota of {quota}"))
}

/// Checks a change of a volume's record. `has_good_data` is whether a node that a record lists has intact data.
pub fn check_change(
    before: &VolumeRecord,
    after: &VolumeRecord,
    has_good_data: impl Fn(&VolumeRecord) -> bool,
) -> Option<String> {
    let is_intact =
        |it: &VolumeRecord| it.primary.is_none_or(|primary| primary.settled && !primary.lost) && it.damage().is_none();
    // A user's command states the count that it sets.
    let is_by_rule = before.options.has_managed_copies && before.stated_copies() == after.stated_copies();
    let is_lowered = is_by_rule && after.desired_copies < before.desired_copies;
    let drops_surplus = before.primary == after.primary
        && before.copies.len() > after.copies.len().max(after.desired_copies as usize)
        && after.damage().is_none();
    let problem = if after.options.has_managed_copies && Some(after.desired_copies) < after.stated_copies() {
        "has fewer copies than its user stated"
    } else if is_lowered && !is_intact(before) && !is_intact(after) {
        "lost a copy to a rule while its primary was not intact"
    } else if drops_surplus && has_good_data(before) && !has_good_data(after) {
        "lost its last good copy to a lower count"
    } else {
        return None;
    };
    Some(format!("I49: volume {}/{} {problem}", after.tenant, after.name))
}

#[cfg(test)]
mod tests {
    use fabric::VolumeId;
    use fabric::model::{EpochOrigin, Quota, TenantRecord, VolumeCopy, VolumePrimary};

    use super::*;
    use crate::invariants::fixtures::node;

    /// A volume of 10 bytes whose count is managed, with as many copies as `listed`.
    fn volume(desired: u32, listed: u8, lost: bool) -> VolumeRecord {
        let key = (VolumeId([1; 16]), "default".parse().unwrap(), "data".parse().unwrap());
        let mut volume = VolumeRecord::new(key, 10, (desired, 1_000), 0);
        let (origin, settled) = (EpochOrigin::Empty, true);
        volume.primary =
            Some(VolumePrimary { node: node(0), epoch: 1, origin, previous_node: None, settled, lost, since_ms: 0 });
        volume.copies = (1..=listed).map(|n| VolumeCopy { node: node(n), epoch: 1 }).collect();
        volume.options.has_managed_copies = desired > 0;
        volume
    }

    #[test]
    fn a_count_is_lowered_only_with_an_intact_primary_and_keeps_a_good_copy() {
        let is_good = |_: &VolumeRecord| true;
        assert_eq!(check_change(&volume(2, 2, false), &volume(0, 2, false), is_good), None);
        assert!(check_change(&volume(2, 2, true), &volume(0, 2, true), is_good).unwrap().contains("not intact"));
        let (before, after) = (volume(1, 2, false), volume(1, 1, false));
        assert_eq!(check_change(&before, &after, is_good), None);
        assert!(check_change(&before, &after, |it| it.copies.len() == 2).unwrap().contains("last good copy"));
        let mut stated = after.clone();
        stated.options.stated_copies = Some(2);
        assert!(check_change(&after, &stated, is_good).unwrap().contains("stated"));
    }

    #[test]
    fn copies_count_towards_the_quota() {
        let (name, mut quota): (Name, _) = ("default".parse().unwrap(), Quota::default());
        quota.later.volume_bytes = Some(25);
        let mut state = State::default();
        let tenant = TenantRecord { name: name.clone(), parent: None, quota, created_ms: 0, revision: 1 };
        state.tenants.insert(name.clone(), tenant);
        for (copies, free_bytes, is_exceeded) in [(1, 5, false), (2, 0, true)] {
            state.volumes.insert(VolumeId([1; 16]), volume(copies, 0, false));
            assert_eq!(free_quota_bytes(&state, &name), free_bytes);
            assert_eq!(check_quota(&state, &name).is_some(), is_exceeded);
        }
    }
}
