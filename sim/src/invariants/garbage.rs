//! I8: no decoded message, token or file can crash or wedge a node.
//!
//! `software/node.rs` judges a node's exit that no fault of its disk explains. This module checks that after all the
//! garbage every node still answers every other one. Only messages are garbled here: the fabric's own tests try
//! malformed tokens.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::HostId;

/// Counts the garbage sent, and notes which hosts still answer.
#[derive(Debug, Default)]
pub struct Garbage {
    sent: u64,
    /// The hosts that answered each host in its last round of questions to all.
    responders: BTreeMap<HostId, BTreeSet<HostId>>,
}

impl Garbage {
    /// Notes that garbage was sent instead of a message.
    pub fn record_sent(&mut self) {
        self.sent += 1;
    }

    /// How many pieces of garbage were sent.
    pub fn count(&self) -> u64 {
        self.sent
    }

    /// Notes the hosts that answered proper questions of `asking`. This replaces the answers of earlier rounds.
    pub fn record_responders(&mut self, prober: HostId, hosts: BTreeSet<HostId>) {
        self.responders.insert(prober, hosts);
    }

    /// Describes all hosts that did not answer another one.
    pub fn check(&self, up: &[HostId]) -> Vec<String> {
        let pairs = up.iter().flat_map(|prober| up.iter().map(move |peer| (*prober, *peer)));
        let responded =
            |(prober, peer): &(HostId, HostId)| self.responders.get(prober).is_some_and(|all| all.contains(peer));
        let unresponsive = pairs.filter(|pair| pair.0 != pair.1 && !responded(pair));
        unresponsive.map(|(prober, peer)| format!("I8: {peer} does not answer {prober} after the garbage")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_host_is_reported() {
        let mut garbage = Garbage::default();
        garbage.record_sent();
        garbage.record_responders(HostId(1), BTreeSet::from([HostId(2)]));
        assert_eq!(garbage.check(&[HostId(1), HostId(2)]), ["I8: h1 does not answer h2 after the garbage"]);
        garbage.record_responders(HostId(2), BTreeSet::from([HostId(1)]));
        assert!(garbage.check(&[HostId(1), HostId(2)]).is_empty() && garbage.count() == 1);
        garbage.record_responders(HostId(2), BTreeSet::new());
        assert_eq!(garbage.check(&[HostId(1), HostId(2)]), ["I8: h1 does not answer h2 after the garbage"]);
    }
}
