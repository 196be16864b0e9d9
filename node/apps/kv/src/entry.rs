//! A key's last write, and how two replicas merge it. No IO.
//!
//! Deleted and expired keys are kept as tombstones for a while; otherwise a node that missed the deletion would
//! resurrect the old value. A key is purged immediately if no older value of it could still be live.

use rkyv::{Archive, Deserialize, Serialize};

use crate::clock::StampV1;
use crate::limits::{KEY_OVERHEAD_BYTES, SMALL_VALUE_BYTES_MAX, TOMBSTONE_RETENTION};

/// An entry's stamp, size, expiry and metadata.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryHeaderV1 {
    pub stamp: StampV1,
    /// Size of the value; `None` if deleted or expired.
    pub length: Option<u32>,
    /// Expiry time, Unix milliseconds.
    pub expires_ms: Option<u64>,
    /// User metadata, as JSON.
    pub metadata: Option<String>,
    /// The latest expiry time among all values that this write replaced, in Unix milliseconds. After that time no old
    /// value can reappear, so no tombstone is needed.
    pub replaced_expiry_ms: u64,
}

/// A key with its value, as replicas exchange it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct EntryV1 {
    pub key: String,
    pub head: EntryHeaderV1,
    /// `None` if deleted or expired, and in ordinary messages if the value is large.
    pub value: Option<Vec<u8>>,
}

impl EntryHeaderV1 {
    /// When the value expires, in Unix milliseconds. 0 for a tombstone, and `u64::MAX` for a value that never expires.
    pub fn lives_until_ms(&self) -> u64 {
        self.length.map_or(0, |_| self.expires_ms.unwrap_or(u64::MAX))
    }

    /// Whether the value is too large for an ordinary message.
    pub fn is_large(&self) -> bool {
        self.length.is_some_and(|length| length as usize > SMALL_VALUE_BYTES_MAX)
    }

    /// Whether the entry has a value that has not expired.
    pub fn is_live(&self, now_ms: u64) -> bool {
        now_ms < self.lives_until_ms()
    }

    /// When the result of [`Self::state_at`] next changes: the value expires or the tombstone is purged.
    pub fn next_change_ms(&self) -> Option<u64> {
        if self.length.is_some() {
            return self.expires_ms;
        }
        let deleted_ms = self.stamp.ms().max(self.expires_ms.unwrap_or(0));
        let retention_ms = TOMBSTONE_RETENTION.as_millis() as u64;
        Some(deleted_ms.max(self.replaced_expiry_ms.min(deleted_ms.saturating_add(retention_ms))))
    }

    /// The state at `now_ms`: a tombstone once the value has expired, and `None` once it can be purged.
    pub fn state_at(&self, now_ms: u64) -> Option<EntryHeaderV1> {
        if self.next_change_ms().is_none_or(|due_ms| due_ms > now_ms) {
            return Some(self.clone());
        }
        self.length?;
        EntryHeaderV1 { length: None, metadata: None, ..self.clone() }.state_at(now_ms)
    }

    /// Merges two versions. The later write wins, and `replaced_expiry_ms` is extended to cover the losing value and
    /// all that either version replaced.
    pub fn merged(&self, other: &EntryHeaderV1) -> EntryHeaderV1 {
        let (winner, loser) = if other.stamp > self.stamp { (other, self) } else { (self, other) };
        let replaced_ms = if winner.stamp == loser.stamp { 0 } else { loser.lives_until_ms() };
        EntryHeaderV1 {
            replaced_expiry_ms: winner.replaced_expiry_ms.max(loser.replaced_expiry_ms).max(replaced_ms),
            ..winner.clone()
        }
    }

    /// The size charged against the store's limit.
    pub fn charged_bytes(&self, key: &str) -> u64 {
        let metadata = self.metadata.as_ref().map_or(0, String::len);
        KEY_OVERHEAD_BYTES + (key.len() + metadata) as u64 + u64::from(self.length.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DAY_MS: u64 = 24 * 3_600_000;

    fn head(at_ms: u64, length: Option<u32>, expires_ms: Option<u64>) -> EntryHeaderV1 {
        EntryHeaderV1 { stamp: StampV1 { time: at_ms << 16, node: 1 }, length, expires_ms, ..EntryHeaderV1::default() }
    }

    #[test]
    fn expired_value_leaves_tombstone_only_after_overwrite() {
        let session = head(1_000, Some(3), Some(5_000));
        assert!(session.is_live(4_999) && !session.is_live(5_000));
        assert_eq!(session.state_at(4_999).as_ref(), Some(&session));
        assert_eq!(session.state_at(5_000), None);

        let replaced = head(10, Some(3), None).merged(&session);
        assert_eq!((replaced.stamp, replaced.replaced_expiry_ms), (session.stamp, u64::MAX));
        let dead = replaced.state_at(5_000).expect("the older value must not come back");
        assert!(dead.length.is_none() && dead.state_at(5_000 + 6 * DAY_MS).is_some());
        assert_eq!(dead.state_at(5_000 + 7 * DAY_MS), None);
    }

    #[test]
    fn tombstone_lasts_until_the_deleted_value_expires() {
        let deleted = head(1_000, Some(3), Some(60_000)).merged(&head(2_000, None, None));
        assert!(!deleted.is_live(2_000) && deleted.state_at(59_999).is_some());
        assert_eq!(deleted.state_at(60_000), None);
    }

    fn heads() -> impl Strategy<Value = Vec<EntryHeaderV1>> {
        let one = (proptest::option::of(1_u32..9), proptest::option::of(1_000_u64..9_000));
        proptest::collection::vec(one, 1..6).prop_map(|all| {
            let stamped = all.into_iter().zip(1..).map(|((length, expires_ms), at_ms)| head(at_ms, length, expires_ms));
            stamped.collect()
        })
    }

    proptest! {
        #[test]
        fn merge_is_independent_of_delivery_order(
            heads in heads(),
            order in proptest::collection::vec(any::<prop::sample::Index>(), 0..20),
        ) {
            let in_order = heads.iter().skip(1).fold(heads[0].clone(), |all, next| all.merged(next));
            // Deliver a random selection of the writes, with duplicates, and then every write in reverse order.
            let delivered = order.iter().map(|at| &heads[at.index(heads.len())]).chain(heads.iter().rev());
            let mixed = delivered.cloned().reduce(|all, next| all.merged(&next)).unwrap();
            prop_assert_eq!(&mixed, &in_order);
            prop_assert_eq!(mixed.merged(&in_order), in_order);
        }
    }
}
