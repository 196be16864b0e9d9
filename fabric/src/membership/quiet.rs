//! Quiet nodes: nodes behind NAT that do not vote. Their links are often slow or metered, and each new peer costs them a
//! relayed handshake. While nothing changes, they therefore exchange probes and gossip only with their anchors.

use std::sync::Arc;

use crate::ids::NodeId;

/// How this node keeps in touch with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerContact {
    /// Neither node is quiet.
    Regular,
    /// One node is quiet, and the other is its anchor.
    Anchored,
    /// Only through this anchor.
    Via(NodeId),
}

/// The quiet nodes of a cluster, as seen by one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuietNodes {
    me: NodeId,
    /// Sorted by node.
    nodes: Arc<[QuietNode]>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuietNode {
    pub node: NodeId,
    /// Its anchors that are alive. Without one, the node is not quiet.
    pub anchors: Vec<NodeId>,
}

impl QuietNodes {
    pub fn new(me: NodeId, mut nodes: Vec<QuietNode>) -> Self {
        nodes.sort_by_key(|it| it.node);
        QuietNodes { me, nodes: nodes.into() }
    }

    fn anchors_of(&self, node: NodeId) -> &[NodeId] {
        self.nodes.binary_search_by_key(&node, |it| it.node).map_or(&[], |at| &self.nodes[at].anchors)
    }

    /// This node's first anchor, if this node is quiet.
    pub fn own_anchor(&self) -> Option<NodeId> {
        self.anchors_of(self.me).first().copied()
    }

    pub fn contact(&self, peer: NodeId) -> PeerContact {
        let (own, theirs) = (self.anchors_of(self.me), self.anchors_of(peer));
        if own.contains(&peer) || theirs.contains(&self.me) {
            return PeerContact::Anchored;
        }
        let shared = own.iter().find(|anchor| theirs.contains(anchor));
        shared.or(own.first()).or(theirs.first()).map_or(PeerContact::Regular, |anchor| PeerContact::Via(*anchor))
    }

    /// The peers whose contact is [`PeerContact::Anchored`].
    pub(crate) fn anchored_peers(&self) -> Vec<NodeId> {
        let anchored_here = self.nodes.iter().filter(|it| it.anchors.contains(&self.me)).map(|it| it.node);
        anchored_here.chain(self.anchors_of(self.me).iter().copied()).collect()
    }
}
