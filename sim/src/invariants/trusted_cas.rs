//! Invariant I14: a node that has confirmed a CA change never reverts to earlier CAs. At the end of a run, all nodes
//! trust exactly the CAs in the ledger.

use std::collections::BTreeMap;

use fabric::{Digest, NodeId, Trust};
use raft_store::state::State;

/// The ledger index of every CA seen in a run.
#[derive(Debug, Default)]
pub struct TrustedCas(BTreeMap<Digest, u64>);

impl TrustedCas {
    /// Compares a node's trust store with a ledger replica. The replica may lag behind the trust store.
    pub fn check(&mut self, state: &State, node: NodeId, trust: &Trust) -> Option<String> {
        self.0.extend(state.cas.iter().map(|(fingerprint, ca)| (*fingerprint, ca.revision)));
        if !state.nodes.contains_key(&node) || state.nodes_pending_ca().any(|pending| pending == node) {
            return None;
        }
        let recorded = || state.cas.values().map(|ca| ca.revision);
        let trusted = || trust.cas().map(|der| self.0.get(&Digest::of(der)).copied().unwrap_or(u64::MAX));
        if trusted().min() < recorded().min() {
            return Some(format!("I14: node {} trusts a CA whose retirement it has confirmed", node.short()));
        }
        (trusted().max() < recorded().max())
            .then(|| format!("I14: node {} lost a CA that it has confirmed", node.short()))
    }
}

/// Checks a running node at the end of the fault-free phase.
pub fn check_converged(state: &State, node: NodeId, trust: &Trust) -> Option<String> {
    let is_equal = trust.cas().count() == state.cas.len() && state.cas.keys().all(|ca| trust.has_ca(*ca));
    (state.nodes.contains_key(&node) && !is_equal)
        .then(|| format!("I14: node {} is missing the latest CA change", node.short()))
}
