//! Speeds up the detection of a path MTU that shrinks without an ICMP error.
//!
//! quinn falls back to the minimum MTU after four separate bursts of lost large packets. Streams cause these bursts by
//! retransmitting. Datagrams are never retransmitted, and TCP inside the overlay backs off exponentially, so a data
//! connection could stall for minutes. After a loss, it therefore sends alternating large and small keep-alives.

use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::time::Instant;

/// The UDP payload size that every QUIC path supports.
const MTU_MIN: u16 = 1_200;
const PROBE_COUNT: usize = 5;
/// Too large to share a packet with a probe.
const SEPARATOR_BYTES: usize = 64;
/// Limits probing to about 4 kB/s on a lossy path.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct MtuProbe {
    /// The connection's lost bytes at the last probe.
    lost_bytes: u64,
    sent_at: Option<Instant>,
}

impl MtuProbe {
    /// Sends probes filled with `filler`, if a large packet may have been lost since the last ones.
    pub(super) fn send_if_due(&mut self, connection: &Connection, filler: u8) {
        let path = connection.stats().path;
        let is_suspect = path.current_mtu > MTU_MIN && path.lost_bytes > self.lost_bytes + u64::from(MTU_MIN);
        let is_due = is_suspect && self.sent_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
        let Some(bytes) = connection.max_datagram_size().filter(|bytes| is_due && *bytes > SEPARATOR_BYTES) else {
            return;
        };
        // Do not evict queued datagrams, which probe the path just as well.
        if connection.datagram_send_buffer_space() < 2 * PROBE_COUNT * bytes {
            return;
        }
        (self.lost_bytes, self.sent_at) = (path.lost_bytes, Some(Instant::now()));
        let probe = Bytes::from(vec![filler; bytes]);
        for _ in 0..PROBE_COUNT {
            let _ = connection.send_datagram(probe.clone());
            let _ = connection.send_datagram(probe.slice(..SEPARATOR_BYTES));
        }
    }
}
