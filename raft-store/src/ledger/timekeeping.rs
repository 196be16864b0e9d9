//! Synchronizes cluster time ([`crate::time`]): the leader polls the voters' wall clocks, and all other nodes poll the
//! leader.
//!
//! A *stamp* is a log entry timestamp. Unlike cluster time, it is not moved back by time corrections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::{NodeId, wire};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::messages::{EmptyV1, TIME, TimeV1};
use super::{Inner, Ledger};
use crate::command::{Actor, Command, Envelope, SettingCommand};
use crate::time::{ClockPoll, ClusterClock, StepFilter};

const LEADER_INTERVAL: Duration = Duration::from_secs(5);
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a write waits for a restarted leader to read the voters' clocks for the first time.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A time that precedes the cluster's creation by more than this is ignored. The clock was probably reset, for example
/// by a dead RTC battery.
const CLOCK_RESET_MARGIN_MS: u64 = 24 * 3_600_000;

#[derive(Default)]
pub(super) struct ClockSync {
    clock: Mutex<ClusterClock>,
    /// Whether the clock was compared with the voters' or the leader's since this node started.
    synchronized: watch::Sender<bool>,
    poll_now: Notify,
}

struct ClockReading {
    /// The current stamp, derived from log entries and peers without the host clock.
    confirmed_ms: u64,
    /// Like `confirmed_ms`, but no earlier than the host clock until the node is synchronized.
    estimated_ms: u64,
    offset_ms: u64,
}

impl Ledger {
    /// Cluster time in Unix milliseconds, for schedules, expiry and display. A correction can move it back. A node that
    /// has reached no leader since it started relies on its wall clock.
    pub fn now_ms(&self) -> u64 {
        let reading = self.read_clock();
        reading.estimated_ms.saturating_sub(reading.offset_ms)
    }

    /// Like [`Ledger::now_ms`], but ignores this host's wall clock, so it lags briefly after startup. Use it where
    /// acting too early would cause damage.
    pub fn confirmed_time(&self) -> Duration {
        let reading = self.read_clock();
        Duration::from_millis(reading.confirmed_ms.saturating_sub(reading.offset_ms))
    }

    /// Cluster time on the leader, if it responds. After this host was suspended with its clocks, [`Ledger::now_ms`]
    /// lags until the next entry arrives.
    pub async fn leader_time_ms(&self) -> Option<u64> {
        if self.inner.is_leader() {
            return Some(self.now_ms());
        }
        let (response, _) = self.inner.request_time(self.inner.leader_target()?).await?;
        Some(self.time_of(response.stamp_ms?))
    }

    /// The timestamp that a log entry would get now, for ordering and ages. Time corrections do not move it back, so it
    /// may be far ahead of cluster time.
    pub fn stamp_ms(&self) -> u64 {
        self.read_clock().estimated_ms
    }

    /// Like [`Ledger::stamp_ms`], but never relies on this host's wall clock.
    pub fn confirmed_stamp(&self) -> Duration {
        Duration::from_millis(self.read_clock().confirmed_ms)
    }

    /// Converts a stamp to cluster time, for display.
    pub fn time_of(&self, stamp_ms: u64) -> u64 {
        self.read(|state| state.time_of(stamp_ms))
    }

    /// How far this host's wall clock is ahead of cluster time.
    pub fn clock_skew_ms(&self) -> i64 {
        self.inner.wall_ms() as i64 - self.now_ms() as i64
    }

    fn read_clock(&self) -> ClockReading {
        let inner = &self.inner;
        let (visible_ms, offset_ms) = self.read(|state| (state.settings.at_ms, state.stamp_offset_ms()));
        let wall_ms = if inner.is_synchronized() { 0 } else { inner.wall_ms().saturating_add(offset_ms) };
        let mut clock = inner.cluster_clock();
        clock.observe(visible_ms, inner.clock.boottime());
        let confirmed_ms = clock.now(0, inner.clock.boottime());
        ClockReading { confirmed_ms, estimated_ms: confirmed_ms.max(wall_ms), offset_ms }
    }
}

impl Inner {
    fn wall_ms(&self) -> u64 {
        self.clock.wall().as_millis() as u64
    }

    fn is_synchronized(&self) -> bool {
        *self.clock_sync.synchronized.borrow()
    }

    /// Whether the voters agree on the time, which needs a ledger that accepts corrections. A new cluster's first entry,
    /// and the entry that raises the level of a cluster from before version 0.5, get the leader's wall clock instead.
    fn has_agreed_time(&self) -> bool {
        let applied = self.shared.read().state.settings.feature_level;
        let level = applied.max(self.view.borrow().feature_level);
        level >= SettingCommand::CorrectTime { time_ms: 0 }.needs_level()
    }

    /// The clock, advanced to the last applied entry.
    fn cluster_clock(&self) -> MutexGuard<'_, ClusterClock> {
        let applied_ms = self.shared.read().state.settings.at_ms;
        let mut clock = self.clock_sync.clock.lock();
        clock.observe(applied_ms, self.clock.boottime());
        clock
    }

    /// The stamp of the leader's next entry.
    pub(super) fn next_stamp(&self) -> u64 {
        let follows_voters = self.is_synchronized() || self.has_agreed_time();
        let wall_ms = if follows_voters { 0 } else { self.wall_ms() };
        self.cluster_clock().next_stamp(wall_ms, self.clock.boottime())
    }

    /// After a cluster restart, waits for the first clock sync. Writes would otherwise be stamped with the time of the
    /// shutdown.
    pub(super) async fn wait_for_clock(&self) {
        if !self.is_synchronized() && self.is_leader() && self.has_agreed_time() {
            self.clock_sync.poll_now.notify_one();
            let mut synchronized = self.clock_sync.synchronized.subscribe();
            let _ = timeout(FIRST_POLL_TIMEOUT, synchronized.wait_for(|done| *done)).await;
        }
    }

    /// Serves [`TIME`].
    pub(super) fn serve_time(&self) -> Vec<u8> {
        let stamp_ms = self.is_synchronized().then(|| self.next_stamp());
        wire::encode(&TimeV1 { wall_ms: self.wall_ms(), stamp_ms })
    }

    async fn request_time(&self, node: NodeId) -> Option<(TimeV1, Duration)> {
        let response = self.rpc.call(node, TIME, wire::encode(&EmptyV1), RPC_TIMEOUT).await.ok()?;
        Some((wire::decode(&response).ok()?, self.clock.boottime()))
    }

    async fn sync_clock_with_leader(&self) -> Option<()> {
        let sent = self.clock.boottime();
        let (response, received) = self.request_time(self.leader_target()?).await?;
        // After a pause of this process, the response may be arbitrarily old.
        let stamp_ms = response.stamp_ms.filter(|_| received.saturating_sub(sent) <= RPC_TIMEOUT)?;
        self.cluster_clock().adopt_leader_stamp(stamp_ms, self.clock.boottime());
        Some(())
    }

    /// Polls the voters' clocks, and stops early once a majority agrees with this host's clock. Readings are adjusted
    /// to the instant `start`.
    async fn poll_voters(&self, start: Duration) -> ClockPoll {
        let voters: Vec<NodeId> = self.server_metrics().membership_config.voter_ids().map(|member| member.0).collect();
        let own_ms = self.wall_ms();
        let readings_ms = Vec::from_iter(voters.contains(&self.me).then_some(own_ms));
        let mut poll = ClockPoll { voter_count: voters.len(), own_ms, readings_ms };
        let others = voters.into_iter().filter(|node| *node != self.me);
        let mut requests: FuturesUnordered<_> = others.map(|node| self.request_time(node)).collect();
        while !poll.confirms_own_clock()
            && let Some(response) = requests.next().await
        {
            let Some((response, received)) = response else { continue };
            let round_trip = received.saturating_sub(start);
            if round_trip <= RPC_TIMEOUT {
                poll.readings_ms.push(response.wall_ms.saturating_sub(round_trip.as_millis() as u64 / 2));
            }
        }
        poll
    }

    async fn sync_clock_with_voters(&self, filter: &mut StepFilter) -> Option<()> {
        let start = self.clock.boottime();
        let poll = self.poll_voters(start).await;
        let (offset_ms, created_ms) = {
            let state = &self.shared.read().state;
            (state.stamp_offset_ms(), state.cluster_created_ms())
        };
        let now = self.clock.boottime();
        let elapsed_ms = now.saturating_sub(start).as_millis() as u64;
        let current_ms = self.next_stamp().saturating_sub(offset_ms);
        let time_ms = poll.agreed_ms(current_ms.saturating_sub(elapsed_ms))?.saturating_add(elapsed_ms);
        let is_alone = poll.voter_count == 1 && self.is_synchronized();
        let is_step_deferred = !filter.accepts(if is_alone { time_ms.abs_diff(current_ms) } else { 0 }, now);
        if is_step_deferred || time_ms < created_ms.saturating_sub(CLOCK_RESET_MARGIN_MS) {
            return Some(());
        }
        let needs_correction = self.cluster_clock().adjust(time_ms, offset_ms, now);
        if needs_correction {
            let command = Command::Setting(Box::new(SettingCommand::CorrectTime { time_ms }));
            let mut envelope = Envelope { actor: Actor::system(self.me), idempotency: None, at_ms: 0, command };
            self.propose(&mut envelope, Instant::now() + LEADER_INTERVAL).await.ok()?;
            tracing::warn!(from_ms = current_ms, to_ms = time_ms, "corrected cluster time to match the voters' clocks");
        }
        Some(())
    }
}

/// Keeps this node's clock synchronized until the ledger stops.
pub(super) async fn clock_sync_loop(inner: Weak<Inner>, clock_sync: Arc<ClockSync>) {
    let mut filter = StepFilter::default();
    let Some(mut metrics) = inner.upgrade().map(|ledger| ledger.raft.server_metrics()) else { return };
    loop {
        let was_leader = metrics.borrow_watched().state.is_leader();
        let Some(ledger) = inner.upgrade() else { return };
        let interval = if !ledger.has_agreed_time() {
            None
        } else if ledger.is_leader() {
            ledger.sync_clock_with_voters(&mut filter).await.map(|()| LEADER_INTERVAL)
        } else {
            ledger.sync_clock_with_leader().await.map(|()| FOLLOWER_INTERVAL)
        };
        drop(ledger);
        if interval.is_some() {
            clock_sync.synchronized.send_replace(true);
        }
        // A new leader must not wait out a follower's interval, since it may have inherited a wrong time.
        let elected = async {
            while !metrics.borrow_watched().state.is_leader() {
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            biased;
            _ = timeout(interval.unwrap_or(RETRY_INTERVAL), clock_sync.poll_now.notified()) => {}
            Some(()) = elected, if !was_leader && interval.is_some() => {}
        }
    }
}
