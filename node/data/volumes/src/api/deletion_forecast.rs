//! Predicts whether a volume could be restored after its deletion.

use std::collections::BTreeMap;

use fabric::NodeId;
use fabric::model::VolumeRecord;
use smartnode_api_types::types::DeletionForecast;
use smartnode_cluster::{Cluster, reports_disk_full};

use crate::status::VolumeStatus;

/// Why a node might be unable to retain a deleted volume's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    Unreachable,
    DiskFull,
    Damaged,
}

/// Predicts whether the volume would be restorable. `reports` has the responses of the nodes that store it.
pub(crate) fn forecast(
    cluster: &Cluster,
    volume: &VolumeRecord,
    reports: &BTreeMap<NodeId, Vec<VolumeStatus>>,
) -> DeletionForecast {
    let holders = cluster.ledger().read(|state| state.nodes_with_good_copy(volume));
    let Some(primary) = volume.primary.filter(|_| !holders.is_empty()).map(|it| it.node) else {
        let message = match volume.options.outside {
            Some(_) => "The files are not deleted",
            None => "The volume has no data that could be restored after deletion",
        };
        return DeletionForecast { restorable: false, message: message.to_owned() };
    };
    let gossip = cluster.gossip_states();
    let obstacle = |node: NodeId| match reports.get(&node) {
        None => Some(Obstacle::Unreachable),
        Some(_) if gossip.get(&node).is_some_and(|status| reports_disk_full(status)) => Some(Obstacle::DiskFull),
        Some(report) if report.iter().any(|entry| entry.volume == volume.id && entry.epoch > 0) => None,
        Some(_) => Some(Obstacle::Damaged),
    };
    let problem = obstacle(primary);
    let has_fallback = holders.iter().any(|node| obstacle(*node).is_none());
    build_forecast(&cluster.node_name(primary), problem, has_fallback)
}

fn build_forecast(primary: &str, obstacle: Option<Obstacle>, has_fallback: bool) -> DeletionForecast {
    let cause = obstacle.map(|obstacle| match obstacle {
        Obstacle::Unreachable => format!("{primary} is unreachable"),
        Obstacle::DiskFull => format!("the disk of {primary} is nearly full"),
        Obstacle::Damaged => format!("the data on {primary} is damaged or incomplete"),
    });
    let message = match cause {
        None => "The content can be restored for seven days, unless disk space runs low".to_owned(),
        Some(cause) if has_fallback => {
            format!("A copy can be restored for seven days, but may lack the latest writes: {cause}")
        }
        Some(cause) if obstacle == Some(Obstacle::Unreachable) => {
            format!("The content cannot be restored while {cause}")
        }
        Some(cause) => format!("The content cannot be restored after deletion: {cause}"),
    };
    DeletionForecast { restorable: obstacle.is_none() || has_fallback, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_promised_only_if_a_node_can_provide_it() {
        assert!(build_forecast("n1", None, false).restorable);
        for obstacle in [Obstacle::Unreachable, Obstacle::DiskFull, Obstacle::Damaged] {
            let alone = build_forecast("n1", Some(obstacle), false);
            assert!(!alone.restorable && alone.message.contains("cannot be restored"), "{alone:?}");
            let copied = build_forecast("n1", Some(obstacle), true);
            assert!(copied.restorable && copied.message.contains("may lack the latest writes"), "{copied:?}");
        }
    }
}
