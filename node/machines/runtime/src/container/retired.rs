//! Limits the space that the quarantined disks of replaced replicas take.
//!
//! Most replicas write nothing, or only caches, and a service may replace thousands in a week. The few that matter are
//! those that were just replaced, and those with much data.
#![expect(clippy::disallowed_methods, reason = "machine directories hold mounts and sockets, which are not simulated")]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use fabric::MachineId;
use fabric::model::{InlineFile, MachineOptions};

use super::entry::{Shared, read_launch};
use super::quarantine::{SIZE_FILE, read_disk_info, run_blocking};
use super::sweep::{list_matching, quarantined_since};
use super::{disk_usage, io_error};
use crate::record::UPPER;
use crate::{QuarantinedDisk, RuntimeError};

/// Marks a replaced replica's disk, and holds `TENANT/SERVICE`.
pub(super) const RETIRED_FILE: &str = "retired";
/// A node keeps this many of a service's newest disks, and as many of the largest among the rest.
const DISKS_PER_RANKING: usize = 5;
/// The files that the runtime writes at every start.
const GENERATED_FILES: [&str; 3] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];
/// A layer with more directories counts as written.
const DIRECTORIES_MAX: usize = 1_000;

#[derive(Debug)]
struct RetiredDisk {
    dir: PathBuf,
    service: String,
    since_secs: u64,
    bytes: u64,
}

/// Whether the runtime created the file at `path` in the machine. `file` is its location on the host.
fn is_generated(path: &Path, file: &Path, metadata: &fs::Metadata, options: &MachineOptions) -> io::Result<bool> {
    if !metadata.is_file() {
        return Ok(false);
    }
    let is_at = |other: &str| path == Path::new(other);
    if GENERATED_FILES.into_iter().any(is_at) {
        return Ok(true);
    }
    if let Some((_, text)) = crate::rootfs::ACCOUNT_FILES.into_iter().find(|(other, _)| is_at(other)) {
        return Ok(metadata.len() == text.len() as u64 && fs::read(file)? == text.as_bytes());
    }
    let mut mount_points = options.files.keys().chain(options.secrets.keys()).filter_map(|it| InlineFile::parse(it));
    Ok(metadata.len() == 0 && mount_points.any(|mount_point| is_at(&mount_point.path)))
}

/// Whether a stopped machine's layer holds more than directories and the runtime's own files.
fn has_writes(upper: &Path, options: &MachineOptions) -> io::Result<bool> {
    let mut pending = vec![(PathBuf::from("/"), upper.to_owned())];
    let mut directories = 0;
    while let Some((path, dir)) = pending.pop() {
        let Some(entries) = fabric::if_found(fs::read_dir(dir))? else { continue };
        for entry in entries {
            let entry = entry?;
            let metadata = entry.metadata()?;
            let path = path.join(entry.file_name());
            if metadata.is_dir() && directories < DIRECTORIES_MAX {
                directories += 1;
                pending.push((path, entry.path()));
            } else if !is_generated(&path, &entry.path(), &metadata, options)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Records the service and size of the disk in `dir`. Returns false instead if nothing was written to it.
fn mark(dir: &Path) -> io::Result<bool> {
    let upper = dir.join(UPPER);
    let Some(launch) = read_launch(dir) else { return Ok(!disk_usage::is_empty(&upper)?) };
    if !has_writes(&upper, &launch.spec.options)? {
        return Ok(false);
    }
    fs::write(dir.join(SIZE_FILE), disk_usage::tree_bytes(&upper)?.to_string())?;
    fs::write(dir.join(RETIRED_FILE), format!("{}/{}", launch.tenant, launch.spec.service().unwrap_or_default()))?;
    Ok(true)
}

/// `None` for any other disk, and if the files are unreadable. Those disks stay for the whole quarantine.
fn read_retired(dir: PathBuf) -> Option<RetiredDisk> {
    let service = fs::read_to_string(dir.join(RETIRED_FILE)).ok()?;
    let bytes = fs::read_to_string(dir.join(SIZE_FILE)).ok()?.parse().ok()?;
    let since_secs = quarantined_since(dir.file_name()?.to_str()?)?.ledger.as_secs();
    Some(RetiredDisk { dir, service, since_secs, bytes })
}

/// The disks that are neither among the newest nor among the largest of their service.
fn surplus(disks: Vec<RetiredDisk>) -> BTreeSet<PathBuf> {
    let mut by_service: BTreeMap<String, Vec<RetiredDisk>> = BTreeMap::new();
    for disk in disks {
        by_service.entry(disk.service.clone()).or_default().push(disk);
    }
    let mut surplus = BTreeSet::new();
    for mut disks in by_service.into_values() {
        disks.sort_by_key(|disk| Reverse(disk.since_secs));
        let mut older = disks.split_off(DISKS_PER_RANKING.min(disks.len()));
        older.sort_by_key(|disk| Reverse(disk.bytes));
        surplus.extend(older.into_iter().skip(DISKS_PER_RANKING).map(|disk| disk.dir));
    }
    surplus
}

impl Shared {
    /// Prepares a stopped replica's disk for quarantine. Returns false if nothing was written to it.
    pub(super) async fn mark_retired(&self, id: MachineId) -> bool {
        let dir = self.dir(id);
        run_blocking(move || mark(&dir)).await.unwrap_or_else(|error| {
            tracing::warn!(machine = %id, %error, "failed to examine the disk of a replaced replica; quarantining it");
            true
        })
    }

    fn retired_disks(&self) -> Vec<RetiredDisk> {
        list_matching(&self.quarantine_dir(), |_| true).into_iter().filter_map(read_retired).collect()
    }

    pub(super) fn surplus_retired(&self) -> BTreeSet<PathBuf> {
        surplus(self.retired_disks())
    }

    /// See [`crate::traits::MachineDisks::evict_retired`].
    pub(super) async fn evict_retired(&self) -> Result<Option<QuarantinedDisk>, RuntimeError> {
        let Some(largest) = self.retired_disks().into_iter().max_by_key(|disk| disk.bytes) else { return Ok(None) };
        let info = read_disk_info(&largest.dir);
        // The rename comes first, so that no restore finds half a disk.
        let trash = self.discarded_path(&largest.dir);
        self.discard_disk(&largest.dir)?;
        let removed = run_blocking(move || fabric::ignore_not_found(fabric::remove_tree(&trash))).await;
        removed.map_err(io_error(format!("remove {}", largest.dir.display())))?;
        Ok(info)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_the_workload_count_as_writes() {
        let upper = tempfile::tempdir().unwrap();
        let secrets = [("/run/secrets/db".to_owned(), "db@1".to_owned())].into();
        let options = MachineOptions { secrets, ..MachineOptions::default() };
        let write = |path: &str, text: &str| {
            let file = upper.path().join(path.trim_start_matches('/'));
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, text).unwrap();
            file
        };
        write("/etc/hosts", "127.0.0.1 localhost\n");
        write("/run/secrets/db", "");
        for (path, text) in crate::rootfs::ACCOUNT_FILES {
            write(path, text);
        }
        assert!(!has_writes(upper.path(), &options).unwrap());
        for (path, text) in [("/var/lib/db/table", "row"), ("/var/mail/empty", ""), ("/etc/passwd", "anna:x:5:5")] {
            let file = write(path, text);
            assert!(has_writes(upper.path(), &options).unwrap(), "{path}");
            fs::remove_file(file).unwrap();
        }
    }

    #[test]
    fn frequent_small_disks_do_not_displace_a_large_one() {
        let disk = |service: &str, since_secs: u64, bytes| RetiredDisk {
            dir: format!("{service}-{since_secs}").into(),
            service: service.to_owned(),
            since_secs,
            bytes,
        };
        let mut disks = vec![disk("web", 0, 1 << 30), disk("other", 0, 1)];
        disks.extend((1..=11).map(|since_secs| disk("web", since_secs, 4_096)));
        assert_eq!(surplus(disks), BTreeSet::from(["web-1", "web-2"].map(PathBuf::from)));
    }
}
