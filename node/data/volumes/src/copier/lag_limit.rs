//! Decides which copies may slow a set's writers, and which may be updated in place. No IO.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::limits::LEASE_TTL;
use fabric::model::{MaxLoss, VolumeRecord};
use fabric::{Code, NodeId};
use smartnode_volume_store::LagLimit;

use crate::copy_lag::CopyStatus;

/// A shorter allowance would throttle ordinary bursts.
const ALLOWANCE_MIN: Duration = Duration::from_secs(6);

/// The age that a volume's copies should not exceed. A limit of zero only requests manual failovers.
fn max_age_ms(volume: &VolumeRecord) -> Option<u64> {
    match volume.max_loss_ms()? {
        0 => default_max_age_ms(volume),
        ms => Some(ms),
    }
}

fn default_max_age_ms(volume: &VolumeRecord) -> Option<u64> {
    let mut volume = volume.clone();
    volume.options.max_loss = MaxLoss::Default;
    volume.max_loss_ms()
}

/// The limit for a set, given each member's tracked copies and the nodes that are up. `moving_to` has the nodes whose
/// copies a move updates, so that their tracked state is outdated.
pub(super) fn lag_limit(
    members: &[(VolumeRecord, Vec<CopyStatus>)],
    moving_to: &BTreeSet<NodeId>,
    is_up: impl Fn(NodeId) -> bool,
) -> LagLimit {
    let every_ms = members.iter().map(|(volume, _)| volume.interval_ms).min().unwrap_or_default();
    let mut limit = LagLimit { copies: Vec::new(), allowance: Duration::MAX };
    for (volume, tracked) in members.iter().filter(|(volume, _)| !volume.options.no_throttle) {
        let Some(max_ms) = max_age_ms(volume) else { continue };
        // A failover's loss includes the primary's lease.
        let allowance = Duration::from_millis(max_ms.saturating_sub(every_ms)).saturating_sub(LEASE_TTL);
        limit.allowance = limit.allowance.min(allowance.max(ALLOWANCE_MIN));
        let has_failed = |node: NodeId| {
            let lag = tracked.iter().find(|copy| copy.node == node).and_then(|copy| copy.lag.as_ref());
            !moving_to.contains(&node) && lag.is_some_and(|lag| ![Code::Busy, Code::Slow].contains(&lag.code))
        };
        let nodes = volume.copies.iter().map(|copy| copy.node).filter(|node| is_up(*node) && !has_failed(*node));
        limit.copies.extend(nodes.map(|node| (volume.id, node)));
    }
    limit
}

/// The node whose copies may be updated in place: its disk has no space for the journal, and its checkpoint has become
/// too old for a failover. Another node must keep a complete copy of each member meanwhile.
pub(super) fn node_to_rebuild(members: &[(VolumeRecord, Vec<CopyStatus>)], now_ms: u64) -> Option<NodeId> {
    let has_spare = |(volume, tracked): &(VolumeRecord, Vec<CopyStatus>), node: NodeId| {
        let is_listed = |node: NodeId| volume.copies.iter().any(|listed| listed.node == node);
        // A copy with another kind of lag may be in the middle of its own rebuild.
        let is_spare = |other: &CopyStatus| {
            other.node != node
                && is_listed(other.node)
                && other.lag.as_ref().is_none_or(|lag| lag.code == Code::DiskFull)
        };
        !is_listed(node) || tracked.iter().any(is_spare)
    };
    let stuck = members.iter().flat_map(|(volume, tracked)| {
        let max_ms = max_age_ms(volume).max(default_max_age_ms(volume)).unwrap_or(0);
        tracked.iter().filter(move |copy| {
            copy.lag.as_ref().is_some_and(|lag| lag.code == Code::DiskFull)
                && copy.at_ms.is_some_and(|at_ms| now_ms.saturating_sub(at_ms) > max_ms)
                && members.iter().all(|member| has_spare(member, copy.node))
        })
    });
    stuck.min_by_key(|copy| (copy.at_ms, copy.node)).map(|copy| copy.node)
}

#[cfg(test)]
mod tests {
    use fabric::VolumeId;
    use fabric::model::VolumeCopy;

    use super::*;
    use crate::copy_lag::Lag;

    const NODES: [NodeId; 3] = [NodeId([1; 32]), NodeId([2; 32]), NodeId([3; 32])];

    fn member(codes: [Option<Code>; 3]) -> (VolumeRecord, Vec<CopyStatus>) {
        let key = (VolumeId([7; 16]), "default".parse().unwrap(), "data".parse().unwrap());
        let mut volume = VolumeRecord::new(key, 1 << 30, (3, 10_000), 0);
        volume.copies = NODES.map(|node| VolumeCopy { node, epoch: 1 }).to_vec();
        let status = |(node, code): (NodeId, Option<Code>)| CopyStatus {
            at_ms: Some(1_000),
            lag: code.map(|code| Lag { since_ms: 0, last_ms: 0, code, reason: String::new() }),
            ..CopyStatus::new(node)
        };
        (volume, NODES.into_iter().zip(codes).map(status).collect())
    }

    #[test]
    fn only_responding_copies_slow_a_writer() {
        let limit = lag_limit(&[member([Some(Code::Busy), Some(Code::Unreachable), None])], &BTreeSet::new(), |node| {
            node != NODES[2]
        });
        assert_eq!(limit, LagLimit { copies: vec![(VolumeId([7; 16]), NODES[0])], allowance: Duration::from_secs(44) });
    }

    #[test]
    fn destination_of_a_move_slows_a_writer_despite_an_earlier_error() {
        let limit = lag_limit(&[member([const { Some(Code::Volume) }; 3])], &[NODES[1]].into(), |_| true);
        assert_eq!(limit.copies, [(VolumeId([7; 16]), NODES[1])]);
    }

    #[test]
    fn last_complete_copy_keeps_its_checkpoint() {
        assert_eq!(
            node_to_rebuild(&[member([Some(Code::DiskFull), Some(Code::Busy), Some(Code::NodeDown)])], u64::MAX),
            None
        );
    }

    #[test]
    fn only_copy_of_another_member_keeps_its_checkpoint() {
        let (data, mut wal) = (member([Some(Code::DiskFull), None, None]), member([None, None, None]));
        wal.0.copies.truncate(1);
        assert_eq!(node_to_rebuild(&[data, wal], u64::MAX), None);
    }

    #[test]
    fn volume_can_opt_out() {
        let (mut unthrottled, mut unbounded) = (member([None, None, None]), member([None, None, None]));
        (unthrottled.0.options.no_throttle, unbounded.0.options.max_loss) = (true, MaxLoss::Any);
        assert_eq!(lag_limit(&[unthrottled, unbounded], &BTreeSet::new(), |_| true).copies, []);
    }

    #[test]
    fn one_full_node_gives_up_a_checkpoint_that_is_too_old() {
        let members = [member([None, Some(Code::DiskFull), Some(Code::DiskFull)])];
        assert_eq!((node_to_rebuild(&members, 61_000), node_to_rebuild(&members, 61_001)), (None, Some(NODES[1])));
    }
}
