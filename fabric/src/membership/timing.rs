//! Membership intervals and timeouts, with their rationale. `round_trips` lengthens them for distant members.
//!
//! A node must survive a 2 s pause, and in a ten-node cluster a failure must be detected everywhere within 2.5 s. In
//! the worst case, a ping is lost just before the pause and the indirect probes arrive during it. Even then the node is
//! declared dead no earlier than `PROBE_PERIOD + SUSPICION_TIMEOUT - PROBE_RTT` = 2,025 ms after it went silent: 2 s
//! for the pause, and the rest for its reply.
//!
//! Each of N nodes probes every other node once in N periods, in random order. For any N, a dead node is first probed
//! after 0.7 periods at the median and 4.6 at p99, so a short period keeps the tail short. A node that learns of a
//! failure immediately notifies three others (log3 N hops), and periodic gossip covers lost datagrams. Detection takes
//! about 2.3 s at the median and 3.6 s at p99.
//!
//! At 5 % loss, a direct probe fails 10 % of the time and all three indirect probes fail 0.6 % of the time, so one
//! probe in 1,600 raises a false suspicion. The prober therefore notifies the suspect directly, [`SUSPECT_PINGS`]
//! times, and any reply refutes the suspicion. A false positive requires losing all of them (0.1^6). The timeout
//! therefore need not grow in large clusters, where gossip takes longer to reach the suspect and return.
//!
//! The idle cost is 3.3 probes and replies per second in each direction. The gossip timer is suspended without
//! updates.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams};

use crate::limits::DATAGRAM_BYTES_MAX;

/// Each node probes one member per period.
pub const PROBE_PERIOD: Duration = Duration::from_millis(300);
/// Time until an unanswered probe is retried indirectly. Allows for a handshake on a network with 30 ms latency.
pub(crate) const PROBE_RTT: Duration = Duration::from_millis(125);
/// Time from suspicion to death, when this node is healthy.
pub(crate) const SUSPICION_TIMEOUT: Duration = Duration::from_millis(1_850);
/// How many times a suspect is notified during one suspicion.
pub(crate) const SUSPECT_PINGS: u8 = 6;
/// A timer that fires this late is a sign that this node is starved.
pub(crate) const TIMER_LAG_MAX: Duration = Duration::from_millis(150);
/// If a suspicion timeout fires late, it is extended once by this much and the suspect is pinged again. Its refutation
/// may be waiting in a local queue.
pub(crate) const SUSPICION_GRACE: Duration = Duration::from_millis(500);
/// Gossip interval while there are pending updates.
pub(crate) const GOSSIP_PERIOD: Duration = Duration::from_millis(100);
/// Number of gossip targets per update, and of relays for a failed probe.
pub(crate) const FAN_OUT: usize = 3;
/// Expected number of members that send their list of recently failed nodes to a rejoining node. Each member decides at
/// random, so this is high enough that at least one almost always does.
pub(crate) const CATCH_UP_SENDERS: f64 = 6.0;
/// Maximum failed nodes listed in a message to a rejoining node, so that the message fits in a datagram.
pub(crate) const CATCH_UP_DEATHS_MAX: usize = 8;
/// Minimum interval between immediate gossip rounds.
pub(crate) const GOSSIP_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Interval for requesting the member list from a random member.
pub(crate) const ANNOUNCE_PERIOD: Duration = Duration::from_secs(10);
/// Interval for contacting dead members. Short, so that a healed partition merges within seconds.
pub(crate) const ANNOUNCE_DOWN_PERIOD: Duration = Duration::from_secs(3);
/// Initial delay between discovery attempts while a node has no members.
pub(crate) const DISCOVERY_DELAY_MIN: Duration = Duration::from_millis(250);
/// Maximum discovery backoff, and the regular interval for contacting known peers that are not members.
pub(crate) const DISCOVERY_DELAY_MAX: Duration = Duration::from_secs(10);
/// Every Nth discovery attempt also syncs all members.
pub(crate) const FULL_SYNC_EVERY: u32 = 6;
/// How long dead nodes are remembered. Must outlast stale "alive" updates in gossip.
pub(crate) const DOWN_RETENTION: Duration = Duration::from_secs(3600);

/// Builds foca's configuration for the given cluster size and local health multiplier.
pub(super) fn foca_config(members: usize, multiplier: u8) -> Config {
    let non_zero = |n: usize| NonZeroUsize::new(n).expect("the count is non-zero");
    let every = |frequency, num_members| Some(PeriodicParams { frequency, num_members: non_zero(num_members) });
    Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: non_zero(FAN_OUT),
        max_transmissions: transmissions(members),
        suspect_to_down_after: SUSPICION_TIMEOUT * (1 + u32::from(multiplier)),
        remove_down_after: Some(DOWN_RETENTION),
        max_packet_size: non_zero(DATAGRAM_BYTES_MAX),
        notify_down_members: true,
        periodic_announce: every(ANNOUNCE_PERIOD, 1),
        periodic_announce_to_down_members: every(ANNOUNCE_DOWN_PERIOD, 1),
        periodic_gossip: every(GOSSIP_PERIOD, FAN_OUT),
    }
}

/// How many times each node retransmits an update. With c ln N transmissions, N^(1-c) nodes miss it; c is at least 3
/// here.
fn transmissions(members: usize) -> NonZeroU8 {
    let doublings = usize::BITS - members.leading_zeros();
    NonZeroU8::new(4 + 2 * doublings as u8).expect("the count is non-zero")
}
