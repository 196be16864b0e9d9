//! Stores a machine's writable spec files in a volume, so that writes survive the machine.
//!
//! Each file has a directory in the store, with one subdirectory per version:
//!
//! ```text
//! etc/app.conf/current/file        the file that is mounted
//! etc/app.conf/current/deployed    the spec's content at the last start
//! etc/app.conf/DIGEST/...          a changed version that was replaced, and that a rollback to that content restores
//! etc/app.conf/DIGEST.N/...        a version that newer writes superseded, for manual recovery
//! .overwrite-DIGEST                a marker from `up --overwrite`
//! ```
//!
//! A file that the machine has changed stays mounted when the spec's content changes, unless a marker names the new
//! content. This is decided at the start, since an earlier check would miss the previous machine's last writes.
//! Versions appear and disappear by renames, so a crash leaves no partial one.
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

/// Chooses the current version for a start with `content`, and returns the path of the file to mount.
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
    let digest = Digest::of(content).to_string();
    let earlier = versions.join(&digest);
    let marker = store.join(spec.overwrite_marker_path());
    let has_marker = marker.try_exists()?;
    let overwrites = has_marker && read(&marker)? == digest.as_bytes();
    let previous = if current.try_exists()? { Some(read(&deployed)?) } else { None };
    let replaced = previous.filter(|previous| previous != content);
    if let Some(previous) = &replaced {
        let found = read(&file)?;
        let archived = versions.join(Digest::of(previous).to_string());
        if found == *previous {
            fs::rename(current, &staging)?;
            fs::remove_dir_all(&staging)?;
        } else if found == content {
            // The writes were deployed. The file now counts as unchanged, so a rollback needs them in the archive.
            archive_version(&earlier)?;
            fs::rename(current, archived)?;
        } else if overwrites {
            fs::rename(current, archived)?;
        } else {
            archive_version(&earlier)?;
            update_owner_and_mode(&file, &deployed, spec)?;
            fs::create_dir(&staging)?;
            let staged = staging.join("deployed");
            create(&staged, spec, content)?;
            fs::rename(staged, &deployed)?;
            File::open(current)?.sync_all()?;
            fs::remove_dir(&staging)?;
        }
    }
    if !current.try_exists()? {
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
    // The previous machine may restart before its replacement, and must leave the marker in place.
    if overwrites || (has_marker && replaced.is_some()) {
        fs::remove_file(&marker)?;
        File::open(store)?.sync_all()?;
    }
    update_owner_and_mode(&file, &deployed, spec)?;
    Ok(file)
}

/// Renames a version, if it exists, so that no rollback restores it.
fn archive_version(version: &Path) -> io::Result<()> {
    if !version.try_exists()? {
        return Ok(());
    }
    let mut number = 1_u64;
    while version.with_extension(number.to_string()).try_exists()? {
        number += 1;
    }
    fs::rename(version, version.with_extension(number.to_string()))
}

/// An owner or mode that the machine has set stays until the spec changes its own.
fn update_owner_and_mode(file: &Path, deployed: &Path, spec: &InlineFile) -> io::Result<()> {
    let meta = fs::metadata(deployed)?;
    if meta.mode() & 0o777 != spec.mode || meta.uid() != spec.uid || meta.gid() != spec.gid {
        set_owner_and_mode(&open(file)?, spec)?;
        set_owner_and_mode(&open(deployed)?, spec)?;
    }
    Ok(())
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

    fn write(store: &Path, content: &str) {
        fs::write(store.join(spec(0o644).stored_path()), content).unwrap();
    }

    fn allow_overwrite(store: &Path, content: &str) {
        let digest = Digest::of(content.as_bytes()).to_string();
        fs::write(store.join(spec(0o644).overwrite_marker_path()), digest).unwrap();
    }

    #[test]
    fn writes_after_a_download_survive_its_deployment_and_a_rollback() {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path();
        start(store, "a");
        write(store, "abc");
        assert_eq!(start(store, "ab"), "abc");
        write(store, "abcd");
        assert_eq!(start(store, "a"), "abcd");
    }

    #[test]
    fn deployed_writes_survive_a_rollback_and_follow_a_later_edit() {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path();
        start(store, "a");
        write(store, "ab");
        assert_eq!(start(store, "ab"), "ab");
        assert_eq!(start(store, "a"), "ab");
        assert_eq!(start(store, "ab"), "ab");
        assert_eq!(start(store, "edited"), "edited");
    }

    #[test]
    fn a_marker_applies_once_and_only_to_its_content() {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path();
        start(store, "one");
        write(store, "first");
        allow_overwrite(store, "two");
        assert_eq!(start(store, "other"), "first");
        assert_eq!(start(store, "two"), "first");
        allow_overwrite(store, "three");
        assert_eq!(start(store, "three"), "three");
        write(store, "second");
        assert_eq!(start(store, "two"), "second");
        assert_eq!(start(store, "three"), "second");
        let superseded = store.join(format!("etc/app.conf/{}.1/file", Digest::of(b"two")));
        assert_eq!(fs::read_to_string(superseded).unwrap(), "first");
    }

    #[test]
    fn overwritten_writes_return_with_a_rollback() {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path();
        start(store, "one");
        write(store, "written");
        allow_overwrite(store, "two");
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
