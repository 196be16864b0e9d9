//! Avoids wake-ups for foca timers that would do nothing: gossip without updates, and the retry of an answered probe.
//!
//! In a large cluster, the gossip timer runs only for deaths, restarts, and suspicions by or of this node. Joins and
//! other nodes' suspicions are repeated in probes, which costs no datagrams. Only the prober acts on a suspicion, so
//! this delays no failure detection.

use std::time::Duration;

use foca::{Codec, Header, Message, PostcardCodec, Timer as FocaTimer, TimerToken};

use super::{MembershipCore, MembershipTime, Timer};
use crate::ids::NodeId;
use crate::membership::identity::Identity;
use crate::membership::probe_backoff::ProbeBackoff;
use crate::membership::timing::GOSSIP_PERIOD;

/// In a larger cluster, an unhealthy node repeats its updates less often. Deaths and joins are still gossiped at once.
const SMALL_CLUSTER_MEMBERS_MAX: usize = 32;
/// How long the gossip timer runs after an urgent update. Each node sends a death about nine times, which misses one
/// node in 8,000. Probes carry the remaining retransmissions.
const URGENT_TIME: Duration = Duration::from_millis(150);

#[derive(Debug, Default)]
pub(super) struct IdleTimers {
    /// The gossip timer, while it is not needed.
    suspended_gossip: Option<TimerToken>,
    urgent_until: Duration,
    probe: Option<Probe>,
    backoff: ProbeBackoff,
}

impl IdleTimers {
    pub(super) fn record_urgent_update(&mut self, now: MembershipTime) {
        self.urgent_until = now.elapsed + URGENT_TIME;
    }
}

#[derive(Debug, Clone, Copy)]
struct Probe {
    node: NodeId,
    started_at: Duration,
    /// When the probe would be retried without backoff.
    late_at: Duration,
    /// The key of the timer that retries the probe.
    retry: (Duration, u64),
}

impl MembershipCore {
    fn needs_gossip_timer(&self, now: MembershipTime) -> bool {
        let is_small = self.members.len() <= SMALL_CLUSTER_MEMBERS_MAX;
        self.foca.updates_backlog() > 0 && (is_small || now.elapsed < self.idle_timers.urgent_until)
    }

    pub(super) fn schedule_foca_timer(&mut self, now: MembershipTime, mut after: Duration, timer: FocaTimer<Identity>) {
        let late_at = now.elapsed + after;
        if matches!(timer, FocaTimer::ProbeRandomMember(_) | FocaTimer::SendIndirectProbe { .. })
            && self.members.len() > SMALL_CLUSTER_MEMBERS_MAX
        {
            after *= self.idle_timers.backoff.factor();
        }
        let probed = match &timer {
            FocaTimer::PeriodicGossip(token) if !self.needs_gossip_timer(now) => {
                self.idle_timers.suspended_gossip = Some(*token);
                return;
            }
            // An overload raises suspicions, and gossip about them at the full rate would sustain the overload.
            FocaTimer::PeriodicGossip(_) if self.members.len() > SMALL_CLUSTER_MEMBERS_MAX => {
                after *= 1 + u32::from(self.health.multiplier());
                None
            }
            FocaTimer::SendIndirectProbe { probed_id, .. } => Some(probed_id.node),
            _ => None,
        };
        let retry = self.schedule_timer(now.elapsed + after, Timer::Foca(timer));
        if let Some(node) = probed {
            self.idle_timers.probe = Some(Probe { node, started_at: now.elapsed, late_at, retry });
        }
    }

    /// Restarts the gossip timer if it is needed, with the average delay of a timer that had kept running.
    pub(super) fn resume_gossip(&mut self, now: MembershipTime) {
        if self.needs_gossip_timer(now)
            && let Some(token) = self.idle_timers.suspended_gossip.take()
        {
            self.schedule_timer(now.elapsed + GOSSIP_PERIOD / 2, Timer::Foca(FocaTimer::PeriodicGossip(token)));
        }
    }

    /// Fires the retry timer as soon as the probed member has responded, since foca requires it to fire. If the response
    /// was to an older ping, the probe is merely retried early.
    pub(super) fn finish_answered_probe(&mut self, now: MembershipTime, from: NodeId, datagram: &[u8]) {
        let header: Option<Header<Identity>> = PostcardCodec.decode_header(datagram).ok();
        let Some(Header { message: Message::Ack(number), .. }) = header else { return };
        let probe = self.idle_timers.probe.filter(|probe| probe.node == from);
        // Pings to suspects and anchors have the number zero.
        if number != 0 {
            self.idle_timers.backoff.record_response(probe.is_none_or(|probe| now.elapsed > probe.late_at));
        }
        self.round_trips.record_probe(from, probe.map(|probe| now.elapsed.saturating_sub(probe.started_at)));
        // An overdue timer stays, because its delay counts against this node's health.
        if let Some(probe) = probe.filter(|probe| probe.retry.0 > now.elapsed)
            && let Some(timer) = self.timers.remove(&probe.retry)
        {
            self.fire_one(now, timer, false);
        }
    }
}
