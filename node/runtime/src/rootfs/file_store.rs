//! Stores a machine's writable spec files in a volume, so that writes survive the machine.
//!
//! Each file has a directory in the store, with one subdirectory per deployed content:
//!
//! ```text
//! etc/app.conf/current/file        the file that is mounted
//! etc/app.conf/current/deployed    the spec's content, from which it started
//! etc/app.conf/DIGEST/...          an earlier version that the machine had changed
//! ```
//!
//! New content therefore never overwrites a write, and a rollback finds the file as it was left. Versions appear and
//! disappear by renames, so a crash leaves no partial one.
#![expect(clippy::disallowed_methods, reason = "works inside the machine's root, not in the data directory")]

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use fabric::Digest;
use fabric::model::InlineFile;

/// Holds a version while it is written or deleted.
const STAGING_DIR: &str = "staging";
/// More than any spec file has. The machine controls the store, so reads are bounded.
const READ_BYTES_MAX: u64 = 1 << 20;

/// Makes the version for `content` the current one, and returns the path of the file to mount.
pub(super) fn provide(store: &Path, spec: &InlineFile, content: &[u8]) -> io::Result<PathBuf> {
    let file = store.join(spec.stored_path());
    let deployed = store.join(spec.deployed_path());
    let current = file.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let versions = current.parent().ok_or(io::ErrorKind::InvalidInput)?;
    DirBuilder::new().recursive(true).mode(0o700).create(versions)?;
    let staging = versions.join(STAGING_DIR);
    if staging.try_exists()? {
        fs::remove_dir_all(&staging)?;
    }
    if current.try_exists()? {
        let previous = read(&deployed)?;
        if previous != content {
            if read(&file)? == previous {
                fs::rename(current, &staging)?;
                fs::remove_dir_all(&staging)?;
            } else {
                fs::rename(current, versions.join(Digest::of(&previous).to_string()))?;
            }
        }
    }
    if !current.try_exists()? {
        let earlier = versions.join(Digest::of(content).to_string());
        if earlier.try_exists()? {
            fs::rename(earlier, current)?;
        } else {
            fs::create_dir(&staging)?;
            for path in [&file, &deployed] {
                create(&staging.join(path.file_name().unwrap_or_default()), spec, content)?;
            }
            File::open(&staging)?.sync_all()?;
            fs::rename(&staging, current)?;
        }
        File::open(versions)?.sync_all()?;
    }
    // An owner or mode that the machine has set stays until the spec changes its own.
    let meta = fs::metadata(&deployed)?;
    if meta.mode() & 0o777 != spec.mode || meta.uid() != spec.uid || meta.gid() != spec.gid {
        set_owner_and_mode(&open(&file)?, spec)?;
        set_owner_and_mode(&open(&deployed)?, spec)?;
    }
    Ok(file)
}

/// Does not block if the machine has put a FIFO at the path.
fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(path)
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    open(path)?.take(READ_BYTES_MAX).read_to_end(&mut content)?;
    Ok(content)
}

fn create(path: &Path, spec: &InlineFile, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).open(path)?;
    file.write_all(content)?;
    set_owner_and_mode(&file, spec)?;
    file.sync_all()
}

fn set_owner_and_mode(file: &File, spec: &InlineFile) -> io::Result<()> {
    fchown(file, Some(spec.uid), Some(spec.gid))?;
    file.set_permissions(Permissions::from_mode(spec.mode))
}

#[cfg(test)]
mod tests {
    use nix::unistd::{getegid, geteuid};

    use super::*;

    fn spec(mode: u32) -> InlineFile {
        let spec = InlineFile::parse("/etc/app.conf").unwrap();
        InlineFile { mode, uid: geteuid().as_raw(), gid: getegid().as_raw(), ..spec }
    }

    fn start(store: &Path, content: &str) -> String {
        fs::read_to_string(provide(store, &spec(0o644), content.as_bytes()).unwrap()).unwrap()
    }

    #[test]
    fn writes_survive_restarts_and_return_with_a_rollback() {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path();
        fs::write(provide(store, &spec(0o644), b"one").unwrap(), "written").unwrap();
        assert_eq!(start(store, "one"), "written");
        assert_eq!(start(store, "two"), "two");
        assert_eq!(start(store, "one"), "written");
        let versions = fs::read_dir(store.join("etc/app.conf")).unwrap().count();
        assert_eq!(versions, 1, "a version without writes is deleted");
    }

    #[test]
    fn an_interrupted_start_leaves_no_partial_file() {
        let directory = tempfile::tempdir().unwrap();
        let staging = directory.path().join("etc/app.conf").join(STAGING_DIR);
        fs::create_dir_all(&staging).unwrap();
        fs::write(staging.join("file"), "o").unwrap();
        assert_eq!(start(directory.path(), "one"), "one");
    }

    #[test]
    fn a_mode_set_by_the_machine_stays_until_the_spec_changes() {
        let directory = tempfile::tempdir().unwrap();
        let file = provide(directory.path(), &spec(0o644), b"").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        let mode_with = |mode| fs::metadata(provide(directory.path(), &spec(mode), b"").unwrap()).unwrap().mode();
        assert_eq!(mode_with(0o644) & 0o777, 0o600);
        assert_eq!(mode_with(0o755) & 0o777, 0o755);
    }
}
