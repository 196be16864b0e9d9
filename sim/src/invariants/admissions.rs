//! Invariant I4, for join tokens: a token admits no more nodes than its use limit.
//!
//! Uses are counted from the responses that joining nodes received, not from the ledger's own token records.

use std::collections::{BTreeMap, BTreeSet};

use fabric::{NodeId, TokenId};

#[derive(Debug)]
struct Uses {
    max: usize,
    admitted: BTreeSet<NodeId>,
}

/// The nodes that each token has admitted.
#[derive(Debug, Default)]
pub struct Admissions {
    tokens: BTreeMap<TokenId, Uses>,
}

impl Admissions {
    /// Records a new token that may admit `max` nodes.
    pub fn record_token(&mut self, token: TokenId, max: usize) {
        self.tokens.insert(token, Uses { max, admitted: BTreeSet::new() });
    }

    /// Records that a token admitted a node. Returns a violation if that exceeds its limit.
    pub fn record_admission(&mut self, token: TokenId, node: NodeId) -> Option<String> {
        let Some(uses) = self.tokens.get_mut(&token) else {
            return Some(format!("I4: unknown token {token} admitted node {}", node.short()));
        };
        uses.admitted.insert(node);
        let (all, max) = (uses.admitted.len(), uses.max);
        (all > max).then(|| {
            format!("I4: token {token} admitted node {} on use {all}, exceeding its limit of {max}", node.short())
        })
    }

    /// Tokens that have reached their use limit.
    pub fn used_up(&self) -> impl Iterator<Item = TokenId> + '_ {
        self.tokens.iter().filter(|(_, uses)| uses.admitted.len() >= uses.max).map(|(token, _)| *token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_node_is_reported_but_readmission_is_not() {
        let mut admissions = Admissions::default();
        let (token, node) = (TokenId([1; 8]), |n| NodeId([n; 32]));
        admissions.record_token(token, 1);
        assert_eq!(admissions.used_up().count(), 0);
        assert_eq!(admissions.record_admission(token, node(1)), None);
        assert_eq!(admissions.record_admission(token, node(1)), None, "asked again after a crash");
        assert_eq!(admissions.used_up().collect::<Vec<_>>(), [token]);
        assert!(admissions.record_admission(token, node(2)).unwrap().contains("exceeding its limit of 1"));
        assert!(admissions.record_admission(TokenId([2; 8]), node(3)).unwrap().contains("unknown token"));
    }
}
