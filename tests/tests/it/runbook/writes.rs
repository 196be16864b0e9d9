//! A client outside both sites that keeps writing to all stores, and records which writes were acknowledged.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use smartnode_tests::{Cluster, http, poll};

use super::application::{Store, Unit};

const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// Sends a request to a unit's domain, from this thread's network. Returns the status and the body.
pub(super) fn request(address: IpAddr, unit: &Unit, method: &str, path: &str) -> Option<(u16, String)> {
    let head = format!("{method} {path} HTTP/1.0\r\nHost: {}.example.org\r\nContent-Length: 0\r\n\r\n", unit.name);
    let response = http::exchange(SocketAddr::new(address, 80), head.as_bytes(), 2, 10).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

#[derive(Debug, Clone)]
struct Ack {
    store: &'static str,
    id: u64,
    sent: Instant,
    received: Instant,
}

impl Ack {
    fn overlaps(&self, period: &Range<Instant>) -> bool {
        self.received >= period.start && self.sent < period.end
    }
}

#[derive(Default)]
struct Shared {
    /// The address in DNS. Locked during each round of writes.
    address: Mutex<Option<IpAddr>>,
    acks: Mutex<Vec<Ack>>,
    is_stopped: AtomicBool,
}

impl Shared {
    fn write(&self, units: &'static [Unit], id: u64) {
        let locked = self.address.lock();
        let Some(address) = *locked else { return };
        for unit in units {
            for store in unit.stores {
                let sent = Instant::now();
                if let Some((200, _)) = request(address, unit, "POST", &format!("/{}/{id}", store.name)) {
                    self.acks.lock().push(Ack { store: store.name, id, sent, received: Instant::now() });
                }
            }
        }
    }
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// Starts paused.
    pub(super) fn start(cluster: &Cluster, units: &'static [Unit]) -> Self {
        let shared = Arc::<Shared>::default();
        let (state, mut id) = (shared.clone(), 0);
        let round = move || {
            id += 1;
            state.write(units, id);
            state.is_stopped.load(Ordering::Relaxed).then_some(())
        };
        let run = move || poll::until_every(WRITE_INTERVAL, Duration::MAX, round, String::new).0;
        // A new thread inherits the network namespace.
        Writer { shared, thread: Some(cluster.in_network(None, || thread::spawn(run))) }
    }

    /// Sends the following writes to this address, or pauses. Returns once no earlier write is in flight.
    pub(super) fn point_at(&self, address: Option<IpAddr>) {
        *self.shared.address.lock() = address;
    }

    /// Waits until a store has acknowledged a write that was sent after `time`.
    pub(super) fn wait_write(&self, store: &Store, time: Instant) {
        let has_write = || self.shared.acks.lock().iter().any(|ack| ack.store == store.name && ack.sent > time);
        poll::until_true(&format!("{} accepts writes", store.name), has_write);
    }

    /// Checks that `read` lists each acknowledged write of a store, except for those in the period `at_risk`. Later
    /// checks do not expect the writes that were lost in it.
    pub(super) fn expect_stored(&self, store: &Store, at_risk: &Range<Instant>, read: impl Fn() -> Option<String>) {
        let acks: Vec<Ack> = self.shared.acks.lock().iter().filter(|ack| ack.store == store.name).cloned().collect();
        let missing = || {
            let stored: BTreeSet<u64> = read()?.split_whitespace().filter_map(|id| id.parse().ok()).collect();
            Some(acks.iter().filter(|ack| !stored.contains(&ack.id)).collect::<Vec<_>>())
        };
        assert!(acks.iter().any(|ack| !ack.overlaps(at_risk)), "{} has no write to check", store.name);
        // The key-value replica that serves a read may be behind.
        let check = || missing().filter(|missing| missing.iter().all(|ack| ack.overlaps(at_risk)));
        let message = || format!("{} may lose only the writes in {at_risk:?}, but lacks {:?}", store.name, missing());
        let (lost, _) = poll::until_every(WRITE_INTERVAL, fabric::testing::deadline(), check, message);
        let period = lost.first().map(|ack| at_risk.end.saturating_duration_since(ack.received)).unwrap_or_default();
        eprintln!("{}: lost {} of {} writes, from the last {period:.1?}", store.name, lost.len(), acks.len());
        self.shared.acks.lock().retain(|ack| ack.store != store.name || lost.iter().all(|it| it.id != ack.id));
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
