//! Invariant I35: a key-value write that a leaving node has acknowledged stays on another node, unless a disk fails.
//! A node that is cut off acknowledges none.
//!
//! Source: docs/operations/nodes.md and docs/guides/apps.md.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;

#[derive(Debug, Default)]
pub struct KvChecker {
    next_key: u64,
    /// Earlier keys may have been on a disk that failed.
    first_required: u64,
    acknowledged: BTreeSet<u64>,
    stored: BTreeMap<NodeId, BTreeSet<u64>>,
    departed: BTreeSet<NodeId>,
    lone_writer: Option<NodeId>,
}

impl KvChecker {
    pub fn begin_write(&mut self) -> u64 {
        self.next_key += 1;
        self.next_key - 1
    }

    pub fn acknowledge(&mut self, key: u64) {
        self.acknowledged.insert(key);
    }

    pub fn record_lone_write(&mut self, node: NodeId) {
        self.lone_writer = Some(node);
    }

    pub fn has_writes(&self) -> bool {
        self.next_key > 0
    }

    pub fn record_keys(&mut self, node: NodeId, keys: BTreeSet<u64>) {
        self.stored.insert(node, keys);
    }

    pub fn record_leave(&mut self, node: NodeId) {
        self.stored.remove(&node);
        self.departed.insert(node);
    }

    pub fn record_disk_loss(&mut self, node: Option<NodeId>) {
        if node.is_some_and(|node| !self.departed.contains(&node)) {
            self.first_required = self.next_key;
        }
    }

    pub fn check(&self) -> Option<String> {
        if let Some(node) = self.lone_writer {
            return Some(format!("I35: node {} acknowledged a write while it was cut off", node.short()));
        }
        let mut required = self.acknowledged.range(self.first_required..);
        let lost = required.find(|key| !self.stored.values().any(|keys| keys.contains(*key)))?;
        Some(format!("I35: key {lost} was acknowledged, but no remaining node has it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_disk_of_a_member_excuses_a_lost_key() {
        let (mut checker, [old, new]) = (KvChecker::default(), [1, 2].map(|n| NodeId([n; 32])));
        let key = checker.begin_write();
        checker.acknowledge(key);
        checker.record_keys(old, [key].into());
        assert_eq!(checker.check(), None);
        checker.record_leave(old);
        checker.record_disk_loss(Some(old));
        assert!(checker.check().is_some());
        checker.record_disk_loss(Some(new));
        assert_eq!(checker.check(), None);
    }
}
