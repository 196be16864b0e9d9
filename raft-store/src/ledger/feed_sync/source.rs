//! Chooses the member that a spare long-polls.

use std::time::Duration;

use fabric::NodeId;
use tokio::time::Instant;

/// Members change during failovers. Switching then would cost log replays, or reach a member that has no ledger yet.
const REBALANCE_DELAY: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct SourceChoice {
    current: Option<NodeId>,
    preferred: Option<NodeId>,
    rebalance_at: Option<Instant>,
    /// Failed polls since the last success.
    failures: usize,
}

impl SourceChoice {
    /// `sources` is in order of preference.
    pub(super) fn next(
        &mut self,
        mut sources: Vec<NodeId>,
        is_down: &dyn Fn(NodeId) -> bool,
        now: Instant,
    ) -> Option<NodeId> {
        if self.preferred != sources.first().copied() {
            (self.preferred, self.rebalance_at) = (sources.first().copied(), Some(now + REBALANCE_DELAY));
        }
        let is_due = self.rebalance_at.take_if(|at| *at <= now).is_some();
        match sources.iter().position(|node| Some(*node) == self.current).filter(|_| !is_due) {
            Some(_) if self.failures == 0 => return self.current,
            Some(at) => sources.rotate_left(at + 1),
            None => {}
        }
        // Gossip may be wrong, so try every member once the live ones have failed.
        let live = sources.iter().find(|node| self.failures < sources.len() && !is_down(**node));
        self.current = live.or(sources.first()).copied();
        self.current
    }

    pub(super) fn record(&mut self, has_succeeded: bool) {
        self.failures = if has_succeeded || self.current.is_none() { 0 } else { self.failures + 1 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll(choice: &mut SourceChoice, sources: [u8; 3], now: Instant, succeeds: bool) -> u8 {
        let chosen = choice.next(sources.map(|it| NodeId([it; 32])).into(), &|node| node.0[0] == 2, now);
        choice.record(succeeds);
        chosen.unwrap().0[0]
    }

    #[test]
    fn a_new_member_gets_clients_only_after_a_delay() {
        let (mut choice, now) = (SourceChoice::default(), Instant::now());
        assert_eq!(poll(&mut choice, [1, 2, 3], now, true), 1);
        assert_eq!(poll(&mut choice, [4, 1, 3], now, true), 1);
        assert_eq!(poll(&mut choice, [4, 1, 3], now + REBALANCE_DELAY, true), 4);
    }

    #[test]
    fn a_member_that_is_down_is_tried_last() {
        let (mut choice, now) = (SourceChoice::default(), Instant::now());
        assert_eq!([(); 5].map(|()| poll(&mut choice, [1, 2, 3], now, false)), [1, 3, 1, 2, 3]);
    }
}
