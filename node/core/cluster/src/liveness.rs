//! Derives a node's liveness from membership and gossip.

use fabric::{MemberState, NodeId};
use smartnode_api_types::backend::Liveness;

use crate::address::reports_unreachable;
use crate::cluster::Cluster;

/// A daemon discovers the running nodes within this time after its start.
const DISCOVERY_MS: u64 = 30_000;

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

/// Like [`liveness`], for display: a node that was already running when this daemon started has been alive since its
/// own start. That time is by the other node's clock, so no decision may depend on it.
pub(crate) fn displayed_liveness(cluster: &Cluster, node: NodeId) -> (Liveness, u64) {
    let (state, since_ms) = liveness(cluster, node);
    let was_discovered = state == Liveness::Alive && since_ms.saturating_sub(cluster.started_ms()) < DISCOVERY_MS;
    // An incarnation starts at the node's boot stamp, which is its wall clock.
    let boot_ms = cluster.membership().members().borrow().get(&node).map(|member| member.incarnation);
    (state, boot_ms.filter(|_| was_discovered).map_or(since_ms, |boot_ms| boot_ms.min(since_ms)))
}
