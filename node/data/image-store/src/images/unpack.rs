//! Unpacks an image into the directory that its machines share as their lower layer.
//!
//! The directory is built under a temporary name, flushed and then renamed, so it is always complete under its final
//! name. Paths are validated when the tree is read, and [`ConfinedDir`] keeps them inside the directory. Files keep the
//! UIDs from the image (root is 0); each machine's idmapped mount maps them to its own UID range.
#![expect(clippy::disallowed_methods, reason = "image files are not simulated")]

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use fabric::limits::CHUNK_BYTES;
use fabric::{Digest, remove_tree};
use smartnode_data_io::tree::confined::{ConfinedDir, Meta};
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerKindV1, display_path};
use smartnode_data_io::tree::write;

use super::store::{FILE_OVERHEAD_BYTES, Store, StoreError, io_error, sync_path};

impl Store {
    /// The directory of the unpacked image; unpacks it if need be. Read-only by convention: machines write to their own
    /// layers.
    pub fn ensure_unpacked(&self, digest: &Digest) -> Result<PathBuf, StoreError> {
        let image = self.read_image(digest)?;
        let path = self.rootfs_path(&image.rootfs_name(digest));
        // Always lock: if the image was removed and fetched again, its directory may be in the middle of deletion.
        let _guard = self.lock_unpacking();
        if path.exists() {
            return Ok(path);
        }
        let tree = self.read_tree(&image)?;
        let links = self.unpacked_engines(&image);
        let linked_bytes: u64 = links.iter().filter_map(|(_, file)| fs::metadata(file).ok()).map(|it| it.len()).sum();
        let content_bytes = tree.content_bytes().saturating_sub(linked_bytes);
        self.check_space(content_bytes + (tree.entries.len() * FILE_OVERHEAD_BYTES) as u64)?;
        let temporary = self.temp_path();
        let built = self.unpack_tree(&tree, &links, &temporary);
        let built = built.and_then(|()| fs::rename(&temporary, &path).map_err(io_error(&path)));
        if let Err(error) = built {
            // If this removal fails, the files are removed when the store is next opened.
            let _ = remove_tree(&temporary);
            return Err(error);
        }
        path.parent().map_or(Ok(()), sync_path)?;
        Ok(path)
    }

    fn unpack_tree(&self, tree: &Layer, links: &[(String, PathBuf)], at: &Path) -> Result<(), StoreError> {
        // Open before writing: syncing a descriptor does not report write errors from before it was opened.
        let root_dir =
            fs::DirBuilder::new().mode(0o700).create(at).and_then(|()| ConfinedDir::open(at)).map_err(io_error(at))?;
        for entry in tree.entries.iter().filter(|entry| !entry.path.is_empty()) {
            // Links are used only for format 1, whose parents are all directories. If linking fails, for example at the
            // file system's link limit, the file is written instead.
            let link = links.iter().find(|(path, _)| path.as_bytes() == entry.path);
            if link.is_some_and(|(path, file)| fs::hard_link(file, at.join(path)).is_ok()) {
                continue;
            }
            match &entry.kind {
                LayerKindV1::File { size, blocks } => self.unpack_file(&root_dir, entry, *size, blocks)?,
                _ => write::create(&root_dir, entry).map_err(entry_error(entry))?,
            }
            // Directories get their attributes last: one without write permission could not be filled afterwards.
            if entry.kind != LayerKindV1::Dir {
                apply_metadata(&root_dir, entry).map_err(entry_error(entry))?;
            }
        }
        let mut dirs = tree.entries.iter().rev().filter(|entry| entry.kind == LayerKindV1::Dir);
        dirs.try_for_each(|entry| apply_metadata(&root_dir, entry).map_err(entry_error(entry)))?;
        let needs_sync = |entry: &&LayerEntryV1| matches!(entry.kind, LayerKindV1::Dir | LayerKindV1::File { .. });
        let paths = tree.entries.iter().filter(needs_sync).map(|entry| entry.path.as_slice());
        let root: &[u8] = b"";
        root_dir.sync_paths(paths.filter(|path| !path.is_empty()).chain([root]), None).map_err(io_error(at))
    }

    fn unpack_file(
        &self,
        root_dir: &ConfinedDir,
        entry: &LayerEntryV1,
        size: u64,
        blocks: &[Digest],
    ) -> Result<(), StoreError> {
        let file = root_dir.create(&entry.path).map_err(entry_error(entry))?;
        for (index, digest) in blocks.iter().enumerate().filter(|(_, digest)| **digest != Digest::default()) {
            let chunk = self.read_chunk(digest)?;
            file.write_all_at(&chunk, index as u64 * CHUNK_BYTES as u64).map_err(entry_error(entry))?;
        }
        // A hole at the end is not written; the file is extended instead.
        match blocks.last() {
            Some(last) if *last == Digest::default() => file.set_len(size).map_err(entry_error(entry)),
            _ => Ok(()),
        }
    }
}

fn entry_error(entry: &LayerEntryV1) -> impl FnOnce(io::Error) -> StoreError + '_ {
    move |source| StoreError::Io { path: PathBuf::from(display_path(&entry.path)), source }
}

fn apply_metadata(root_dir: &ConfinedDir, entry: &LayerEntryV1) -> io::Result<()> {
    let meta = write::entry_meta(entry);
    // A node that does not run as root cannot set owners. That is acceptable, since it only stores images for other
    // nodes and runs no machines.
    let as_root = nix::unistd::geteuid().is_root();
    let meta = if as_root { meta } else { Meta { owner: None, xattrs: &[], ..meta } };
    write::set_metadata(root_dir, entry, &meta)
}
