//! Per-client rate limits in bounded memory. Pure.
//!
//! A client's state is the time at which it has its whole burst again (generic cell rate algorithm). A tenant whose
//! table is full loses its own entry that is closest to that time, so the heaviest clients stay limited.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::Digest;
use tokio::time::Instant;

use crate::clients::client_key;
use crate::limits::{RATE_ENTRIES_MAX, RATE_ENTRIES_RESERVED};

/// One client's allowance on one route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Allowance {
    key: Key,
    /// The time between two requests at the steady rate.
    interval: Duration,
    burst: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    scope: [u8; 7],
    client: IpAddr,
}

impl Allowance {
    pub(super) fn new(scope: [&str; 2], client: IpAddr, interval: Duration, burst: u32) -> Self {
        let [host, path] = scope;
        let Digest(digest) = Digest::of(format!("{host} {path} {} {burst}", interval.as_nanos()).as_bytes());
        let key = Key { scope: std::array::from_fn(|at| digest[at]), client: client_key(client) };
        Allowance { key, interval, burst }
    }
}

#[derive(Default)]
struct TenantTable {
    restored_at: BTreeMap<Key, Instant>,
    by_time: BTreeSet<(Instant, Key)>,
}

impl TenantTable {
    fn set(&mut self, key: Key, at: Instant) {
        if let Some(earlier) = self.restored_at.insert(key, at) {
            self.by_time.remove(&(earlier, key));
        }
        self.by_time.insert((at, key));
    }

    fn remove_earliest(&mut self) {
        if let Some((_, key)) = self.by_time.pop_first() {
            self.restored_at.remove(&key);
        }
    }
}

#[derive(Default)]
pub(super) struct RateTable {
    tenants: BTreeMap<Arc<str>, TenantTable>,
    entries: usize,
}

impl RateTable {
    /// Counts a request, or returns the time until the next one is allowed.
    pub(super) fn charge(&mut self, tenant: &Arc<str>, allowance: Allowance, now: Instant) -> Result<(), Duration> {
        let Allowance { key, interval, burst } = allowance;
        let table = self.tenants.entry(tenant.clone()).or_default();
        let current = table.restored_at.get(&key).copied();
        let next = current.map_or(now, |at| at.max(now)) + interval;
        let wait = (next - now).saturating_sub(interval * burst);
        if !wait.is_zero() {
            return Err(wait);
        }
        if current.is_none() {
            let free = RATE_ENTRIES_MAX.saturating_sub(self.entries);
            match table.restored_at.len() < free.max(RATE_ENTRIES_RESERVED) {
                true => self.entries += 1,
                false => table.remove_earliest(),
            }
        }
        table.set(key, next);
        Ok(())
    }

    /// Reverts one [`Self::charge`].
    pub(super) fn refund(&mut self, tenant: &str, Allowance { key, interval, .. }: Allowance) {
        if let Some(table) = self.tenants.get_mut(tenant)
            && let Some(at) = table.restored_at.get(&key).and_then(|at| at.checked_sub(interval))
        {
            table.set(key, at);
        }
    }

    /// Removes the clients that have their whole burst again.
    pub(super) fn prune(&mut self, now: Instant) {
        self.tenants.retain(|_, table| {
            while table.by_time.first().is_some_and(|(at, _)| *at <= now) {
                table.remove_earliest();
                self.entries -= 1;
            }
            !table.by_time.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn allowance(client: &str) -> Allowance {
        Allowance::new(["a", ""], client.parse().unwrap(), SECOND, 3)
    }

    fn admitted(table: &mut RateTable, tenant: &str, client: &str, now: Instant) -> usize {
        (0..10).filter(|_| table.charge(&tenant.into(), allowance(client), now).is_ok()).count()
    }

    #[test]
    fn client_gets_a_burst_and_then_the_steady_rate() {
        let (mut table, now) = (RateTable::default(), Instant::now());
        assert_eq!([0, 1, 3, 60].map(|at| admitted(&mut table, "a", "192.0.2.1", now + SECOND * at)), [3, 1, 2, 3]);
        let clients = ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"];
        assert_eq!(clients.map(|client| admitted(&mut table, "a", client, now)), [3, 0, 3]);
        assert_eq!(table.charge(&"a".into(), allowance(clients[0]), now), Err(SECOND));
        table.refund("a", allowance(clients[0]));
        assert_eq!(admitted(&mut table, "a", clients[0], now), 1);
    }

    #[test]
    fn many_addresses_neither_grow_the_table_nor_release_limited_clients() {
        let (mut table, now, busy) = (RateTable::default(), Instant::now(), Arc::from("busy"));
        let mut next = allowance("192.0.2.1");
        table.charge(&"quiet".into(), next, now).unwrap();
        assert_eq!(admitted(&mut table, "busy", "192.0.2.1", now), 3);
        for number in 0..100_000_u32 {
            next.key.client = number.to_be_bytes().into();
            table.charge(&busy, next, now + SECOND / 2).unwrap();
        }
        assert_eq!(table.tenants["busy"].restored_at.len(), RATE_ENTRIES_MAX / 2);
        assert_eq!(["busy", "quiet", "new"].map(|tenant| admitted(&mut table, tenant, "192.0.2.1", now)), [0, 2, 3]);
        table.prune(now + SECOND * 3);
        assert!(table.tenants.is_empty() && table.entries == 0);
    }
}
