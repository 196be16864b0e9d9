//! The format number of a data directory, and the steps that raise it.
//!
//! A step must be safe to repeat, since the number is saved after it. While the feature level is held, a step must not
//! run unless the previous release can read its result and accepts its number.

use fabric::Disk;
use smartnode_cluster::{Cluster, StartError};

use crate::snapshot::save_snapshot;

/// Contains the number as text. Releases before 0.7 ignore this file.
pub const FORMAT_FILE: &str = "format";

/// The number of the last step that a data directory has completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataFormat(u32);

impl DataFormat {
    /// A directory of a release before 0.7.
    pub(crate) const UNNUMBERED: DataFormat = DataFormat(0);
    /// The ledger has a snapshot at or above the floor, so a start no longer replays older levels.
    const LEDGER_SNAPSHOT: DataFormat = DataFormat(1);
    const CURRENT: DataFormat = DataFormat::LEDGER_SNAPSHOT;

    /// Reads the format. `is_new`: the directory has no ledger yet, and so needs no step.
    ///
    /// # Errors
    /// The disk fails, or a newer version has converted the directory.
    pub fn open(disk: &dyn Disk, is_new: bool) -> Result<Self, StartError> {
        // No earlier release has written a simulated disk.
        if disk.path().is_none() {
            return Ok(Self::CURRENT);
        }
        let stored = disk.read(FORMAT_FILE)?.map_or(Self::UNNUMBERED, |content| Self::parse(&content));
        if stored > Self::CURRENT {
            return Err(StartError::NewerFormat { file: FORMAT_FILE, found: stored.0 });
        }
        if is_new && stored < Self::CURRENT {
            Self::CURRENT.save(disk)?;
            return Ok(Self::CURRENT);
        }
        Ok(stored)
    }

    /// A damaged file makes the node repeat all steps.
    fn parse(content: &[u8]) -> Self {
        String::from_utf8_lossy(content).trim().parse().map_or(Self::UNNUMBERED, DataFormat)
    }

    fn save(self, disk: &dyn Disk) -> std::io::Result<()> {
        disk.write(FORMAT_FILE, format!("{}\n", self.0).as_bytes())
    }

    /// Runs the missing steps in order. The cluster's feature level must have reached the floor.
    pub async fn upgrade(self, cluster: &Cluster) {
        // The node works without the snapshot, so a failure only postpones this step to the next start.
        if self < Self::LEDGER_SNAPSHOT && save_snapshot(cluster).await {
            Self::LEDGER_SNAPSHOT.record(cluster);
        }
    }

    fn record(self, cluster: &Cluster) {
        match self.save(&*cluster.seams().disk) {
            Ok(()) => tracing::info!(number = self.0, "upgraded the format of the data directory"),
            Err(error) => tracing::warn!(%error, "failed to save the format of the data directory"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_directory_skips_the_steps() {
        let directory = tempfile::tempdir().unwrap();
        let disk = fabric::host_seams(directory.path()).unwrap().disk;
        assert_eq!(DataFormat::open(&*disk, false).unwrap(), DataFormat::UNNUMBERED);
        assert_eq!(DataFormat::open(&*disk, true).unwrap(), DataFormat::CURRENT);
        assert_eq!(DataFormat::open(&*disk, false).unwrap(), DataFormat::CURRENT);
    }

    #[test]
    fn damaged_number_repeats_the_steps_and_newer_one_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let disk = fabric::host_seams(directory.path()).unwrap().disk;
        disk.write(FORMAT_FILE, b"\xff\0").unwrap();
        assert_eq!(DataFormat::open(&*disk, false).unwrap(), DataFormat::UNNUMBERED);
        DataFormat(DataFormat::CURRENT.0 + 1).save(&*disk).unwrap();
        for is_new in [false, true] {
            assert!(matches!(DataFormat::open(&*disk, is_new), Err(StartError::NewerFormat { .. })));
        }
    }
}
