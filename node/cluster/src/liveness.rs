//! Derives a node's liveness from membership and gossip.

use fabric::{MemberState, NodeId};
use smartnode_api_types::backend::Liveness;

use crate::address::reports_unreachable;
use crate::cluster::Cluster;

/// A node's liveness according to membership, and the time of its last change. This node counts as alive. A live node
/// that no peer can connect to is suspect.
pub fn liveness(cluster: &Cluster, node: NodeId) -> (Liveness, u64) {
    let reported = match cluster.gossip_states().get(&node) {
        Some(state) if reports_unreachable(state) => Liveness::Suspect,
        _ => Liveness::Alive,
    };
    if node == cluster.me() {
        return (reported, cluster.started_ms());
    }
    let members = cluster.membership().members();
    let members = members.borrow();
    match members.get(&node) {
        None => (Liveness::Unknown, cluster.started_ms()),
        Some(member) => {
            let liveness = match member.state {
                MemberState::Alive => reported,
                MemberState::Suspect => Liveness::Suspect,
                MemberState::Down => Liveness::Down,
            };
            (liveness, member.since_ms)
        }
    }
}
