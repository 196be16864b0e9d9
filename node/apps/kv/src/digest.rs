//! Finds the keys on which two replicas differ without exchanging all keys. No IO.
//!
//! Each key is hashed together with the stamp of its last write. A range's checksum is the sum of those hashes. Keys
//! are compared individually only in ranges whose checksums differ.

use std::cmp::Ordering;

use rkyv::{Archive, Deserialize, Serialize};

use crate::clock::StampV1;

/// A key and the stamp of its last write.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct KeyVersionV1 {
    pub key: String,
    pub stamp: StampV1,
}

/// A range of consecutive keys.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RangeV1 {
    /// The last key in the range. `None` if the range has no upper bound.
    pub until: Option<String>,
    /// The sum of the key hashes.
    pub sum: u64,
}

/// A key's contribution to its range's checksum.
pub(crate) fn key_hash(key: &str, stamp: StampV1) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&stamp.time.to_le_bytes()).update(&stamp.node.to_le_bytes()).update(key.as_bytes());
    let mut first = [0; 8];
    first.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    u64::from_le_bytes(first)
}

/// Divides sorted keys into ranges of `keys_per_range` keys.
#[derive(Debug)]
pub(crate) struct RangeBuilder {
    keys_per_range: u64,
    key_count: u64,
    sum: u64,
    ranges: Vec<RangeV1>,
}

impl RangeBuilder {
    pub(crate) fn new(keys_per_range: u64) -> Self {
        RangeBuilder { keys_per_range, key_count: 0, sum: 0, ranges: Vec::new() }
    }

    /// Adds the next key in sorted order.
    pub(crate) fn add(&mut self, key: &str, stamp: StampV1) {
        self.sum = self.sum.wrapping_add(key_hash(key, stamp));
        self.key_count += 1;
        if self.key_count >= self.keys_per_range {
            self.ranges.push(RangeV1 { until: Some(key.to_owned()), sum: self.sum });
            (self.key_count, self.sum) = (0, 0);
        }
    }

    /// Returns the ranges; the last one has no end.
    pub(crate) fn finish(mut self) -> Vec<RangeV1> {
        self.ranges.push(RangeV1 { until: None, sum: self.sum });
        self.ranges
    }
}

/// Computes local checksums over another node's ranges.
#[derive(Debug)]
pub(crate) struct RangeSums<'a> {
    ranges: &'a [RangeV1],
    sums: Vec<u64>,
    current_range: usize,
}

impl<'a> RangeSums<'a> {
    pub(crate) fn new(ranges: &'a [RangeV1]) -> Self {
        RangeSums { ranges, sums: vec![0; ranges.len()], current_range: 0 }
    }

    /// Adds the next key in sorted order.
    pub(crate) fn add(&mut self, key: &str, stamp: StampV1) {
        let ends_before = |range: &RangeV1| range.until.as_deref().is_some_and(|until| until < key);
        while self.ranges.get(self.current_range).is_some_and(ends_before) {
            self.current_range += 1;
        }
        if let Some(sum) = self.sums.get_mut(self.current_range) {
            *sum = sum.wrapping_add(key_hash(key, stamp));
        }
    }

    /// The indexes of the ranges that differ.
    pub(crate) fn differing(self) -> Vec<u32> {
        let pairs = self.ranges.iter().zip(self.sums).zip(0..);
        pairs.filter(|((range, sum), _)| range.sum != *sum).map(|(_, at)| at).collect()
    }
}

/// A key whose last write is not the same on two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Difference<'a> {
    /// This node has the later write, or the only one.
    Ours(&'a str),
    /// The other node has the later write, or the only one.
    Theirs(&'a str),
}

/// Compares keys one by one. Both inputs must be sorted by key; the result is sorted too.
pub(crate) fn differences<'a>(ours: &'a [KeyVersionV1], theirs: &'a [KeyVersionV1]) -> Vec<Difference<'a>> {
    let (mut ours, mut theirs) = (ours.iter().peekable(), theirs.iter().peekable());
    let mut found = Vec::new();
    loop {
        let order = match (ours.peek(), theirs.peek()) {
            (Some(our), Some(their)) => our.key.cmp(&their.key),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return found,
        };
        let our = ours.next_if(|_| order != Ordering::Greater);
        let their = theirs.next_if(|_| order != Ordering::Less);
        match (our, their) {
            (Some(our), their) if their.is_none_or(|their| our.stamp > their.stamp) => {
                found.push(Difference::Ours(&our.key));
            }
            (our, Some(their)) if our.is_none_or(|our| our.stamp < their.stamp) => {
                found.push(Difference::Theirs(&their.key));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Keys = BTreeMap<String, u64>;

    fn versions(keys: &Keys) -> Vec<KeyVersionV1> {
        let version =
            |(key, time): (&String, &u64)| KeyVersionV1 { key: key.clone(), stamp: StampV1 { time: *time, node: 1 } };
        keys.iter().map(version).collect()
    }

    fn ranges(keys: &Keys, keys_per_range: u64) -> Vec<RangeV1> {
        let mut ranges = RangeBuilder::new(keys_per_range);
        versions(keys).iter().for_each(|version| ranges.add(&version.key, version.stamp));
        ranges.finish()
    }

    fn keys() -> impl Strategy<Value = Keys> {
        proptest::collection::btree_map("[a-e]{1,2}", 1_u64..4, 0..12)
    }

    #[test]
    fn the_differing_range_is_found() {
        let ours: Keys = ["a", "b", "c", "d"].map(|key| (key.to_owned(), 1)).into();
        let mut theirs = ours.clone();
        assert_eq!(ranges(&ours, 2).len(), 3);
        theirs.insert("ab".into(), 1);
        let remote_ranges = ranges(&theirs, 2);
        let mut sums = RangeSums::new(&remote_ranges);
        versions(&ours).iter().for_each(|version| sums.add(&version.key, version.stamp));
        // The remote ranges end at `ab` and `c`.
        assert_eq!(sums.differing(), [0]);
    }

    proptest! {
        #[test]
        fn replicas_converge_after_exchanging_differences(ours in keys(), theirs in keys()) {
            let (mut left, mut right) = (ours.clone(), theirs.clone());
            for difference in differences(&versions(&ours), &versions(&theirs)) {
                match difference {
                    Difference::Ours(key) => right.insert(key.to_owned(), ours[key]),
                    Difference::Theirs(key) => left.insert(key.to_owned(), theirs[key]),
                };
            }
            prop_assert_eq!(&left, &right);
            let newest = |key: &String| ours.get(key).max(theirs.get(key)).copied();
            prop_assert!(left.iter().all(|(key, time)| newest(key) == Some(*time)));
        }

        #[test]
        fn checksums_match_exactly_when_keys_match(ours in keys(), theirs in keys(), keys_per_range in 1_u64..5) {
            let remote_ranges = ranges(&theirs, keys_per_range);
            let mut sums = RangeSums::new(&remote_ranges);
            versions(&ours).iter().for_each(|version| sums.add(&version.key, version.stamp));
            prop_assert_eq!(sums.differing().is_empty(), ours == theirs);
        }
    }
}
