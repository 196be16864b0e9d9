//! One file's content: the cached view, the durable view, and the pending writes between them.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt};

/// Sector size of torn writes, in bytes.
const SECTOR_BYTES: u64 = 512;
/// Maximum attempts to find a non-zero sector for a bit flip. Corrupting an unused sector would have no effect.
const BIT_FLIP_ATTEMPTS: usize = 32;

/// The effect of a power cut on unsynced writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteLoss {
    /// All are lost.
    DropAll,
    /// Only the oldest writes survive, up to a random point.
    Prefix,
    /// A random subset of the writes survives, in order.
    Subset,
    /// A random subset of the written sectors survives, in any order.
    Torn,
}

impl WriteLoss {
    pub const ALL: [WriteLoss; 4] = [WriteLoss::DropAll, WriteLoss::Prefix, WriteLoss::Subset, WriteLoss::Torn];
}

#[derive(Debug, Clone)]
enum Change {
    Write { at: u64, data: Vec<u8> },
    Length(u64),
}

/// The bytes of one file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Content {
    /// The bytes that survive a power cut.
    synced: Vec<u8>,
    /// The bytes that the running host reads.
    cached: Vec<u8>,
    /// The changes from `synced` to `cached`, in order.
    pending: Vec<Change>,
}

/// Like [`Vec::resize`], which fills byte by byte in unoptimized builds.
fn resize(bytes: &mut Vec<u8>, length: usize) {
    bytes.truncate(length);
    let mut zeros = vec![0; length - bytes.len()];
    bytes.append(&mut zeros);
}

fn write_at(bytes: &mut Vec<u8>, at: u64, data: &[u8]) {
    let (start, end) = (at as usize, at as usize + data.len());
    if bytes.len() < end {
        resize(bytes, end);
    }
    bytes[start..end].copy_from_slice(data);
}

impl Content {
    /// The bytes that the running host reads.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.cached
    }

    /// The bytes that are guaranteed to survive a power cut.
    pub(crate) fn synced(&self) -> &[u8] {
        &self.synced
    }

    /// Writes without a sync, and grows the file if necessary.
    pub(crate) fn write(&mut self, at: u64, data: &[u8]) {
        write_at(&mut self.cached, at, data);
        self.pending.push(Change::Write { at, data: data.to_vec() });
    }

    /// Truncates the file or extends it with zeros, without a sync.
    pub(crate) fn set_len(&mut self, length: u64) {
        resize(&mut self.cached, length as usize);
        self.pending.push(Change::Length(length));
    }

    /// Makes all changes durable.
    pub(crate) fn sync(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            self.persist(change);
        }
    }

    /// Fails a sync. As on Linux, the changes stay readable, count as clean, and never reach the disk.
    pub(crate) fn fail_sync(&mut self) {
        self.pending.clear();
    }

    /// Drops clean pages from the cache: reads return the disk's content with the pending changes.
    pub(crate) fn drop_clean_pages(&mut self) {
        self.cached.clone_from(&self.synced);
        for change in &self.pending {
            match change {
                Change::Write { at, data } => write_at(&mut self.cached, *at, data),
                Change::Length(length) => resize(&mut self.cached, *length as usize),
            }
        }
    }

    /// Simulates a power cut, choosing at random which unsynced changes survive. Returns whether a write survived only
    /// in part.
    pub(crate) fn cut_power(&mut self, loss: WriteLoss, rng: &mut StdRng) -> bool {
        let pending = std::mem::take(&mut self.pending);
        let mut torn = false;
        let surviving = match loss {
            WriteLoss::DropAll => Vec::new(),
            WriteLoss::Prefix => {
                let keep = rng.random_range(0..=pending.len());
                pending.into_iter().take(keep).collect()
            }
            WriteLoss::Subset => random_subset(pending, rng),
            WriteLoss::Torn => {
                let (surviving, is_torn) = self.tear(pending, rng);
                torn = is_torn;
                surviving
            }
        };
        for change in surviving {
            self.persist(change);
        }
        self.cached = self.synced.clone();
        torn
    }

    fn persist(&mut self, change: Change) {
        match change {
            Change::Write { at, data } => write_at(&mut self.synced, at, &data),
            Change::Length(length) => resize(&mut self.synced, length as usize),
        }
    }

    /// Chooses the surviving changes for a torn power cut. First applies a random prefix of the length changes, since
    /// metadata is written in order. Then picks a shuffled subset of the written sectors that fit in the resulting
    /// length. Returns these sectors, and whether any write survived only in part.
    fn tear(&mut self, pending: Vec<Change>, rng: &mut StdRng) -> (Vec<Change>, bool) {
        let (lengths, writes): (Vec<_>, Vec<_>) = pending.into_iter().partition(|c| matches!(c, Change::Length(_)));
        let keep = rng.random_range(0..=lengths.len());
        lengths.into_iter().take(keep).for_each(|change| self.persist(change));
        let length = self.synced.len() as u64;
        let numbered = |(write, change)| sectors_of(change).into_iter().map(move |sector| (write, sector));
        let mut sectors: Vec<(usize, Change)> = writes.into_iter().enumerate().flat_map(numbered).collect();
        sectors.retain(|(_, c)| matches!(c, Change::Write { at, data } if at + data.len() as u64 <= length));
        sectors.shuffle(rng);
        let all = sector_counts(&sectors);
        let surviving = random_subset(sectors, rng);
        let torn = sector_counts(&surviving).iter().any(|(write, count)| all.get(write) > Some(count));
        (surviving.into_iter().map(|(_, sector)| sector).collect(), torn)
    }

    /// Flips one synced bit, as bit rot does. Returns `false` when no written sector was found.
    pub(crate) fn flip_bit(&mut self, rng: &mut StdRng) -> bool {
        if self.synced.is_empty() {
            return false;
        }
        let (sector, length) = (SECTOR_BYTES as usize, self.synced.len());
        let written =
            |at: &usize| self.synced[at - at % sector..length.min(at - at % sector + sector)].iter().any(|b| *b != 0);
        let mut offsets = (0..BIT_FLIP_ATTEMPTS).map(|_| rng.random_range(0..length));
        let Some(at) = offsets.find(written) else { return false };
        let mask = 1_u8 << (rng.next_u32() % 8);
        self.synced[at] ^= mask;
        if let Some(byte) = self.cached.get_mut(at) {
            *byte ^= mask;
        }
        true
    }
}

/// Keeps each change with a probability that is chosen at random per call, so that "nearly all" and "nearly none" both
/// occur.
fn random_subset<T>(mut changes: Vec<T>, rng: &mut StdRng) -> Vec<T> {
    let keep = rng.random::<f64>();
    changes.retain(|_| rng.random_bool(keep));
    changes
}

/// The number of sectors of each write.
fn sector_counts(sectors: &[(usize, Change)]) -> BTreeMap<usize, usize> {
    let mut parts = BTreeMap::new();
    sectors.iter().for_each(|(write, _)| *parts.entry(*write).or_default() += 1);
    parts
}

fn sectors_of(change: Change) -> Vec<Change> {
    let Change::Write { at, data } = change else { return Vec::new() };
    let end = at + data.len() as u64;
    let slice = |sector: u64| {
        let (start, stop) = ((sector * SECTOR_BYTES).max(at), ((sector + 1) * SECTOR_BYTES).min(end));
        Change::Write { at: start, data: data[(start - at) as usize..(stop - at) as usize].to_vec() }
    };
    (at / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES)).map(slice).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::stream;

    #[test]
    fn synced_data_survives_every_kind_of_loss() {
        for loss in WriteLoss::ALL {
            for seed in 0..50 {
                let mut content = Content::default();
                content.write(0, &[1; 2000]);
                content.sync();
                content.write(100, &[2; 1500]);
                content.set_len(4000);
                content.cut_power(loss, &mut stream(seed, "cut", &[]));
                assert!(content.bytes().iter().take(100).all(|b| *b == 1), "{loss:?} {seed}");
                assert!(content.bytes().iter().skip(100).take(1500).all(|b| [1, 2].contains(b)), "{loss:?} {seed}");
                assert!([2000, 4000].contains(&content.bytes().len()));
                assert_eq!(content.bytes(), content.synced());
            }
        }
    }

    #[test]
    fn a_tear_splits_one_write_between_sectors() {
        let torn = (0..100).any(|seed| {
            let mut content = Content::default();
            content.set_len(4096);
            content.sync();
            content.write(10, &[1; 4000]);
            content.cut_power(WriteLoss::Torn, &mut stream(seed, "cut", &[]));
            let surviving = content.bytes().iter().filter(|b| **b == 1).count();
            surviving > 0 && surviving < 4000
        });
        assert!(torn);
    }

    #[test]
    fn a_failed_sync_is_readable_but_lost() {
        let mut content = Content::default();
        content.write(0, b"old");
        content.sync();
        content.write(0, b"new");
        content.fail_sync();
        content.sync();
        assert_eq!(content.bytes(), b"new");
        content.cut_power(WriteLoss::Subset, &mut stream(1, "cut", &[]));
        assert_eq!(content.bytes(), b"old");
    }
}
