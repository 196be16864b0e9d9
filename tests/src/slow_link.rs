//! A link with delay, limited bandwidth, a tail-drop queue and random loss between a test host and its switch. It
//! forwards frames between two TAP devices, because not every kernel has netem.
#![expect(clippy::disallowed_methods, reason = "forwards real packets in real time")]

use std::collections::VecDeque;
use std::fmt;
use std::io::IoSlice;
use std::ops::Range;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use netvirt::tap::Tap;
use netvirt::vnet::VNET_BYTES;

use crate::{Cluster, CommandOutput};

/// Frames are forwarded in batches, which costs far less CPU than a wake-up for each.
const TICK: Duration = Duration::from_micros(500);
const ETHERNET_HEADER_BYTES: usize = 14;
const ETHERTYPE_IPV4: [u8; 2] = [8, 0];

/// The properties of a link. Rate, queue and loss apply to each direction.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    pub mbit: u32,
    pub rtt_ms: u64,
    pub queue_ms: u64,
    pub loss_percent: f64,
}

impl Conditions {
    /// A slow line behind a router with an oversized buffer.
    pub const HOME: Conditions = Conditions { mbit: 10, rtt_ms: 30, queue_ms: 1_500, loss_percent: 0.0 };

    /// 100 Mbit/s with the customary buffer of one round trip.
    pub const fn wan(rtt_ms: u64, loss_percent: f64) -> Self {
        Conditions { mbit: 100, rtt_ms, queue_ms: rtt_ms, loss_percent }
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Conditions { mbit, rtt_ms, queue_ms, loss_percent } = self;
        write!(f, "{mbit} Mbit/s, {rtt_ms} ms round trip, {loss_percent}% loss, {queue_ms} ms queue")
    }
}

struct Direction {
    conditions: Conditions,
    busy_until: Instant,
    in_flight: VecDeque<(Instant, Vec<u8>)>,
    /// The state of a xorshift generator.
    random: u64,
}

impl Direction {
    fn new(conditions: Conditions, now: Instant, seed: u64) -> Self {
        let random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Direction { conditions, busy_until: now, in_flight: VecDeque::new(), random }
    }

    /// Queues or drops a frame, and returns the queue's delay.
    fn push(&mut self, now: Instant, frame: &[u8]) -> Duration {
        let Conditions { mbit, rtt_ms, queue_ms, loss_percent } = self.conditions;
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let is_lost = (self.random as f64 / u64::MAX as f64) < loss_percent / 100.0;
        let delay = self.busy_until.saturating_duration_since(now);
        if !is_lost && delay <= Duration::from_millis(queue_ms) {
            self.busy_until = now + delay + Duration::from_micros(8 * (frame.len() - VNET_BYTES) as u64) / mbit;
            self.in_flight.push_back((self.busy_until + Duration::from_millis(rtt_ms) / 2, frame.to_vec()));
        }
        delay
    }

    fn pop(&mut self, now: Instant) -> Option<Vec<u8>> {
        self.in_flight.pop_front_if(|(due, _)| *due <= now).map(|(_, frame)| frame)
    }
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    is_cut: AtomicBool,
    queue_max_us: AtomicU64,
    ipv4_bytes: AtomicU64,
}

/// A running link. Dropping it disconnects the host.
pub struct SlowLink {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl SlowLink {
    /// Inserts a link between host `at` and the switch.
    pub fn insert(cluster: &Cluster, at: usize, conditions: Conditions) -> Self {
        SlowLink::insert_before(cluster, at..at + 1, conditions)
    }

    /// Inserts one link between several hosts and the switch. Traffic among these hosts does not cross it.
    pub fn insert_before(cluster: &Cluster, hosts: Range<usize>, conditions: Conditions) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let [bridge, near, far] = ["slow", "near", "far"].map(|prefix| format!("{prefix}{}", hosts.start + 1));
        let taps = cluster.in_network(None, || {
            let _runtime = runtime.enter();
            [&near, &far].map(|name| Tap::open_plain(name).expect("a TAP device"))
        });
        let shared = Arc::<Shared>::default();
        let forwarding = poll_devices(taps, conditions, shared.clone());
        let thread = std::thread::spawn(move || {
            // A real link does not stall when its hosts are busy. Without the privilege, it is only less accurate.
            let _ = Command::new("renice").args(["-n", "-20", "-p", &nix::unistd::gettid().to_string()]).output();
            runtime.block_on(tokio::task::unconstrained(forwarding));
        });
        let link = SlowLink { shared, thread: Some(thread) };
        let changes = [
            format!("add {bridge} up type bridge"),
            format!("set {near} master {bridge} txqueuelen 10000 up"),
            format!("set {far} master br0 txqueuelen 10000 up"),
        ];
        for change in changes.into_iter().chain(hosts.map(|at| format!("set v{} master {bridge}", at + 1))) {
            let mut ip = Command::new("ip");
            ip.args(["-n", &cluster.lab.switch_namespace(), "link"]).args(change.split(' '));
            CommandOutput::from_output(&ip.output().expect("ip runs")).ok();
        }
        link
    }

    /// Drops all frames while `is_cut` is set.
    pub fn set_cut(&self, is_cut: bool) {
        self.shared.is_cut.store(is_cut, Ordering::Relaxed);
    }

    /// The size of all IPv4 packets that have entered the link in either direction, including lost ones.
    pub fn ipv4_bytes(&self) -> u64 {
        self.shared.ipv4_bytes.load(Ordering::Relaxed)
    }

    /// The longest time that a frame has waited in either queue since the last call.
    pub fn take_queue_max(&self) -> Duration {
        Duration::from_micros(self.shared.queue_max_us.swap(0, Ordering::Relaxed))
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

async fn poll_devices(taps: [Tap; 2], conditions: Conditions, shared: Arc<Shared>) {
    let mut directions = [1, 2].map(|seed| Direction::new(conditions, Instant::now(), seed));
    let mut buffer = [0; 2_048];
    while !shared.is_stopped.load(Ordering::Relaxed) {
        for (from, direction) in directions.iter_mut().enumerate() {
            while let Some(Ok(length)) = taps[from].read(&mut buffer).now_or_never() {
                if shared.is_cut.load(Ordering::Relaxed) {
                    continue;
                }
                let (header, packet) = buffer[VNET_BYTES..length].split_at(ETHERNET_HEADER_BYTES);
                if header.ends_with(&ETHERTYPE_IPV4) {
                    shared.ipv4_bytes.fetch_add(packet.len() as u64, Ordering::Relaxed);
                }
                let delay = direction.push(Instant::now(), &buffer[..length]);
                shared.queue_max_us.fetch_max(delay.as_micros() as u64, Ordering::Relaxed);
            }
            while let Some(frame) = direction.pop(Instant::now()) {
                // This fails only while the namespace is being removed.
                let _ = taps[1 - from].write(&[IoSlice::new(&frame)]);
            }
        }
        std::thread::sleep(TICK);
        // Lets the runtime notice readable devices.
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes 1 ms at 10 Mbit/s.
    const FRAME: [u8; 1_250 + VNET_BYTES] = [0; 1_250 + VNET_BYTES];

    fn delivered(conditions: Conditions, frames: usize, within_ms: u64) -> usize {
        let start = Instant::now();
        let mut direction = Direction::new(conditions, start, 1);
        for _ in 0..frames {
            direction.push(start, &FRAME);
        }
        std::iter::from_fn(|| direction.pop(start + Duration::from_millis(within_ms))).count()
    }

    #[test]
    fn frames_are_delayed_paced_and_dropped() {
        assert_eq!([15, 115, 9_000].map(|ms| delivered(Conditions::HOME, 2_000, ms)), [0, 100, 1_501]);
        let lossy = Conditions { loss_percent: 10.0, ..Conditions::HOME };
        assert!((870..930).contains(&delivered(lossy, 1_000, 9_000)));
    }
}
