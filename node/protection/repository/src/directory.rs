//! Backups in a directory of this host, which may be on another disk or on a network file system.
#![expect(clippy::disallowed_methods, reason = "backup files are not simulated")]

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use smartnode_data_io::stream::blocking;

use super::store::{Object, ObjectStore, StoreError};

/// Suffix of files that are being written.
const TEMP_SUFFIX: &str = ".new";

/// A backup directory, which must already exist. Creating it would make an unmounted disk look like an empty target.
#[derive(Debug)]
pub(crate) struct Directory(PathBuf);

/// Adds the failed action to an error.
fn with_context<T>(what: &str, path: &Path, result: io::Result<T>) -> Result<T, StoreError> {
    result.map_err(|source| StoreError::Io { what: format!("{what} {}", path.display()), source })
}

fn write_atomically(path: &Path, content: &[u8]) -> io::Result<()> {
    let folder = path.parent().unwrap_or(path);
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let mut new = path.as_os_str().to_owned();
    new.push(TEMP_SUFFIX);
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    match File::open(folder)?.sync_all() {
        // Some network file systems cannot sync a directory.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

fn read(path: &Path, part: Option<Range<u64>>) -> io::Result<Vec<u8>> {
    let Some(part) = part else { return fs::read(path) };
    let file = File::open(path)?;
    let end = part.end.min(file.metadata()?.len());
    let mut bytes = vec![0; end.saturating_sub(part.start) as usize];
    file.read_exact_at(&mut bytes, part.start)?;
    Ok(bytes)
}

fn list(root: &Path, folder: &str) -> io::Result<Vec<Object>> {
    let Some(entries) = fabric::if_found(fs::read_dir(root.join(folder)))? else { return Ok(Vec::new()) };
    let mut objects = Vec::new();
    for entry in entries {
        let entry = entry?;
        let Some(name) = entry.file_name().to_str().map(|name| format!("{folder}/{name}")) else { continue };
        // Skip files that were just removed or are still being written.
        let Some(meta) =
            fabric::if_found(entry.metadata())?.filter(|meta| meta.is_file() && !name.ends_with(TEMP_SUFFIX))
        else {
            continue;
        };
        let changed = meta.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        objects.push(Object { name, bytes: meta.len(), modified_ms: changed.as_millis() as u64 });
    }
    objects.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(objects)
}

fn list_folders(root: &Path) -> io::Result<Vec<String>> {
    let mut folders = Vec::new();
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if fabric::if_found(entry.file_type())?.is_some_and(|kind| kind.is_dir()) {
            folders.extend(entry.file_name().into_string().ok());
        }
    }
    Ok(folders)
}

impl Directory {
    /// Opens an existing directory.
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        if path.is_absolute() && path.is_dir() {
            return Ok(Directory(path.to_owned()));
        }
        let message = match path.is_absolute() {
            true => format!(
                "directory {} not found on this host; mount or create it first (backups run on a node)",
                path.display()
            ),
            false => {
                format!("invalid backup target \"{}\": expected an absolute path or s3://BUCKET/PREFIX", path.display())
            }
        };
        Err(StoreError::InvalidTarget(message))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        what: &str,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let path = self.0.join(name);
        let at = path.clone();
        with_context(what, &path, blocking(move || work(&at)).await.flatten())
    }
}

#[async_trait]
impl ObjectStore for Directory {
    async fn put(&self, name: &str, content: Vec<u8>) -> Result<(), StoreError> {
        self.run_blocking("write", name, move |path| write_atomically(path, &content)).await
    }

    async fn get(&self, name: &str, part: Option<Range<u64>>) -> Result<Option<Vec<u8>>, StoreError> {
        self.run_blocking("read", name, move |path| fabric::if_found(read(path, part))).await
    }

    async fn list(&self, folder: &str) -> Result<Vec<Object>, StoreError> {
        let subdir = folder.to_owned();
        self.run_blocking("list", "", move |root| list(root, &subdir)).await
    }

    async fn list_folders(&self) -> Result<Vec<String>, StoreError> {
        self.run_blocking("list", "", list_folders).await
    }

    async fn remove(&self, name: &str) -> Result<(), StoreError> {
        match self.run_blocking("remove", name, |path| fabric::ignore_not_found(fs::remove_file(path))).await {
            // For example, the file was made immutable with `chattr`.
            Err(StoreError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
                Err(StoreError::Protected { name: name.to_owned(), message: source.to_string() })
            }
            removed => removed,
        }
    }
}
