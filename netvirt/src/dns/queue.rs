//! Queues a network's external DNS queries, so that a burst neither is lost nor floods the host's resolvers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use fabric::{Share, Shares};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::limits::{DNS_CLIENT_QUERIES_MAX, DNS_PENDING_MAX, DNS_QUERIES_MAX, DNS_QUERY_BURST, RESOLVE_TIMEOUT};

pub(super) struct ForwardQueue {
    pending: Arc<Shares<IpAddr>>,
    slots: Arc<Semaphore>,
    client_slots: Mutex<BTreeMap<IpAddr, Arc<Semaphore>>>,
}

/// A query's position in the queue.
pub(super) struct Ticket {
    _pending: Share<IpAddr>,
    slots: Arc<Semaphore>,
    client_slots: Arc<Semaphore>,
}

impl Default for ForwardQueue {
    fn default() -> Self {
        let pending = Shares::new(DNS_PENDING_MAX, DNS_QUERY_BURST as usize);
        ForwardQueue { pending, slots: Arc::new(Semaphore::new(DNS_QUERIES_MAX)), client_slots: Mutex::default() }
    }
}

impl ForwardQueue {
    /// Returns `None` if the client has used up its share of the queue.
    pub(super) fn enter(&self, client: IpAddr) -> Option<Ticket> {
        let (_pending, mut clients) = (self.pending.try_acquire(&client)?, self.client_slots.lock());
        clients.retain(|_, slots| Arc::strong_count(slots) > 1);
        let own = clients.entry(client).or_insert_with(|| Arc::new(Semaphore::new(DNS_CLIENT_QUERIES_MAX)));
        Some(Ticket { _pending, slots: self.slots.clone(), client_slots: own.clone() })
    }
}

impl Ticket {
    /// Runs `query` once a slot is free. Returns `None` if that takes so long that the client is about to retry.
    pub(super) async fn run<T>(self, query: impl Future<Output = T>) -> Option<T> {
        let acquire = async { (self.client_slots.acquire().await, self.slots.acquire().await) };
        let _permits = timeout(RESOLVE_TIMEOUT * 2, acquire).await.ok()?;
        Some(query.await)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn burst_is_queued_and_does_not_delay_other_clients() {
        let (queue, start, round_trip) = (ForwardQueue::default(), Instant::now(), Duration::from_millis(200));
        let mut tickets: Vec<Ticket> = std::iter::from_fn(|| queue.enter([10, 0, 0, 2].into())).collect();
        assert_eq!(tickets.len(), DNS_QUERY_BURST as usize);
        tickets.extend(queue.enter([10, 0, 0, 3].into()));
        let query = || async move {
            sleep(round_trip).await;
            start.elapsed()
        };
        let mut times = join_all(tickets.into_iter().map(|ticket| ticket.run(query()))).await;
        assert_eq!(times.pop(), Some(Some(round_trip)));
        assert_eq!(times.iter().flatten().filter(|time| **time == round_trip).count(), DNS_CLIENT_QUERIES_MAX);
        assert!(times.iter().all(Option::is_some));
    }
}
