//! Fair sharing between owners such as tenants: a pool of slots and a rate limiter.
//!
//! An owner gets another slot only while it holds fewer slots than remain free. The first owner can therefore take half
//! of the slots, and the next one half of the rest.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::model::Name;

/// The CPU load of a tenant's machines on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantLoad {
    /// A restricted top-level tenant, or `None` for all unrestricted tenants together.
    pub tenant: Option<Name>,
    /// In thousandths of a core.
    pub guaranteed_millis: u64,
    /// Whether the machines have recently done more than idle.
    pub is_active: bool,
}

/// Measures the tenants' loads since its previous call.
pub type LoadSource = Box<dyn FnMut() -> Vec<TenantLoad> + Send>;

/// A pool of slots, with the number held by each owner.
#[derive(Debug)]
pub struct Shares<K: Ord> {
    capacity: usize,
    per_owner_max: usize,
    taken: Mutex<BTreeMap<K, usize>>,
    freed: Notify,
}

/// A slot, released on drop.
#[derive(Debug)]
pub struct Share<K: Ord> {
    pool: Arc<Shares<K>>,
    owner: K,
}

impl<K: Ord> Shares<K> {
    pub fn new(capacity: usize, per_owner_max: usize) -> Arc<Self> {
        Arc::new(Shares { capacity, per_owner_max, taken: Mutex::default(), freed: Notify::new() })
    }
}

impl<K: Ord + Clone> Shares<K> {
    /// Takes a slot if `owner` is entitled to one.
    pub fn try_acquire(self: &Arc<Self>, owner: &K) -> Option<Share<K>> {
        self.try_acquire_within(owner, self.per_owner_max)
    }

    /// Like [`Self::try_acquire`], for an owner with a limit of its own.
    pub fn try_acquire_within(self: &Arc<Self>, owner: &K, limit: usize) -> Option<Share<K>> {
        let mut taken = self.taken.lock();
        let held = taken.get(owner).copied().unwrap_or(0);
        let free = self.capacity - taken.values().sum::<usize>();
        (held < free.min(limit)).then(|| {
            taken.insert(owner.clone(), held + 1);
            Share { pool: self.clone(), owner: owner.clone() }
        })
    }

    /// Waits until a slot is available to `owner`, and takes it.
    pub async fn acquire(self: &Arc<Self>, owner: &K) -> Share<K> {
        loop {
            let freed = self.freed.notified();
            if let Some(share) = self.try_acquire(owner) {
                return share;
            }
            freed.await;
        }
    }
}

impl<K: Ord> Share<K> {
    pub fn owner(&self) -> &K {
        &self.owner
    }
}

impl<K: Ord> Drop for Share<K> {
    fn drop(&mut self) {
        let mut taken = self.pool.taken.lock();
        match taken.get_mut(&self.owner) {
            Some(held) if *held > 1 => *held -= 1,
            _ => drop(taken.remove(&self.owner)),
        }
        drop(taken);
        self.pool.freed.notify_waiters();
    }
}

/// The arithmetic of rate limits (generic cell rate algorithm). Work is charged as the time that it takes at the
/// limited rate, and the bucket drains in real time. `T` is an instant, or the time since boot.
#[derive(Debug, Clone, Copy)]
pub struct LeakyBucket<T> {
    empty_at: Option<T>,
}

impl<T> Default for LeakyBucket<T> {
    fn default() -> Self {
        LeakyBucket { empty_at: None }
    }
}

impl<T: Copy + Ord + Add<Duration, Output = T> + Sub<Output = Duration>> LeakyBucket<T> {
    /// The time until the bucket is empty.
    pub fn level(&self, now: T) -> Duration {
        self.empty_at.map_or(Duration::ZERO, |empty_at| empty_at.max(now) - now)
    }

    /// Adds work, and returns when the bucket will be empty. Idle time is not saved.
    pub fn charge(&mut self, cost: Duration, now: T) -> T {
        self.charge_with_slack(cost, now, Duration::ZERO)
    }

    /// Like [`Self::charge`], but idle time shorter than `slack` is saved, so that late timers do not lower the rate.
    pub fn charge_with_slack(&mut self, cost: Duration, now: T, slack: Duration) -> T {
        let start = self.empty_at.filter(|empty_at| *empty_at + slack > now).unwrap_or(now);
        *self.empty_at.insert(start + cost)
    }

    /// Adds work unless the level is above `level_max`. Returns the earlier level if it did.
    pub fn try_charge(&mut self, cost: Duration, now: T, level_max: Duration) -> Option<Duration> {
        let level = self.level(now);
        (level <= level_max).then(|| {
            self.charge(cost, now);
            level
        })
    }
}

/// A per-key rate limiter with a burst allowance.
#[derive(Debug)]
pub struct RateLimiter<K> {
    /// Burst size, expressed as time at the steady rate.
    burst: Duration,
    /// Requests that would wait longer than this are rejected.
    wait_max: Duration,
    buckets: Mutex<BTreeMap<K, LeakyBucket<Instant>>>,
}

impl<K: Ord + Clone> RateLimiter<K> {
    pub fn new(burst: Duration, wait_max: Duration) -> Self {
        RateLimiter { burst, wait_max, buckets: Mutex::default() }
    }

    /// Reserves a permit and returns the delay until it is valid, or `None` if that exceeds `wait_max`.
    pub fn reserve(&self, owner: &K, per_second: u64, now: Instant) -> Option<Duration> {
        let mut buckets = self.buckets.lock();
        buckets.retain(|_, bucket| !bucket.level(now).is_zero());
        let cost = Duration::from_nanos(1_000_000_000 / per_second.max(1));
        let level = buckets.entry(owner.clone()).or_default().try_charge(cost, now, self.burst + self.wait_max)?;
        Some(level.saturating_sub(self.burst))
    }

    /// Waits for a permit. Returns false immediately if the delay would exceed `wait_max`.
    pub async fn wait(&self, owner: &K, per_second: u64) -> bool {
        match self.reserve(owner, per_second, Instant::now()) {
            Some(wait) if !wait.is_zero() => tokio::time::sleep(wait).await,
            delay => return delay.is_some(),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn take_all(shares: &Arc<Shares<u8>>, owner: u8) -> Vec<Share<u8>> {
        std::iter::from_fn(|| shares.try_acquire(&owner)).collect()
    }

    #[test]
    fn bucket_allows_a_burst_then_a_steady_rate() {
        let (mut bucket, ms) = (LeakyBucket::<Duration>::default(), Duration::from_millis);
        let mut passes = |now| (0..1_000).filter_map(|_| bucket.try_charge(ms(10), ms(now), ms(90))).count();
        assert_eq!([50, 60, 75, 80].map(&mut passes), [10, 1, 1, 1]);
        assert_eq!(passes(10_000), 10, "no more than a burst is kept");
        assert_eq!(passes(9_000), 0, "time that goes back drains nothing");
    }

    #[test]
    fn bucket_saves_only_idle_time_within_the_slack() {
        let (mut bucket, ms) = (LeakyBucket::<Duration>::default(), Duration::from_millis);
        let ends = [0, 0, 209, 310].map(|now| bucket.charge_with_slack(ms(100), ms(now), ms(10)).as_millis());
        assert_eq!(ends, [100, 200, 300, 410]);
        assert_eq!((bucket.charge(ms(100), ms(411)), bucket.level(ms(500))), (ms(511), ms(11)));
    }

    #[test]
    fn rate_limit_delays_only_the_busy_key() {
        let (second, now) = (Duration::from_secs(1), Instant::now());
        let limiter = RateLimiter::new(second, second);
        let waits: Vec<u128> =
            std::iter::from_fn(|| limiter.reserve(&1, 2, now)).map(|wait| wait.as_millis()).collect();
        assert_eq!(waits, [0, 0, 0, 500, 1_000]);
        assert_eq!([limiter.reserve(&2, 2, now), limiter.reserve(&1, 2, now + 2 * second)], [Some(Duration::ZERO); 2]);
    }

    #[test]
    fn greedy_owner_leaves_slots_for_others() {
        let shares = Shares::new(32, 32);
        let mut parties: Vec<Vec<Share<u8>>> = (0..5).map(|owner| take_all(&shares, owner)).collect();
        assert_eq!(parties.iter().map(Vec::len).collect::<Vec<_>>(), [16, 8, 4, 2, 1]);
        parties[0].clear();
        assert_eq!(take_all(&shares, 5).len(), 9, "half of what is free again");
        drop(parties);
        assert!(shares.taken.lock().is_empty());
        assert_eq!(take_all(&Shares::new(32, 3), 1).len(), 3);
    }

    #[tokio::test]
    async fn waiting_owner_does_not_block_others() {
        let shares = Shares::new(4, 4);
        let mut slow = take_all(&shares, 1);
        assert!(shares.acquire(&1).now_or_never().is_none() && shares.acquire(&2).now_or_never().is_some());
        let (share, ()) = tokio::join!(shares.acquire(&1), async { slow.clear() });
        assert_eq!(*share.owner(), 1);
    }
}
