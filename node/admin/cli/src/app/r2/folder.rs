//! Relates the files of a folder to the objects of a bucket.
#![expect(clippy::disallowed_methods, reason = "reads and writes the user's files, which no seam covers")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Cursor, Read, Write};
use std::path::{Path, PathBuf};

use smartnode_app_server::data::{ListedObject, NewObject, etag, take_chunk};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::files::{AtomicFile, file_error};
use crate::output;

pub(super) struct FileUpload {
    pub path: PathBuf,
    pub object: NewObject,
}

impl FileUpload {
    pub(super) fn new(path: PathBuf, object: NewObject) -> Result<Self> {
        match object.check() {
            Ok(()) => Ok(FileUpload { path, object }),
            Err(error) => Err(CliError::new(Exit::Usage, format!("cannot upload {}: {error}", path.display()))),
        }
    }
}

/// Lists the regular files below `folder`. The key of each is `prefix` and its relative path.
pub(super) fn scan(folder: &Path, prefix: &str) -> Result<Vec<FileUpload>> {
    let (mut files, mut pending) = (Vec::new(), vec![(folder.to_owned(), prefix.to_owned())]);
    while let Some((directory, prefix)) = pending.pop() {
        let entries = fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in entries.map_err(|error| file_error("read", &directory, &error))? {
            let path = entry.path();
            let metadata = entry.metadata().map_err(|error| file_error("read", &path, &error))?;
            let Some(key) = entry.file_name().to_str().map(|name| format!("{prefix}{name}")) else {
                return Err(CliError::new(Exit::Usage, format!("cannot upload {path:?}: the name is not UTF-8")));
            };
            if metadata.is_dir() {
                pending.push((path, key + "/"));
            } else if metadata.is_file() {
                files.push(FileUpload::new(path, NewObject { key, bytes: metadata.len(), content_type: None })?);
            } else {
                output::print_diagnostic(&format!("warning: skipped {}: not a regular file", path.display()));
            }
        }
    }
    files.sort_by(|a, b| a.object.key.cmp(&b.object.key));
    Ok(files)
}

pub(super) fn has_content(path: &Path, object: &ListedObject) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() == object.bytes)
        && File::open(path).and_then(etag).is_ok_and(|etag| etag == object.etag)
}

/// The file for a key without its prefix. `None` if the key could leave the folder, or share a file with another key.
fn path_of(folder: &Path, key: &str) -> Option<PathBuf> {
    key.split('/').all(|part| !matches!(part, "" | "." | "..") && !part.contains('\0')).then(|| folder.join(key))
}

/// Returns the objects with their files, and the keys that cannot have one.
pub(super) fn assign_files(
    folder: &Path,
    prefix: &str,
    mut objects: Vec<ListedObject>,
) -> (Vec<(PathBuf, ListedObject)>, Vec<String>) {
    // Some clients create an empty object for each directory.
    objects.retain(|object| object.bytes > 0 || !object.key.ends_with('/'));
    let path = |object: &ListedObject| path_of(folder, object.key.strip_prefix(prefix)?);
    let parents = |path: PathBuf| path.ancestors().skip(1).map(Path::to_owned).collect::<Vec<_>>();
    let directories: BTreeSet<PathBuf> = objects.iter().filter_map(path).flat_map(parents).collect();
    let (mut files, mut unnamed) = (Vec::new(), Vec::new());
    for object in objects {
        match path(&object).filter(|path| !directories.contains(path)) {
            Some(path) => files.push((path, object)),
            None => unnamed.push(object.key),
        }
    }
    (files, unnamed)
}

fn create_file(path: &Path) -> Result<(AtomicFile, File)> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(|error| file_error("create", parent, &error))?;
    }
    AtomicFile::create(path, 0o666)
}

/// The output of a request for many objects. Each file appears when it is complete.
pub(super) struct DownloadStream {
    paths: std::vec::IntoIter<PathBuf>,
    current: Option<(AtomicFile, File)>,
    received: Vec<u8>,
}

impl DownloadStream {
    pub(super) fn new(paths: Vec<PathBuf>) -> Self {
        DownloadStream { paths: paths.into_iter(), current: None, received: Vec::new() }
    }

    fn store(&mut self, chunk: &[u8]) -> Result<()> {
        let (guard, mut file) = match self.current.take() {
            Some(current) => current,
            None => create_file(&self.paths.next().ok_or_else(|| io::Error::other("received too many objects"))?)?,
        };
        if chunk.is_empty() {
            return guard.commit(&file);
        }
        file.write_all(chunk)?;
        self.current = Some((guard, file));
        Ok(())
    }
}

impl Write for DownloadStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.received.extend_from_slice(bytes);
        while let Some(chunk) = take_chunk(&mut self.received) {
            self.store(&chunk).map_err(|error| io::Error::other(error.cause))?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The input of a put request. Opens one file at a time.
pub(super) struct UploadStream {
    files: std::vec::IntoIter<FileUpload>,
    current: io::Take<Box<dyn Read>>,
    path: PathBuf,
}

impl UploadStream {
    pub(super) fn new(files: Vec<FileUpload>) -> Self {
        let empty: Box<dyn Read> = Box::new(io::empty());
        UploadStream { files: files.into_iter(), current: empty.take(0), path: PathBuf::new() }
    }

    fn read_next(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.limit() == 0 {
            let Some(FileUpload { path, object }) = self.files.next() else { return Ok(0) };
            self.path = path;
            let header = serde_json::to_string(&object)? + "\n";
            let bytes = header.len() as u64 + object.bytes;
            let content: Box<dyn Read> = Box::new(Cursor::new(header).chain(File::open(&self.path)?));
            self.current = content.take(bytes);
        }
        match self.current.read(buffer)? {
            0 if !buffer.is_empty() => Err(io::Error::other("the file shrank during the upload")),
            length => Ok(length),
        }
    }
}

impl Read for UploadStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_next(buffer).map_err(|error| io::Error::other(format!("{}: {error}", self.path.display())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cannot_leave_the_folder() {
        assert_eq!(path_of(Path::new("out"), "a/..b"), Some("out/a/..b".into()));
        assert!(["../a", "/a", "a//b", "a/", "a/./b", ""].iter().all(|key| path_of(Path::new("out"), key).is_none()));
    }

    #[test]
    fn interrupted_download_leaves_only_complete_files() {
        let folder = tempfile::tempdir().unwrap();
        let paths = ["a", "empty", "partial"].map(|name| folder.path().join(name));
        let mut stream = DownloadStream::new(paths.to_vec());
        for byte in b"\0\0\0\x02ab\0\0\0\x01c\0\0\0\0\0\0\0\0\0\0\0\x01d" {
            stream.write_all(&[*byte]).unwrap();
        }
        drop(stream);
        assert_eq!(paths.map(|path| fs::read_to_string(path).ok()), [Some("abc".into()), Some(String::new()), None]);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }

    #[test]
    fn file_that_shrinks_fails_the_upload() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("a"), "abc").unwrap();
        let [whole, shrunk] = [(); 2].map(|()| UploadStream::new(scan(folder.path(), "p/").unwrap()));
        assert_eq!(io::read_to_string(whole).unwrap(), "{\"key\":\"p/a\",\"bytes\":3,\"content_type\":null}\nabc");
        fs::write(folder.path().join("a"), "a").unwrap();
        assert!(io::read_to_string(shrunk).is_err());
    }
}
