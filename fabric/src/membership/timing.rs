//! Periods and time-outs of membership, and the reasons for their values.
//!
//! A node that only pauses must survive a pause of 2 s, and a death must be known everywhere within 2.5 s in a fabric
//! of ten. In the worst case, a ping is lost just before the node pauses, and its relays ask during the pause. Even
//! then the node is declared dead no earlier than `PROBE_PERIOD + SUSPICION - PROBE_RTT` = 2,025 ms after its silence
//! began: 2 s for the pause, and the rest for its answer.
//!
//! Each of N nodes probes every other one once in N periods, in random order. Whatever N is, the first probe of a dead
//! node thus begins 0.7 periods after its death in the median and 4.6 in the 99th percentile: a short period keeps the
//! tail short. News spreads at once, since a node that learns of a death tells three others (log3 N hops), and a
//! periodic gossip makes up for lost datagrams. In all this takes about 2.3 s in the median and 3.6 s at p99.
//!
//! Suspicions at 5 % loss: a direct probe fails 10 % of the time, and three relays all fail 0.6 % of the time, so one
//! probe in 1,600 raises a false suspicion. The suspecting node therefore tells the suspect directly, [`DOUBTS`] times,
//! and each answer refutes the suspicion: a false death needs the loss of all of them (10 % to the 6th). For this
//! reason the suspicion need not last longer in a large fabric, where gossip takes longer to reach the suspect and come
//! back.
//!
//! The idle cost is 3.3 probes and answers a second each way; the gossip timer sends nothing when there is no news.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams};

use crate::limits::DATAGRAM_BYTES_MAX;

/// Each node probes one member per period.
pub const PROBE_PERIOD: Duration = Duration::from_millis(300);
/// A probe without an answer after this time is relayed. The time includes a handshake on a network with 30 ms.
pub const PROBE_RTT: Duration = Duration::from_millis(125);
/// Time from suspicion to death, when this node is healthy.
pub const SUSPICION_TIMEOUT: Duration = Duration::from_millis(1_850);
/// How often a suspect is told of its suspicion while that lasts.
pub const SUSPECT_PINGS: u8 = 6;
/// A timer that fires this late is a sign that this node is starved.
pub const TIMER_LAG_MAX: Duration = Duration::from_millis(150);
/// A verdict that is due late is postponed once by this time, and the suspect is asked again: its refutation may be
/// waiting in this node's own queues.
pub const SUSPICION_GRACE: Duration = Duration::from_millis(500);
/// News is gossiped this often, when there is any.
pub const GOSSIP_PERIOD: Duration = Duration::from_millis(100);
/// Members that are told of news at once, and relays of a failed probe.
pub const FAN_OUT: usize = 3;
/// A node that comes back is told of recent deaths by this many members on average, so that hardly ever none tells it.
pub const CATCH_UP_SENDERS: f64 = 6.0;
/// Each of them tells of this many deaths, which fit a datagram.
pub const CATCH_UP_DEATHS_MAX: usize = 8;
/// News is spread at once, but not more often than this.
pub const SPREAD_PERIOD: Duration = Duration::from_millis(20);
/// This often, a random member is asked for its roster, and a random dead one whether it is still dead.
pub const ANNOUNCE_PERIOD: Duration = Duration::from_secs(10);
/// Dead members are asked at this shorter interval, so that a healed partition merges within seconds.
pub const ANNOUNCE_DOWN_PERIOD: Duration = Duration::from_secs(3);
/// A node without members contacts known peers, first after this time,
pub const DISCOVERY_DELAY_MIN: Duration = Duration::from_millis(250);
/// then less and less often, down to this interval, for ever. Known peers that are not members are contacted at this
/// interval, too.
pub const DISCOVERY_DELAY_MAX: Duration = Duration::from_secs(10);
/// One search for peers in this many also looks at all members.
pub const FULL_SYNC_EVERY: u32 = 6;
/// Dead nodes are remembered this long. By then, old statements that they are alive must have vanished from gossip.
pub const DOWN_RETENTION: Duration = Duration::from_secs(3600);

/// foca's configuration for a fabric of `members` at a health multiplier.
pub(super) fn config(members: usize, multiplier: u8) -> Config {
    let non_zero = |n: usize| NonZeroUsize::new(n).expect("not zero");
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

/// How often each node passes on one piece of news: with c ln N times, N^(1-c) nodes miss it, and c is 3 or more here.
fn transmissions(members: usize) -> NonZeroU8 {
    let doublings = usize::BITS - members.leading_zeros();
    NonZeroU8::new(4 + 2 * doublings as u8).expect("at least four")
}
