//! The files that hold the content of objects. Their names are random, and never derived from keys.
//!
//! A file is written and synced in `incoming`, recorded in the index, and then moved to `content`. Only `incoming` can
//! therefore hold orphans, and recovery does not depend on the number of objects.
#![expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;

use crate::http::Body;
use crate::local_db::{DiskError, blocking, create_directory, random_id, remove_file, sync_directory};
use crate::r2::error::R2Error;
use crate::r2::object::Range;
use crate::r2::upload::Upload;

const CHUNK_BYTES: usize = 256 << 10;

/// A file of an object, in the order of its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Segment {
    pub name: String,
    pub bytes: u64,
}

pub(super) struct Files {
    incoming: PathBuf,
    content: PathBuf,
    /// The versions that are being downloaded. Their files stay, even if the object is replaced or deleted.
    readers: Mutex<Vec<Weak<str>>>,
}

/// A file that is not in the index yet. Dropping it deletes the file.
pub(super) struct NewFile {
    name: String,
    /// Locked, which protects it from recovery.
    file: File,
    files: Arc<Files>,
    is_kept: bool,
}

impl NewFile {
    /// Moves the file into place if `record` adds it to the index.
    pub(super) fn commit<T>(mut self, record: impl FnOnce(&str) -> Result<T, R2Error>) -> Result<T, R2Error> {
        let result = record(&self.name);
        // After an I/O error the commit may or may not be on disk, so recovery decides.
        self.is_kept = matches!(result, Ok(_) | Err(R2Error::Disk(DiskError::Io(_) | DiskError::Sqlite(_))));
        if result.is_ok() {
            // If this fails, the file is read from `incoming` until recovery moves it.
            let _ = fs::rename(self.files.incoming.join(&self.name), self.files.content.join(&self.name));
        }
        result
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.is_kept {
            let _ = fs::remove_file(self.files.incoming.join(&self.name));
        }
    }
}

impl Files {
    pub(super) fn new(directory: &Path) -> Self {
        let (incoming, content) = (directory.join("incoming"), directory.join("content"));
        Files { incoming, content, readers: Mutex::default() }
    }

    /// Held from the creation of a file until it is locked. Recovery, also that of `app r2` in another process, would
    /// otherwise take it for an orphan.
    fn lock_creation(&self) -> io::Result<File> {
        let directory = File::open(&self.incoming)?;
        directory.lock()?;
        Ok(directory)
    }

    fn create(self: &Arc<Self>) -> Result<NewFile, DiskError> {
        create_directory(&self.incoming)?;
        create_directory(&self.content)?;
        let name = random_id()?;
        let _creation = self.lock_creation()?;
        let file = File::create_new(self.incoming.join(&name))?;
        let new = NewFile { file, name, files: self.clone(), is_kept: false };
        new.file.lock()?;
        Ok(new)
    }

    /// Writes an upload to a new file, durably.
    pub(super) async fn receive(self: &Arc<Self>, upload: &mut Upload<'_>) -> Result<NewFile, R2Error> {
        let files = self.clone();
        let mut new = blocking(move || files.create()).await?;
        loop {
            let (chunk, is_last) = (upload.read(CHUNK_BYTES).await?, upload.is_finished());
            new = blocking(move || {
                new.file.write_all(&chunk)?;
                if is_last {
                    new.file.sync_all()?;
                    sync_directory(&new.files.incoming)?;
                }
                Ok::<_, DiskError>(new)
            })
            .await?;
            if is_last {
                return Ok(new);
            }
        }
    }

    /// Finishes or removes the files of interrupted uploads.
    pub(super) fn recover(&self, is_indexed: impl Fn(&str) -> rusqlite::Result<bool>) -> Result<(), DiskError> {
        if !self.incoming.is_dir() {
            return Ok(());
        }
        let _creation = self.lock_creation()?;
        for entry in fs::read_dir(&self.incoming)? {
            let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
            if !File::open(&path).is_ok_and(|file| file.try_lock().is_ok()) {
                continue;
            }
            match is_indexed(&name.to_string_lossy())? {
                true => fs::rename(path, self.content.join(name))?,
                false => remove_file(&path)?,
            }
        }
        Ok(())
    }

    /// Removes files durably, so that their records can be deleted.
    pub(super) fn remove(&self, names: &[String]) -> io::Result<()> {
        for name in names {
            remove_file(&self.incoming.join(name))?;
            remove_file(&self.content.join(name))?;
        }
        sync_directory(&self.content)
    }

    fn open(&self, name: &str) -> io::Result<File> {
        let open = |directory: &Path| File::open(directory.join(name));
        // The last attempt finds a file that recovery has just moved.
        open(&self.content).or_else(|_| open(&self.incoming)).or_else(|_| open(&self.content))
    }

    pub(super) fn is_being_read(&self, version: &str) -> bool {
        let readers = self.readers.lock();
        readers.iter().any(|reader| reader.upgrade().is_some_and(|read| &*read == version))
    }

    /// Streams a range of an object. Call this while the index is locked, so that no deletion intervenes.
    pub(super) fn read(self: Arc<Self>, version: &str, segments: Vec<Segment>, range: Range) -> io::Result<Body> {
        let version: Arc<str> = version.into();
        let mut readers = self.readers.lock();
        readers.retain(|reader| reader.strong_count() > 0);
        readers.push(Arc::downgrade(&version));
        drop(readers);
        let mut reading = Reading { files: self, _version: version, segments: segments.into(), file: None, range };
        // Opened now, so that a missing file is an error of `get` instead of a broken stream.
        reading.seek()?;
        let chunks = stream::try_unfold(reading, |mut reading| async move {
            if reading.range.length == 0 {
                return Ok(None);
            }
            let read = move || reading.next_chunk().map(|chunk| Some((Frame::data(chunk), reading)));
            tokio::task::spawn_blocking(read).await?
        });
        Ok(StreamBody::new(chunks).boxed_unsync())
    }
}

struct Reading {
    files: Arc<Files>,
    _version: Arc<str>,
    segments: VecDeque<Segment>,
    /// The first segment's file.
    file: Option<File>,
    /// The bytes still to read, from the start of the first segment.
    range: Range,
}

impl Reading {
    /// Opens the segment with the next byte. Returns its file, and the bytes to read from it.
    fn seek(&mut self) -> io::Result<(&File, Range)> {
        while self.segments.len() > 1
            && let Some(passed) = self.segments.pop_front_if(|segment| segment.bytes <= self.range.offset)
        {
            self.range.offset -= passed.bytes;
            self.file = None;
        }
        let segment = self.segments.front().ok_or(io::ErrorKind::NotFound)?;
        let file = self.file.take().map_or_else(|| self.files.open(&segment.name), Ok)?;
        let length = segment.bytes.saturating_sub(self.range.offset).min(self.range.length);
        Ok((self.file.insert(file), Range { length, ..self.range }))
    }

    fn next_chunk(&mut self) -> io::Result<Bytes> {
        let (file, Range { offset, length }) = self.seek()?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut chunk = vec![0; length.min(CHUNK_BYTES as u64) as usize];
        file.read_exact_at(&mut chunk, offset)?;
        self.range.offset += chunk.len() as u64;
        self.range.length -= chunk.len() as u64;
        Ok(chunk.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_spares_a_file_that_is_being_created() {
        let directory = tempfile::tempdir().unwrap();
        let files = Arc::new(Files::new(directory.path()));
        std::thread::scope(|scope| {
            let is_intact = |_| files.incoming.join(&files.create().unwrap().name).exists();
            let uploads = scope.spawn(move || (0..1000).all(is_intact));
            while !uploads.is_finished() {
                files.recover(|_| Ok(false)).unwrap();
                std::thread::yield_now();
            }
            assert!(uploads.join().unwrap());
        });
    }
}
