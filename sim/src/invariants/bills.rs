//! Invariant I24: a bill never falls. Usage that reports show, including the open records of checkpoints, is never lost
//! and reaches every voter after faults stop. `sink_delivery` checks that no closed record is billed twice.
//!
//! Source: docs/operations/tenants.md.

use std::collections::BTreeMap;

use fabric::NodeId;

/// The machine time that one replica has billed, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct Billed {
    /// The part that is still in the ledger.
    pub in_ledger_ms: u64,
    pub total_ms: u64,
}

#[derive(Debug, Default)]
pub struct BillChecker {
    latest_ms: BTreeMap<NodeId, u64>,
    /// Every voter must end with at least this much.
    required_ms: u64,
}

impl BillChecker {
    /// Records a replica's bill. Before the fault-free phase, usage that only some voters have may be lost with a disk.
    pub fn record(&mut self, node: NodeId, billed: Billed, voters: &[NodeId], is_calm: bool) {
        self.latest_ms.insert(node, billed.total_ms);
        let on_all = voters.iter().map(|voter| self.latest_ms.get(voter).copied().unwrap_or(0)).min();
        let safe_ms = if is_calm { billed.total_ms } else { on_all.filter(|_| voters.len() >= 3).unwrap_or(0) };
        self.required_ms = self.required_ms.max(safe_ms).max(billed.in_ledger_ms);
    }

    pub fn check(&self, voter: NodeId, billed: Billed) -> Option<String> {
        let (required, found) = (self.required_ms, billed.total_ms);
        (found < required)
            .then(|| format!("I24: {required} machine-ms were billed, but voter {} has {found}", voter.short()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_must_survive_once_all_voters_have_it() {
        let (mut checker, voters) = (BillChecker::default(), [1, 2, 3].map(|n| NodeId([n; 32])));
        let billed = |total_ms| Billed { in_ledger_ms: 0, total_ms };
        for voter in voters {
            assert_eq!(checker.check(voter, billed(4)), None);
            checker.record(voter, billed(5), &voters, false);
        }
        assert!(checker.check(voters[0], billed(4)).is_some());
    }
}
