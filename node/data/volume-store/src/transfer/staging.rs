//! The destination's copy of a layer during a transfer: `<root>/<move>/tree`, plus the marker `<root>/<move>/prepared`
//! once the tree is complete and on disk.
//!
//! After a crash, use [`staged_moves`] to list the leftover directories and [`abort`] to remove stale ones. Leftover
//! content is never trusted: a resumed stream rescans the tree.
#![expect(clippy::disallowed_methods, reason = "machine layers are not simulated")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use fabric::limits::CHUNK_BYTES;
use fabric::{Digest, MoveId};
use rustix::fs::FlockOperation;
use smartnode_data_io::tree::confined::ConfinedDir;
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerKindV1, block_len, display_path};
use smartnode_data_io::tree::flush;
use smartnode_data_io::tree::scan::{ScanError, Scanner};
use smartnode_data_io::tree::write::{self, write_sparsely};
use smartnode_sync_volumes::BlockFile;
use thiserror::Error;

use super::plan::{self, UNKNOWN_BLOCK};

/// Why staging a layer failed.
#[derive(Debug, Error)]
pub enum StagingError {
    #[error("failed to write {path:?} in the disk of an incoming machine")]
    Io {
        /// A path within the layer, or the path of the staging directory.
        path: String,
        source: io::Error,
    },
    /// The files staged before cannot be read.
    #[error("failed to read the disk of an incoming machine")]
    Scan(#[from] ScanError),
    /// Another stream is receiving this move.
    #[error("a transfer for move {0:?} is already in progress")]
    Busy(MoveId),
    /// The source sent a block that the layer does not have.
    #[error("block {1} not found in layer entry {0}")]
    NoSuchBlock(u32, u32),
    /// Blocks are missing at the end of the last pass.
    #[error("the received disk is missing {0} blocks")]
    Incomplete(usize),
    /// No layer is prepared for the move.
    #[error("the machine's disk for move {0:?} is missing or was not fully received")]
    NotPrepared(MoveId),
}

fn entry_error(path: &[u8]) -> impl FnOnce(io::Error) -> StagingError + '_ {
    move |source| StagingError::Io { path: display_path(path), source }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> StagingError + '_ {
    move |source| StagingError::Io { path: path.display().to_string(), source }
}

/// A layer that is being received.
#[derive(Debug)]
pub struct Staging {
    dir: PathBuf,
    tree_dir: ConfinedDir,
    /// The staged layer. Blocks not received yet have the digest [`UNKNOWN_BLOCK`].
    layer: Layer,
    /// Paths whose content or attributes are not on disk yet.
    dirty: BTreeSet<Vec<u8>>,
    /// The digest in the file `prepared`, if it exists.
    prepared_digest: Option<Digest>,
    /// The staging directory, locked as long as this value lives.
    locked_dir: File,
}

/// Name of the file that marks a layer as complete and on disk.
const PREPARED_MARKER: &str = "prepared";

fn staging_dir(root: &Path, id: MoveId) -> PathBuf {
    root.join(id.to_string())
}

fn make_dir(path: &Path) -> Result<(), StagingError> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_error(path))
}

fn sync_dir(path: &Path) -> Result<(), StagingError> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(io_error(path))
}

impl Staging {
    /// Opens the staging directory of a move, with any files from an earlier stream. Fails if another stream is using
    /// it.
    pub fn open(root: &Path, id: MoveId) -> Result<Self, StagingError> {
        let dir = staging_dir(root, id);
        let tree = dir.join("tree");
        make_dir(&tree)?;
        let lock = File::open(&dir).map_err(io_error(&dir))?;
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(StagingError::Busy(id)),
            Err(error) => return Err(io_error(&dir)(error.into())),
        }
        // From here on the tree may change, so it no longer counts as prepared.
        remove_file(&dir.join(PREPARED_MARKER))?;
        let have = Scanner::default().scan(&tree, true)?;
        let tree_dir = ConfinedDir::open(&tree).map_err(io_error(&tree))?;
        let dirty = have.entries.iter().map(|entry| entry.path.clone()).collect();
        Ok(Staging { dir, tree_dir, layer: have, dirty, prepared_digest: None, locked_dir: lock })
    }

    /// Blocks kept from an earlier stream.
    pub fn blocks_held(&self) -> u64 {
        let held = |entry: &LayerEntryV1| match &entry.kind {
            LayerKindV1::File { blocks, .. } => blocks.iter().filter(|digest| **digest != Digest::default()).count(),
            _ => 0,
        };
        self.layer.entries.iter().map(|entry| held(entry) as u64).sum()
    }

    /// Updates the staged tree's structure to match the validated manifest `want`. Returns the blocks that must still
    /// be received.
    pub fn begin_pass(&mut self, want: Layer) -> Result<Vec<(u32, u32)>, StagingError> {
        let missing = plan::missing_blocks(&self.layer, &want);
        let changed = plan::changed_paths(&self.layer, &want);
        if self.prepared_digest.take_if(|prepared_digest| *prepared_digest != want.digest()).is_some() {
            remove_file(&self.dir.join(PREPARED_MARKER))?;
        }
        for path in plan::paths_to_remove(&self.layer, &want) {
            self.tree_dir.remove(&path).map_err(entry_error(&path))?;
        }
        // Other entries are left alone, since touching them would change their times.
        for entry in want.entries.iter().filter(|entry| changed.contains(&entry.path)) {
            if !entry.path.is_empty() {
                self.create_entry(entry).map_err(entry_error(&entry.path))?;
            }
        }
        self.dirty.extend(changed);
        self.layer = want;
        for (entry, block) in &missing {
            if let LayerKindV1::File { blocks, .. } = &mut self.layer.entries[*entry as usize].kind {
                blocks[*block as usize] = UNKNOWN_BLOCK;
            }
        }
        Ok(missing)
    }

    /// Creates an entry if it is missing, and sets the size and the holes of a file.
    fn create_entry(&self, entry: &LayerEntryV1) -> io::Result<()> {
        let path = entry.path.as_slice();
        let exists = self.tree_dir.stat(path)?.is_some();
        match &entry.kind {
            LayerKindV1::File { size, blocks } if exists => {
                let file = self.tree_dir.open_write(path)?;
                let old = rustix::fs::fstat(&file)?.st_size as u64;
                if old != *size {
                    rustix::fs::ftruncate(&file, *size)?;
                }
                for (index, digest) in blocks.iter().enumerate() {
                    let at = index as u64 * CHUNK_BYTES as u64;
                    if *digest == Digest::default() && at < old {
                        file.punch_hole(at, block_len(*size, index as u32) as u64)?;
                    }
                }
                Ok(())
            }
            _ if exists => Ok(()),
            _ => write::create(&self.tree_dir, entry),
        }
    }

    /// Writes a verified block.
    ///
    /// # Errors
    /// When the layer has no such block.
    pub fn write_block(&mut self, entry: u32, block: u32, digest: Digest, bytes: &[u8]) -> Result<(), StagingError> {
        let missing = || StagingError::NoSuchBlock(entry, block);
        let item = self.layer.entries.get_mut(entry as usize).ok_or_else(missing)?;
        let LayerKindV1::File { size, blocks } = &mut item.kind else { return Err(missing()) };
        let slot = blocks.get_mut(block as usize).ok_or_else(missing)?;
        if bytes.len() != block_len(*size, block) {
            return Err(missing());
        }
        let file = self.tree_dir.open_write(&item.path).map_err(entry_error(&item.path))?;
        write_sparsely(&file, u64::from(block) * CHUNK_BYTES as u64, bytes).map_err(entry_error(&item.path))?;
        *slot = digest;
        Ok(())
    }

    /// Ends an intermediate pass and flushes it, so that the final pass has little or nothing to flush. Blocks that
    /// changed during this pass arrive with the next one.
    pub fn end_pass(&mut self) -> Result<(), StagingError> {
        match self.prepare() {
            Err(StagingError::Incomplete(_)) => self.flush(None),
            prepared => prepared.map(drop),
        }
    }

    /// Flushes the changed paths and, if given, an `extra` file outside the tree.
    fn flush(&self, extra: Option<File>) -> Result<(), StagingError> {
        let needs_sync = |entry: &&LayerEntryV1| matches!(entry.kind, LayerKindV1::Dir | LayerKindV1::File { .. });
        let dirty = self.layer.entries.iter().filter(needs_sync).map(|entry| entry.path.as_slice());
        let dirty = dirty.filter(|path| self.dirty.contains(*path));
        self.tree_dir.sync_paths(dirty, extra.map(Into::into)).map_err(io_error(&self.dir))
    }

    /// Ends the last pass: sets owners, modes, attributes and times, flushes everything, and only then marks the layer
    /// as prepared. Returns the layer digest. Fails if blocks are missing.
    pub fn prepare(&mut self) -> Result<Digest, StagingError> {
        let unknown = |entry: &LayerEntryV1| match &entry.kind {
            LayerKindV1::File { blocks, .. } => blocks.iter().filter(|digest| **digest == UNKNOWN_BLOCK).count(),
            _ => 0,
        };
        let missing: usize = self.layer.entries.iter().map(unknown).sum();
        if missing > 0 {
            return Err(StagingError::Incomplete(missing));
        }
        let digest = self.layer.digest();
        if self.prepared_digest == Some(digest) {
            return Ok(digest);
        }
        // Children come before their directory, since creating a child changes the directory's time.
        for entry in self.layer.entries.iter().rev().filter(|entry| self.dirty.contains(&entry.path)) {
            write::set_metadata(&self.tree_dir, entry, &write::entry_meta(entry)).map_err(entry_error(&entry.path))?;
        }
        // The marker's existence means that the layer is prepared, so rename it into place only after the flush.
        let temporary = self.dir.join("prepared.tmp");
        let marker = File::create(&temporary).and_then(|mut file| {
            file.write_all(digest.to_string().as_bytes())?;
            Ok(file)
        });
        self.flush(Some(marker.map_err(io_error(&temporary))?))?;
        std::fs::rename(&temporary, self.dir.join(PREPARED_MARKER)).map_err(io_error(&temporary))?;
        let sync_dirs = || -> io::Result<()> {
            let parent = self.dir.parent().map(File::open).transpose()?;
            flush::fsync_all(parent.into_iter().chain([self.locked_dir.try_clone()?]).map(Into::into).collect())
        };
        sync_dirs().map_err(io_error(&self.dir))?;
        self.dirty.clear();
        self.prepared_digest = Some(digest);
        Ok(digest)
    }
}

fn remove_file(path: &Path) -> Result<(), StagingError> {
    fabric::ignore_not_found(std::fs::remove_file(path)).map_err(io_error(path))
}

/// The digest of the layer that is prepared for a move, if there is one. The destination calls this after a restart.
pub fn read_prepared_digest(root: &Path, id: MoveId) -> Result<Option<Digest>, StagingError> {
    let marker = staging_dir(root, id).join(PREPARED_MARKER);
    let text = fabric::if_found(std::fs::read_to_string(&marker)).map_err(io_error(&marker))?;
    Ok(text.and_then(|text| text.parse().ok()))
}

/// Whether a layer is staged for a move. False once a machine has adopted it.
pub fn is_staged(root: &Path, id: MoveId) -> bool {
    staging_dir(root, id).join("tree").exists()
}

/// Renames the prepared layer to the machine's `upper` directory. `upper` must be on the same file system and be absent
/// or empty; its parent must exist. Safe to repeat after a crash.
///
/// Until the machine's directory is flushed, a power failure may undo the rename. The layer then reappears in the
/// staging directory, including any later writes.
///
/// # Errors
/// Fails if no layer is prepared, or `upper` is not empty.
pub fn adopt(root: &Path, id: MoveId, upper: &Path) -> Result<(), StagingError> {
    let dir = staging_dir(root, id);
    if read_prepared_digest(root, id)?.is_none() {
        return Err(StagingError::NotPrepared(id));
    }
    let tree = dir.join("tree");
    // If the tree is missing, an earlier adoption renamed it and was interrupted before the clean-up.
    if tree.try_exists().map_err(io_error(&tree))? || !upper.try_exists().map_err(io_error(upper))? {
        std::fs::rename(&tree, upper).map_err(io_error(upper))?;
    }
    // The removal need not be flushed: remnants that reappear after a power failure do not count as a staged layer.
    fabric::remove_tree(&dir).map_err(io_error(&dir))
}

/// Removes the staged layer of a move, if there is one.
pub fn abort(root: &Path, id: MoveId) -> Result<(), StagingError> {
    let dir = staging_dir(root, id);
    if !dir.exists() {
        return Ok(());
    }
    fabric::remove_tree(&dir).map_err(io_error(&dir))?;
    sync_dir(root)
}

/// The moves with a staged layer.
pub fn staged_moves(root: &Path) -> Result<BTreeSet<MoveId>, StagingError> {
    let Some(listing) = fabric::if_found(std::fs::read_dir(root)).map_err(io_error(root))? else {
        return Ok(BTreeSet::new());
    };
    let mut found = BTreeSet::new();
    for item in listing {
        let name = item.map_err(io_error(root))?.file_name();
        found.extend(name.to_str().and_then(|name| name.parse::<MoveId>().ok()));
    }
    Ok(found)
}
