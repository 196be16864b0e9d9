//! Guest disks. Each is a sparse file that fills its volume; the first is initialized from the machine's image.
#![expect(clippy::disallowed_methods, reason = "works in the machine's own volumes")]

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use fabric::model::DISK_FILE;
use fabric::{check_disk_image, human};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, statfs};

use crate::host::{QEMU_IMG, UEFI_FILES};
use crate::plan::{DISK, Plan, UEFI_VARS, VOLUMES};

/// Space kept free in a volume for the disk file's extent metadata and the UEFI variables. A further 1 % of the volume
/// is also reserved.
const SPARE_BYTES: u64 = 2 << 20;
/// GPT type GUID prefixes of root partitions for other architectures (Discoverable Partitions Specification).
const FOREIGN_ROOT_TYPES: [([u8; 8], &str); 3] = [
    ([0x45, 0xb0, 0x21, 0xb9, 0xf0, 0x1d, 0xc3, 0x41], "arm64"),
    ([0xa6, 0x70, 0xec, 0x72, 0x74, 0xcf, 0xe6, 0x40], "riscv64"),
    ([0xe6, 0x45, 0x1c, 0xc3, 0x39, 0x3f, 0x2e, 0x41], "ppc64le"),
];
/// The first sector plus the GPT.
const HEAD_BYTES: usize = 34 * 512;

/// Creates missing disk files and grows disks with their volumes. Returns all file sizes.
pub(crate) fn prepare(plan: &Plan) -> io::Result<Vec<u64>> {
    let first = Path::new(VOLUMES).join("0");
    for (number, name) in &plan.folders {
        if !Path::new(VOLUMES).join(number.to_string()).join(DISK).exists() {
            return Err(io::Error::other(format!(
                "volume {name} is a directory, which a virtual machine cannot mount; to store a disk there, run \
                 `truncate -s SIZE {DISK}` in that directory"
            )));
        }
    }
    if plan.hardware.uefi && !first.join(UEFI_VARS).try_exists()? {
        create_file(&first, UEFI_VARS, |to| fs::copy(UEFI_FILES[1], to).map(drop))?;
    }
    if !plan.hardware.cd && !first.join(DISK).try_exists()? {
        create_file(&first, DISK, |to| convert_image(plan, to))?;
    }
    for (number, _) in plan.hardware.disks.iter().enumerate().filter(|(_, disk)| !disk.read_only) {
        // Never grow a disk in a host folder. Its free space is shared with the host, so the operator chooses the size.
        if plan.folders.iter().any(|(folder, _)| *folder == number) {
            continue;
        }
        let volume = Path::new(VOLUMES).join(number.to_string());
        let disk = File::options().write(true).create(true).truncate(false).open(volume.join(DISK))?;
        let stat = disk.metadata()?;
        let size = max_disk_bytes(&volume, stat.blocks() * 512)?;
        // Ignore differences of up to 1 %, which are caused by file system overhead.
        if size > stat.len() + stat.len() / 100 {
            disk.set_len(size)?;
            disk.sync_all()?;
            File::open(&volume)?.sync_all()?;
        }
    }
    let mut head = [0; HEAD_BYTES];
    File::open(first.join(DISK))?.read_exact_at(&mut head, 0)?;
    if let Some(arch) = foreign_arch(&head) {
        return Err(io::Error::other(format!(
            "the disk contains an OS for {arch}, but only x86-64 guests are supported; use an amd64 image"
        )));
    }
    if !plan.hardware.uefi && needs_uefi(&head) {
        eprintln!(
            "smartnode: the disk appears to require UEFI; run `smartnode machine update {} --set uefi=true`",
            plan.name
        );
    }
    let size = |(path, _): (String, bool)| match fs::metadata(Path::new(VOLUMES).join(&path)) {
        Ok(stat) => Ok(stat.len()),
        Err(error) => Err(io::Error::other(format!("failed to find disk file {path} on a read-only volume: {error}"))),
    };
    plan.hardware.files().into_iter().map(size).collect()
}

/// Only a disk in a host directory can be on btrfs, since other volumes are ext4.
pub(crate) fn is_on_btrfs(path: &str) -> bool {
    statfs(path).is_ok_and(|stat| stat.filesystem_type() == BTRFS_SUPER_MAGIC)
}

/// Creates a file atomically.
fn create_file(volume: &Path, name: &str, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let unfinished = volume.join("unfinished");
    File::create(&unfinished)?;
    write(&unfinished).inspect_err(|_| _ = fs::remove_file(&unfinished))?;
    File::open(&unfinished)?.sync_all()?;
    fs::rename(&unfinished, volume.join(name))?;
    File::open(volume)?.sync_all()
}

fn convert_image(plan: &Plan, to: &Path) -> io::Result<()> {
    let ((format, bytes), capacity) = (&plan.image, max_disk_bytes(to, 0)?);
    if *bytes > capacity {
        let (bytes, capacity) = (human::bytes(*bytes), human::bytes(capacity));
        return Err(io::Error::other(format!(
            "the disk image ({bytes}) exceeds the volume capacity ({capacity}); run `smartnode volume grow NAME SIZE`"
        )));
    }
    // Check for truncation here, since earlier versions did not check on import. Raw images are exempt, because some
    // deliberately omit trailing padding.
    if format != "raw" {
        let image = File::open(format!("/{DISK_FILE}"))?;
        check_disk_image(format, image.metadata()?.len(), &mut |offset, buffer| image.read_exact_at(buffer, offset))
            .map_err(io::Error::other)?;
    }
    eprintln!("smartnode: creating the disk from the image");
    let mut command = Command::new(QEMU_IMG);
    let status = command.args(["convert", "-f", format, "-O", "raw", &format!("/{DISK_FILE}")]).arg(to).status()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other("failed to create the disk: the image is damaged or the volume is too small"))
    }
}

/// The largest disk that fits in a volume, given that the disk file already occupies `allocated` bytes.
fn max_disk_bytes(volume: &Path, allocated: u64) -> io::Result<u64> {
    let stat = nix::sys::statvfs::statvfs(volume)?;
    let all = stat.blocks_available() * stat.fragment_size() + allocated;
    Ok((all - all / 100).saturating_sub(SPARE_BYTES) >> 20 << 20)
}

fn has_gpt(head: &[u8; HEAD_BYTES]) -> bool {
    head[512..].starts_with(b"EFI PART")
}

fn foreign_arch(head: &[u8; HEAD_BYTES]) -> Option<&'static str> {
    let has_partition =
        |root: &[u8; 8]| has_gpt(head) && head[1_024..].chunks(128).any(|entry| entry.starts_with(root));
    FOREIGN_ROOT_TYPES.iter().find(|(root, _)| has_partition(root)).map(|(_, name)| *name)
}

/// Whether the first sector lacks BIOS boot code.
fn needs_uefi(head: &[u8; HEAD_BYTES]) -> bool {
    has_gpt(head) && head[..440].iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_arch_and_uefi_are_detected_from_gpt() {
        let mut head = [0; HEAD_BYTES];
        head[1_152..1_160].copy_from_slice(&FOREIGN_ROOT_TYPES[0].0);
        assert_eq!((foreign_arch(&head), needs_uefi(&head)), (None, false));
        head[512..520].copy_from_slice(b"EFI PART");
        assert_eq!((foreign_arch(&head), needs_uefi(&head)), (Some("arm64"), true));
    }
}
