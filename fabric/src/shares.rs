//! Slots that several parties share, so that none of them can take all.
//!
//! A party gets another slot while it holds fewer than are free. So a single party gets half of all slots, and the next
//! one half of the rest.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// Slots of one kind, and the number that each party holds.
#[derive(Debug)]
pub struct Shares<K: Ord> {
    all: usize,
    of_one: usize,
    taken: Mutex<BTreeMap<K, usize>>,
    freed: Notify,
}

/// A slot that a party holds until this is dropped.
#[derive(Debug)]
pub struct Share<K: Ord> {
    of: Arc<Shares<K>>,
    whose: K,
}

impl<K: Ord> Shares<K> {
    /// `all` slots, of which one party gets at most `of_one`.
    pub fn new(all: usize, of_one: usize) -> Arc<Self> {
        Arc::new(Shares { all, of_one, taken: Mutex::default(), freed: Notify::new() })
    }

    fn taken(&self) -> MutexGuard<'_, BTreeMap<K, usize>> {
        // A panic while the lock is held leaves valid numbers, so poisoning is ignored.
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord + Clone> Shares<K> {
    /// Takes a slot, if one is left for this party.
    pub fn take(self: &Arc<Self>, whose: &K) -> Option<Share<K>> {
        let mut taken = self.taken();
        let own = taken.get(whose).copied().unwrap_or(0);
        let free = self.all - taken.values().sum::<usize>();
        (own < free.min(self.of_one)).then(|| {
            taken.insert(whose.clone(), own + 1);
            Share { of: self.clone(), whose: whose.clone() }
        })
    }

    /// Waits until there is a slot for this party, and takes it.
    pub async fn wait(self: &Arc<Self>, whose: &K) -> Share<K> {
        loop {
            let freed = self.freed.notified();
            if let Some(share) = self.take(whose) {
                return share;
            }
            freed.await;
        }
    }
}

impl<K: Ord> Share<K> {
    /// The party that holds the slot.
    pub fn whose(&self) -> &K {
        &self.whose
    }
}

impl<K: Ord> Drop for Share<K> {
    fn drop(&mut self) {
        let mut taken = self.of.taken();
        match taken.get_mut(&self.whose) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(taken.remove(&self.whose)),
        }
        drop(taken);
        self.of.freed.notify_waiters();
    }
}

/// Gives each party its turns at a steady rate, after a burst (the generic cell rate algorithm).
#[derive(Debug)]
pub struct Pace<K> {
    /// Turns for this long may be taken at once.
    burst: Duration,
    /// No turn is given that is further away.
    longest: Duration,
    /// Until when each party has used its rate up.
    used: Mutex<BTreeMap<K, Instant>>,
}

impl<K: Ord + Clone> Pace<K> {
    /// See the fields.
    pub fn new(burst: Duration, longest: Duration) -> Self {
        Pace { burst, longest, used: Mutex::default() }
    }

    /// Takes a turn, and returns how long it is away; none if that would be too long.
    pub fn turn(&self, whose: &K, per_second: u64, now: Instant) -> Option<Duration> {
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        used.retain(|_, until| *until > now);
        let until = used.entry(whose.clone()).or_insert(now);
        let wait = until.duration_since(now).saturating_sub(self.burst);
        (wait <= self.longest).then(|| {
            *until += Duration::from_nanos(1_000_000_000 / per_second.max(1));
            wait
        })
    }

    /// Waits for a turn; false at once if it would be too far away.
    pub async fn wait(&self, whose: &K, per_second: u64) -> bool {
        match self.turn(whose, per_second, Instant::now()) {
            Some(wait) if !wait.is_zero() => tokio::time::sleep(wait).await,
            turn => return turn.is_some(),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn take_all(shares: &Arc<Shares<u8>>, whose: u8) -> Vec<Share<u8>> {
        std::iter::from_fn(|| shares.take(&whose)).collect()
    }

    #[test]
    fn a_party_that_hurries_waits_and_others_do_not() {
        let (second, now) = (Duration::from_secs(1), Instant::now());
        let pace = Pace::new(second, second);
        let waits: Vec<u128> = std::iter::from_fn(|| pace.turn(&1, 2, now)).map(|wait| wait.as_millis()).collect();
        assert_eq!(waits, [0, 0, 0, 500, 1_000]);
        assert_eq!([pace.turn(&2, 2, now), pace.turn(&1, 2, now + 2 * second)], [Some(Duration::ZERO); 2]);
    }

    #[test]
    fn whoever_takes_all_it_can_leaves_places_to_the_others() {
        let shares = Shares::new(32, 32);
        let mut parties: Vec<Vec<Share<u8>>> = (0..5).map(|whose| take_all(&shares, whose)).collect();
        assert_eq!(parties.iter().map(Vec::len).collect::<Vec<_>>(), [16, 8, 4, 2, 1]);
        parties[0].clear();
        assert_eq!(take_all(&shares, 5).len(), 9, "half of what is free again");
        drop(parties);
        assert!(shares.taken().is_empty());
        assert_eq!(take_all(&Shares::new(32, 3), 1).len(), 3);
    }

    #[tokio::test]
    async fn a_party_waits_for_its_own_places_only() {
        let shares = Shares::new(4, 4);
        let mut slow = take_all(&shares, 1);
        assert!(shares.wait(&1).now_or_never().is_none() && shares.wait(&2).now_or_never().is_some());
        let (share, ()) = tokio::join!(shares.wait(&1), async { slow.clear() });
        assert_eq!(*share.whose(), 1);
    }
}
