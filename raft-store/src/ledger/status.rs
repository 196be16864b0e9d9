//! Local status of the ledger: this node's Raft role, the leader, the age of the replica, and how many voter failures
//! the cluster can tolerate.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fabric::NodeId;
use fabric::model::{RaftRole, Role};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use super::{Inner, Ledger, LedgerError};
use crate::feed::LedgerMember;
use crate::state::State;
use crate::store::HaltReason;
use crate::tuning::PARTITIONED_AFTER;
use crate::types::Member;
use crate::voters;
use crate::witness::is_marked;

/// A node's role in Raft.
pub type LedgerRole = RaftRole;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LedgerStatus {
    pub role: LedgerRole,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The newest term seen.
    pub term: u64,
    /// Index of the last entry applied here.
    pub applied: u64,
    /// Index of the last entry known to be committed.
    pub committed: u64,
    /// The cluster epoch, which increases with each quorum recovery.
    pub epoch: u64,
    /// The voters, excluding witnesses. During a membership change, includes both the old and the new voters.
    pub voters: Vec<NodeId>,
    /// Voting witnesses. They have no replica and serve no requests.
    pub witnesses: Vec<NodeId>,
    /// Whether a membership change is in progress. Until it commits, writes need a majority of both the old and the new
    /// voters.
    pub is_reconfiguring: bool,
    /// Members that follow the log without a vote.
    pub standbys: Vec<NodeId>,
    /// Voters that gossip reports as down.
    pub unreachable: Vec<NodeId>,
    /// How many more voters may fail before writes stop. `None` if the quorum is already lost.
    pub tolerance: Option<u32>,
    /// User-facing form of `tolerance`, such as `losing n1 stops writes: add a third node`.
    pub tolerance_message: String,
    /// Time since the last contact with a leader, if any. The state may be older: see [`Ledger::state_age`].
    pub staleness: Option<Duration>,
    /// Why this node's ledger stopped, if it did.
    pub halted: Option<String>,
}

impl Ledger {
    /// Time since the last contact with a leader; see [`LedgerStatus::staleness`].
    pub fn staleness(&self) -> Option<Duration> {
        self.inner.staleness()
    }

    /// [`LedgerStatus::role`], without the cost of the other fields.
    pub fn raft_role(&self) -> LedgerRole {
        self.inner.raft_role()
    }

    pub fn status(&self) -> LedgerStatus {
        self.inner.status()
    }

    /// Whether the ledger has stopped because this node's disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.inner.disk_full.load(Ordering::Relaxed)
    }

    /// Waits until this node's ledger has stopped because of an error, and returns the reason.
    pub async fn wait_halted(&self) -> HaltReason {
        let mut halt = self.inner.shared.halt.subscribe();
        let reason = halt.wait_for(Option::is_some).await.map(|reason| reason.clone());
        // `wait_for` cannot fail, because the sender lives as long as `self`.
        reason.ok().flatten().unwrap_or_default()
    }
}

/// How many more voters may fail before any set in `configs` loses its majority. `None` if that has already happened.
fn failure_tolerance(configs: &[BTreeSet<Member>], alive: &BTreeSet<NodeId>) -> Option<u32> {
    let margin = |set: &BTreeSet<Member>| {
        let up = set.iter().filter(|member| alive.contains(&member.0)).count();
        up.checked_sub(set.len() / 2 + 1)
    };
    let margins: Option<Vec<usize>> = configs.iter().map(margin).collect();
    margins?.into_iter().min().map(|least| least as u32)
}

fn describe_tolerance(state: &State, voters: &[NodeId], alive: &BTreeSet<NodeId>) -> String {
    let name = |node: &NodeId| state.nodes.get(node).map_or_else(|| node.short(), |record| record.name.to_string());
    let mut named: Vec<(String, bool)> = voters.iter().map(|node| (name(node), alive.contains(node))).collect();
    named.sort();
    let eligible = state.nodes.values().filter(|record| record.role == Role::Voter).count();
    voters::tolerance(&named, eligible.max(voters.len())).message
}

impl Inner {
    pub(super) fn status(&self) -> LedgerStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let (applied, epoch) = {
            let machine = self.shared.read();
            (machine.applied_index(), machine.state.settings.epoch)
        };
        let membership = metrics.membership_config.membership();
        // An uncommitted membership change may be lost with the leader, so the committed configuration must keep its
        // majority too.
        let committed = metrics.committed_membership_config.membership();
        let needed = [membership.get_joint_config().as_slice(), committed.get_joint_config()].concat();
        let alive = self.available_nodes();
        // Copy the value to release the lock before the calls below take it again.
        let contact = *self.contact.lock();
        let role = self.raft_role();
        if role == LedgerRole::Spare {
            let status = self.spare_status(&alive, metrics.current_term);
            // A witness reports the `Spare` role but takes part in Raft, so it can get the leader from openraft.
            let leader = metrics.current_leader.filter(|_| status.witnesses.contains(&self.me));
            return LedgerStatus { leader: leader.map(|leader| leader.0).or(status.leader), ..status };
        }
        let all: Vec<NodeId> = membership.voter_ids().map(|member| member.0).collect();
        let (witnesses, voters) = all.iter().partition(|node| is_marked(membership, **node));
        LedgerStatus {
            role,
            leader: metrics.current_leader.map(|leader| leader.0).or(contact.hint),
            term: metrics.current_term,
            applied,
            committed: metrics.cluster_committed.or(metrics.local_committed).map_or(0, |id| id.index).max(applied),
            epoch,
            voters,
            witnesses,
            is_reconfiguring: membership.get_joint_config().len() > 1
                || metrics.membership_config.log_id() != metrics.committed_membership_config.log_id(),
            standbys: membership
                .non_write_voter_ids()
                .map(|it| it.0)
                .filter(|it| !is_marked(membership, *it))
                .collect(),
            unreachable: self.unreachable_voters(),
            tolerance: failure_tolerance(&needed, &alive),
            tolerance_message: self.tolerance_message(&all, &alive),
            staleness: self.staleness(),
            halted: self.halt_reason(),
        }
    }

    pub(super) fn staleness(&self) -> Option<Duration> {
        // Copy the value to release the lock before the calls below take it again.
        let contact = *self.contact.lock();
        if self.is_leader() {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let alone = metrics.membership_config.voter_ids().count() == 1;
            return if alone { Some(Duration::ZERO) } else { metrics.last_quorum_acked.map(|at| at.elapsed()) };
        }
        let feed_at = if self.raft_role() == LedgerRole::Spare { contact.feed_at } else { None };
        feed_at.max(contact.at).map(|at| at.elapsed())
    }

    /// Runs `work` on the newest copy of the state that this node has.
    fn with_newest_state<T>(&self, work: impl FnOnce(&State) -> T) -> T {
        let replica = self.replica.lock().clone();
        let machine = self.shared.read();
        match &replica {
            Some(copy) if copy.position > machine.position() => work(&copy.state),
            _ => work(&machine.state),
        }
    }

    /// Live nodes, excluding those with a planned absence even if they are still up.
    fn available_nodes(&self) -> BTreeSet<NodeId> {
        let mut alive = self.gossip.alive();
        self.with_newest_state(|state| alive.retain(|node| !state.is_absent(*node)));
        alive.insert(self.me);
        alive
    }

    fn tolerance_message(&self, voters: &[NodeId], alive: &BTreeSet<NodeId>) -> String {
        self.with_newest_state(|state| describe_tolerance(state, voters, alive))
    }

    /// The status of a node outside the Raft group, based on the view that it last fetched from a member.
    fn spare_status(&self, alive: &BTreeSet<NodeId>, term: u64) -> LedgerStatus {
        let view = self.view.borrow().clone();
        let own = self.shared.read().position();
        let contact = *self.contact.lock();
        let (voters, mut standbys): (Vec<NodeId>, Vec<NodeId>) = if view.at > own {
            let (voters, standbys): (Vec<_>, Vec<_>) = view.members.iter().partition(|member| member.is_voter);
            let ids = |members: Vec<&LedgerMember>| members.into_iter().map(|member| member.node).collect();
            (view.witnesses.iter().copied().chain::<Vec<_>>(ids(voters)).collect(), ids(standbys))
        } else {
            let members = self.server_metrics().membership_config;
            let ids = |members: &mut dyn Iterator<Item = Member>| members.map(|member| member.0).collect();
            (ids(&mut members.voter_ids()), ids(&mut members.membership().non_write_voter_ids()))
        };
        let set = voters.iter().copied().map(Member).collect();
        let (epoch, applied) = own.max(view.at);
        let (witnesses, full_voters) = voters.iter().partition(|node| self.is_witness(**node));
        standbys.retain(|node| !self.is_witness(*node));
        LedgerStatus {
            role: LedgerRole::Spare,
            leader: contact.hint,
            term,
            applied,
            committed: applied,
            epoch,
            unreachable: voters.iter().copied().filter(|node| !alive.contains(node)).collect(),
            tolerance: failure_tolerance(&[set], alive),
            tolerance_message: self.tolerance_message(&voters, alive),
            voters: full_voters,
            witnesses,
            is_reconfiguring: false,
            standbys,
            staleness: self.staleness(),
            halted: self.halt_reason(),
        }
    }

    /// This node's role in the Raft membership. A node without recent leader contact counts as a non-member (`Spare`),
    /// since it may have missed its own removal.
    pub(super) fn raft_role(&self) -> LedgerRole {
        if self.is_leader() {
            return LedgerRole::Leader;
        }
        let metrics = self.server_metrics();
        let has_leader = self.contact.lock().at.is_some_and(|at| at.elapsed() < PARTITIONED_AFTER);
        let membership = metrics.membership_config.membership();
        if self.halt_reason().is_some()
            || !has_leader
            || self.shared.is_worker()
            || membership.get_node(&Member(self.me)).is_none()
        {
            LedgerRole::Spare
        } else if membership.voter_ids().any(|member| member.0 == self.me) {
            LedgerRole::Voter
        } else {
            LedgerRole::Standby
        }
    }

    /// The error for a request that got no response within `after`. Names the missing voters if the quorum is lost.
    /// `sent` means that the request may have been applied.
    pub(super) fn unavailable_error(&self, after: Duration, sent: bool) -> LedgerError {
        let LedgerStatus { tolerance, tolerance_message: message, voters, unreachable, .. } = self.status();
        match (tolerance, sent) {
            (None, _) if !voters.is_empty() => LedgerError::NoQuorum { after, message, sent },
            (_, true) => LedgerError::Timeout { after },
            (_, false) => LedgerError::NoLeader { after, unreachable: self.node_names(&unreachable) },
        }
    }

    pub(super) fn node_names(&self, nodes: &[NodeId]) -> Vec<String> {
        self.with_newest_state(|state| nodes.iter().map(|node| state.name_of(*node)).collect())
    }

    pub(super) fn unreachable_voters(&self) -> Vec<NodeId> {
        let alive = self.gossip.alive();
        let voters = self.server_metrics().membership_config.voter_ids().collect::<Vec<_>>();
        voters.into_iter().map(|member| member.0).filter(|node| *node != self.me && !alive.contains(node)).collect()
    }
}

/// Waits for a fatal error in openraft or the store, records it, and shuts openraft down.
pub(super) async fn watch_halt(inner: Weak<Inner>) {
    let (mut metrics, mut halted) = match inner.upgrade() {
        Some(ledger) => (ledger.raft.server_metrics(), ledger.shared.halt.subscribe()),
        None => return,
    };
    let stopped = async { while metrics.changed().await.is_ok() {} };
    let halting = async { drop(halted.wait_for(Option::is_some).await) };
    tokio::select! { biased;
        () = halting => {}
        () = stopped => {}
    }
    let Some(ledger) = inner.upgrade() else { return };
    let fatal = ledger.raft.metrics().borrow_watched().running_state.clone().err();
    if let Some(error) = fatal {
        ledger.shared.halt.on_fatal(&error);
    }
    // A voter whose store has failed must stop responding.
    ledger.stop_raft().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_node_is_required_until_the_voter_change_commits() {
        let [a, b, c] = [1, 2, 3].map(|n| NodeId([n; 32]));
        let [one, three] = [vec![a], vec![a, b, c]].map(|set| set.into_iter().map(Member).collect::<BTreeSet<_>>());
        let alive = [a, b, c].into();
        assert_eq!(failure_tolerance(&[one.clone(), three.clone()], &alive), Some(0));
        assert_eq!(failure_tolerance(&[three.clone(), three.clone()], &alive), Some(1));
        assert_eq!(failure_tolerance(&[one, three], &[b, c].into()), None);
    }
}
