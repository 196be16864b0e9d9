//! The cache of other nodes' local events, which all event streams share. `events::peers` fills it.

use std::collections::{BTreeSet, VecDeque};

use fabric::Event;
use fabric::limits::EVENTS_MAX;
use tokio::sync::{Notify, watch};

#[derive(Debug, Default)]
pub(crate) struct PeerEvents {
    /// Each open stream holds a receiver.
    pub cache: watch::Sender<PeerCache>,
    /// Requests a poll.
    pub demand: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct PeerCache {
    /// In the order of arrival.
    events: VecDeque<Event>,
    /// Number of events ever added.
    pub added: usize,
    /// Names of the nodes that did not respond to the last poll.
    pub unreachable: BTreeSet<String>,
    /// The last poll is too recent for another one.
    pub is_fresh: bool,
}

impl PeerCache {
    pub(crate) fn add(&mut self, mut events: Vec<Event>) {
        events.sort_by_key(|event| event.at_ms);
        self.added += events.len();
        self.events.extend(events);
        self.events.drain(..self.events.len().saturating_sub(EVENTS_MAX));
    }

    /// The events that arrived after the first `skipped` and are newer than `after_ms`, oldest first.
    pub(crate) fn read(&self, skipped: usize, after_ms: u64) -> Vec<Event> {
        let unread = self.events.range(self.events.len().saturating_sub(self.added - skipped)..);
        let mut events: Vec<Event> = unread.filter(|event| event.at_ms > after_ms).cloned().collect();
        events.sort_by_key(|event| event.at_ms);
        events
    }

    /// The time of the newest event before the last `recent` ones, or 0.
    pub(crate) fn start_ms(&self, recent: usize) -> u64 {
        let mut times: Vec<u64> = self.events.iter().map(|event| event.at_ms).collect();
        times.sort_unstable();
        times.into_iter().nth_back(recent).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_events_are_read_once() {
        let id = fabric::EventId { boot: 1, sequence: 1 };
        let event = |at_ms| Event { id, at_ms, kind: "", subject: String::new(), message: String::new(), data: vec![] };
        let mut cache = PeerCache::default();
        cache.add(vec![event(30), event(10)]);
        cache.add(vec![event(20)]);
        assert_eq!(cache.read(0, 10), [event(20), event(30)]);
        assert_eq!(cache.read(2, 0), [event(20)]);
        assert!(cache.read(3, 0).is_empty());
        assert_eq!([0, 2, usize::MAX].map(|recent| cache.start_ms(recent)), [30, 10, 0]);
    }
}
