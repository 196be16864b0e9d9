//! Writes the file that holds an app's blobs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use smartnode_js_engine::worker::{Asset, BLOBS_FILE, Blob};

use crate::error::{Error, Result, write_error};

const BYTES_MAX: u64 = 1 << 30;

pub(crate) struct BlobWriter {
    file: File,
    partial: PathBuf,
    written_bytes: u64,
    by_hash: BTreeMap<String, Blob>,
}

impl BlobWriter {
    pub(crate) fn create(directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory).map_err(write_error(directory))?;
        let partial = directory.join(format!("{BLOBS_FILE}.partial"));
        let file = File::create(&partial).map_err(write_error(&partial))?;
        Ok(BlobWriter { file, partial, written_bytes: 0, by_hash: BTreeMap::new() })
    }

    /// Stores content, once if it repeats.
    pub(crate) fn add(&mut self, content: &[u8]) -> Result<Asset> {
        let etag = blake3::hash(content).to_hex()[..32].to_owned();
        if let Some(blob) = self.by_hash.get(&etag) {
            return Ok(Asset { content: *blob, etag });
        }
        let blob = Blob { offset: self.written_bytes, bytes: content.len() as u64 };
        self.written_bytes += blob.bytes;
        if self.written_bytes > BYTES_MAX {
            return Err(Error::TooLarge { what: "the total size of the app's files".to_owned(), bytes_max: BYTES_MAX });
        }
        self.file.write_all(content).map_err(write_error(&self.partial))?;
        self.by_hash.insert(etag.clone(), blob);
        Ok(Asset { content: blob, etag })
    }

    /// Replaces the previous file by a rename, since a running `app dev` may still be serving from it.
    pub(crate) fn finish(self) -> Result<()> {
        let path = self.partial.with_file_name(BLOBS_FILE);
        fs::rename(&self.partial, &path).map_err(write_error(&path))
    }
}
