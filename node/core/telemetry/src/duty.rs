//! Selects the node that reports alerts and sends to sinks: the leader, or one replica on each side of a partition
//! that has no majority.

use std::time::Duration;

use fabric::model::RaftRole;
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{Cluster, liveness};

/// A node counts as partitioned after this long without a leader.
pub(crate) const PARTITION_TIMEOUT: Duration = Duration::from_secs(15);
/// A leader that has had no majority for this long may have been replaced.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Duty {
    #[default]
    Off,
    Leader,
    /// The node stands in for an unreachable leader. Its ledger may be stale.
    Partition,
}

fn assigned_duty(cluster: &Cluster) -> Duty {
    let (ledger, store) = (cluster.ledger(), cluster.merge_store());
    if leaderless_for(cluster) <= PARTITION_TIMEOUT {
        return if ledger.raft_role() == RaftRole::Leader { Duty::Leader } else { Duty::Off };
    }
    let first_alive = store
        .replicas()
        .into_iter()
        .find(|node| matches!(liveness(cluster, *node).0, Liveness::Alive | Liveness::Suspect));
    if first_alive == Some(cluster.me()) && ledger.status().tolerance.is_none() { Duty::Partition } else { Duty::Off }
}

/// Time since the last contact with a leader or, on the leader, with a majority.
pub(crate) fn leaderless_for(cluster: &Cluster) -> Duration {
    // Staleness alone forgets the last contact when a node gains or loses leadership.
    let ages = [cluster.ledger().staleness(), cluster.ledger().state_age()];
    ages.into_iter().flatten().min().unwrap_or_else(|| cluster.started_at().elapsed())
}

impl Duty {
    /// This node's duty now. Before taking one up, the node fetches the previous sender's progress.
    pub(crate) async fn next(self, cluster: &Cluster) -> Duty {
        let duty = assigned_duty(cluster);
        if duty == self || duty == Duty::Off {
            return duty;
        }
        cluster.merge_store().sync().await;
        if cluster.merge_store().is_ready() { duty } else { Duty::Off }
    }
}
