//! Avoids wake-ups for foca timers that would do nothing: gossip without updates, and the retry of an answered probe.

use std::time::Duration;

use foca::{Codec, Header, Message, PostcardCodec, Timer as FocaTimer, TimerToken};

use super::{Core, Now, Timer};
use crate::ids::NodeId;
use crate::membership::identity::Identity;
use crate::membership::timing::GOSSIP_PERIOD;

#[derive(Debug, Default)]
pub(super) struct IdleTimers {
    /// The gossip timer, while there are no updates.
    suspended_gossip: Option<TimerToken>,
    /// The member that is being probed, and the key of the timer that retries the probe.
    probe_retry: Option<(NodeId, (Duration, u64))>,
}

impl Core {
    pub(super) fn schedule_foca_timer(&mut self, due: Duration, timer: FocaTimer<Identity>) {
        let probed = match &timer {
            FocaTimer::PeriodicGossip(token) if self.foca.updates_backlog() == 0 => {
                self.idle_timers.suspended_gossip = Some(*token);
                return;
            }
            FocaTimer::SendIndirectProbe { probed_id, .. } => Some(probed_id.node),
            _ => None,
        };
        let key = self.schedule_timer(due, Timer::Foca(timer));
        if let Some(node) = probed {
            self.idle_timers.probe_retry = Some((node, key));
        }
    }

    /// Restarts the gossip timer if there are updates, with the average delay of a timer that had kept running.
    pub(super) fn resume_gossip(&mut self, now: Now) {
        if self.foca.updates_backlog() > 0
            && let Some(token) = self.idle_timers.suspended_gossip.take()
        {
            self.schedule_timer(now.elapsed + GOSSIP_PERIOD / 2, Timer::Foca(FocaTimer::PeriodicGossip(token)));
        }
    }

    /// Fires the retry timer as soon as the probed member has responded, since foca requires it to fire. If the response
    /// was to an older ping, the probe is merely retried early.
    pub(super) fn finish_answered_probe(&mut self, now: Now, from: NodeId, datagram: &[u8]) {
        let Some((_, key)) = self.idle_timers.probe_retry.filter(|(node, _)| *node == from) else { return };
        let header: Option<Header<Identity>> = PostcardCodec.decode_header(datagram).ok();
        // An overdue timer stays, because its delay counts against this node's health.
        if key.0 > now.elapsed
            && header.is_some_and(|header| matches!(header.message, Message::Ack(_)))
            && let Some(timer) = self.timers.remove(&key)
        {
            self.fire_one(now, timer, false);
        }
    }
}
