//! Applies the Raft membership changes that `voters::plan` proposes. The leader makes one change at a time, after the
//! previous one has committed. Also raises the cluster's feature level once all nodes support a higher one,
//! unless the level is held or the upgrade needs a confirmation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{PoisonError, Weak};
use std::time::Duration;

use fabric::model::{NodeRecord, Role};
use fabric::{Code, NodeId, Refusal};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::VoteRequest;
use openraft::{ChangeMembers, Instant as _, RaftMetrics};
use tokio::time::{Instant, sleep, timeout};

use super::{Inner, Ledger};
use crate::command::{Actor, Command, Envelope};
use crate::tuning::{
    CATCH_UP_ENTRIES, IDLE_AFTER, IDLE_VOTER_CHECK_INTERVAL, LEAVING_TTL, MEMBER_CHANGE_TIMEOUT, TRANSFER_TIMEOUT,
    VOTER_CHECK_INTERVAL,
};
use crate::types::{Member, TC, Vote, log_id};
use crate::voters::{self, Candidate, Change};
use crate::witness;

type MembershipChange = ChangeMembers<Member, String>;

/// For this long after startup, a node that is not known to be alive may only be undiscovered. Nodes behind NAT must
/// reconnect by themselves.
const DISCOVERY_TIME: Duration = Duration::from_secs(20);

/// A leadership transfer that this node has started. openraft cannot cancel one, so it lasts for the rest of the term.
#[derive(Debug, Clone, Copy)]
struct Transfer {
    term: u64,
    successor: Member,
    started_at: Instant,
}

impl Transfer {
    fn is_overdue(&self, term: u64, now: Instant) -> bool {
        self.term == term && now >= self.started_at + TRANSFER_TIMEOUT
    }
}

/// Reconciles the Raft membership and the feature level whenever this node is the leader.
pub(super) async fn membership_loop(inner: Weak<Inner>) {
    let Some(mut metrics) = inner.upgrade().map(|ledger| ledger.raft.server_metrics()) else { return };
    let started_at = Instant::now();
    let (mut last_index, mut written_at) = (0, started_at);
    let mut transfer: Option<Transfer> = None;
    loop {
        let Some(ledger) = inner.upgrade() else { return };
        // Read leadership from the same watch channel that is awaited below. openraft's `is_leader` lags slightly, so a
        // new leader could see false and then wait forever for another change.
        let is_leader = metrics.borrow_watched().state.is_leader();
        if is_leader && ledger.halt_reason().is_none() {
            let term = metrics.borrow_watched().vote.leader_id.term;
            if let Some(overdue) = transfer.filter(|it| it.is_overdue(term, Instant::now())) {
                ledger.step_down(overdue).await;
            } else if ledger.shared.is_worker() {
                ledger.transfer_from_witness(&mut transfer).await;
            } else {
                ledger.reconcile_members(&mut transfer).await;
                ledger.raise_feature_level(started_at.elapsed() < DISCOVERY_TIME).await;
            }
            let mut applied = ledger.shared.applied.subscribe();
            let index = *applied.borrow();
            if index != last_index {
                (last_index, written_at) = (index, Instant::now());
            }
            let is_idle = written_at.elapsed() >= IDLE_AFTER
                && !ledger.shared.is_worker()
                && ledger.unreachable_voters().is_empty();
            drop(ledger);
            if is_idle {
                let _ = timeout(IDLE_VOTER_CHECK_INTERVAL, applied.changed()).await;
            } else {
                sleep(VOTER_CHECK_INTERVAL).await;
            }
        } else {
            drop(ledger);
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }
}

impl Ledger {
    /// The command that finalizes an upgrade which waits for an operator's confirmation. `None` if no upgrade waits,
    /// or if some nodes do not support it yet. `is_discovering`: nodes that seem down may only be undiscovered.
    pub fn upgrade_confirmation(&self, is_discovering: bool) -> Option<Command> {
        let level = self.inner.supported_level(is_discovering);
        self.read(|state| state.unconfirmed_level(level) < level).then_some(Command::SetFeatureLevel { level })
    }
}

impl Inner {
    /// Starts or retries a leadership transfer, and records the term's first attempt in `transfer`.
    async fn transfer_leadership(&self, term: u64, successor: Member, transfer: &mut Option<Transfer>) {
        if transfer.is_none_or(|it| it.term != term) {
            *transfer = Some(Transfer { term, successor, started_at: Instant::now() });
        }
        if let Err(error) = self.raft.trigger().transfer_leader(successor).await {
            tracing::warn!(%error, "failed to transfer leadership");
        }
    }

    /// Ends this node's leadership after a transfer has timed out. openraft sends no heartbeats during a transfer, so a
    /// leader that misses the election and is then removed from the Raft group would never learn of the new term.
    ///
    /// openraft has no call to step down, so this delivers the vote request that the successor should have sent. That
    /// only uses up this node's vote in the next term: the successor still has to request the vote and pass the log
    /// check, and any elected leader's vote overrides it.
    async fn step_down(&self, transfer: Transfer) {
        let Transfer { term, successor, .. } = transfer;
        tracing::warn!(%successor, term, "leadership transfer timed out; stepping down");
        // A leader's last entry is always from its own term.
        let last = self.raft.metrics().borrow_watched().last_log_index.map(|index| log_id(term, index));
        let mut request = VoteRequest::<TC>::new(Vote::new(term + 1, successor), last);
        request.leadership_transfer_from = Some(Vote::new_committed(term, self.raft.metrics().borrow_watched().id));
        // If this node is still the leader afterwards, the next reconcile pass retries.
        let _ = self.raft.vote(request).await;
    }

    /// On an elected witness, transfers leadership as soon as a voter has the whole log.
    async fn transfer_from_witness(&self, transfer: &mut Option<Transfer>) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let members = metrics.membership_config.membership();
        let is_caught_up = |member: &Member| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(member).copied().flatten());
            !witness::is_marked(members, member.0) && matched.map(|id| id.index) == metrics.last_log_index
        };
        let alive = self.gossip.alive();
        let others = members.voter_ids().filter(|member| member.0 != self.me);
        if let Some(successor) = others.filter(is_caught_up).max_by_key(|member| alive.contains(&member.0)) {
            self.transfer_leadership(metrics.current_term, successor, transfer).await;
        }
    }

    async fn reconcile_members(&self, transfer: &mut Option<Transfer>) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let effective = &metrics.membership_config;
        if effective.log_id() != metrics.committed_membership_config.log_id() {
            return;
        }
        if effective.membership().get_joint_config().len() > 1 {
            // An earlier change was interrupted in joint consensus, perhaps under another leader. An empty change
            // completes it.
            return self
                .change_members(
                    "finishing an interrupted change to the set of voters",
                    ChangeMembers::AddVoterIds(BTreeSet::new()),
                )
                .await;
        }
        let membership = voters::Membership {
            leader: self.me,
            voters: effective.membership().voter_ids().map(|member| member.0).collect(),
            learners: effective.membership().non_write_voter_ids().map(|member| member.0).collect(),
        };
        let mut candidates = self.voter_candidates(&metrics);
        voters::select_witness(&membership, &mut candidates);
        let Some(change) = voters::plan(&membership, &candidates, &voters::Config::default()) else { return };
        tracing::info!(name: "members-change", ?change, "changing Raft membership");
        match change {
            Change::AddLearner(node) => {
                let member_address = |it: &NodeRecord| {
                    if it.role == Role::Voter { it.address.clone() } else { witness::ADDRESS_MARKER.into() }
                };
                let address = self.shared.read().state.nodes.get(&node).map(member_address);
                let nodes = BTreeMap::from([(Member(node), address.unwrap_or_default())]);
                self.change_members("adding a standby", ChangeMembers::AddNodes(nodes)).await;
            }
            Change::RemoveLearner(node) => {
                self.change_members("removing a standby", ChangeMembers::RemoveNodes(BTreeSet::from([Member(node)])))
                    .await;
            }
            Change::ReplaceVoters(set) => {
                let set = set.into_iter().map(Member).collect();
                self.change_members("replacing voters", ChangeMembers::ReplaceAllVoters(set)).await;
            }
            Change::TransferLeadership(node) => {
                self.transfer_leadership(metrics.current_term, Member(node), transfer).await;
            }
        }
    }

    /// The highest feature level that all Raft members and all live nodes support. A member with an unknown level
    /// counts as 0, since it may return with its old binary. A non-member that is down counts only with
    /// `includes_down_nodes`. It must be upgraded before it can rejoin, because the level is never lowered.
    fn supported_level(&self, includes_down_nodes: bool) -> u32 {
        let members =
            self.server_metrics().membership_config.nodes().map(|(member, _)| member.0).collect::<BTreeSet<_>>();
        // A node outside Raft does not know which nodes are members.
        let includes_down_nodes = includes_down_nodes || !members.contains(&self.me);
        let alive = self.gossip.alive();
        let admitted: Vec<NodeId> = {
            let machine = self.shared.read();
            machine.state.nodes.keys().filter(|node| includes_down_nodes || alive.contains(node)).copied().collect()
        };
        let others = members.into_iter().chain(admitted).filter(|node| *node != self.me);
        others.map(|node| self.gossip.feature_level(node).unwrap_or(0)).fold(self.shared.max_feature_level, u32::min)
    }

    /// Raises the feature level as far as the nodes support it, and as it rises without an operator's confirmation.
    async fn raise_feature_level(&self, is_discovering: bool) {
        let is_expiring = || self.shared.read().state.has_expiring_level_hold();
        if is_expiring() && self.apply_whole_log().await && is_expiring() {
            let hold = self.shared.read().state.level_hold_command(true);
            return self.propose_as_system(hold).await;
        }
        let is_held = || self.shared.read().state.is_level_held();
        let current = self.shared.read().state.settings.feature_level;
        if current == 0 || current >= self.shared.max_feature_level || is_held() {
            return;
        }
        let supported = self.supported_level(is_discovering);
        // A new or restarted leader may not have applied the hold yet. The state machine cannot make this check,
        // because an older version halts at the entry even if it was rejected.
        if supported <= current || !self.apply_whole_log().await || is_held() {
            return;
        }
        let level = self.shared.read().state.unconfirmed_level(supported);
        if level <= current {
            return;
        }
        tracing::info!(name: "level-raised", level, "raising the feature level because all nodes now support the new level");
        self.propose_as_system(Command::SetFeatureLevel { level }).await;
    }

    /// Waits until this leader has applied the entries that are in its log now. Fails if its term ends meanwhile.
    async fn apply_whole_log(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let deadline = Instant::now() + MEMBER_CHANGE_TIMEOUT;
        metrics.state.is_leader()
            && self.wait_applied(metrics.last_log_index.unwrap_or(0), deadline).await.is_ok()
            && self.raft.metrics().borrow_watched().current_term == metrics.current_term
    }

    async fn propose_as_system(&self, command: Command) {
        let mut envelope = Envelope { actor: Actor::system(self.me), idempotency: None, at_ms: 0, command };
        // On failure, the next reconcile pass retries.
        let _ = self.propose(&mut envelope, Instant::now() + MEMBER_CHANGE_TIMEOUT).await;
    }

    /// Called on the leader before a node's removal is proposed. A voter must be replaced first, since removing it
    /// would weaken or break the quorum. Marks the node as ineligible and fails until it has been replaced; the caller
    /// retries.
    pub(super) fn ensure_not_voter(&self, node: NodeId, force: bool) -> Result<(), Refusal> {
        let emptiness = {
            let state = &self.shared.read().state;
            state.nodes.get(&node).filter(|_| !force).map_or(Ok(()), |record| state.check_node_empty(record))
        };
        // A removal that will be rejected must not cost the cluster a voter.
        if emptiness.is_err() {
            self.leaving.lock().unwrap_or_else(PoisonError::into_inner).remove(&node);
        }
        let metrics = self.raft.metrics().borrow_watched().clone();
        let effective = &metrics.membership_config;
        let is_committed = effective.log_id() == metrics.committed_membership_config.log_id();
        if is_committed && !effective.membership().voter_ids().any(|member| member.0 == node) {
            return Ok(());
        }
        emptiness?;
        self.leaving.lock().unwrap_or_else(PoisonError::into_inner).insert(node, Instant::now() + LEAVING_TTL);
        let name =
            self.shared.read().state.nodes.get(&node).map_or_else(|| node.short(), |record| record.name.to_string());
        Err(Refusal::new(
            Code::Votes,
            format!("{name} is still a voter; the cluster must first finish removing it from the set of voters"),
        )
        .field("node", name)
        .hint("try again; if this persists, check that a majority of the voters is up: smartnode status"))
    }

    /// Whether a node is about to be removed, and so must not be chosen as a voter.
    fn is_leaving(&self, node: NodeId) -> bool {
        let leaving = self.leaving.lock().unwrap_or_else(PoisonError::into_inner);
        leaving.get(&node).is_some_and(|until| *until > Instant::now())
    }

    /// Applies one membership change. On failure (another change in progress, or a new leader), the next reconcile pass
    /// retries.
    async fn change_members(&self, what: &'static str, members: MembershipChange) {
        match timeout(MEMBER_CHANGE_TIMEOUT, self.raft.change_membership(members, true)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::info!(%error, what, "failed to change Raft membership; retrying"),
            Err(_) => tracing::warn!(what, "Raft membership change timed out after {MEMBER_CHANGE_TIMEOUT:?}"),
        }
    }

    fn voter_candidates(&self, metrics: &RaftMetrics<TC>) -> Vec<Candidate> {
        let alive = self.gossip.alive();
        let last = metrics.last_log_index.unwrap_or(0);
        let silent_for = |node: NodeId| {
            let acknowledged = metrics.heartbeat.as_ref()?.get(&Member(node))?.as_ref()?;
            Some(acknowledged.elapsed())
        };
        let caught_up = |node: NodeId| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&Member(node)).copied().flatten());
            matched.is_some_and(|id| id.index + CATCH_UP_ENTRIES >= last)
        };
        let machine = self.shared.read();
        let level = machine.state.settings.feature_level;
        // A node that does not support the cluster's feature level would halt as soon as it joined Raft.
        let supports_level = |node: NodeId| self.gossip.feature_level(node).is_none_or(|max_level| max_level >= level);
        let is_eligible =
            |record: &&NodeRecord| !machine.state.tombstones.contains_key(&record.id) && supports_level(record.id);
        // A node in a role change is a candidate only while it still votes, so that it is replaced before it is dropped.
        let is_changing = |node: NodeId| machine.state.pending_role(node).is_some();
        let votes = |node: NodeId| metrics.membership_config.membership().voter_ids().any(|member| member.0 == node);
        let nodes = machine.state.nodes.values().filter(is_eligible).filter(|it| !is_changing(it.id) || votes(it.id));
        nodes
            .map(|record| Candidate {
                id: record.id,
                role: if machine.state.is_witness(record.id) { Role::Witness } else { record.role },
                zone: record.zone.clone(),
                alive: record.id == self.me || alive.contains(&record.id),
                silent_for: silent_for(record.id),
                caught_up: caught_up(record.id),
                leaving: self.is_leaving(record.id) || is_changing(record.id),
                admitted_ms: record.admitted_ms,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_times_out_only_in_its_own_term() {
        let started_at = Instant::now();
        let transfer = Transfer { term: 7, successor: Member::default(), started_at };
        assert!(!transfer.is_overdue(7, started_at + TRANSFER_TIMEOUT / 2));
        assert!(transfer.is_overdue(7, started_at + TRANSFER_TIMEOUT));
        assert!(!transfer.is_overdue(9, started_at + TRANSFER_TIMEOUT), "the node was elected again");
    }
}
