//! Limits concurrent handshakes, in total and per address, so that a flood from one address cannot lock out others.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::limits::{HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS_MAX};

/// Counts in-progress handshakes by source address.
#[derive(Debug, Default)]
pub(super) struct HandshakeLimiter(Mutex<BTreeMap<IpAddr, usize>>);

/// A handshake slot, released on drop.
pub(super) struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    from: IpAddr,
}

impl HandshakeLimiter {
    pub(super) fn try_acquire(self: &Arc<Self>, from: IpAddr) -> Option<HandshakePermit> {
        let mut counts = self.0.lock();
        let count = counts.get(&from).copied().unwrap_or(0);
        if count >= HANDSHAKES_PER_ADDRESS_MAX || counts.values().sum::<usize>() >= HANDSHAKES_MAX {
            return None;
        }
        counts.insert(from, count + 1);
        Some(HandshakePermit { limiter: self.clone(), from })
    }

    pub(super) fn is_busy(&self) -> bool {
        self.0.lock().values().sum::<usize>() >= HANDSHAKES_MAX / 2
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock();
        match counts.get_mut(&self.from) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.from)),
        }
    }
}
