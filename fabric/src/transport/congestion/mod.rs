//! Congestion control for all connections between nodes. It tolerates random loss and keeps queues short.
//!
//! The window is the smaller of two limits:
//!
//! - [`delay`] allows the measured delivery rate for one round trip, plus a short queue.
//! - [`loss`] handles buffers that overflow before they add delay. It is never below CUBIC's window. On a LAN it equals
//!   that window: loss there means a full socket buffer, and recovery takes milliseconds.
//!
//! quinn's BBR is not used because it seeds itself from the operating system, which breaks replay in the simulator.
//! Overlay datagrams need a window too, since a tenant's UDP flood would otherwise fill the queue ahead of Raft.
//!
//! quinn paces packets at 1.25 windows per round trip, so the window is the only output.

mod delay;
mod delivery;
mod loss;
#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, Cubic};

use delay::DelayWindow;
use delivery::Delivery;
use loss::{LossCeiling, LossRate};

/// A path with a shorter round trip is a LAN.
const LAN_RTT_MAX: Duration = Duration::from_millis(2);

/// The congestion controller of one connection.
#[derive(Clone)]
pub(super) struct Congestion {
    delivery: Delivery,
    delay: DelayWindow,
    ceiling: LossCeiling,
    cubic: Cubic,
    /// Loss never reduces the window below this.
    floor_bytes: u64,
    loss_rate: LossRate,
    /// When the newest packet of the current acknowledgement was sent.
    newest_acked: Option<Instant>,
}

impl Congestion {
    /// `wall` is the Unix time at `now`. With `has_lazy_acks`, the peer acknowledges only every tenth packet at once,
    /// so a smaller window would wait for its timer.
    pub(super) fn new(now: Instant, wall: Duration, mtu: u16, has_lazy_acks: bool) -> Self {
        Congestion {
            delivery: Delivery::new(now),
            delay: DelayWindow::new(now, wall),
            ceiling: LossCeiling::default(),
            cubic: Cubic::new(Arc::default(), now, mtu),
            floor_bytes: if has_lazy_acks { 21 * delivery::PACKET_BYTES } else { 0 },
            loss_rate: LossRate::default(),
            newest_acked: None,
        }
    }

    pub(super) fn acked_bytes(&self) -> u64 {
        self.delivery.total_bytes()
    }

    /// Recently lost packets per million.
    pub(super) fn loss_ppm(&self) -> u32 {
        self.loss_rate.ppm()
    }
}

impl Controller for Congestion {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.newest_acked = Some(sent);
        self.delivery.record_acked(bytes);
        self.loss_rate.record_acked();
        // CUBIC must not grow a window that is not in use.
        let is_unused = app_limited || self.cubic.window() > self.delay.bytes();
        self.cubic.on_ack(now, sent, bytes, is_unused, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, _: Option<u64>) {
        let Some(sent) = self.newest_acked.take() else { return };
        let (sample, round) = self.delivery.sample(now, sent, in_flight, app_limited);
        if let Some(round) = round {
            self.ceiling.end_round(&round, self.window());
            self.delay.end_round(&round);
        }
        self.delay.update(now, &sample);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        self.ceiling.record_loss(lost_bytes);
        self.loss_rate.record_loss(lost_bytes);
        if is_persistent {
            self.delay.restart();
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        let tolerated = if self.delay.base_rtt() < LAN_RTT_MAX { 0 } else { self.ceiling.bytes() };
        self.delay.bytes().min(tolerated.max(self.cubic.window()).max(self.floor_bytes))
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        delay::INITIAL_BYTES
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
