//! The members of the Raft group.

use fabric::NodeId;
use fabric::model::RaftRole;

use super::Ledger;
use crate::types::{Member, StoredMembership, term_of};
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

    /// The voters, including witnesses, of the latest applied memberships, by the term and index of their entries. The
    /// list is in log order and omits only joint memberships. It does not reach back beyond an installed snapshot.
    pub fn applied_voters(&self) -> Vec<((u64, u64), Vec<NodeId>)> {
        let voters_of = |stored: &StoredMembership| {
            let [voters] = stored.membership().get_joint_config().as_slice() else { return None };
            let entry = stored.log_id().map(|id| (term_of(&id), id.index))?;
            Some((entry, voters.iter().map(|member| member.0).collect::<Vec<NodeId>>()))
        };
        let machine = self.inner.shared.read();
        machine.former_memberships.iter().chain([&machine.membership]).filter_map(voters_of).collect()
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
        let standbys = membership.non_write_voter_ids().map(|member| member.0).filter(has_data).collect();
        RaftGroup { voters, standbys, witnesses }
    }
}
