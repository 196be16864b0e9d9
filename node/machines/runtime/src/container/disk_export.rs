//! Exports quarantined disks to other nodes, and imports theirs. The caller transfers the layer.
//!
//! A disk keeps its directory name, and with it its id and its expiry.
#![expect(clippy::disallowed_methods, reason = "machine directories hold mounts and sockets, which are not simulated")]

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fabric::MachineId;

use super::entry::Shared;
use super::io_error;
use super::quarantine::{SIZE_FILE, read_disk_info, run_blocking};
use super::retired::RETIRED_FILE;
use super::sweep::{INCOMING_INFIX, quarantined_since, remove_tree};
use crate::RuntimeError;
use crate::disk_transfer::{DiskLocation, DiskMetadataV1, ExportedDisk};
use crate::record::{LAUNCH_FILE, UPPER};

const NAME_BYTES_MAX: usize = 128;

/// The name under which a disk is received. `None` if `name`, which comes from another node, is not that of a disk.
fn incoming_name(name: &str) -> Option<String> {
    let is_plain = name.chars().all(|it| it.is_ascii_alphanumeric() || matches!(it, '-' | '.'));
    if name.len() > NAME_BYTES_MAX || !is_plain || name.contains(INCOMING_INFIX) {
        return None;
    }
    quarantined_since(name)?;
    let machine: MachineId = name.split('-').next()?.parse().ok()?;
    Some(format!("{machine}{INCOMING_INFIX}{name}"))
}

fn location(dir: PathBuf) -> DiskLocation {
    DiskLocation { layer: dir.join(UPPER), dir }
}

/// `None` if the directory has no layer.
fn read_metadata(dir: &Path) -> io::Result<Option<DiskMetadataV1>> {
    let Some(info) = read_disk_info(dir) else { return Ok(None) };
    if !dir.join(UPPER).try_exists()? {
        return Ok(None);
    }
    let created = UNIX_EPOCH + Duration::from_millis(info.created_host_ms);
    Ok(Some(DiskMetadataV1 {
        name: dir.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        launch: fabric::if_found(fs::read(dir.join(LAUNCH_FILE)))?,
        service: fabric::if_found(fs::read_to_string(dir.join(RETIRED_FILE)))?,
        bytes: info.bytes,
        age_ms: created.elapsed().unwrap_or_default().as_millis() as u64,
    }))
}

fn write_metadata(dir: &Path, metadata: &DiskMetadataV1) -> io::Result<()> {
    // The launch record's modification time tells whether the disk predates the current tenant of that name.
    let created = SystemTime::now().checked_sub(Duration::from_millis(metadata.age_ms)).unwrap_or(UNIX_EPOCH);
    let write = |name: &str, content: &[u8]| -> io::Result<()> {
        let mut options = fs::OpenOptions::new();
        let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(dir.join(name))?;
        file.write_all(content)?;
        file.set_modified(created.max(UNIX_EPOCH))?;
        file.sync_all()
    };
    if let Some(launch) = &metadata.launch {
        write(LAUNCH_FILE, launch)?;
    }
    if let Some(service) = &metadata.service {
        write(RETIRED_FILE, service.as_bytes())?;
    }
    if let Some(bytes) = metadata.bytes {
        write(SIZE_FILE, bytes.to_string().as_bytes())?;
    }
    fs::File::open(dir)?.sync_all()
}

impl Shared {
    fn incoming_dir(&self, name: &str) -> Result<PathBuf, RuntimeError> {
        let invalid = || io_error("receive a disk")(io::Error::other("invalid disk name"));
        Ok(self.quarantine_dir().join(incoming_name(name).ok_or_else(invalid)?))
    }

    /// See [`crate::traits::MachineDisks::export_disk`].
    pub(super) fn export_disk(&self, disk: &str) -> Result<Option<ExportedDisk>, RuntimeError> {
        let Ok(dir) = self.quarantined_dir(disk) else { return Ok(None) };
        let metadata = read_metadata(&dir).map_err(io_error(format!("read {}", dir.display())))?;
        Ok(metadata.map(|metadata| ExportedDisk { metadata, location: location(dir) }))
    }

    /// See [`crate::traits::MachineDisks::stage_disk`].
    pub(super) async fn stage_disk(&self, name: &str) -> Result<DiskLocation, RuntimeError> {
        let dir = self.incoming_dir(name)?;
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.map_err(io_error(format!("create {}", dir.display())))?;
        // An interrupted import may have left a layer.
        remove_tree(dir.join(UPPER)).await?;
        Ok(location(dir))
    }

    /// See [`crate::traits::MachineDisks::import_disk`].
    pub(super) async fn import_disk(&self, metadata: DiskMetadataV1) -> Result<(), RuntimeError> {
        let staged = self.incoming_dir(&metadata.name)?;
        let target = self.quarantine_dir().join(&metadata.name);
        if target.exists() {
            self.discard_disk(&staged)?;
            return self.sync_dirs();
        }
        let what = format!("import {}", target.display());
        let import = move || -> io::Result<()> {
            fs::symlink_metadata(staged.join(UPPER))?;
            write_metadata(&staged, &metadata)?;
            fs::rename(&staged, &target)
        };
        run_blocking(import).await.map_err(io_error(what))?;
        self.sync_dirs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disk_names_are_received_and_stay_unlisted_meanwhile() {
        let name = format!("{}-3-1600000000-1700000000.1", MachineId([1; 16]));
        assert_eq!(quarantined_since(&incoming_name(&name).unwrap()), None);
        for invalid in [format!("{name}/../x"), format!("{name}{}", "1".repeat(99)), "a-3-1-2".into(), String::new()] {
            assert_eq!(incoming_name(&invalid), None, "{invalid}");
        }
    }
}
