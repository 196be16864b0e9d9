//! Reports whether the disk of the data directory is encrypted.
#![expect(clippy::disallowed_methods, reason = "inspects the host directly, without a node")]

use std::path::Path;
use std::{fs, io};

use super::Finding;

const CHECK: &str = "encryption";

pub(super) fn inspect(data_dir: &Path) -> Finding {
    let directory = data_dir.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_else(|| "/".into());
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let device = mount_source(&mounts, &directory).and_then(|source| Path::new(source).canonicalize().ok());
    let Some(name) = device.as_deref().and_then(|path| path.strip_prefix("/dev").ok()) else {
        return Finding::skipped(CHECK, "the data directory is not on a block device");
    };
    match is_encrypted(&Path::new("/sys/class/block").join(name)) {
        Ok(true) => Finding::ok(CHECK, "the data directory is on an encrypted device (dm-crypt)"),
        // The disk may be encrypted where this host cannot see it, so this is no warning.
        Ok(false) => Finding::info(
            CHECK,
            format!(
                "the data directory is on /dev/{}, which is not encrypted with dm-crypt; unless the hardware or \
                 provider encrypts it, the disk reveals volumes and, on a voter, the CA key and all secrets",
                name.display()
            ),
        ),
        Err(error) => Finding::skipped(CHECK, format!("failed to inspect /dev/{}: {error}", name.display())),
    }
}

/// The source of the mount that contains `directory`. Of several at one mount point, the last hides the others.
fn mount_source<'a>(mounts: &'a str, directory: &Path) -> Option<&'a str> {
    let parse = |line: &'a str| {
        let mut fields = line.split(' ');
        Some((fields.next()?, fields.next()?.replace("\\040", " ")))
    };
    let containing = mounts.lines().filter_map(parse).filter(|(_, point)| directory.starts_with(point));
    containing.max_by_key(|(_, point)| point.len()).map(|(source, _)| source)
}

/// Whether every path from a device, given by its directory in sysfs, to a disk passes through dm-crypt.
fn is_encrypted(device: &Path) -> io::Result<bool> {
    let device = device.canonicalize()?;
    let uuid = fabric::if_found(fs::read_to_string(device.join("dm/uuid")))?.unwrap_or_default();
    // cryptsetup also creates devices that only check integrity.
    if uuid.starts_with("CRYPT-") && !uuid.starts_with("CRYPT-INTEGRITY") && !uuid.starts_with("CRYPT-VERITY") {
        return Ok(true);
    }
    let mut has_lower_devices = false;
    for lower in fabric::if_found(fs::read_dir(device.join("slaves")))?.into_iter().flatten() {
        if !is_encrypted(&lower?.path())? {
            return Ok(false);
        }
        has_lower_devices = true;
    }
    Ok(has_lower_devices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_and_latest_mount_is_selected() {
        let mounts = "/dev/a / ext4 rw\n/dev/b /var ext4 rw\n/dev/c /var xfs rw\n/dev/d /var/my\\040data xfs rw\n";
        for (directory, source) in [("/variant", "/dev/a"), ("/var/lib", "/dev/c"), ("/var/my data/node", "/dev/d")] {
            assert_eq!(mount_source(mounts, Path::new(directory)), Some(source));
        }
    }

    #[test]
    fn logical_volume_is_encrypted_only_if_all_its_devices_are() {
        let sysfs = tempfile::tempdir().unwrap();
        let volume = sysfs.path().join("dm-2");
        let add = |path: &str, uuid: &str| {
            fs::create_dir_all(volume.join(path).join("dm")).unwrap();
            fs::write(volume.join(path).join("dm/uuid"), uuid).unwrap();
        };
        assert!(is_encrypted(&volume).is_err());
        add("", "LVM-1");
        assert!(!is_encrypted(&volume).unwrap());
        add("slaves/dm-0", "CRYPT-LUKS2-1");
        assert!(is_encrypted(&volume).unwrap());
        add("slaves/dm-1", "CRYPT-INTEGRITY-1");
        assert!(!is_encrypted(&volume).unwrap());
    }
}
