//! Injects spec files and secrets. Each is mounted over the image's file at its path, from memory or from the
//! machine's file store.
#![expect(clippy::disallowed_methods, reason = "works inside the machine's root, not in the data directory")]

use std::ffi::CString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use fabric::model::{InlineFile, MachineOptions};
use nix::mount::{MntFlags, umount2};
use nix::unistd::{Gid, Uid, chown};

use super::standard_files::{ensure_dir, ensure_file};
use super::{SecretFiles, attr, file_store, io_context, sys};

/// Staging directory for the files before they are mounted. `/dev` is in memory, too.
const STAGING_DIR: &str = "/dev/.given";

/// Mounts each file and secret at its path.
pub(crate) fn mount_files(options: &MachineOptions, secrets: &SecretFiles) -> io::Result<()> {
    let files = &options.files;
    if files.is_empty() && secrets.files.is_empty() {
        return Ok(());
    }
    ensure_dir(STAGING_DIR, 0o700)?;
    // No `NOEXEC`, since some files are scripts.
    let flags = attr::NOSUID | attr::NODEV;
    let tmpfs = sys::new_mount(c"tmpfs", &[(c"mode", c"700"), (c"size", c"8388608")], flags)?;
    io_context(STAGING_DIR, sys::attach_mount(&tmpfs, c"/dev/.given"))?;
    // The ledger only accepts entries that parse, so none is skipped here.
    let files = files.iter().filter_map(|(target, text)| {
        let spec = InlineFile::parse(target)?;
        spec.decode_content(text).map(|content| (spec, content))
    });
    let secrets = secrets.files.iter().filter_map(|(target, content)| {
        let spec = InlineFile::parse(target)?;
        Some((InlineFile { read_only: true, ..spec }, content.clone()))
    });
    let has_store = options.mounts().any(|mount| mount.is_file_store());
    for (number, (spec, content)) in files.chain(secrets).enumerate() {
        let source = if has_store && !spec.read_only {
            file_store::provide(Path::new(InlineFile::STORE_PATH), &spec, &content)
        } else {
            stage(number, &spec, &content)
        };
        io_context(&spec.path, source.and_then(|source| attach(&source, &spec)))?;
    }
    io_context(STAGING_DIR, umount2(STAGING_DIR, MntFlags::MNT_DETACH).map_err(io::Error::from))?;
    io_context(STAGING_DIR, fs::remove_dir(STAGING_DIR))
}

/// Writes a file to memory, and returns its path.
fn stage(number: usize, spec: &InlineFile, content: &[u8]) -> io::Result<PathBuf> {
    let staged = Path::new(STAGING_DIR).join(number.to_string());
    fs::write(&staged, content)?;
    chown(&staged, Some(Uid::from_raw(spec.uid)), Some(Gid::from_raw(spec.gid)))?;
    fs::set_permissions(&staged, Permissions::from_mode(spec.mode))?;
    Ok(staged)
}

/// Mounts the file `source` at the path of `spec`.
fn attach(source: &Path, spec: &InlineFile) -> io::Result<()> {
    let copy = sys::clone_mount(&CString::new(source.as_os_str().as_encoded_bytes())?, false)?;
    if spec.read_only {
        sys::set_mount_attr(&copy, attr::RDONLY, None)?;
    }
    fs::create_dir_all(Path::new(&spec.path).parent().unwrap_or(Path::new("/")))?;
    ensure_file(&spec.path, "")?;
    sys::attach_mount(&copy, &CString::new(spec.path.as_str())?)
}
