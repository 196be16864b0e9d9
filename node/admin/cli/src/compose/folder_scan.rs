//! Scans local folders that are uploaded to volumes, and detects changes since the last upload.
//!
//! The cluster stores a manifest with a content fingerprint for each uploaded file. A local [`SyncState`] adds owners
//! and modes, which differ between hosts, and caches fingerprints to avoid rehashing. For volumes filled by version
//! 0.4, the cluster has no manifest, so it is derived from the local state.
#![expect(clippy::disallowed_methods, reason = "reads files of the user, which no seam covers")]

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use smartnode_project::manifest::{FIFO_FINGERPRINT, Manifest, checksum, fingerprint, link_fingerprint};
use smartnode_settings::config::text;

/// File sizes are rounded up to whole blocks.
const BLOCK_BYTES: u64 = 4096;
/// Directory modes that result from common umasks.
const DEFAULT_MODES: [u32; 4] = [0o755, 0o775, 0o750, 0o700];

/// A file's size, mtime (seconds and nanoseconds), mode, uid and gid.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileState(u64, i64, i64, u32, u32, u32);

impl FileState {
    fn from_metadata(meta: &Metadata) -> Self {
        FileState(meta.len(), meta.mtime(), meta.mtime_nsec(), meta.mode() & 0o7777, meta.uid(), meta.gid())
    }
}

/// A cached file fingerprint, valid while the inode number and ctime are unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CachedHash {
    inode: u64,
    changed_at: (i64, i64),
    fingerprint: String,
}

fn fingerprint_entry(path: &Path, meta: &Metadata) -> io::Result<String> {
    if meta.is_file() {
        fingerprint(fs::File::open(path)?, meta.mode() & 0o111 != 0)
    } else if meta.is_symlink() {
        Ok(link_fingerprint(fs::read_link(path)?.as_os_str().as_encoded_bytes()))
    } else {
        Ok(FIFO_FINGERPRINT.to_owned())
    }
}

/// The contents of a folder.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FolderScan {
    /// Files and links, by their paths in the folder.
    pub files: BTreeMap<String, FileState>,
    /// Fingerprints of `files`.
    pub hashes: BTreeMap<String, CachedHash>,
    /// Directories, by their paths in the folder.
    pub directories: BTreeMap<String, FileState>,
    /// Space needed in a volume.
    pub bytes: u64,
    /// Sockets and devices, which are not copied.
    pub special_files: Vec<String>,
    /// Metadata of the scanned folder itself.
    pub root: FileState,
}

impl FolderScan {
    /// Scans a folder without crossing mount points.
    pub(crate) fn new(folder: &str, cache: &BTreeMap<String, CachedHash>) -> io::Result<Self> {
        Self::walk(folder, Some(cache))
    }

    /// The space that a folder needs in a volume. Reads no file contents.
    pub(crate) fn size(folder: &str) -> io::Result<u64> {
        Ok(Self::walk(folder, None)?.bytes)
    }

    fn walk(folder: &str, cache: Option<&BTreeMap<String, CachedHash>>) -> io::Result<Self> {
        let root = fs::metadata(folder)?;
        let (mut scan, mut pending) =
            (FolderScan { root: FileState::from_metadata(&root), ..FolderScan::default() }, vec![PathBuf::new()]);
        while let Some(relative) = pending.pop() {
            let directory = Path::new(folder).join(&relative);
            let with_path =
                |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", directory.display()));
            for entry in fs::read_dir(&directory).map_err(with_path)? {
                let entry = entry?;
                let meta = match entry.metadata() {
                    // The entry was deleted after the directory was read.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    meta => meta.map_err(with_path)?,
                };
                let (path, kind) = (relative.join(entry.file_name()), meta.file_type());
                scan.bytes += meta.len().div_ceil(BLOCK_BYTES) * BLOCK_BYTES;
                if kind.is_dir() {
                    scan.directories.insert(path.to_string_lossy().into_owned(), FileState::from_metadata(&meta));
                    pending.extend((meta.dev() == root.dev()).then_some(path));
                } else if kind.is_socket() || kind.is_char_device() || kind.is_block_device() {
                    scan.special_files.push(path.to_string_lossy().into_owned());
                } else if let Some(cache) = cache {
                    let name = path.to_string_lossy().into_owned();
                    scan.files.insert(name.clone(), FileState::from_metadata(&meta));
                    let changed_at = (meta.ctime(), meta.ctime_nsec());
                    let cached = cache.get(&name).filter(|it| (it.inode, it.changed_at) == (meta.ino(), changed_at));
                    let fingerprint = match cached {
                        Some(cached) => cached.fingerprint.clone(),
                        // Treat an unreadable file as changed. It causes an error only if it is actually copied.
                        None => fingerprint_entry(&entry.path(), &meta).unwrap_or_else(|_| "unreadable".to_owned()),
                    };
                    scan.hashes.insert(name, CachedHash { inode: meta.ino(), changed_at, fingerprint });
                }
            }
        }
        Ok(scan)
    }

    pub(crate) fn manifest(&self) -> Manifest {
        self.hashes.iter().map(|(path, hashed)| (path.clone(), hashed.fingerprint.clone())).collect()
    }

    /// Identifies the content, modes and owners of all entries. Times are omitted, since every checkout has its own.
    pub(crate) fn checksum(&self) -> String {
        let describe = |&FileState(_, _, _, mode, uid, gid): &FileState| format!("{mode:o} {uid} {gid}");
        let mut all = Manifest::from([(String::new(), describe(&self.root))]);
        for (path, state) in self.directories.iter().chain(&self.files) {
            let content = self.hashes.get(path).map_or("directory", |hashed| hashed.fingerprint.as_str());
            all.insert(path.clone(), format!("{content} {}", describe(state)));
        }
        checksum(&all).to_string()
    }

    /// Whether an empty folder's owner and mode look deliberate and should be applied to the volume. A folder that the
    /// local user (`current_uid`) just created with a default mode does not qualify, since applications usually expect
    /// the owner set by their image. `users` are the users that the services run as.
    pub(crate) fn has_custom_permissions(&self, current_uid: u32, users: &[&str]) -> bool {
        let FileState(_, _, _, mode, uid, gid) = self.root;
        if (uid, gid, mode) == (0, 0, 0o755) {
            return false;
        }
        let is_service_user = users.iter().any(|user| user.split(':').next() == Some(uid.to_string().as_str()));
        uid != current_uid || is_service_user || !DEFAULT_MODES.contains(&mode)
    }
}

/// The state of a folder when it was last uploaded to a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SyncState {
    pub folder: String,
    /// The files at the time of the upload.
    pub files: BTreeMap<String, FileState>,
    /// Cached fingerprints.
    #[serde(default)]
    pub hashes: BTreeMap<String, CachedHash>,
}

impl SyncState {
    /// Reconstructs the manifest of the last upload. A file whose metadata is unchanged gets its current fingerprint,
    /// and any other file gets an empty one.
    pub(crate) fn manifest(&self, current: &FolderScan) -> Manifest {
        let entry = |(path, state): (&String, &FileState)| {
            let unchanged = current.hashes.get(path).filter(|_| current.files.get(path) == Some(state));
            (path.clone(), unchanged.map(|hashed| hashed.fingerprint.clone()).unwrap_or_default())
        };
        self.files.iter().map(entry).collect()
    }

    /// Whether a file's mode or owner has changed since the last upload.
    pub(crate) fn permissions_changed(&self, current: &FolderScan, path: &str) -> bool {
        let permissions = |&FileState(_, _, _, mode, uid, gid): &FileState| (mode, uid, gid);
        self.files.get(path).zip(current.files.get(path)).is_some_and(|(old, new)| permissions(old) != permissions(new))
    }

    pub(crate) fn read(volume: &str) -> Option<Self> {
        serde_json::from_slice(&fs::read(state_path(volume)?).ok()?).ok()
    }

    pub(crate) fn write(&self, volume: &str) -> io::Result<()> {
        let path = state_path(volume).ok_or(io::ErrorKind::NotFound)?;
        fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
        // Replace the file atomically.
        let new = path.with_extension("new");
        fs::write(&new, serde_json::to_vec(self)?)?;
        fs::rename(new, path)
    }
}

/// Whether a path really no longer exists. Absence from a scan is not enough: scans skip other file systems, and a
/// directory may have replaced a file.
pub(crate) fn is_deleted(folder: &str, path: &str) -> bool {
    fs::symlink_metadata(Path::new(folder).join(path)).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Whether uploading `outer` includes its subfolder `inner`. Uploads neither follow symbolic links nor cross file
/// systems.
pub(crate) fn is_copied_with(inner: &str, outer: &str) -> bool {
    let device = fs::metadata(outer).ok().map(|meta| meta.dev());
    let mut between = Path::new(inner).ancestors().take_while(|path| *path != Path::new(outer));
    between.all(|path| fs::symlink_metadata(path).ok().is_none_or(|meta| meta.is_dir() && Some(meta.dev()) == device))
}

/// Path of the sync state file for a volume id.
fn state_path(volume: &str) -> Option<PathBuf> {
    let from_env = std::env::var_os("XDG_STATE_HOME").filter(|value| !value.is_empty()).map(PathBuf::from);
    let state = from_env.or_else(|| Some(text::home_dir()?.join(".local/state")))?;
    Some(state.join(format!("smartnode/folders/{volume}.json")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use smartnode_project::manifest::Changes;

    use super::*;

    #[test]
    fn folder_changes_are_detected() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        fs::create_dir(at("conf")).unwrap();
        fs::write(at("conf/a"), "1").unwrap();
        fs::write(at("b"), "1").unwrap();
        let _socket = UnixListener::bind(at("conf/live.sock")).unwrap();
        let scan = || FolderScan::new(folder.path().to_str().unwrap(), &BTreeMap::new()).unwrap();
        let before = scan();
        assert_eq!(before.special_files, ["conf/live.sock"]);
        assert_eq!(before.bytes % BLOCK_BYTES, 0);
        let state = SyncState { files: before.files.clone(), ..SyncState::default() };
        assert_eq!(state.manifest(&scan()), before.manifest());

        fs::write(at("conf/a"), "12").unwrap();
        fs::write(at("conf/c"), "").unwrap();
        fs::remove_file(at("b")).unwrap();
        for copied in [before.manifest(), state.manifest(&scan())] {
            let changes = Changes::between([Some(&copied)], &scan().manifest());
            assert_eq!(changes.changed.keys().collect::<Vec<_>>(), ["conf/a", "conf/c"]);
            assert_eq!(changes.removed, ["b"]);
        }
    }

    #[test]
    fn only_nonexistent_paths_count_as_deleted() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("beyond"), "").unwrap();
        fs::create_dir(folder.path().join("was-a-file")).unwrap();
        std::os::unix::fs::symlink("nowhere", folder.path().join("link")).unwrap();
        let root = folder.path().to_str().unwrap();
        assert!(
            is_copied_with(&format!("{root}/was-a-file/new"), root) && !is_copied_with(&format!("{root}/link/a"), root)
        );
        let mut removed = vec!["beyond", "deleted", "link", "was-a-file"];
        removed.retain(|path| is_deleted(folder.path().to_str().unwrap(), path));
        assert_eq!(removed, ["deleted"]);
    }

    #[test]
    fn empty_folder_permissions_count_only_if_customized() {
        let is_custom = |uid: u32, mode: u32, users: &[&str]| {
            FolderScan { root: FileState(0, 0, 0, mode, uid, uid), ..FolderScan::default() }
                .has_custom_permissions(1000, users)
        };
        assert!(!is_custom(0, 0o755, &["0"]), "as every volume begins");
        assert!(!is_custom(1000, 0o755, &["", "grafana"]), "the user has just made it");
        assert!(
            is_custom(1000, 0o755, &["1000:1000"])
                && is_custom(1000, 0o777, &[])
                && is_custom(472, 0o755, &[])
                && is_custom(0, 0o700, &[])
        );
    }
}
