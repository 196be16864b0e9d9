//! The blocks of a copy's latest syncs. A failover checks them before the machine starts: they are the blocks that a
//! failing disk or a power cut most likely damaged, and that crash recovery reads first.

use std::collections::VecDeque;

use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};

use super::blocks::CHUNK_BLOCKS;
use super::dir::VolumeDir;

const RECENT: &str = "recent";
const RUNS_MAX: usize = 256;
/// 16 MiB.
const BLOCKS_MAX: u64 = 4_096;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
struct RecentRunsV1 {
    /// The first block and the length of each run, oldest first.
    runs: Vec<(u64, u64)>,
}

records!(RecentRunsV1 = (1055, 1));

fn read(dir: &VolumeDir) -> Vec<(u64, u64)> {
    dir.read::<RecentRunsV1>(RECENT).ok().flatten().unwrap_or_default().runs
}

/// The runs to check, including the superblock and the first group descriptors.
pub(crate) fn to_verify(dir: &VolumeDir) -> Vec<(u64, u64)> {
    [vec![(0, CHUNK_BLOCKS)], read(dir)].concat()
}

/// The latest runs of a sync.
#[derive(Debug, Default)]
pub(crate) struct Runs {
    runs: VecDeque<(u64, u64)>,
    blocks: u64,
}

impl Runs {
    pub(crate) fn extend(&mut self, runs: impl IntoIterator<Item = (u64, u64)>) {
        for run in runs {
            self.runs.push_back(run);
            self.blocks += run.1;
            while self.runs.len() > RUNS_MAX || self.blocks > BLOCKS_MAX {
                self.blocks -= self.runs.pop_front().map_or(0, |(_, count)| count);
            }
        }
    }

    /// Appends the runs to those of earlier syncs. Background verification covers whatever is not saved.
    pub(crate) fn save(self, dir: &VolumeDir) {
        let mut all = Runs::default();
        all.extend(read(dir).into_iter().chain(self.runs));
        if let Err(error) = dir.write_unsynced(RECENT, &RecentRunsV1 { runs: all.runs.into() }) {
            tracing::debug!(volume = %dir.0.display(), %error, "failed to save the list of recently synced blocks");
        }
    }
}
