//! A bounded ring buffer of this node's recent events, which clients can follow and resume.
//!
//! An [`EventId`] combines a sequence number with the boot stamp, a number that increases with every daemon start. A
//! cursor from an earlier boot, or one that was evicted from the ring, therefore fails with [`ExpiredCursor`] (HTTP
//! 410) instead of returning no events.
//!
//! Notifications carry no data: a client waits on [`Events::changed`] and then calls [`Events::since`]. A slow client
//! thus misses no buffered event and never blocks a writer. Events are for people and tests; no code makes decisions
//! based on them.

use std::collections::VecDeque;
use std::str::FromStr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use thiserror::Error;
use tokio::sync::watch;

use crate::limits::EVENTS_MAX;
use crate::seams::Clock;

/// Longer messages are truncated.
const MESSAGE_BYTES_MAX: usize = 1024;
/// Maximum key-value pairs per event; further pairs are dropped.
const DATA_PAIRS_MAX: usize = 16;

/// Position of an event in the stream of one daemon. Also a cursor: the client has seen everything up to here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{:x}-{:x}", self.boot, self.sequence)]
pub struct EventId {
    /// Boot stamp of the daemon.
    pub boot: u64,
    /// Counts from 1; 0 is the cursor before the first event.
    pub sequence: u64,
}

#[derive(Debug, Error, PartialEq, Eq)]
#[error("invalid event cursor {0:?}: expected two hexadecimal numbers separated by a dash")]
pub struct ParseCursorError(String);

impl FromStr for EventId {
    type Err = ParseCursorError;
    fn from_str(text: &str) -> Result<Self, ParseCursorError> {
        let invalid = || ParseCursorError(text.chars().take(80).collect());
        let (boot, sequence) = text.split_once('-').ok_or_else(invalid)?;
        let number = |digits: &str| match digits.bytes().all(|b| b.is_ascii_hexdigit()) {
            true => u64::from_str_radix(digits, 16).map_err(|_| invalid()),
            false => Err(invalid()),
        };
        Ok(EventId { boot: number(boot)?, sequence: number(sequence)? })
    }
}

impl Serialize for EventId {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Event {
    pub id: EventId,
    /// Time of the event, Unix milliseconds by this node's clock.
    pub at_ms: u64,
    /// Stable, machine-readable event kind in `kebab-case`.
    pub kind: &'static str,
    /// Id or name of the object that the event is about.
    pub subject: String,
    /// One human-readable sentence.
    pub message: String,
    /// Machine-readable details.
    pub data: Vec<(String, String)>,
}

/// An [`Event`] before the ring assigns its id and timestamp.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NewEvent {
    pub kind: &'static str,
    pub subject: String,
    pub message: String,
    pub data: Vec<(String, String)>,
}

/// A cursor cannot be resumed: it belongs to another boot, is ahead of the newest event, or its next event was evicted.
#[derive(Debug, Error, Clone, Copy, PartialEq, Eq)]
#[error("event cursor {cursor} has expired; the oldest available cursor is {oldest}")]
pub struct ExpiredCursor {
    /// The cursor that the client sent.
    pub cursor: EventId,
    /// The oldest valid cursor.
    pub oldest: EventId,
}

/// The ring of events. Clones share it.
#[derive(Debug, Clone)]
pub struct Events {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    clock: Arc<dyn Clock>,
    boot: u64,
    ring: Mutex<VecDeque<Event>>,
    latest: watch::Sender<EventId>,
}

impl Events {
    /// Creates an empty ring for the given boot stamp (see `crate::membership`).
    pub fn new(clock: Arc<dyn Clock>, boot: u64) -> Self {
        let latest = watch::Sender::new(EventId { boot, sequence: 0 });
        Events { shared: Arc::new(Shared { clock, boot, ring: Mutex::default(), latest }) }
    }

    /// Records an event and wakes followers. Never waits. Returns the event's id.
    pub fn record(&self, event: NewEvent) -> EventId {
        let at_ms = self.shared.clock.wall().as_millis() as u64;
        let mut ring = self.shared.ring.lock();
        let id = EventId { boot: self.shared.boot, sequence: self.shared.latest.borrow().sequence + 1 };
        let NewEvent { kind, subject, mut message, mut data } = event;
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        data.truncate(DATA_PAIRS_MAX);
        if ring.len() == EVENTS_MAX {
            ring.pop_front();
        }
        ring.push_back(Event { id, at_ms, kind, subject, message, data });
        // Still under the lock, so that ids are published in order.
        self.shared.latest.send_replace(id);
        id
    }

    /// Returns up to `limit` events after `cursor`, oldest first.
    ///
    /// # Errors
    /// [`ExpiredCursor`] if the ring no longer has every event after the cursor.
    pub fn since(&self, cursor: EventId, limit: usize) -> Result<Vec<Event>, ExpiredCursor> {
        let ring = self.shared.ring.lock();
        let latest = *self.shared.latest.borrow();
        let oldest = ring.front().map_or(latest.sequence, |event| event.id.sequence - 1);
        let oldest = EventId { boot: self.shared.boot, sequence: oldest };
        if cursor.boot != self.shared.boot || !(oldest.sequence..=latest.sequence).contains(&cursor.sequence) {
            return Err(ExpiredCursor { cursor, oldest });
        }
        let skip = (cursor.sequence - oldest.sequence) as usize;
        Ok(ring.iter().skip(skip).take(limit).cloned().collect())
    }

    /// The cursor before the oldest event that the ring has.
    pub fn oldest(&self) -> EventId {
        let ring = self.shared.ring.lock();
        let latest = *self.shared.latest.borrow();
        ring.front().map_or(latest, |event| EventId { sequence: event.id.sequence - 1, ..event.id })
    }

    /// The cursor after the newest event.
    pub fn latest(&self) -> EventId {
        *self.shared.latest.borrow()
    }

    /// Returns a receiver that is updated with [`Self::latest`] on every new event.
    pub fn changed(&self) -> watch::Receiver<EventId> {
        self.shared.latest.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FixedClock;

    fn ring_with(count: usize) -> Events {
        let events = Events::new(Arc::new(FixedClock(43_200_000)), 7);
        for at in 1..=count {
            events.record(NewEvent { kind: "node-up", subject: format!("n{at}"), ..NewEvent::default() });
        }
        events
    }

    #[test]
    fn a_follower_resumes_where_it_stopped() {
        let events = ring_with(5);
        let cursor = EventId { boot: 7, sequence: 3 };
        let got = events.since(cursor, 10).unwrap();
        assert_eq!(got.iter().map(|event| event.subject.as_str()).collect::<Vec<_>>(), ["n4", "n5"]);
        assert_eq!(events.since(events.latest(), 10), Ok(vec![]));
        assert_eq!(events.since(events.oldest(), 2).unwrap().len(), 2);
        assert_eq!(got[0].at_ms, 43_200_000);
    }

    #[test]
    fn evicted_or_foreign_cursor_is_expired() {
        let events = ring_with(EVENTS_MAX + 10);
        let oldest = EventId { boot: 7, sequence: 10 };
        let cursor = EventId { boot: 7, sequence: 9 };
        assert_eq!(events.since(cursor, 1), Err(ExpiredCursor { cursor, oldest }));
        assert_eq!(events.since(oldest, usize::MAX).unwrap().len(), EVENTS_MAX);
        for cursor in [EventId { boot: 6, sequence: 12 }, EventId { boot: 7, sequence: u64::MAX }] {
            assert!(events.since(cursor, 1).is_err(), "{cursor}");
        }
    }

    #[test]
    fn cursors_round_trip_and_reject_garbage() {
        let id = EventId { boot: u64::MAX, sequence: 31 };
        assert_eq!(id.to_string().parse(), Ok(id));
        for bad in ["", "-", "1", "1-", "+1-2", "1-2-3", "é-1", "1ffffffffffffffff-0"] {
            assert!(bad.parse::<EventId>().is_err(), "{bad:?}");
        }
    }

    #[tokio::test]
    async fn a_subscription_wakes_on_the_next_event() {
        let events = ring_with(1);
        let mut changed = events.changed();
        let recorder = events.clone();
        let (wake, _) = tokio::join!(changed.changed(), async move {
            recorder.record(NewEvent { kind: "node-down", message: "é".repeat(2000), ..NewEvent::default() })
        });
        wake.unwrap();
        let last = events.since(EventId { boot: 7, sequence: 1 }, 9).unwrap().remove(0);
        assert_eq!((last.kind, last.message.len()), ("node-down", MESSAGE_BYTES_MAX));
        assert!(serde_json::to_string(&last).unwrap().starts_with("{\"id\":\"7-2\""));
    }
}
