//! The members of the Raft group.

use fabric::NodeId;
use fabric::model::RaftRole;

use super::Ledger;
use crate::types::Member;
use crate::witness::is_marked;

/// The membership fields of the ledger's status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftGroup {
    /// Excludes witnesses.
    pub voters: Vec<NodeId>,
    pub standbys: Vec<NodeId>,
    /// Only those that vote.
    pub witnesses: Vec<NodeId>,
}

impl Ledger {
    /// Whether this node is a voter or standby, as far as it knows. Unlike [`Ledger::raft_role`], this does not change
    /// when the node loses its leader.
    pub fn is_in_raft_group(&self) -> bool {
        let (me, config) = (self.node(), self.inner.server_metrics().membership_config);
        if self.inner.shared.is_worker() || config.membership().get_node(&Member(me)).is_none() {
            return false;
        }
        // A node that has missed its own removal learns of it through the feed.
        let group = self.raft_group();
        group.voters.contains(&me) || group.standbys.contains(&me)
    }

    /// On a member, the cost does not depend on the size of the cluster, unlike that of [`Ledger::status`].
    pub fn raft_group(&self) -> RaftGroup {
        if self.raft_role() == RaftRole::Spare {
            let status = self.status();
            return RaftGroup { voters: status.voters, standbys: status.standbys, witnesses: status.witnesses };
        }
        let config = self.inner.server_metrics().membership_config;
        let membership = config.membership();
        let has_data = |node: &NodeId| !is_marked(membership, *node);
        let (voters, witnesses) = membership.voter_ids().map(|member| member.0).partition(has_data);
        let standbys = membership.learner_ids().map(|member| member.0).filter(has_data).collect();
        RaftGroup { voters, standbys, witnesses }
    }
}
