//! Tracks changes of the voters, which limit how far back the current ones can rule out a lease renewal.
//!
//! A renewal needs a majority of the voters of its time. Any majority of those voters includes a node that took part,
//! but a majority of later voters may not. Without such a majority, renewals are assumed until the voters changed.

use fabric::NodeId;
use rkyv::{Archive, Deserialize, Serialize};

const FORMER_SETS_MAX: usize = 8;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct FormerVotersV1 {
    pub voters: Vec<NodeId>,
    pub until_ms: u64,
}

/// The sets of voters, including witnesses, that one node has seen. The times are ledger stamps.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct VoterHistoryV1 {
    /// The voters before this time are unknown.
    pub since_ms: u64,
    /// Oldest first.
    pub former: Vec<FormerVotersV1>,
    pub current: Vec<NodeId>,
    /// The term and index of the membership entry up to which the history is complete.
    pub entry: (u64, u64),
}

impl VoterHistoryV1 {
    pub(super) fn new(current: Vec<NodeId>, now_ms: u64) -> Self {
        Self { since_ms: now_ms, former: Vec::new(), current, entry: (0, 0) }
    }

    /// Adds the sets from the log. If those do not continue this history, there may have been others in between.
    pub(super) fn follow(&mut self, applied: Vec<((u64, u64), Vec<NodeId>)>, now_ms: u64) {
        let Some(last) = applied.last().map(|(entry, _)| *entry).filter(|last| *last > self.entry) else { return };
        match applied.iter().position(|(entry, _)| *entry == self.entry) {
            Some(at) => applied.into_iter().skip(at + 1).for_each(|(_, voters)| self.observe(voters, now_ms)),
            None => self.since_ms = now_ms,
        }
        self.entry = last;
    }

    pub(super) fn observe(&mut self, voters: Vec<NodeId>, now_ms: u64) {
        if voters == self.current {
            return;
        }
        self.former.push(FormerVotersV1 { voters: std::mem::replace(&mut self.current, voters), until_ms: now_ms });
        if self.former.len() > FORMER_SETS_MAX {
            self.since_ms = self.since_ms.max(self.former.remove(0).until_ms);
        }
    }

    pub(crate) fn former_voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.former.iter().flat_map(|set| set.voters.iter().copied())
    }
}

/// The latest time at which a majority may have excluded every node that `has_responded`. `None` without a history.
pub(crate) fn uncovered_until_ms(
    histories: &[&VoterHistoryV1],
    has_responded: impl Fn(&NodeId) -> bool,
) -> Option<u64> {
    // A node that is still catching up may lack the latest sets.
    let newest = histories.iter().map(|history| history.entry).max()?;
    let since_ms = histories.iter().filter(|history| history.entry == newest).map(|history| history.since_ms).min()?;
    let sets = histories.iter().flat_map(|history| &history.former);
    let uncovered =
        sets.filter(|set| 2 * set.voters.iter().filter(|node| has_responded(node)).count() <= set.voters.len());
    Some(uncovered.map(|set| set.until_ms).fold(since_ms, u64::max))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u8]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId([*id; 32])).collect()
    }

    #[test]
    fn renewals_are_assumed_until_a_change_unless_a_majority_of_the_former_voters_responds() {
        let mut history = VoterHistoryV1::new(nodes(&[1, 2, 3]), 10);
        history.observe(nodes(&[1]), 50);
        history.observe(nodes(&[1]), 90);
        let until_ms = |ids: &[u8]| uncovered_until_ms(&[&history], |node| nodes(ids).contains(node));
        assert_eq!(until_ms(&[1]), Some(50));
        assert_eq!(until_ms(&[1, 2]), Some(10));
    }

    #[test]
    fn voters_that_no_responder_saw_in_office_are_uncovered() {
        let log = [((1, 5), nodes(&[1, 2, 3])), ((1, 7), nodes(&[3, 4, 5])), ((2, 9), nodes(&[1, 2, 3]))];
        let mut stale = VoterHistoryV1::new(nodes(&[1, 2, 3]), 10);
        stale.follow(log[..1].to_vec(), 10);
        let until_ms = |applied: &[_], ids: &[u8]| {
            let mut history = stale.clone();
            history.follow(applied.to_vec(), 90);
            uncovered_until_ms(&[&stale, &history], |node| nodes(ids).contains(node))
        };
        assert_eq!(until_ms(&log[..1], &[1, 2]), Some(10));
        assert_eq!(until_ms(&log[..], &[1, 2]), Some(90));
        assert_eq!(until_ms(&log[..], &[1, 2, 4, 5]), Some(10));
        assert_eq!(until_ms(&log[2..], &[1, 2, 4, 5]), Some(90), "a snapshot hides the sets before it");
    }

    #[test]
    fn time_before_every_history_is_uncovered() {
        let (mut old, new) = (VoterHistoryV1::new(nodes(&[0]), 10), VoterHistoryV1::new(nodes(&[0]), 500));
        assert_eq!(uncovered_until_ms(&[], |_| true), None);
        assert_eq!(uncovered_until_ms(&[&old, &new], |_| true), Some(10));
        for id in 1..=9 {
            old.observe(nodes(&[id]), 100 + u64::from(id));
        }
        assert_eq!(uncovered_until_ms(&[&old], |_| true), Some(101));
    }
}
