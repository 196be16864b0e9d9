//! Counts invalid tokens by client address. An address that sends many is throttled. Its valid tokens are still
//! accepted, since other clients may share the address. No IO.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use tokio::time::Instant;

use crate::limits::{API_AUTH_FAILURE_ADDRESSES_MAX, API_AUTH_FAILURE_WINDOW, API_AUTH_FAILURES_MAX};

/// Returns the rate limiting key for an address. IPv6 addresses are grouped by /64, since one host may use any address
/// in that range.
pub(crate) fn client_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// Recent invalid tokens per address.
#[derive(Debug, Default)]
pub(crate) struct FailedAttempts(BTreeMap<IpAddr, (Instant, u32)>);

impl FailedAttempts {
    /// Records an invalid token and returns the address's count in the current period.
    pub(crate) fn record_failure(&mut self, client_ip: IpAddr, now: Instant) -> u32 {
        let is_recent = |since: Instant| now.saturating_duration_since(since) < API_AUTH_FAILURE_WINDOW;
        if self.0.len() >= API_AUTH_FAILURE_ADDRESSES_MAX {
            self.0.retain(|_, (since, _)| is_recent(*since));
        }
        if self.0.len() >= API_AUTH_FAILURE_ADDRESSES_MAX {
            // A table that is still full suggests one client with many addresses. Clear it to bound memory. Losing the
            // counts is safe, since tokens cannot be guessed.
            self.0.clear();
        }
        let (since, count) = self.0.entry(client_key(client_ip)).or_insert((now, 0));
        if !is_recent(*since) {
            (*since, *count) = (now, 0);
        }
        *count = count.saturating_add(1);
        *count
    }

    pub(crate) fn exceeds_limit(count: u32) -> bool {
        count > API_AUTH_FAILURES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_throttled_until_the_period_ends() {
        let (mut attempts, now) = (FailedAttempts::default(), Instant::now());
        let (one, other): (IpAddr, IpAddr) = ("203.0.113.7".parse().unwrap(), "203.0.113.8".parse().unwrap());
        for _ in 0..API_AUTH_FAILURES_MAX {
            assert!(!FailedAttempts::exceeds_limit(attempts.record_failure(one, now)));
        }
        assert!(FailedAttempts::exceeds_limit(attempts.record_failure(one, now)));
        assert_eq!(attempts.record_failure(other, now), 1);
        assert_eq!(attempts.record_failure(one, now + API_AUTH_FAILURE_WINDOW), 1);
    }

    #[test]
    fn ipv6_networks_count_once_and_memory_is_bounded() {
        assert_eq!(client_key("2001:db8::1".parse().unwrap()), client_key("2001:db8::ffff:2".parse().unwrap()));
        assert_eq!(client_key("::ffff:203.0.113.7".parse().unwrap()).to_string(), "203.0.113.7");
        let (mut attempts, now) = (FailedAttempts::default(), Instant::now());
        for address in 0..2 * API_AUTH_FAILURE_ADDRESSES_MAX as u32 {
            attempts.record_failure(IpAddr::V4(address.into()), now);
        }
        assert!(attempts.0.len() <= API_AUTH_FAILURE_ADDRESSES_MAX);
    }
}
