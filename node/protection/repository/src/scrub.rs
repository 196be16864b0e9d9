//! Checks a small part of the stored packs at each backup, so that a corrupt block is not reused for ever.
//!
//! A pack's name is its BLAKE3 digest, so the check needs no key. BLAKE3 is a tree hash, so a check can stop within a
//! pack and continue at the next backup.

use std::collections::BTreeMap;

use blake3::hazmat::{HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root};
use fabric::Digest;
use serde::{Deserialize, Serialize};

use super::repo::Repository;
use super::store::StoreError;

/// This many backups check all packs once.
const BACKUPS_PER_ROUND: u64 = 256;
/// A power of two, so that each slice is a subtree of the hash.
const SLICE_BYTES: u64 = 128 << 10;

/// Packs are checked in the order of their names.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PackScrub {
    /// The pack that is being checked, or was checked last.
    pack: Digest,
    /// The chaining values of the slices read so far; empty once the check has ended.
    slices: Vec<Digest>,
}

/// The chaining value of a subtree, or the digest if it `is_root`. A root has at least two slices.
fn merge(slices: &[Digest], is_root: bool) -> [u8; 32] {
    if slices.len() < 2 {
        return slices.first().copied().unwrap_or_default().0;
    }
    let (left, right) = slices.split_at(slices.len().next_power_of_two() / 2);
    let (left, right) = (merge(left, false), merge(right, false));
    match is_root {
        true => *merge_subtrees_root(&left, &right, Mode::Hash).as_bytes(),
        false => merge_subtrees_non_root(&left, &right, Mode::Hash),
    }
}

impl PackScrub {
    pub(super) fn starting_after(pack: Digest) -> Self {
        PackScrub { pack, slices: Vec::new() }
    }

    fn offset(&self) -> u64 {
        self.slices.len() as u64 * SLICE_BYTES
    }

    fn add(&mut self, bytes: &[u8]) {
        for slice in bytes.chunks(SLICE_BYTES as usize) {
            let value = blake3::Hasher::new().set_input_offset(self.offset()).update(slice).finalize_non_root();
            self.slices.push(Digest(value));
        }
    }

    /// Continues the check of `packs`, which are given with their sizes. Returns the first corrupt one.
    pub(super) async fn advance(&mut self, repository: &Repository, packs: &BTreeMap<Digest, u64>) -> Option<Digest> {
        let mut budget = packs.values().sum::<u64>().div_ceil(BACKUPS_PER_ROUND);
        for _ in 0..packs.len() {
            if self.slices.is_empty() || packs.get(&self.pack).is_none_or(|size| *size <= self.offset()) {
                let later = packs.range(self.pack..).find(|(pack, _)| **pack != self.pack);
                *self = PackScrub::starting_after(*later.or(packs.first_key_value())?.0);
            }
            let (size, start) = (*packs.get(&self.pack)?, self.offset());
            let end = size.min(start + (budget / SLICE_BYTES).max(1) * SLICE_BYTES);
            match self.check(repository, end, size).await {
                Ok(true) => {}
                Ok(false) => return Some(self.pack),
                // Old objects may be in a storage class that cannot be read at once.
                Err(error) => {
                    tracing::info!(pack = %self.pack, %error, "failed to check a backup pack file");
                    self.slices.clear();
                    break;
                }
            }
            budget = budget.saturating_sub(end - start);
            if budget == 0 || end < size {
                break;
            }
        }
        None
    }

    /// Reads the pack up to `end`. Returns false only if a read of the whole pack confirms that it is corrupt.
    async fn check(&mut self, repository: &Repository, end: u64, size: u64) -> Result<bool, StoreError> {
        let object = repository.pack_object_name(self.pack);
        if size > SLICE_BYTES {
            let bytes = repository.store.get(&object, Some(self.offset()..end)).await?;
            self.add(&bytes.unwrap_or_default());
            if end < size || merge(&std::mem::take(&mut self.slices), true) == self.pack.0 {
                return Ok(true);
            }
        }
        Ok(repository.store.get(&object, None).await?.is_none_or(|content| Digest::of(&content) == self.pack))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_merge_to_the_digest_of_the_pack() {
        let slice = SLICE_BYTES as usize;
        for size in [slice + 1, 2 * slice, 3 * slice, 5 * slice + 2_000] {
            let (pack, mut scrub): (Vec<u8>, _) =
                ((0..size).map(|at| (at % 251) as u8).collect(), PackScrub::default());
            pack.chunks(2 * slice).for_each(|part| scrub.add(part));
            assert_eq!(merge(&scrub.slices, true), Digest::of(&pack).0, "{size}");
        }
    }
}
