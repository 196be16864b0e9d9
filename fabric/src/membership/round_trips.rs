//! Lengthens the timeouts for distant members. Each probe uses its target's round trip, so a distant member does not
//! delay the verdict on a near one.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::Timer;

use super::identity::Identity;
use crate::ids::NodeId;

/// The fixed timeouts allow for this round trip.
const COVERED_RTT: Duration = Duration::from_millis(50);
/// Bounds the time to detect a failure, whatever the transport has measured.
const EXCESS_MAX: Duration = Duration::from_secs(1);
/// With more members, a connection carries so few packets that the transport's average remembers an overload for minutes.
const FREQUENT_CONTACT_MEMBERS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct RoundTrips(BTreeMap<NodeId, RoundTrip>);

#[derive(Debug, Default)]
struct RoundTrip {
    /// By how much the transport's average exceeds [`COVERED_RTT`].
    excess: Duration,
    /// Whether the last probe has shown that the average is outdated.
    is_near: bool,
}

impl RoundTrip {
    fn excess(&self) -> Duration {
        if self.is_near { Duration::ZERO } else { self.excess }
    }
}

impl RoundTrips {
    pub(super) fn record(&mut self, node: NodeId, rtt: Duration) {
        self.0.entry(node).or_default().excess = rtt.saturating_sub(COVERED_RTT).min(EXCESS_MAX);
    }

    /// Records how long a member took to answer a probe. `None` if the probe had already ended.
    pub(super) fn record_probe(&mut self, node: NodeId, took: Option<Duration>) {
        let is_rare = self.0.len() > FREQUENT_CONTACT_MEMBERS_MAX;
        if let Some(entry) = self.0.get_mut(&node) {
            entry.is_near = is_rare && took.is_some_and(|took| took <= COVERED_RTT);
        }
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// A member without a measurement may be as distant as any other.
    fn excess(&self, member: &Identity) -> Duration {
        let measured = self.0.get(&member.node).map(RoundTrip::excess);
        measured.or_else(|| self.0.values().map(RoundTrip::excess).max()).unwrap_or_default()
    }

    /// Extends the timers from one foca call. A direct probe takes two round trips if it needs a handshake, and an
    /// indirect one takes two more.
    pub(super) fn extend(&self, timers: &mut [(Duration, Timer<Identity>)]) {
        let probed = timers.iter().find_map(|(_, timer)| match timer {
            Timer::SendIndirectProbe { probed_id, .. } => Some(self.excess(probed_id)),
            _ => None,
        });
        for (after, timer) in timers {
            *after += match timer {
                Timer::SendIndirectProbe { .. } => 2 * probed.unwrap_or_default(),
                Timer::ProbeRandomMember(_) => 4 * probed.unwrap_or_default(),
                Timer::ChangeSuspectToDown { member_id, .. } => 2 * self.excess(member_id),
                _ => Duration::ZERO,
            };
        }
    }
}
