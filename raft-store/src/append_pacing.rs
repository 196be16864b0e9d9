//! Merges the appends that no client waits for, while the leader is busy.
//!
//! openraft sends two requests per write to every follower: the entry, and then the commit index. Under sustained
//! load, the commit index waits for the next entry instead, and a follower that the last majority did not need receives
//! its entries in batches. If a faster follower fails, writes wait for at most one [`DELAY`].
//!
//! Concurrent writes advance in rounds: one append carries a batch and the commit index of the previous batch.
//!
//! To Raft, all of this looks like a slower link. A write still commits only when a majority has synced it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fabric::NodeId;
use futures_util::stream::{self, BoxStream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::types::TC;

/// How long an append waits for others to merge with.
const DELAY: Duration = Duration::from_millis(5);
/// Each entry adds this to the load, which drains in real time. The load thus grows above 333 entries per second.
const LOAD_PER_ENTRY: Duration = Duration::from_millis(3);
/// High enough that the few writes of one API request are never delayed.
const BUSY_LOAD: Duration = Duration::from_millis(50);
const LOAD_MAX: Duration = Duration::from_millis(100);
/// A follower is assumed to have waiting clients for this long after it has forwarded a write.
const FORWARD_TTL: Duration = Duration::from_millis(100);

type Appends = BoxStream<'static, AppendEntriesRequest<TC>>;

/// The leader's waiting writes, as far as the pacers of its followers need to know them.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    /// Until when each follower has clients that wait to read their own writes.
    forwarders: Mutex<BTreeMap<NodeId, Instant>>,
    /// Held by a batch of writes from its proposal until it is applied.
    turn: tokio::sync::Mutex<()>,
    has_waiting_batch: AtomicBool,
}

impl Pacing {
    pub(crate) fn record_forward(&self, node: NodeId) {
        let (mut deadlines, now) = (self.forwarders.lock(), Instant::now());
        if deadlines.insert(node, now + FORWARD_TTL).is_none() {
            deadlines.retain(|_, deadline| *deadline > now);
        }
    }

    fn has_clients(&self, node: NodeId) -> bool {
        self.forwarders.lock().get(&node).is_some_and(|deadline| *deadline > Instant::now())
    }

    /// Lets a batch of writes grow until the previous one is applied, for at most [`DELAY`]. A follower receives one
    /// append at a time, so proposing earlier would only cost the leader another sync.
    pub(crate) async fn wait_for_turn(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        self.has_waiting_batch.store(true, Ordering::Relaxed);
        let turn = timeout(DELAY, self.turn.lock()).await.ok();
        self.has_waiting_batch.store(false, Ordering::Relaxed);
        turn
    }
}

struct Pacer {
    appends: stream::Fuse<Appends>,
    follower: NodeId,
    pacing: Arc<Pacing>,
    applied: watch::Receiver<u64>,
    /// When the load reaches zero.
    drained_at: Instant,
    /// The last entry of the previous append.
    last_index: Option<u64>,
}

/// Paces the appends to `follower`. The caller must poll for the next append right after the previous one's response,
/// and not before. `applied` is the leader's applied index.
pub(crate) fn pace(appends: Appends, follower: NodeId, pacing: Arc<Pacing>, applied: watch::Receiver<u64>) -> Appends {
    let pacer =
        Pacer { appends: appends.fuse(), follower, pacing, applied, drained_at: Instant::now(), last_index: None };
    Box::pin(stream::unfold(pacer, |mut pacer| async move { pacer.next().await.map(|append| (append, pacer)) }))
}

impl Pacer {
    fn is_busy(&self) -> bool {
        self.drained_at > Instant::now() + BUSY_LOAD
    }

    fn may_delay(&self) -> bool {
        self.is_busy() && !self.pacing.has_clients(self.follower)
    }

    async fn next(&mut self) -> Option<AppendEntriesRequest<TC>> {
        let was_needed = self.last_index.is_none_or(|index| *self.applied.borrow() < index);
        let expects_entries = was_needed && self.pacing.has_waiting_batch.load(Ordering::Relaxed);
        if self.may_delay() {
            if !was_needed {
                sleep(DELAY).await;
            }
        } else if let Some(index) = self.last_index.filter(|_| self.is_busy()) {
            // openraft has not counted this follower's response yet. An append sent now would carry the old commit
            // index, and the follower's clients would wait for another sync.
            let _ = timeout(DELAY, self.applied.wait_for(|applied| *applied >= index)).await;
        }
        let mut append = self.appends.next().await?;
        // The next append starts at the same position and has a newer commit index, so it replaces an empty one.
        if append.entries.is_empty()
            && (expects_entries || self.may_delay())
            && let Ok(Some(next)) = timeout(DELAY, self.appends.next()).await
        {
            append = next;
        }
        let (now, load) = (Instant::now(), LOAD_PER_ENTRY * append.entries.len() as u32);
        self.drained_at = (self.drained_at.max(now) + load).min(now + LOAD_MAX);
        self.last_index = append.entries.last().map(|entry| entry.log_id.index);
        Some(append)
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::types::{Entry, Member, Vote, log_id};

    const FOLLOWER: NodeId = NodeId([2; 32]);

    /// Paces appends with these numbers of entries. Returns the size and the time in milliseconds of those sent.
    async fn sent(sizes: &'static [u64], applied: u64, pacing: Arc<Pacing>) -> Vec<(usize, u128)> {
        let append = |size: u64| AppendEntriesRequest::<TC> {
            vote: Vote::new_committed(1, Member::default()),
            prev_log_id: None,
            leader_commit: None,
            entries: (1..=size).map(|index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank }).collect(),
        };
        let appends = stream::iter(sizes.to_vec()).map(append).chain(stream::pending()).boxed();
        let (_sender, applied) = watch::channel(applied);
        let mut paced = pace(appends, FOLLOWER, pacing, applied);
        let (started, mut sent) = (Instant::now(), Vec::new());
        while let Ok(Some(append)) = timeout(LOAD_MAX, paced.next()).await {
            sent.push((append.entries.len(), started.elapsed().as_millis()));
        }
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn few_writes_are_never_delayed() {
        assert_eq!(sent(&[1, 0, 2, 0], 99, Arc::default()).await, [(1, 0), (0, 0), (2, 0), (0, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_last_commit_index_travels_alone_under_load() {
        assert_eq!(sent(&[40, 0, 1, 0, 1, 0], 0, Arc::default()).await, [(40, 0), (1, 0), (1, 0), (0, 5)]);
    }

    #[tokio::test(start_paused = true)]
    async fn follower_is_delayed_only_while_the_majority_does_not_need_it() {
        assert_eq!(sent(&[40, 41, 1], 40, Arc::default()).await, [(40, 0), (41, 5), (1, 5)]);
    }

    #[tokio::test(start_paused = true)]
    async fn follower_with_waiting_clients_is_not_delayed() {
        let pacing = Arc::<Pacing>::default();
        pacing.record_forward(FOLLOWER);
        assert_eq!(sent(&[40, 0, 1], 99, pacing.clone()).await, [(40, 0), (0, 0), (1, 0)]);
        assert_eq!(sent(&[40, 0, 1], 99, pacing).await, [(40, 0), (1, 5)], "the forwarded write has expired");
    }

    #[tokio::test(start_paused = true)]
    async fn follower_with_waiting_clients_waits_briefly_for_its_entries_to_commit() {
        let pacing = Arc::<Pacing>::default();
        pacing.record_forward(FOLLOWER);
        assert_eq!(sent(&[40, 41, 1], 40, pacing).await, [(40, 0), (41, 0), (1, 5)]);
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_travels_with_a_waiting_batch() {
        let pacing = Arc::<Pacing>::default();
        let _first = pacing.wait_for_turn().await;
        let (_, appends) = tokio::join!(pacing.wait_for_turn(), sent(&[1, 0, 2], 0, pacing.clone()));
        assert_eq!(appends, [(1, 0), (2, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn batch_without_a_quorum_delays_the_next_one_only_briefly() {
        let (pacing, started) = (Pacing::default(), Instant::now());
        let first = pacing.wait_for_turn().await;
        assert!(pacing.wait_for_turn().await.is_none());
        drop(first);
        assert!(pacing.wait_for_turn().await.is_some());
        assert_eq!(started.elapsed(), DELAY);
    }
}
