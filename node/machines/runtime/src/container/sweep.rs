//! Garbage collection of destroyed machines' files, expired quarantined disks and orphaned cgroups.
#![expect(clippy::disallowed_methods, reason = "machine directories hold mounts and sockets, which are not simulated")]

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use fabric::MachineId;

use super::entry::Shared;
use super::io_error;
use crate::limits::SWEEP_MAX;
use crate::{DualTimestamp, RuntimeError};

/// Prefix of directories below `machines/` that are being removed. No machine id begins like this.
const TRASH_PREFIX: &str = ".gone-";
/// A disk that is being received from another node is below `quarantine/`, as `<machine>.incoming.<disk>`.
pub(super) const INCOMING_INFIX: &str = ".incoming.";

fn unix_now() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Renames a file or directory. Returns false if `from` does not exist.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<bool, RuntimeError> {
    match fs::rename(from, to) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(io_error(format!("rename {}", from.display()))(error)),
    }
}

/// Removes a directory without holding up other tasks.
pub(crate) async fn remove_tree(dir: PathBuf) -> Result<(), RuntimeError> {
    let name = dir.display().to_string();
    let removed = tokio::task::spawn_blocking(move || fabric::remove_tree(&dir)).await;
    fabric::ignore_not_found(removed.unwrap_or_else(|panic| Err(io::Error::other(panic))))
        .map_err(io_error(format!("remove {name}")))
}

impl Shared {
    /// Renames a machine's directory before its removal, so that an interrupted removal does not leave half a machine.
    pub(crate) fn move_to_trash(&self, id: MachineId) -> Result<Option<PathBuf>, RuntimeError> {
        let trash = self.machines_dir().join(format!("{TRASH_PREFIX}{id}-{}", unix_now().as_nanos()));
        Ok(rename(&self.dir(id), &trash)?.then_some(trash))
    }

    /// Moves a machine's directory into quarantine.
    pub(crate) fn move_to_quarantine(&self, id: MachineId, now: DualTimestamp) -> Result<(), RuntimeError> {
        rename(&self.dir(id), &self.quarantine_path(id, now)).map(drop)
    }

    /// An unused path for a machine's directory that is quarantined at `now`.
    pub(crate) fn quarantine_path(&self, id: MachineId, now: DualTimestamp) -> PathBuf {
        let epoch = self.epoch(id).unwrap_or(0);
        let base = format!("{id}-{epoch}-{}-{}", now.host.as_secs(), now.ledger.as_secs());
        let mut to = self.quarantine_dir().join(&base);
        let mut suffix = 1;
        while to.exists() {
            to = self.quarantine_dir().join(format!("{base}.{suffix}"));
            suffix += 1;
        }
        to
    }

    /// Removes a disk from quarantine. Its files are removed by the next sweep.
    pub(crate) fn discard_disk(&self, dir: &Path) -> Result<(), RuntimeError> {
        rename(dir, &self.discarded_path(dir)).map(drop)
    }

    /// The destination of [`Self::discard_disk`].
    pub(super) fn discarded_path(&self, dir: &Path) -> PathBuf {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        self.machines_dir().join(format!("{TRASH_PREFIX}{name}"))
    }

    /// See `crate::traits::MachineDisks::sweep`.
    pub(crate) async fn sweep(&self, now: DualTimestamp, retention: Duration) -> Result<(), RuntimeError> {
        let mut outcome = Ok(());
        let mut record = |what: &str, name: String, result: Result<(), RuntimeError>| match result {
            Ok(()) => tracing::info!(%name, "removed {what}"),
            Err(error) if outcome.is_ok() => outcome = Err(error),
            Err(_) => {}
        };
        for dir in self.surplus_retired() {
            let discarded = self.discard_disk(&dir);
            record("a surplus disk of a replaced replica", dir.display().to_string(), discarded);
        }
        let trash = list_matching(&self.machines_dir(), |name| name.starts_with(TRASH_PREFIX));
        let expired = list_matching(&self.quarantine_dir(), |name| {
            let disk = name.split_once(INCOMING_INFIX).map_or(name, |(_, disk)| disk);
            quarantined_since(disk).is_some_and(|since| now.has_elapsed(since, retention))
        });
        let trash = trash.into_iter().map(|dir| ("leftover files of a deleted machine", dir));
        let expired = expired.into_iter().map(|dir| ("an expired quarantined disk", dir));
        for (what, dir) in trash.chain(expired).take(SWEEP_MAX) {
            record(what, dir.display().to_string(), remove_tree(dir).await);
        }
        for name in self.host.group_names(&self.prefix) {
            // Fetch the running machines again for each group, since one may have started during the sweep.
            if !self.supervised_ids().iter().any(|machine| machine == crate::cgroup::machine_of(&name)) {
                let reaped = self.reap_group(&name).await;
                record("an orphaned cgroup and its processes", name, reaped);
            }
        }
        self.measure_quarantined().await;
        outcome
    }
}

pub(crate) fn list_matching(dir: &Path, filter: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_str().is_some_and(&filter)).map(|entry| entry.path()).collect()
}

/// Parses the quarantine start time from a directory name of the form `<id>-<epoch>-<host time>-<ledger time>[.n]`.
/// Both times are Unix seconds.
pub(crate) fn quarantined_since(name: &str) -> Option<DualTimestamp> {
    let mut parts = name.split('.').next()?.rsplit('-').map(|part| part.parse().ok().map(Duration::from_secs));
    let (ledger, host) = (parts.next()??, parts.next()??);
    Some(DualTimestamp { host, ledger })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantine_start_is_parsed_from_the_name() {
        let id = MachineId([1; 16]);
        let since =
            DualTimestamp { host: Duration::from_secs(1_600_000_000), ledger: Duration::from_secs(1_700_000_000) };
        assert_eq!(quarantined_since(&format!("{id}-3-1600000000-1700000000")), Some(since));
        assert_eq!(quarantined_since(&format!("{id}-3-1600000000-1700000000.1")), Some(since));
        assert_eq!(quarantined_since("notes"), None);
    }

    #[test]
    fn quarantine_expires_only_by_both_clocks() {
        let time = |host, ledger: u64| DualTimestamp {
            host: Duration::from_secs(host),
            ledger: Duration::from_secs(1_000_000 + ledger),
        };
        let (since, keep) = (time(100, 100), Duration::from_secs(7));
        assert!(time(108, 108).has_elapsed(since, keep), "however far apart they are");
        for early in [time(107, 900), time(900, 107), time(0, 900)] {
            assert!(!early.has_elapsed(since, keep), "{early:?}");
        }
    }
}
