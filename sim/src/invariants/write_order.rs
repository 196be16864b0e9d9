//! Invariant I11: write order across the volumes of a placement group survives every failover, move and group restore.
//!
//! Source: docs/guides/volumes.md. In each step, a simulated database writes a new sequence number to all its volumes.
//! A power cut therefore leaves the same number on all of them, and the database must never find different ones.

/// Describes the violation if a running machine finds these sequence numbers on its volumes.
pub fn check(sequences: &[u64]) -> Option<String> {
    let is_torn = sequences.windows(2).any(|pair| pair[0] != pair[1]);
    is_torn.then(|| format!("I11: the database volumes are from different points in time (last writes {sequences:?})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_sequence_numbers_are_a_violation() {
        assert_eq!(check(&[7, 7]), None);
        assert!(check(&[7, 7, 6]).unwrap().contains("[7, 7, 6]"));
    }
}
