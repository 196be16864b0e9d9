//! The members of the Raft group.

use fabric::ids::NodeId;
use fabric::model::RaftRole;

use super::Ledger;
use crate::witness::is_marked;

/// The membership fields of the ledger's status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftGroup {
    /// Excludes witnesses.
    pub voters: Vec<NodeId>,
    pub standbys: Vec<NodeId>,
    /// The number of voting witnesses.
    pub witnesses: usize,
}

impl Ledger {
    /// On a member, the cost does not depend on the size of the cluster, unlike that of [`Ledger::status`].
    pub fn raft_group(&self) -> RaftGroup {
        if self.raft_role() == RaftRole::Spare {
            let status = self.status();
            return RaftGroup { voters: status.voters, standbys: status.standbys, witnesses: status.witnesses.len() };
        }
        let config = self.inner.server_metrics().membership_config;
        let membership = config.membership();
        let has_data = |node: &NodeId| !is_marked(membership, *node);
        let voters: Vec<NodeId> = membership.voter_ids().map(|member| member.0).filter(has_data).collect();
        let standbys = membership.learner_ids().map(|member| member.0).filter(has_data).collect();
        RaftGroup { witnesses: membership.voter_ids().count() - voters.len(), voters, standbys }
    }
}
