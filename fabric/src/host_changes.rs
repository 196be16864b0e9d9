//! Records the kernel settings that the daemon changes on its host, so that `doctor` can list them with their previous
//! values. A reboot resets these settings, so the record covers only the current boot.
//!
//! Like the log, the record is process-wide and best effort. Processes that never call [`open`] record nothing.
#![expect(clippy::disallowed_methods, reason = "the simulator changes no host settings")]

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

/// In the data directory: the boot id, then one tab-separated line per setting.
pub const FILE: &str = "host-changes";
const CHANGES_MAX: usize = 1_024;

static DATA_DIR: Mutex<Option<PathBuf>> = Mutex::new(None);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The path of a kernel file, or a description such as `kernel module overlay`.
    pub setting: String,
    /// The value before the first change.
    pub before: String,
    pub after: String,
}

/// Makes this process record its changes in `data_dir`.
pub fn open(data_dir: &Path) {
    *DATA_DIR.lock().unwrap_or_else(PoisonError::into_inner) = Some(data_dir.to_owned());
}

/// Records a change that has been made.
pub fn record(setting: &str, before: &str, after: &str) {
    let data_dir = DATA_DIR.lock().unwrap_or_else(PoisonError::into_inner);
    let change = Change { setting: setting.into(), before: before.trim().into(), after: after.trim().into() };
    if let Some(data_dir) = data_dir.as_deref()
        && change.before != change.after
        && let Err(error) = save(data_dir, change)
    {
        tracing::warn!(%error, setting, "failed to record a changed host setting");
    }
}

/// Writes a file in `/proc` or `/sys` that belongs to the host, and records the change.
pub fn write(path: &str, value: &str) -> io::Result<()> {
    let before = fs::read_to_string(path)?;
    fs::write(path, value)?;
    record(path, &before, value);
    Ok(())
}

/// The changes since the host booted, oldest first.
pub fn read(data_dir: &Path) -> io::Result<Vec<Change>> {
    let bytes = crate::if_found(fs::read(data_dir.join(FILE)))?.unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let parse = |line: &str| {
        let mut fields = line.split('\t').map(str::to_owned);
        Some(Change { setting: fields.next()?, before: fields.next()?, after: fields.next()? })
    };
    Ok(text.strip_prefix(&boot_id_line()?).unwrap_or_default().lines().filter_map(parse).collect())
}

/// The changes in the record that this process has opened.
pub fn recorded() -> Vec<Change> {
    let data_dir = DATA_DIR.lock().unwrap_or_else(PoisonError::into_inner);
    data_dir.as_deref().and_then(|data_dir| read(data_dir).ok()).unwrap_or_default()
}

fn boot_id_line() -> io::Result<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
}

fn save(data_dir: &Path, change: Change) -> io::Result<()> {
    let mut changes = read(data_dir)?;
    match changes.iter().position(|earlier| earlier.setting == change.setting) {
        Some(at) => changes[at].after = change.after,
        None if changes.len() < CHANGES_MAX => changes.push(change),
        None => return Err(io::Error::other(format!("the limit is {CHANGES_MAX} settings"))),
    }
    let mut text = boot_id_line()?;
    text.extend(changes.iter().map(|Change { setting, before, after }| format!("{setting}\t{before}\t{after}\n")));
    let temporary = data_dir.join(format!("{FILE}.tmp"));
    fs::write(&temporary, text)?;
    fs::rename(temporary, data_dir.join(FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn original_value_is_kept_until_the_next_boot() {
        let directory = tempfile::tempdir().unwrap();
        let change = |old: &str, new: &str| Change { setting: "a".into(), before: old.into(), after: new.into() };
        fs::write(directory.path().join(FILE), "another boot\na\t7\t8\n").unwrap();
        assert!(read(directory.path()).unwrap().is_empty());
        save(directory.path(), change("0", "1")).unwrap();
        save(directory.path(), change("1", "2")).unwrap();
        assert_eq!(read(directory.path()).unwrap(), [change("0", "2")]);
    }
}
