//! The host inventory that operators would keep: each host's node, lost nodes, hosts on an earlier version, and join
//! tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use fabric::model::Role;
use fabric::{JoinToken, NodeId};
use parking_lot::Mutex;
use raft_store::limits::MIN_LEVEL;
use smartnode_settings::VERSION;

use crate::ids::HostId;
use crate::invariants::admissions::Admissions;

#[derive(Debug, Default)]
struct HostRecords {
    /// Hosts that have booted.
    hosts: BTreeSet<HostId>,
    /// The node of each host, once it has a key.
    nodes: BTreeMap<HostId, NodeId>,
    /// Nodes whose data is lost. They never come back.
    lost: BTreeSet<NodeId>,
    /// How often each host was reinstalled.
    reinstalls: BTreeMap<HostId, u64>,
    /// The token created by the bootstrap node.
    initial_token: Option<JoinToken>,
    /// Tokens for reinstalled hosts.
    tokens: BTreeMap<HostId, JoinToken>,
    /// Hosts that wait for a token.
    awaiting_token: BTreeSet<HostId>,
    /// Hosts that should leave.
    leaving: BTreeSet<HostId>,
    /// Hosts whose daemon should stop, and for how long, in microseconds.
    stopping: BTreeMap<HostId, u64>,
    /// Nodes that were ever asked to leave. Their removal may follow much later.
    leave_requested: BTreeSet<NodeId>,
    /// Hosts whose disk was corrupted and has not been marked healthy since.
    corrupted: BTreeSet<HostId>,
    admissions: Admissions,
    workers: BTreeSet<HostId>,
    upgraded: BTreeSet<HostId>,
    /// How often each host has booted.
    boots: BTreeMap<HostId, u64>,
    /// How often each situation in [`crate::coverage`] occurred.
    coverage: BTreeMap<String, u64>,
}

/// A host is upgraded within this many restarts.
const UPGRADE_WITHIN: u64 = 3;
/// The previous release, whose feature level is the floor.
static FIRST_VERSION: LazyLock<String> = LazyLock::new(|| format!("0.{MIN_LEVEL}.0"));

/// The records of all hosts. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Roster(Arc<Mutex<HostRecords>>);

impl Roster {
    /// Increments a coverage counter.
    pub fn record_coverage(&self, situation: &str) {
        *self.0.lock().coverage.entry(situation.to_owned()).or_default() += 1;
    }

    /// The coverage counters, by name.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.0.lock().coverage.clone()
    }

    pub fn record_boot(&self, host: HostId) {
        let mut records = self.0.lock();
        records.hosts.insert(host);
        records.stopping.remove(&host);
        *records.boots.entry(host).or_default() += 1;
    }

    /// The version that a host runs in this boot. Without `upgrade_seed`, this is the current version. With it, all
    /// hosts start on `FIRST_VERSION`, and the seed selects the restart at which each is upgraded.
    pub fn version(&self, host: HostId, upgrade_seed: Option<u64>) -> &'static str {
        let mut records = self.0.lock();
        let boots = records.boots.get(&host).copied().unwrap_or(0);
        let before_upgrade =
            upgrade_seed.is_some_and(|offset| boots <= 1 + offset.wrapping_add(host.0) % UPGRADE_WITHIN);
        if before_upgrade && !records.upgraded.contains(&host) {
            return FIRST_VERSION.as_str();
        }
        records.upgraded.insert(host);
        VERSION
    }

    /// Upgrades a host whose binary has reported that it is too old.
    pub fn upgrade(&self, host: HostId) {
        self.0.lock().upgraded.insert(host);
    }

    pub fn are_all_upgraded(&self) -> bool {
        let records = self.0.lock();
        records.hosts.is_subset(&records.upgraded)
    }

    pub fn request_stop(&self, host: HostId, down_us: u64) {
        self.0.lock().stopping.insert(host, down_us);
    }

    /// The requested downtime of a host's daemon, if any.
    pub fn requested_stop(&self, host: HostId) -> Option<u64> {
        self.0.lock().stopping.get(&host).copied()
    }

    pub fn reinstall_count(&self, host: HostId) -> u64 {
        self.0.lock().reinstalls.get(&host).copied().unwrap_or(0)
    }

    pub fn set_node(&self, host: HostId, node: NodeId) {
        self.0.lock().nodes.insert(host, node);
    }

    /// The node of a host, or its last one if the host is down.
    pub fn node(&self, host: HostId) -> Option<NodeId> {
        self.0.lock().nodes.get(&host).copied()
    }

    /// The other hosts and their nodes.
    pub fn others(&self, host: HostId) -> Vec<(HostId, NodeId)> {
        self.0.lock().nodes.iter().filter(|(other, _)| **other != host).map(|(host, node)| (*host, *node)).collect()
    }

    /// Records that a host's disk was wiped, so its node is lost.
    pub fn record_wipe(&self, host: HostId) {
        let mut records = self.0.lock();
        let node = records.nodes.remove(&host);
        records.lost.extend(node);
        *records.reinstalls.entry(host).or_default() += 1;
        records.tokens.remove(&host);
        records.leaving.remove(&host);
        records.corrupted.remove(&host);
    }

    /// Nodes whose data is lost.
    pub fn lost_nodes(&self) -> BTreeSet<NodeId> {
        self.0.lock().lost.clone()
    }

    /// Whether any other host has no node yet or a corrupted disk.
    pub fn has_others_without_data(&self, host: HostId) -> bool {
        let records = self.0.lock();
        let missing = records.hosts.iter().any(|other| *other != host && !records.nodes.contains_key(other));
        missing || records.corrupted.iter().any(|other| *other != host)
    }

    pub fn mark_corrupted(&self, host: HostId) {
        self.0.lock().corrupted.insert(host);
    }

    /// Whether a host's disk was corrupted and has not been marked healthy since.
    pub fn is_corrupted(&self, host: HostId) -> bool {
        self.0.lock().corrupted.contains(&host)
    }

    /// Records that a host has read its disk successfully.
    pub fn mark_healthy(&self, host: HostId) {
        self.0.lock().corrupted.remove(&host);
    }

    pub fn request_leave(&self, host: HostId) {
        let mut records = self.0.lock();
        let Some(node) = records.nodes.get(&host).copied() else { return };
        records.leaving.insert(host);
        records.leave_requested.insert(node);
    }

    pub fn is_leaving(&self, host: HostId) -> bool {
        self.0.lock().leaving.contains(&host)
    }

    pub fn cancel_leave(&self, host: HostId) {
        self.0.lock().leaving.remove(&host);
    }

    pub fn was_leave_requested(&self, node: NodeId) -> bool {
        self.0.lock().leave_requested.contains(&node)
    }

    /// The host's join token. If there is none, marks the host as waiting.
    pub fn token(&self, host: HostId) -> Option<JoinToken> {
        let mut records = self.0.lock();
        let token = match records.reinstalls.get(&host) {
            None => records.initial_token.clone(),
            Some(_) => records.tokens.get(&host).cloned(),
        };
        if token.is_none() {
            records.awaiting_token.insert(host);
        }
        token
    }

    pub fn has_initial_token(&self) -> bool {
        self.0.lock().initial_token.is_some()
    }

    pub fn set_initial_token(&self, token: JoinToken, uses: usize) {
        let mut records = self.0.lock();
        records.admissions.record_token(token.id, uses);
        records.initial_token = Some(token);
    }

    /// Removes and returns a reinstalled host that is waiting for a token.
    pub fn take_waiting_host(&self) -> Option<HostId> {
        let mut records = self.0.lock();
        let host = records.awaiting_token.iter().copied().find(|host| records.reinstalls.contains_key(host))?;
        records.awaiting_token.remove(&host);
        Some(host)
    }

    /// How many other hosts may vote.
    pub fn other_voter_count(&self, host: HostId) -> usize {
        let records = self.0.lock();
        records.hosts.iter().filter(|other| **other != host && !records.workers.contains(other)).count()
    }

    pub fn set_role(&self, host: HostId, role: Role) {
        let mut records = self.0.lock();
        records.workers.remove(&host);
        if role == Role::Worker {
            records.workers.insert(host);
            *records.coverage.entry("worker".to_owned()).or_default() += 1;
        }
    }

    /// Stores a single-use token for a host.
    pub fn set_token(&self, host: HostId, token: JoinToken) {
        let mut records = self.0.lock();
        records.admissions.record_token(token.id, 1);
        records.tokens.insert(host, token);
    }

    /// Records that a token admitted a node. Returns the violation, if any.
    pub fn record_admission(&self, token: &JoinToken, node: NodeId) -> Option<String> {
        self.0.lock().admissions.record_admission(token.id, node)
    }

    pub fn exhausted_token(&self) -> Option<JoinToken> {
        let records = self.0.lock();
        let used: BTreeSet<_> = records.admissions.used_up().collect();
        records.initial_token.iter().chain(records.tokens.values()).find(|token| used.contains(&token.id)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use fabric::{Digest, TokenId};

    use super::*;

    #[test]
    fn wiped_host_needs_a_new_token() {
        let (roster, host, other) = (Roster::default(), HostId(2), HostId(1));
        let token = |n| JoinToken { id: TokenId([n; 8]), secret: [n; 16], ca: Digest::default() };
        [host, other].into_iter().for_each(|host| roster.record_boot(host));
        roster.set_initial_token(token(1), 1);
        assert_eq!(roster.token(host).map(|token| token.id), Some(TokenId([1; 8])));
        roster.set_node(host, NodeId([2; 32]));
        roster.set_node(other, NodeId([1; 32]));
        assert!(!roster.has_others_without_data(other));
        roster.request_leave(host);
        roster.record_wipe(host);
        assert!(
            roster.has_others_without_data(other)
                && !roster.is_leaving(host)
                && roster.was_leave_requested(NodeId([2; 32]))
        );
        assert_eq!(roster.lost_nodes(), BTreeSet::from([NodeId([2; 32])]));
        assert_eq!(
            (roster.token(host).is_none(), roster.take_waiting_host(), roster.take_waiting_host()),
            (true, Some(host), None)
        );
        roster.set_token(host, token(2));
        assert_eq!(roster.record_admission(&token(2), NodeId([3; 32])), None);
        assert_eq!(roster.exhausted_token().map(|token| token.id), Some(TokenId([2; 8])));
    }
}
