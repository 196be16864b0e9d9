//! Tracks the nodes that are alive according to membership, but take no connections from this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::HANDSHAKE_TIMEOUT;
use fabric::{CallError, Code, ConnectionClass, NodeId, wire};
use parking_lot::Mutex;
use smartnode_cluster::{Cluster, sleep_or_shutdown};
use tokio::sync::watch;

use super::protocol::{PROBE_STREAM, ProbeRequestV1};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Only nodes that have failed are probed, so a healthy cluster has no cost.
#[derive(Default)]
pub(crate) struct Reachability {
    pub(crate) unreachable: watch::Sender<BTreeSet<NodeId>>,
    /// The nodes that are being probed, each with whether it has announced a stop since its last probe ended.
    suspects: Mutex<BTreeMap<NodeId, bool>>,
}

impl Reachability {
    /// Probes a node until it responds. It counts as unreachable after the first failed probe, or at once if it is
    /// stopping.
    pub(crate) fn suspect(self: &Arc<Self>, cluster: &Cluster, node: NodeId, is_stopping: bool) {
        if self.add_suspect(node, is_stopping) {
            tokio::spawn(self.clone().probe(cluster.clone(), node));
        }
    }

    /// Returns whether the node is a new suspect.
    fn add_suspect(&self, node: NodeId, is_stopping: bool) -> bool {
        let mut suspects = self.suspects.lock();
        let is_new = !suspects.contains_key(&node);
        *suspects.entry(node).or_default() |= is_stopping;
        self.unreachable.send_if_modified(|nodes| is_stopping && nodes.insert(node));
        is_new
    }

    /// Returns whether the node is cleared. A response does not count if it may precede the announcement of a stop.
    fn record_probe(&self, node: NodeId, has_succeeded: bool) -> bool {
        let mut suspects = self.suspects.lock();
        let is_cleared = suspects.insert(node, false) != Some(true) && has_succeeded;
        if is_cleared {
            suspects.remove(&node);
        }
        self.unreachable.send_if_modified(|nodes| if is_cleared { nodes.remove(&node) } else { nodes.insert(node) });
        is_cleared
    }

    async fn probe(self: Arc<Self>, cluster: Cluster, node: NodeId) {
        loop {
            let (class, header) = (ConnectionClass::Published, wire::encode(&ProbeRequestV1 { machine: None }));
            let has_responded =
                match cluster.transport().open_stream(node, class, PROBE_STREAM, header, HANDSHAKE_TIMEOUT).await {
                    Ok(_) => true,
                    Err(CallError::Refused(refusal)) => refusal.code != Code::AgentStopping,
                    Err(_) => false,
                };
            // The routing tables already exclude a node that is down.
            let is_done = has_responded || !cluster.membership().active().contains_key(&node);
            if self.record_probe(node, is_done) || !sleep_or_shutdown(&cluster, PROBE_INTERVAL).await {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId([1; 32]);

    #[test]
    fn suspect_is_unreachable_from_a_failed_probe_until_a_successful_one() {
        let nodes = Reachability::default();
        assert!(nodes.add_suspect(NODE, false) && nodes.unreachable.borrow().is_empty());
        assert!(!nodes.record_probe(NODE, false) && nodes.unreachable.borrow().contains(&NODE));
        assert!(nodes.record_probe(NODE, true) && nodes.unreachable.borrow().is_empty());
    }

    #[test]
    fn earlier_probe_does_not_clear_a_stopping_node() {
        let nodes = Reachability::default();
        nodes.add_suspect(NODE, false);
        assert!(!nodes.add_suspect(NODE, true) && nodes.unreachable.borrow().contains(&NODE));
        assert!(!nodes.record_probe(NODE, true));
        assert!(nodes.record_probe(NODE, true));
    }
}
