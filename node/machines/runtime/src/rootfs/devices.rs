//! Host devices that a machine may use. As in Docker, a directory stands for all devices below it.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;

use fabric::model::Device;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::{Mode, SFlag, mknod};

use super::{io_context, nix_context};
use crate::record::DEVICES;
use crate::sys::{self, attr};

/// Maximum entries below one directory, including subdirectories.
const ENTRIES_MAX: usize = 256;

fn device_kind(meta: &fs::Metadata) -> Option<SFlag> {
    match meta.file_type() {
        kind if kind.is_char_device() => Some(SFlag::S_IFCHR),
        kind if kind.is_block_device() => Some(SFlag::S_IFBLK),
        _ => None,
    }
}

#[derive(Debug)]
struct DeviceNode {
    /// The path after the root of the search. Empty if the root is itself a device.
    suffix: String,
    kind: SFlag,
    number: u64,
}

/// The devices at or below `root`. Links below it are skipped, since they may name devices that were not granted.
fn find_devices(root: &str) -> io::Result<Vec<DeviceNode>> {
    let (mut found, mut pending, mut entries) = (Vec::new(), vec![(String::new(), fs::metadata(root)?)], 0);
    while let Some((suffix, meta)) = pending.pop() {
        if let Some(kind) = device_kind(&meta) {
            found.push(DeviceNode { suffix, kind, number: meta.rdev() });
        } else if meta.is_dir() {
            for entry in fs::read_dir(format!("{root}{suffix}"))? {
                entries += 1;
                if entries > ENTRIES_MAX {
                    return Err(io::Error::other(format!("more than {ENTRIES_MAX} entries; list single devices")));
                }
                let entry = entry?;
                pending.push((format!("{suffix}/{}", entry.file_name().to_string_lossy()), entry.metadata()?));
            }
        }
    }
    if found.is_empty() {
        return Err(io::Error::other("not a device, or a directory with devices, on this host"));
    }
    Ok(found)
}

/// Creates nodes for the host devices that the machine may use, at or below `./devices/<index>`.
///
/// No user of the machine owns these nodes, so even its root has only the requested permissions and cannot change them.
pub(crate) fn create(specs: &[String]) -> io::Result<()> {
    if specs.is_empty() {
        return Ok(());
    }
    io_context(DEVICES, fs::create_dir_all(DEVICES))?;
    let options = [(c"mode", c"755"), (c"size", c"65536")];
    let tmpfs = sys::new_mount(c"tmpfs", &options, attr::NOSUID | attr::NOEXEC)?;
    io_context("failed to mount devices", sys::attach_mount(&tmpfs, c"devices"))?;
    for (index, device) in specs.iter().filter_map(|spec| Device::parse(spec)).enumerate() {
        let mode = u32::from(device.readable) * 0o444 + u32::from(device.writable) * 0o222;
        for DeviceNode { suffix, kind, number } in io_context(&device.host_path, find_devices(&device.host_path))? {
            let node = format!("{DEVICES}/{index}{suffix}");
            io_context(&device.host_path, Path::new(&node).parent().map_or(Ok(()), fs::create_dir_all))?;
            nix_context(&device.host_path, mknod(node.as_str(), kind, Mode::empty(), number))?;
            io_context(&device.host_path, fs::set_permissions(&node, fs::Permissions::from_mode(mode)))?;
        }
    }
    Ok(())
}

/// A detached mount of each node that [`create`] made, with its path in the machine.
pub(super) fn clone_mounts(specs: &[String]) -> io::Result<Vec<(String, OwnedFd)>> {
    let mut mounts = Vec::new();
    for (index, device) in specs.iter().filter_map(|spec| Device::parse(spec)).enumerate() {
        let root = format!("{DEVICES}/{index}");
        for DeviceNode { suffix, .. } in io_context(&device.host_path, find_devices(&root))? {
            let mount = sys::clone_mount(&CString::new(format!("{root}{suffix}"))?, false);
            mounts.push((format!("{}{suffix}", device.machine_path), io_context(&device.host_path, mount)?));
        }
    }
    Ok(mounts)
}

/// Flushes the writable block devices that [`create`] made. Continues after an error, and returns the first.
pub(super) fn flush(specs: &[String]) -> io::Result<()> {
    let mut result = Ok(());
    let devices = specs.iter().filter_map(|spec| Device::parse(spec)).enumerate();
    for (index, device) in devices.filter(|(_, device)| device.writable) {
        let root = format!("{DEVICES}/{index}");
        for node in find_devices(&root)?.iter().filter(|node| node.kind == SFlag::S_IFBLK) {
            // Without `O_NONBLOCK`, opening a drive waits for its medium.
            let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
            let opened = open(format!("{root}{}", node.suffix).as_str(), flags, Mode::empty());
            result = result.and(nix_context(&device.host_path, opened.and_then(nix::unistd::fsync)));
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_not_followed_and_large_directories_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_str().unwrap();
        std::os::unix::fs::symlink("/dev/null", format!("{root}/link")).unwrap();
        assert!(find_devices(root).unwrap_err().to_string().starts_with("not a device"));
        assert_eq!(find_devices(&format!("{root}/link")).unwrap().len(), 1, "a link can be named explicitly");
        (0..ENTRIES_MAX).for_each(|index| fs::write(format!("{root}/{index}"), "").unwrap());
        assert!(find_devices(root).unwrap_err().to_string().starts_with("more than 256"));
    }
}
