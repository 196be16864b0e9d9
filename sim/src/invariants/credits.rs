//! Invariant I53: an acknowledged credit is in the ledger exactly once and unchanged. `same_state` extends this to
//! every replica.
//!
//! Source: docs/operations/tenants.md, "Credits". Each simulated credit has its own reason.

use raft_store::policies::billing::Credit;
use raft_store::state::State;

/// Describes the first violation.
pub fn check(state: &State, acknowledged: &[Credit]) -> Option<String> {
    acknowledged.iter().find_map(|credit| {
        let count = state.credits().filter(|(_, stored)| *stored == credit).count();
        (count != 1).then(|| format!("I53: the ledger has {count} copies of the acknowledged {}", credit.reason))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_credit_is_reported() {
        let credit = Credit { account: "default".into(), month: 202_612, micros: 1, reason: "credit 1".into() };
        assert_eq!(check(&State::default(), &[]), None);
        assert!(check(&State::default(), &[credit]).is_some());
    }
}
