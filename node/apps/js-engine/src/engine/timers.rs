//! App timers and request timeouts. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TimerId {
    /// A timer set by the app.
    Timer(u32),
    /// A request's timeout.
    Request(u32),
}

/// All pending timers, each with its deadline and the id of the request that owns it.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    by_deadline: BTreeSet<(Instant, TimerId)>,
    entries: BTreeMap<TimerId, (Instant, u32)>,
}

impl Timers {
    /// Adds a timer, or changes its time.
    pub(crate) fn set(&mut self, timer: TimerId, at: Instant, owner: u32) {
        self.clear(timer);
        self.by_deadline.insert((at, timer));
        self.entries.insert(timer, (at, owner));
    }

    pub(crate) fn clear(&mut self, timer: TimerId) {
        if let Some((at, _)) = self.entries.remove(&timer) {
            self.by_deadline.remove(&(at, timer));
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.entries.len()
    }

    /// The time at which the next timer is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.by_deadline.first().map(|(at, _)| *at)
    }

    /// Removes the earliest timer if it is due, and returns it with the id of its request.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<(TimerId, u32)> {
        let (_, timer) = self.by_deadline.first().copied().filter(|(at, _)| *at <= now)?;
        let owner = self.entries.get(&timer).map_or(0, |(_, owner)| *owner);
        self.clear(timer);
        Some((timer, owner))
    }

    /// The ids of the app timers set by request `owner`.
    pub(crate) fn owned_by(&self, owner: u32) -> Vec<u32> {
        let own = self.entries.iter().filter(|(_, (_, theirs))| *theirs == owner);
        own.filter_map(|(timer, _)| if let TimerId::Timer(id) = timer { Some(*id) } else { None }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn timers_fire_in_deadline_order() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut timers = Timers::default();
        timers.set(TimerId::Timer(1), at(20), 7);
        timers.set(TimerId::Timer(2), at(10), 7);
        timers.set(TimerId::Request(7), at(30), 7);
        timers.set(TimerId::Timer(3), at(5), 8);
        timers.set(TimerId::Timer(3), at(40), 8);
        assert_eq!((timers.next_deadline(), timers.count(), timers.owned_by(7)), (Some(at(10)), 4, vec![1, 2]));
        assert_eq!(timers.take_due(at(9)), None);
        assert_eq!(timers.take_due(at(30)), Some((TimerId::Timer(2), 7)));
        timers.clear(TimerId::Timer(1));
        assert_eq!(timers.take_due(at(30)), Some((TimerId::Request(7), 7)));
        assert_eq!((timers.take_due(at(30)), timers.count()), (None, 1));
    }
}
