//! Removal of destroyed machines, of disks after their time in quarantine, and of control groups without a machine.
#![expect(clippy::disallowed_methods, reason = "machines' directories hold mounts and sockets: no seam fits them")]

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use fabric::ids::MachineId;
use fabric::removal;

use super::entry::Shared;
use super::io_error;
use crate::limits::SWEEP_MAX;
use crate::{Moment, RuntimeError};

/// Prefix of directories below `machines/` that are being removed. No machine id begins like this.
const GONE: &str = ".gone-";

fn unix_now() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Renames a file or directory. False if there was none.
pub fn rename(from: &Path, to: &Path) -> Result<bool, RuntimeError> {
    match fs::rename(from, to) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(io_error(format!("rename {}", from.display()))(error)),
    }
}

/// Removes a directory without holding up other tasks.
pub async fn remove_tree(dir: PathBuf) -> Result<(), RuntimeError> {
    let name = dir.display().to_string();
    let removed = tokio::task::spawn_blocking(move || removal::remove_tree(&dir)).await;
    match removed.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(format!("remove {name}"))(error)),
        _ => Ok(()),
    }
}

impl Shared {
    /// Renames a machine's directory before its removal, so that an interrupted removal does not leave half a machine.
    pub fn set_aside(&self, id: MachineId) -> Result<Option<PathBuf>, RuntimeError> {
        let gone = self.machines().join(format!("{GONE}{id}-{}", unix_now().as_nanos()));
        Ok(rename(&self.dir(id), &gone)?.then_some(gone))
    }

    /// Moves a machine's directory into quarantine.
    pub fn keep_aside(&self, id: MachineId, now: Moment) -> Result<(), RuntimeError> {
        rename(&self.dir(id), &self.place_aside(id, now)).map(drop)
    }

    /// The path in quarantine for a machine's directory from `now` on. Nothing is there yet.
    pub fn place_aside(&self, id: MachineId, now: Moment) -> PathBuf {
        let epoch = self.epoch(id).unwrap_or(0);
        let base = format!("{id}-{epoch}-{}-{}", now.host.as_secs(), now.ledger.as_secs());
        let mut to = self.quarantine().join(&base);
        let mut again = 1;
        while to.exists() {
            to = self.quarantine().join(format!("{base}.{again}"));
            again += 1;
        }
        to
    }

    /// Removes a disk from quarantine. Its files are removed by the next sweep.
    pub fn give_up(&self, kept: &Path) -> Result<(), RuntimeError> {
        let name = kept.file_name().unwrap_or_default().to_string_lossy();
        rename(kept, &self.machines().join(format!("{GONE}{name}"))).map(drop)
    }

    /// See `Runtime::sweep`.
    pub async fn sweep(&self, now: Moment, keep: Duration) -> Result<(), RuntimeError> {
        let mut first = Ok(());
        let mut note = |what: &str, name: String, result: Result<(), RuntimeError>| match result {
            Ok(()) => tracing::info!(%name, "removed {what}"),
            Err(error) if first.is_ok() => first = Err(error),
            Err(_) => {}
        };
        let gone = below(&self.machines(), |name| name.starts_with(GONE));
        let old = below(&self.quarantine(), |name| kept_since(name).is_some_and(|since| now.is_past(since, keep)));
        let gone = gone.into_iter().map(|dir| ("what was left of a destroyed machine", dir));
        let old = old.into_iter().map(|dir| ("a disk that was kept aside long enough", dir));
        for (what, dir) in gone.chain(old).take(SWEEP_MAX) {
            note(what, dir.display().to_string(), remove_tree(dir).await);
        }
        for name in self.host.names(&self.prefix) {
            // Checked for each group, since a machine may have been started meanwhile.
            if !self.up().iter().any(|machine| machine == crate::cgroup::machine_of(&name)) {
                let buried = self.bury_group(&name).await;
                note("the control group of no machine, with what ran in it", name, buried);
            }
        }
        self.measure_kept().await;
        first
    }
}

/// The entries of a directory whose names are wanted.
pub fn below(dir: &Path, wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_str().is_some_and(&wanted)).map(|entry| entry.path()).collect()
}

/// Start of a disk's quarantine, from its name `<id>-<epoch>-<host's clock>-<ledger's clock>[.n]`, in Unix seconds.
pub fn kept_since(name: &str) -> Option<Moment> {
    let mut parts = name.split('.').next()?.rsplit('-').map(|part| part.parse().ok().map(Duration::from_secs));
    let (ledger, host) = (parts.next()??, parts.next()??);
    Some(Moment { host, ledger })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_says_since_when() {
        let id = MachineId([1; 16]);
        let since = Moment { host: Duration::from_secs(1_600_000_000), ledger: Duration::from_secs(1_700_000_000) };
        assert_eq!(kept_since(&format!("{id}-3-1600000000-1700000000")), Some(since));
        assert_eq!(kept_since(&format!("{id}-3-1600000000-1700000000.1")), Some(since));
        assert_eq!(kept_since("notes"), None);
    }

    #[test]
    fn a_disk_is_kept_until_both_clocks_have_counted_its_time() {
        let moment = |host, ledger: u64| Moment {
            host: Duration::from_secs(host),
            ledger: Duration::from_secs(1_000_000 + ledger),
        };
        let (since, keep) = (moment(100, 100), Duration::from_secs(7));
        assert!(moment(108, 108).is_past(since, keep), "however far apart they are");
        for early in [moment(107, 900), moment(900, 107), moment(0, 900)] {
            assert!(!early.is_past(since, keep), "{early:?}");
        }
    }
}
