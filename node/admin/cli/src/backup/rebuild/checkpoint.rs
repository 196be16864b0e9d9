//! The file that marks a data directory as partly rebuilt, and records the backups that the rebuild uses.
#![expect(clippy::disallowed_methods, reason = "uses the data directory before there are seams")]

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use smartnode_api_types::types::TimeArg;
use smartnode_repository::Backup;
use smartnode_settings::cluster_file::{CLUSTER_FILE, ClusterFile};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::files::{AtomicFile, file_error};

const FILE_NAME: &str = "rebuild.json";
const FILE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub cluster: String,
    /// The id of the cluster backup.
    pub backup_id: String,
    /// The value of `--at`, normalized.
    at: Option<String>,
    /// The time limit for volume backups. An age such as `2d` would select others in a later run.
    pub until_ms: u64,
    /// Once set, any pin is the operator's and stays.
    pub is_unpinned: bool,
    /// The units that have returned from their own backups.
    #[serde(default)]
    pub restored_units: BTreeSet<String>,
    /// Whether a run has ended with a report, which has named the data that no backup has.
    #[serde(default)]
    pub has_reported: bool,
}

fn normalize(at: Option<TimeArg>) -> Option<String> {
    at.map(|at| match at {
        TimeArg::Ago(ms) => format!("{ms}ms"),
        TimeArg::At(ms) => ms.to_string(),
    })
}

impl Checkpoint {
    pub(super) fn new(backup: &Backup, at: Option<TimeArg>, until_ms: u64) -> Self {
        let (cluster, backup_id) = (backup.cluster.clone(), backup.id.clone());
        Checkpoint {
            cluster,
            backup_id,
            at: normalize(at),
            until_ms,
            is_unpinned: false,
            restored_units: BTreeSet::new(),
            has_reported: false,
        }
    }

    /// Returns the checkpoint of a rebuild that has restored its ledger into `data_dir`.
    pub(super) fn load(data_dir: &Path) -> Result<Option<Self>> {
        let path = data_dir.join(FILE_NAME);
        let json = match text::read(&path, FILE_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            json => json.map_err(|error| file_error("read", &path, &error))?,
        };
        let saved: Checkpoint = serde_json::from_str(&json)
            .map_err(|error| CliError::new(Exit::Failed, format!("{} is damaged: {error}", path.display())))?;
        let path = data_dir.join(CLUSTER_FILE);
        let node = fabric::if_found(fs::read(&path)).map_err(|error| file_error("read", &path, &error))?;
        let node: Option<ClusterFile> = node.and_then(|frame| fabric::extension::decode(&frame).ok());
        Ok(node.is_some_and(|node| !node.removed && node.cluster.to_string() == saved.cluster).then_some(saved))
    }

    /// Fails if a repeated command selects another time, which would mix data of both.
    pub(super) fn check_time(&self, at: Option<TimeArg>) -> Result<()> {
        if self.at == normalize(at) {
            return Ok(());
        }
        Err(CliError::new(Exit::Conflict, "the unfinished rebuild in this data directory has another --at")
            .hint("repeat the first command, or stop the node and start again with an empty data directory"))
    }

    pub(super) fn save(&self, data_dir: &Path) -> Result<()> {
        let (unfinished, mut file) = AtomicFile::create(&data_dir.join(FILE_NAME), 0o600)?;
        file.write_all(&serde_json::to_vec(self).map_err(std::io::Error::other)?)?;
        unfinished.commit(&file)
    }

    pub(super) fn remove(data_dir: &Path) {
        // A leftover file only allows another run, which finds nothing to do.
        let _ = fs::remove_file(data_dir.join(FILE_NAME));
    }
}

/// Creates the data directory, and excludes other rebuilds from it.
pub(super) fn lock(data_dir: &Path) -> Result<Flock<File>> {
    let opened = DirBuilder::new().recursive(true).mode(0o700).create(data_dir).and_then(|()| File::open(data_dir));
    let directory = opened.map_err(|error| CliError::unusable_path(data_dir, &error))?;
    Flock::lock(directory, FlockArg::LockExclusiveNonblock)
        .map_err(|_| CliError::new(Exit::Conflict, format!("another rebuild is running in {}", data_dir.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_needs_a_restored_ledger_and_the_same_time() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoint::new(&Backup::default(), Some(TimeArg::Ago(5)), 9);
        checkpoint.save(directory.path()).unwrap();
        assert_eq!(Checkpoint::load(directory.path()), Ok(None));
        assert!(checkpoint.check_time(Some(TimeArg::Ago(5))).is_ok());
        for other in [None, Some(TimeArg::At(5))] {
            assert_eq!(checkpoint.check_time(other).unwrap_err().exit, Exit::Conflict);
        }
    }

    #[test]
    fn only_one_rebuild_holds_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let _first = lock(&directory.path().join("data")).unwrap();
        assert_eq!(lock(&directory.path().join("data")).unwrap_err().exit, Exit::Conflict);
    }
}
