//! Per-key locks that serialize work on the same key.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

type KeyLock = tokio::sync::Mutex<()>;

#[derive(Debug)]
pub(crate) struct KeyedLocks<K> {
    locks: Mutex<BTreeMap<K, Weak<KeyLock>>>,
}

impl<K> Default for KeyedLocks<K> {
    fn default() -> Self {
        KeyedLocks { locks: Mutex::default() }
    }
}

impl<K: Ord> KeyedLocks<K> {
    /// The lock to hold while working on `key`.
    pub(crate) fn get(&self, key: K) -> Arc<KeyLock> {
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let slot = locks.entry(key).or_default();
        slot.upgrade().unwrap_or_else(|| {
            let fresh = Arc::default();
            *slot = Arc::downgrade(&fresh);
            fresh
        })
    }
}
