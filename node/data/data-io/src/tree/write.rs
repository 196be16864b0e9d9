//! Creates the entries of a tree in a directory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use smartnode_sync_volumes::BlockFile;

use super::confined::{ConfinedDir, Meta};
use super::entry::{LayerEntryV1, LayerKindV1};
use crate::zeros::is_zero;

/// Granularity of holes: a page, which is the block size of most file systems.
const HOLE_BYTES: usize = 4096;

/// Creates an entry that does not exist yet. A file gets its size, but no content.
///
/// # Errors
/// When the entry exists, or its directory is missing.
pub fn create(root: &ConfinedDir, entry: &LayerEntryV1) -> io::Result<()> {
    let path = entry.path.as_slice();
    match &entry.kind {
        LayerKindV1::Dir => root.make_dir(path),
        LayerKindV1::File { size, .. } => Ok(rustix::fs::ftruncate(root.create(path)?, *size)?),
        LayerKindV1::Symlink { target } => root.symlink(path, target),
        LayerKindV1::Hardlink { of } => root.link(of, path),
        LayerKindV1::Fifo => root.make_fifo(path),
        LayerKindV1::Whiteout => root.make_whiteout(path),
    }
}

pub fn entry_meta(entry: &LayerEntryV1) -> Meta<'_> {
    Meta {
        mode: entry.mode,
        owner: Some((entry.uid, entry.gid)),
        mtime: Some((entry.mtime_s, entry.mtime_ns)),
        xattrs: &entry.xattrs,
    }
}

/// Sets the attributes of an existing entry. Call it for children before their directory, since creating a child
/// changes the directory's mtime.
///
/// # Errors
/// Fails on file system errors; changing the owner requires root.
pub fn set_metadata(root: &ConfinedDir, entry: &LayerEntryV1, meta: &Meta<'_>) -> io::Result<()> {
    match &entry.kind {
        LayerKindV1::Dir | LayerKindV1::File { .. } => root.set_meta(&entry.path, meta),
        LayerKindV1::Symlink { .. } => root.set_meta_unopened(&entry.path, meta, true),
        LayerKindV1::Fifo => root.set_meta_unopened(&entry.path, meta, false),
        LayerKindV1::Hardlink { .. } | LayerKindV1::Whiteout => Ok(()),
    }
}

/// Writes a block, with holes in place of zeros, so that sparse files stay small.
pub fn write_sparsely(file: &File, mut at: u64, mut bytes: &[u8]) -> io::Result<()> {
    while let Some(first) = bytes.chunks(HOLE_BYTES).next() {
        let zero = is_zero(first);
        let same_kind_pages = bytes.chunks(HOLE_BYTES).take_while(|hole| is_zero(hole) == zero);
        let (run, rest) = bytes.split_at(same_kind_pages.map(<[u8]>::len).sum());
        if zero {
            file.punch_hole(at, run.len() as u64)?
        } else {
            file.write_all_at(run, at)?
        }
        at += run.len() as u64;
        bytes = rest;
    }
    Ok(())
}
