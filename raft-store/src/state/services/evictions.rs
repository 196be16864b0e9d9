//! Records the replicas that planned moves are evicting.
//!
//! Readiness is not in the ledger, so the proposer checks the budget. The service's step counter ensures that it has
//! seen every other eviction.

use fabric::model::{ReplicaEviction, ServiceRecord};

/// Starts or renews the eviction of a member.
pub(super) fn record(service: &mut ServiceRecord, eviction: &ReplicaEviction, now_ms: u64) {
    let evictions = &mut service.options.evictions;
    match evictions.iter_mut().find(|known| known.machine == eviction.machine) {
        Some(known) => *known = ReplicaEviction { since_ms: known.since_ms, renewed_ms: now_ms, ..*eviction },
        None if service.members.contains_key(&eviction.machine) => {
            evictions.push(ReplicaEviction { since_ms: now_ms, renewed_ms: now_ms, ..*eviction });
        }
        None => {}
    }
}
