//! Decides when quiet nodes gossip. They leave the random rounds, and exchange changes only with their anchors.

use crate::ids::NodeId;
use crate::membership::{PeerContact, QuietNodes};
use crate::model::NodeState;

/// A quiet node starts a round after this many intervals without one, to fetch other nodes' resource usage.
const IDLE_INTERVALS_MAX: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct QuietRounds {
    pub(super) nodes: QuietNodes,
    /// Whether anything has changed that anchored peers need now.
    has_news: bool,
    idle_intervals: u32,
    /// Anchored peers with which one round may start.
    due: Vec<NodeId>,
}

/// Whether a state changed in more than resource usage.
pub(super) fn is_urgent(old: &NodeState, new: &NodeState) -> bool {
    let NodeState { sequence, free, memory_available_bytes, load_millis, applied, .. } = *old;
    *old != NodeState { sequence, free, memory_available_bytes, load_millis, applied, ..new.clone() }
}

impl QuietRounds {
    /// A quiet node sends all of its own changes, and an anchor the urgent changes of any node.
    pub(super) fn record_change(&mut self, is_own: bool, is_urgent: bool) {
        self.has_news |= if self.nodes.own_anchor().is_some() { is_own } else { is_urgent };
    }

    /// Called once per interval. Returns the peers to start a round with.
    pub(super) fn tick(&mut self) -> Vec<NodeId> {
        let has_news = std::mem::take(&mut self.has_news);
        self.idle_intervals = if has_news { 0 } else { (self.idle_intervals + 1) % (IDLE_INTERVALS_MAX + 1) };
        self.due = match self.nodes.own_anchor() {
            Some(anchor) if self.idle_intervals == 0 => vec![anchor],
            None if has_news => self.nodes.anchored_peers(),
            _ => Vec::new(),
        };
        self.due.clone()
    }

    /// The peer for a round that chitchat starts with `peer`, or `None` to skip the round.
    pub(super) fn redirect(&mut self, peer: NodeId) -> Option<NodeId> {
        match self.nodes.contact(peer) {
            PeerContact::Regular => Some(peer),
            PeerContact::Anchored => self.due.iter().position(|due| *due == peer).map(|at| self.due.swap_remove(at)),
            // The anchor stands in, so that quiet nodes do not slow down gossip among the others.
            PeerContact::Via(anchor) => self.nodes.own_anchor().is_none().then_some(anchor),
        }
    }
}
