//! The past states from which a member computes deltas, and the blobs that clients are downloading.
//!
//! A member retains the checkpoints of each client's last request and response. For clients that switch over from
//! another member, it also retains periodic checkpoints, from which the log is replayed to the client's position.
//! Nothing is queued for an absent client.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fabric::{Digest, NodeId};
use tokio::time::Instant;

use crate::feed::{Changes, Checkpoint};
use crate::ledger::messages::SubjectV1;

/// Log entries between two periodic checkpoints.
const PERIOD_ENTRIES: u64 = 512;
const PERIODIC_MAX: usize = 16;
/// How long a periodic checkpoint is retained after the next one was taken.
const PERIODIC_TTL: Duration = Duration::from_secs(600);
/// How long a client's checkpoints and downloads are retained after its last request.
pub(super) const CLIENT_TTL: Duration = Duration::from_secs(30);
/// No download of a further blob starts while the retained blobs exceed this size.
const DOWNLOAD_BYTES_MAX: usize = 256 << 20;
/// A long poll and a read can download at the same time.
const DOWNLOADS_PER_CLIENT: usize = 2;
const CACHED_CHANGES_MAX: usize = 8;
/// Shortest interval between the checkpoints that long polls share.
const TICK: Duration = Duration::from_millis(25);
/// With many clients the interval grows, because each distinct pair of checkpoints costs a comparison.
const TICK_PER_CLIENT: Duration = Duration::from_millis(2);
const TICK_MAX: Duration = Duration::from_millis(150);
/// A member pauses for this multiple of the time that it spent on deltas, which leaves most of its time to Raft.
const PAUSE_PER_WORK: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Work that a member has done for nodes outside the Raft group since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedStats {
    pub whole_views: u64,
    pub whole_states: u64,
    pub whole_ingress_views: u64,
    /// Non-empty deltas of any kind.
    pub deltas: u64,
    /// Log entries that were replayed to reach a client's position.
    pub replayed_entries: u64,
    /// Size of the sent data, without response headers.
    pub bytes_sent: u64,
}

/// A checkpoint of the live state.
#[derive(Debug, Clone)]
pub(super) struct Head {
    pub(super) checkpoint: Arc<Checkpoint>,
    pub(super) taken_at: Instant,
    /// When the checkpoint was last known to include every committed entry.
    pub(super) current_at: Option<Instant>,
}

/// Encoded data that is served page by page.
#[derive(Debug, Clone)]
pub(super) struct Blob {
    pub(super) head: Head,
    pub(super) digest: Digest,
    pub(super) bytes: Bytes,
}

impl Blob {
    pub(super) fn new(head: Head, bytes: Vec<u8>) -> Self {
        Blob { head, digest: Digest::of(&bytes), bytes: bytes.into() }
    }
}

#[derive(Debug)]
pub(super) struct Client {
    key: (NodeId, SubjectV1),
    seen_at: Instant,
    /// The client's position in its last request, where it stays if the response is lost.
    pub(super) base: Option<Arc<Checkpoint>>,
    pub(super) sent: Option<Arc<Checkpoint>>,
    /// When the last delta for the client was built.
    pub(super) delta_at: Option<Instant>,
    pub(super) downloads: Vec<(Instant, Blob)>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    clients: Vec<Client>,
    /// Oldest first.
    periodic: Vec<(Instant, Arc<Checkpoint>)>,
    /// Keyed by the log indexes of base and head, newest first. Indexes are unique across epochs.
    changes: Vec<((u64, u64), Arc<Changes>)>,
    /// The checkpoint that all long polls compare with.
    pub(super) head: Option<Head>,
    /// Time spent on deltas since `head` was taken.
    pub(super) tick_work: Duration,
    /// The last encoded state.
    pub(super) whole_state: Option<Blob>,
    pub(super) stats: FeedStats,
}

impl History {
    pub(super) fn client(&mut self, key: (NodeId, SubjectV1), now: Instant) -> &mut Client {
        let at = self.clients.iter().position(|client| client.key == key).unwrap_or_else(|| {
            self.clients.push(Client {
                key,
                seen_at: now,
                base: None,
                sent: None,
                delta_at: None,
                downloads: Vec::new(),
            });
            self.clients.len() - 1
        });
        self.clients[at].seen_at = now;
        &mut self.clients[at]
    }

    /// The newest checkpoint at or before `at`, in the same epoch.
    pub(super) fn nearest(&self, at: (u64, u64)) -> Option<Arc<Checkpoint>> {
        let retained = self.clients.iter().flat_map(|client| client.base.iter().chain(&client.sent));
        let all = retained.chain(self.periodic.iter().map(|(_, checkpoint)| checkpoint));
        all.filter(|it| it.at.0 == at.0 && it.at <= at).max_by_key(|it| it.at).cloned()
    }

    pub(super) fn is_checkpoint_due(&self, index: u64) -> bool {
        self.periodic.last().is_none_or(|(_, last)| index >= last.at.1 + PERIOD_ENTRIES)
    }

    pub(super) fn add_periodic(&mut self, checkpoint: Arc<Checkpoint>, now: Instant) {
        if self.periodic.len() == PERIODIC_MAX {
            self.periodic.remove(0);
        }
        self.periodic.push((now, checkpoint));
    }

    pub(super) fn clear_periodic(&mut self) {
        self.periodic.clear();
    }

    pub(super) fn changes(&mut self, base: &Checkpoint, head: &Checkpoint) -> Arc<Changes> {
        let key = (base.at.1, head.at.1);
        if let Some((_, changes)) = self.changes.iter().find(|(cached, _)| *cached == key) {
            return changes.clone();
        }
        let changes = Arc::new(Changes::between(base, head));
        self.changes.truncate(CACHED_CHANGES_MAX - 1);
        self.changes.insert(0, (key, changes.clone()));
        changes
    }

    fn tick(&self) -> Duration {
        (TICK_PER_CLIENT * self.clients.len() as u32).clamp(TICK, TICK_MAX)
    }

    pub(super) fn is_crowded(&self) -> bool {
        self.tick() > TICK
    }

    /// When the shared checkpoint may be replaced; `None` if it already includes `index`. A tick outlasts the work that
    /// it causes. Otherwise, a slow member would give each client its own checkpoint, and become slower still.
    pub(super) fn tick_end(&self, index: u64) -> Option<Instant> {
        let head = self.head.as_ref().filter(|head| head.checkpoint.at.1 < index)?;
        Some(head.taken_at + self.tick().max(self.tick_work + (self.tick_work * PAUSE_PER_WORK).min(PAUSE_MAX)))
    }

    /// Retains a blob for its remaining pages. Returns false if other downloads have to finish first.
    pub(super) fn start_download(&mut self, key: (NodeId, SubjectV1), blob: &Blob, now: Instant) -> bool {
        self.client(key, now).downloads.truncate(DOWNLOADS_PER_CLIENT - 1);
        // Clients share the buffer of an encoded state.
        let (mut buffers, mut bytes) = (Vec::new(), 0);
        for (_, other) in self.clients.iter().flat_map(|client| &client.downloads) {
            if !buffers.contains(&other.bytes.as_ptr()) {
                buffers.push(other.bytes.as_ptr());
                bytes += other.bytes.len();
            }
        }
        let is_admitted = bytes < DOWNLOAD_BYTES_MAX || buffers.contains(&blob.bytes.as_ptr());
        if is_admitted {
            self.client(key, now).downloads.insert(0, (now, blob.clone()));
        }
        is_admitted
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.clients.retain_mut(|client| {
            client.downloads.retain(|(used_at, _)| now - *used_at < CLIENT_TTL);
            now - client.seen_at < CLIENT_TTL
        });
        self.whole_state.take_if(|blob| now - blob.head.taken_at >= CLIENT_TTL);
        while self.periodic.get(1).is_some_and(|(taken_at, _)| now - *taken_at >= PERIODIC_TTL) {
            self.periodic.remove(0);
        }
        if self.clients.is_empty() {
            self.head = None;
            self.changes.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(index: u64) -> Arc<Checkpoint> {
        Arc::new(Checkpoint { at: (1, index), ..Checkpoint::default() })
    }

    fn key(node: u8) -> (NodeId, SubjectV1) {
        (NodeId([node; 32]), SubjectV1::View)
    }

    #[test]
    fn a_month_of_writes_retains_nothing_for_an_absent_client() {
        let (mut history, start) = (History::default(), Instant::now());
        history.client(key(1), start).sent = Some(checkpoint(7));
        assert_eq!(history.nearest((1, 9)).unwrap().at, (1, 7));
        assert!(history.nearest((2, 9)).is_none());
        for second in (10..30 * 86_400).step_by(10) {
            let (now, index) = (start + Duration::from_secs(second), second * 20);
            if history.is_checkpoint_due(index) {
                history.add_periodic(checkpoint(index), now);
            }
            history.expire(now);
        }
        assert_eq!((history.clients.len(), history.periodic.len()), (0, PERIODIC_MAX));
        assert!(history.nearest((1, 9)).is_none());
    }

    #[test]
    fn a_tick_outlasts_its_work() {
        let now = Instant::now();
        let head = Some(Head { checkpoint: checkpoint(1), taken_at: now, current_at: None });
        let mut history = History { head, ..History::default() };
        for (work_ms, tick_ms) in [(0, 25), (100, 400), (5_000, 7_000)] {
            history.tick_work = Duration::from_millis(work_ms);
            assert_eq!(history.tick_end(2), Some(now + Duration::from_millis(tick_ms)));
            assert_eq!(history.tick_end(1), None);
        }
    }

    #[test]
    fn downloads_are_limited_in_bytes_and_expire() {
        let (mut history, now) = (History::default(), Instant::now());
        let head = Head { checkpoint: checkpoint(1), taken_at: now, current_at: None };
        let small = Blob::new(head, vec![1]);
        let large = Blob { bytes: vec![0_u8; DOWNLOAD_BYTES_MAX].into(), ..small.clone() };
        assert!(history.start_download(key(1), &large, now) && history.start_download(key(2), &large, now));
        assert!(!history.start_download(key(3), &small, now));
        history.expire(now + CLIENT_TTL);
        assert!((0..10).all(|_| history.start_download(key(3), &small, now)));
        assert_eq!(history.client(key(3), now).downloads.len(), DOWNLOADS_PER_CLIENT);
    }
}
