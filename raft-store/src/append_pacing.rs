//! Merges the appends that no client waits for, while the leader is busy.
//!
//! openraft sends two requests per write to every follower: the entry, and then the commit index. Under sustained
//! load, the commit index waits for the next entry instead, and a follower that the last majority did not need receives
//! its entries in batches. If a faster follower fails, writes wait for at most one [`DELAY`].
//!
//! To Raft, both look like a slower link. A write still commits only when a majority has synced it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fabric::ids::NodeId;
use futures_util::stream::{self, BoxStream, StreamExt};
use openraft::raft::AppendEntriesRequest;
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

/// Until when each follower has clients that wait to read their own writes. Appends to it are not delayed.
#[derive(Debug, Default, Clone)]
pub(crate) struct Forwarders(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl Forwarders {
    fn deadlines(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record(&self, node: NodeId) {
        let (mut deadlines, now) = (self.deadlines(), Instant::now());
        if deadlines.insert(node, now + FORWARD_TTL).is_none() {
            deadlines.retain(|_, deadline| *deadline > now);
        }
    }

    fn contains(&self, node: NodeId, now: Instant) -> bool {
        self.deadlines().get(&node).is_some_and(|deadline| *deadline > now)
    }
}

struct Pacer {
    appends: stream::Fuse<Appends>,
    follower: NodeId,
    forwarders: Forwarders,
    applied: watch::Receiver<u64>,
    /// When the load reaches zero.
    drained_at: Instant,
    /// The last entry of the previous append.
    last_index: Option<u64>,
}

/// Paces the appends to `follower`. The caller must poll for the next append right after the previous one's response,
/// and not before. `applied` is the leader's applied index.
pub(crate) fn pace(
    appends: Appends,
    follower: NodeId,
    forwarders: Forwarders,
    applied: watch::Receiver<u64>,
) -> Appends {
    let pacer =
        Pacer { appends: appends.fuse(), follower, forwarders, applied, drained_at: Instant::now(), last_index: None };
    Box::pin(stream::unfold(pacer, |mut pacer| async move { pacer.next().await.map(|append| (append, pacer)) }))
}

impl Pacer {
    fn may_delay(&self) -> bool {
        let now = Instant::now();
        self.drained_at > now + BUSY_LOAD && !self.forwarders.contains(self.follower, now)
    }

    async fn next(&mut self) -> Option<AppendEntriesRequest<TC>> {
        let was_needed = self.last_index.is_none_or(|index| *self.applied.borrow() < index);
        if !was_needed && self.may_delay() {
            sleep(DELAY).await;
        }
        let mut append = self.appends.next().await?;
        // The next append starts at the same position and has a newer commit index, so it replaces an empty one.
        if append.entries.is_empty()
            && self.may_delay()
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
    async fn sent(sizes: &'static [u64], applied: u64, forwarders: Forwarders) -> Vec<(usize, u128)> {
        let append = |size: u64| AppendEntriesRequest::<TC> {
            vote: Vote::new_committed(1, Member::default()),
            prev_log_id: None,
            leader_commit: None,
            entries: (1..=size).map(|index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank }).collect(),
        };
        let appends = stream::iter(sizes.to_vec()).map(append).chain(stream::pending()).boxed();
        let mut paced = pace(appends, FOLLOWER, forwarders, watch::channel(applied).1);
        let (started, mut sent) = (Instant::now(), Vec::new());
        while let Ok(Some(append)) = timeout(LOAD_MAX, paced.next()).await {
            sent.push((append.entries.len(), started.elapsed().as_millis()));
        }
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn few_writes_are_never_delayed() {
        assert_eq!(sent(&[1, 0, 2, 0], 99, Forwarders::default()).await, [(1, 0), (0, 0), (2, 0), (0, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_last_commit_index_travels_alone_under_load() {
        assert_eq!(sent(&[40, 0, 1, 0, 1, 0], 0, Forwarders::default()).await, [(40, 0), (1, 0), (1, 0), (0, 5)]);
    }

    #[tokio::test(start_paused = true)]
    async fn follower_is_delayed_only_while_the_majority_does_not_need_it() {
        assert_eq!(sent(&[40, 41, 1], 40, Forwarders::default()).await, [(40, 0), (41, 5), (1, 5)]);
    }

    #[tokio::test(start_paused = true)]
    async fn follower_with_waiting_clients_is_not_delayed() {
        let forwarders = Forwarders::default();
        forwarders.record(FOLLOWER);
        assert_eq!(sent(&[40, 0, 1], 99, forwarders.clone()).await, [(40, 0), (0, 0), (1, 0)]);
        assert_eq!(sent(&[40, 0, 1], 99, forwarders).await, [(40, 0), (1, 5)], "the forwarded write has expired");
    }
}
