//! Automatic voter selection by the leader, among the nodes with the voter role (modelled on Consul's autopilot,
//! dqlite's roles and CockroachDB).
//!
//! [`plan`] is pure and returns at most one change. The driver calls it again after every change and on a timer.
//! Current voters stay as long as possible, because each change costs a configuration entry and a catch-up. The voter
//! count is odd: one more voter would tolerate no more failures, and would make quorum loss more likely.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::NodeId;
use fabric::model::Role;

use crate::limits::VOTER_REPLACE_TIMEOUT;

/// The planner's view of an admitted node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub id: NodeId,
    /// Only a node with [`Role::Voter`] can be a voter or standby.
    pub role: Role,
    /// Failure domain; empty when unknown.
    pub zone: String,
    /// Whether gossip reports the node as alive.
    pub alive: bool,
    /// Time since the node last acknowledged a Raft message; `None` if it has not in this term.
    pub silent_for: Option<Duration>,
    /// Whether the node has nearly all of the log, and so can become a voter or the leader.
    pub caught_up: bool,
    /// Whether the node is about to be removed. It counts as a voter until another node replaces it.
    pub leaving: bool,
    /// When it was admitted, Unix milliseconds.
    pub admitted_ms: u64,
}

/// The current Raft members. Always committed, since nothing is planned while a change is in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// The leader, which runs the planner.
    pub leader: NodeId,
    pub voters: BTreeSet<NodeId>,
    /// Members that follow the log without a vote.
    pub learners: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Config {
    /// A voter that was down and silent for this long is replaced.
    pub silence_timeout: Duration,
    /// Number of learners that are kept ready to replace a voter.
    pub standbys: usize,
    /// Maximum number of voters.
    pub voters_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Config { silence_timeout: VOTER_REPLACE_TIMEOUT, standbys: 2, voters_max: 5 }
    }
}

/// One change of membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Make a node a learner, so that it follows the log.
    AddLearner(NodeId),
    RemoveLearner(NodeId),
    /// Replace the voter set in one joint consensus change. Each of these nodes is already a voter or a caught-up
    /// learner.
    ReplaceVoters(BTreeSet<NodeId>),
    /// Transfer leadership to this voter, because the current leader is about to be demoted.
    TransferLeadership(NodeId),
}

/// Target voter count for a cluster in which `nodes` nodes have the voter role.
pub fn target_voter_count(nodes: usize, config: &Config) -> usize {
    let target = match nodes {
        0..=2 => 1,
        3..=6 => 3,
        _ => 5,
    };
    target.min(config.voters_max)
}

/// Lets one witness vote if there are exactly two regular voters, the only case in which it adds fault tolerance. Any
/// other voting witnesses are marked as leaving.
pub fn select_witness(membership: &Membership, nodes: &mut [Candidate]) {
    let votes = |node: &Candidate| membership.voters.contains(&node.id);
    let counts = |node: &&Candidate| node.role == Role::Voter && !node.leaving && (node.alive || votes(node));
    let is_needed = nodes.iter().filter(counts).count() == 2;
    let witnesses = nodes.iter().filter(|node| is_needed && node.role == Role::Witness && !node.leaving);
    let chosen =
        witnesses.min_by_key(|node| (!node.alive, !votes(node), node.admitted_ms, node.id)).map(|node| node.id);
    for node in nodes.iter_mut().filter(|node| node.role == Role::Witness) {
        if Some(node.id) == chosen || votes(node) {
            (node.role, node.leaving) = (Role::Voter, Some(node.id) != chosen);
        }
    }
}

/// The next change, if one is due.
pub fn plan(membership: &Membership, nodes: &[Candidate], config: &Config) -> Option<Change> {
    let planner = Planner::new(membership, nodes, config);
    if !planner.has_quorum(&membership.voters) {
        return None;
    }
    let desired = planner.desired_voters();
    // Change standbys only once the voter set is as desired. Otherwise a future voter that is still catching up would
    // be removed as a surplus standby.
    if desired == membership.voters || desired.is_empty() {
        planner.plan_standby_change()
    } else {
        planner.plan_voter_change(desired)
    }
}

struct Planner<'a> {
    membership: &'a Membership,
    /// The nodes with the voter role.
    nodes: BTreeMap<NodeId, &'a Candidate>,
    config: &'a Config,
}

impl<'a> Planner<'a> {
    fn new(membership: &'a Membership, nodes: &'a [Candidate], config: &'a Config) -> Self {
        let nodes = nodes.iter().filter(|node| node.role == Role::Voter).map(|node| (node.id, node)).collect();
        Planner { membership, nodes, config }
    }

    fn is_alive(&self, id: NodeId) -> bool {
        id == self.membership.leader || self.nodes.get(&id).is_some_and(|node| node.alive)
    }

    /// Whether the node was removed from the cluster or lacks the voter role.
    fn is_ineligible(&self, id: NodeId) -> bool {
        !self.nodes.contains_key(&id)
    }

    /// Whether the node is down and has been silent long enough to rule out a brief outage.
    fn is_lost(&self, id: NodeId) -> bool {
        let silent = |node: &&Candidate| node.silent_for.is_none_or(|silent| silent >= self.config.silence_timeout);
        !self.is_alive(id) && self.nodes.get(&id).is_some_and(silent)
    }

    fn is_leaving(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.leaving)
    }

    fn is_caught_up(&self, id: NodeId) -> bool {
        id == self.membership.leader || self.nodes.get(&id).is_some_and(|node| node.caught_up)
    }

    fn has_quorum(&self, voters: &BTreeSet<NodeId>) -> bool {
        let alive = voters.iter().filter(|id| self.is_alive(**id)).count();
        alive * 2 > voters.len()
    }

    /// How many of `chosen` are in the same zone as the node. Nodes without a zone each count as their own zone.
    fn zone_peers(&self, id: NodeId, chosen: &BTreeSet<NodeId>) -> usize {
        let zone = |id: &NodeId| self.nodes.get(id).map(|node| node.zone.as_str()).filter(|zone| !zone.is_empty());
        zone(&id)
            .map_or(0, |own_zone| chosen.iter().filter(|other| **other != id && zone(other) == Some(own_zone)).count())
    }

    /// The best node of `pool` to add to `chosen`. The criteria in order: fewest chosen nodes in its zone, already a
    /// learner, admitted earliest, smallest id.
    fn best_to_add(&self, pool: impl Iterator<Item = NodeId>, chosen: &BTreeSet<NodeId>) -> Option<NodeId> {
        pool.min_by_key(|id| {
            let learner = self.membership.learners.contains(id);
            let admitted = self.nodes.get(id).map_or(0, |node| node.admitted_ms);
            (self.zone_peers(*id, chosen), !learner, admitted, *id)
        })
    }

    /// The best node to remove from `chosen`, never the leader. The criteria in order: lost (see `is_lost`), down, not
    /// yet a voter, most chosen nodes in its zone, admitted last.
    fn first_to_remove(&self, chosen: &BTreeSet<NodeId>) -> Option<NodeId> {
        chosen.iter().copied().filter(|id| *id != self.membership.leader).max_by_key(|id| {
            let non_voter = !self.membership.voters.contains(id);
            let admitted = self.nodes.get(id).map_or(0, |node| node.admitted_ms);
            (self.is_lost(*id), !self.is_alive(*id), non_voter, self.zone_peers(*id, chosen), admitted, *id)
        })
    }

    /// The voters that the cluster should have now.
    fn desired_voters(&self) -> BTreeSet<NodeId> {
        let want = target_voter_count(self.nodes.keys().filter(|id| !self.is_leaving(**id)).count(), self.config);
        let stays = |id: &NodeId| !self.is_ineligible(*id) && !self.is_lost(*id) && !self.is_leaving(*id);
        let mut chosen: BTreeSet<NodeId> = self.membership.voters.iter().copied().filter(stays).collect();
        while chosen.len() > want {
            let Some(surplus) = self.first_to_remove(&chosen) else { break };
            chosen.remove(&surplus);
        }
        while chosen.len() < want {
            let eligible = |id: &NodeId| !chosen.contains(id) && self.is_alive(*id) && !self.is_leaving(*id);
            let pool = self.nodes.keys().copied().filter(eligible);
            let Some(next) = self.best_to_add(pool, &chosen) else { break };
            chosen.insert(next);
        }
        // If no node can replace a lost voter, it stays a voter, since it may come back.
        while chosen.len() < want {
            let retainable = |id: &NodeId| self.is_lost(*id) && !self.is_leaving(*id) && !chosen.contains(id);
            let lost = self.membership.voters.iter().copied().find(retainable);
            let Some(next) = lost else { break };
            chosen.insert(next);
        }
        if chosen.len() > 1
            && chosen.len().is_multiple_of(2)
            && let Some(odd) = self.first_to_remove(&chosen)
        {
            chosen.remove(&odd);
        }
        chosen
    }

    /// The next step from the present voters to `next`.
    fn plan_voter_change(&self, mut next: BTreeSet<NodeId>) -> Option<Change> {
        let Membership { leader, voters, learners } = self.membership;
        let non_member = next.iter().find(|id| !voters.contains(id) && !learners.contains(id));
        let catching_up = next.iter().any(|id| !voters.contains(id) && !self.is_caught_up(*id));
        if non_member.is_some() || catching_up {
            // Drop a removed node from the voters without waiting for its replacement: it is disconnected and only
            // weakens the quorum.
            let remaining: BTreeSet<NodeId> = voters.iter().copied().filter(|id| !self.is_ineligible(*id)).collect();
            if remaining == *voters || remaining.is_empty() || !self.has_quorum(&remaining) {
                return non_member.map(|id| Change::AddLearner(*id));
            }
            next = remaining;
        }
        if !next.contains(leader) {
            let successors =
                next.iter().copied().filter(|id| voters.contains(id) && self.is_alive(*id) && self.is_caught_up(*id));
            match self.best_to_add(successors, &BTreeSet::new()) {
                Some(successor) => return Some(Change::TransferLeadership(successor)),
                // No current voter can take over, so keep the leader until the new voters have been promoted.
                None => drop(next.insert(*leader)),
            }
        }
        (next != *voters && self.has_quorum(&next)).then_some(Change::ReplaceVoters(next))
    }

    fn plan_standby_change(&self) -> Option<Change> {
        let Membership { voters, learners, .. } = self.membership;
        if let Some(unfit) = learners.iter().find(|id| self.is_ineligible(**id) || self.is_lost(**id)) {
            return Some(Change::RemoveLearner(*unfit));
        }
        if learners.len() > self.config.standbys {
            let surplus = learners.iter().copied().max_by_key(|id| {
                let admitted = self.nodes.get(id).map_or(0, |node| node.admitted_ms);
                (!self.is_alive(*id), !self.is_caught_up(*id), admitted, *id)
            });
            return surplus.map(Change::RemoveLearner);
        }
        if learners.len() == self.config.standbys {
            return None;
        }
        let members: BTreeSet<NodeId> = voters.union(learners).copied().collect();
        let fit = |id: &NodeId| !members.contains(id) && self.is_alive(*id) && !self.is_leaving(*id);
        self.best_to_add(self.nodes.keys().copied().filter(fit), &members).map(Change::AddLearner)
    }
}

/// The number of voters that may fail before writes stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tolerance {
    /// How many more voters may fail. `None` if the quorum is already lost.
    pub failures: Option<usize>,
    /// Human-readable summary: `losing n1 stops writes: add a third node`.
    pub message: String,
}

/// Computes the fault tolerance. `voters` lists each voter as `(name, alive)`, and `eligible_count` is the number of
/// nodes with the voter role.
pub fn tolerance(voters: &[(String, bool)], eligible_count: usize) -> Tolerance {
    if voters.is_empty() {
        let message = "the list of voters is not available on this node yet".into();
        return Tolerance { failures: None, message };
    }
    let majority = voters.len() / 2 + 1;
    let (up, down): (Vec<_>, Vec<_>) = voters.iter().partition(|(_, alive)| *alive);
    let names = |list: &[&(String, bool)], conjunction: &str| {
        let names: Vec<&str> = list.iter().map(|(name, _)| name.as_str()).collect();
        match names.split_last() {
            Some((end, [])) => (*end).to_owned(),
            Some((end, rest)) => format!("{} {conjunction} {end}", rest.join(", ")),
            None => "none".into(),
        }
    };
    let Some(failures) = up.len().checked_sub(majority) else {
        let (have, all) = (up.len(), voters.len());
        let missing = names(&down, "or");
        return Tolerance {
            failures: None,
            message: format!(
                "writes have stopped: {have} of {all} voters are up and {majority} are required; bring {missing} \
                 back online"
            ),
        };
    };
    let message = match failures {
        0 => {
            let advice = match (down.is_empty(), eligible_count) {
                (false, _) => format!("bring {} back online", names(&down, "and")),
                (true, 0..=1) => "add two voters (workers do not vote)".into(),
                (true, 2) => "add a third voter or a witness".into(),
                (true, _) => "more nodes will become voters shortly".into(),
            };
            format!("writes stop if {} fails; {advice}", names(&up, "or"))
        }
        1 => format!("tolerates the failure of any one of {}", names(&up, "and")),
        n => format!("tolerates the failure of any {n} of {}", names(&up, "and")),
    };
    Tolerance { failures: Some(failures), message }
}

#[cfg(test)]
mod tests;
