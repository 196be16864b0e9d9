//! Reads a layer: streams file content into the chunk store and returns the list of changes in memory.
//!
//! This lets layers be read in any order and in parallel, without a temporary copy on disk.

use std::io::{self, Read};

use fabric::Digest;
use fabric::limits::CHUNK_BYTES;
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerKindV1, block_count, block_len, display_path};
use smartnode_data_io::tree::limits::TREE_FILE_BYTES_MAX;
use smartnode_data_io::zeros::is_zero;
use thiserror::Error;

use super::compression::{Budget, decompress};
use super::digest::{DigestReader, Digester};
use super::flatten::{Change, OPAQUE_MARKER};
use super::tar_reader::{Member, MemberKind, TarReader};
use crate::images::image::{CachedLayerV1, SourceLayerV1};
use crate::images::limits::COMMIT_BYTES;
use crate::images::{FILE_OVERHEAD_BYTES, Session, StoreError, is_allowed_xattr};

/// Prefix of names that mark deletions.
const WHITEOUT_PREFIX: &[u8] = b".wh.";
/// Prefix of special markers: opaque directories, and aufs leftovers.
const META_PREFIX: &[u8] = b".wh..wh.";
/// Memory overhead of an extended attribute, excluding its name and value.
const XATTR_OVERHEAD_BYTES: usize = 96;

#[derive(Debug, Clone, Default)]
pub(crate) struct ParsedLayer {
    /// In archive order.
    pub changes: Vec<Change>,
    /// Digest of the layer as received, usually compressed.
    pub digest: String,
    /// Digest of the unpacked layer, if requested.
    pub diff_id: Option<String>,
    /// Number of device nodes and similar entries, which images do not include.
    pub skipped: u32,
    /// The first path that contains a whiteout name. Not restored from the cache.
    pub first_whiteout: Option<String>,
    /// The stored changes; see [`ParsedLayer::save_to_cache`].
    pub cached: Option<CachedLayerV1>,
}

/// Why a layer could not be read.
#[derive(Debug, Error)]
pub enum LayerReadError {
    /// The layer is damaged, too large or truncated.
    #[error("failed to read a layer")]
    Io(#[from] io::Error),
    /// A path escapes the image.
    #[error("layer path {0:?} escapes the image root")]
    Escape(String),
    /// A single file is too large.
    #[error("{0:?} exceeds the file size limit for images")]
    TooLarge(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl ParsedLayer {
    /// Copies a layer that an image lists more than once, if the budget allows it.
    pub(super) fn try_clone(&self, budget: &Budget) -> Result<Self, LayerReadError> {
        self.changes.iter().try_for_each(|change| charge_entry(&change.clone().into_entry(), budget))?;
        Ok(self.clone())
    }

    /// Stores the layer's changes, so that other images with this layer need not fetch it.
    pub(crate) fn save_to_cache(&mut self, session: &mut Session) -> Result<(), StoreError> {
        let entries = std::mem::take(&mut self.changes).into_iter().map(Change::into_entry).collect();
        let layer = Layer { entries };
        self.cached = session.put_layer(&layer)?.map(|pages| CachedLayerV1 { pages, skipped: self.skipped });
        self.changes = layer.entries.into_iter().map(Change::from_entry).collect();
        Ok(())
    }
}

/// Loads a layer cached by a local image, and pins it in the session. It counts against the budget like any other
/// layer.
pub(crate) fn load_cached(
    source: SourceLayerV1,
    mut session: Session,
    budget: &Budget,
) -> Option<(ParsedLayer, Session)> {
    let (digest, stored) = (source.digest, source.cached?);
    let entries = session.load_cached_layer(&stored)?;
    for entry in &entries {
        charge_entry(entry, budget).ok()?;
    }
    let changes = entries.into_iter().map(Change::from_entry).collect();
    let (skipped, cached) = (stored.skipped, Some(stored));
    Some((ParsedLayer { changes, digest, diff_id: None, skipped, first_whiteout: None, cached }, session))
}

fn charge_entry(entry: &LayerEntryV1, budget: &Budget) -> io::Result<()> {
    let (target, blocks) = match &entry.kind {
        LayerKindV1::File { size, .. } => (0, block_count(*size)),
        LayerKindV1::Symlink { target } | LayerKindV1::Hardlink { of: target } => (target.len(), 0),
        _ => (0, 0),
    };
    budget.charge_member(entry.path.len() + target + xattr_bytes(&entry.xattrs), blocks)
}

fn xattr_bytes(xattrs: &[(Vec<u8>, Vec<u8>)]) -> usize {
    xattrs.iter().map(|(name, value)| XATTR_OVERHEAD_BYTES + name.len() + value.len()).sum()
}

/// Normalises an archive path to a relative one; `None` if it escapes the root. The root becomes the empty path.
pub(crate) fn normalize_path(path: &[u8]) -> Option<Vec<u8>> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => _ = parts.pop()?,
            part => parts.push(part),
        }
    }
    Some(parts.join(&b'/'))
}

/// Reads a layer, compressed or not, to its end. `digester` computes the digest that identifies the layer.
///
/// # Errors
/// See [`LayerReadError`]. Chunks that were already stored remain until the next garbage collection.
pub(crate) fn read(
    from: impl Read,
    digester: Digester,
    with_diff_id: bool,
    session: &mut Session,
    budget: &Budget,
) -> Result<ParsedLayer, LayerReadError> {
    let mut input = DigestReader::new(from, Some(digester));
    let (mut layer, diff_id, is_compressed) = {
        let (unpacked, is_compressed) = decompress(&mut input, budget)?;
        let mut unpacked = DigestReader::new(unpacked, (with_diff_id && is_compressed).then(Digester::sha256));
        let layer = LayerReader::new(session, budget).read_changes(&mut unpacked)?;
        // Data after the end of the archive counts only for the digests.
        (layer, unpacked.finish()?, is_compressed)
    };
    layer.digest = input.finish()?.unwrap_or_default();
    layer.diff_id = if is_compressed { diff_id } else { Some(layer.digest.clone()) };
    Ok(layer)
}

/// Reads and caches a layer whose digest the caller verifies. The result has no digests, and its chunks are on disk.
pub(crate) fn read_verified(
    mut from: impl Read,
    session: &mut Session,
    budget: &Budget,
) -> Result<ParsedLayer, LayerReadError> {
    let (mut unpacked, _) = decompress(&mut from, budget)?;
    let mut layer = LayerReader::new(session, budget).read_changes(&mut unpacked)?;
    // The compression's checksum follows the end of the archive.
    io::copy(&mut unpacked, &mut io::sink())?;
    layer.save_to_cache(session)?;
    budget.charge_space(layer.cached.as_ref().map_or(0, |cached| cached.pages.size as usize))?;
    session.commit()?;
    Ok(layer)
}

struct LayerReader<'a> {
    session: &'a mut Session,
    budget: &'a Budget,
    /// Reused for every block.
    block: Vec<u8>,
    /// Bytes written since the free disk space was last checked.
    unchecked_bytes: usize,
}

impl<'a> LayerReader<'a> {
    fn new(session: &'a mut Session, budget: &'a Budget) -> Self {
        LayerReader { session, budget, block: Vec::new(), unchecked_bytes: COMMIT_BYTES }
    }

    fn read_changes(mut self, from: impl Read) -> Result<ParsedLayer, LayerReadError> {
        let (mut members, mut layer, budget) = (TarReader::new(from), ParsedLayer::default(), self.budget);
        while let Some(member) = members.next_member()? {
            let blocks =
                if member.kind == MemberKind::File { block_count(member.size.min(TREE_FILE_BYTES_MAX)) } else { 0 };
            budget.charge_member(member.path.len() + member.target.len() + xattr_bytes(&member.xattrs), blocks)?;
            let path =
                normalize_path(&member.path).ok_or_else(|| LayerReadError::Escape(display_path(&member.path)))?;
            if layer.first_whiteout.is_none()
                && path.split(|byte| *byte == b'/').any(|name| name.starts_with(WHITEOUT_PREFIX))
            {
                layer.first_whiteout = Some(display_path(&path));
            }
            match self.read_change(path, member, &mut members)? {
                Some(change) => layer.changes.push(change),
                None => layer.skipped += 1,
            }
        }
        Ok(layer)
    }

    /// Converts a tar member to a change. Returns `None` for member types that images do not include.
    fn read_change(
        &mut self,
        path: Vec<u8>,
        member: Member,
        content: &mut impl Read,
    ) -> Result<Option<Change>, LayerReadError> {
        let name_start = path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
        let name = &path[name_start..];
        if name == OPAQUE_MARKER {
            return Ok(Some(Change::Clear(path)));
        }
        if let Some(hidden) = name.strip_prefix(WHITEOUT_PREFIX) {
            let is_deletion = !name.starts_with(META_PREFIX) && !hidden.is_empty();
            return Ok(is_deletion.then(|| Change::Remove([&path[..name_start], hidden].concat())));
        }
        let kind = match member.kind {
            MemberKind::Dir => LayerKindV1::Dir,
            MemberKind::File if member.size > TREE_FILE_BYTES_MAX => {
                return Err(LayerReadError::TooLarge(display_path(&path)));
            }
            MemberKind::File => LayerKindV1::File { size: member.size, blocks: self.store_blocks(&member, content)? },
            MemberKind::Symlink => LayerKindV1::Symlink { target: member.target },
            MemberKind::Hardlink => {
                let of = normalize_path(&member.target)
                    .ok_or_else(|| LayerReadError::Escape(display_path(&member.target)))?;
                return Ok(Some(Change::Link { path, of }));
            }
            MemberKind::Fifo => LayerKindV1::Fifo,
            MemberKind::Other => return Ok(None),
        };
        let allows_xattrs = matches!(kind, LayerKindV1::Dir | LayerKindV1::File { .. });
        let mut xattrs = member.xattrs;
        xattrs.retain(|(name, _)| allows_xattrs && is_allowed_xattr(name));
        xattrs.sort();
        xattrs.dedup_by(|later, earlier| later.0 == earlier.0);
        let mode = if matches!(kind, LayerKindV1::Symlink { .. }) { 0o777 } else { member.mode };
        let (mtime_s, mtime_ns) = member.mtime;
        let (uid, gid) = (member.uid, member.gid);
        Ok(Some(Change::Put(LayerEntryV1 { path, kind, mode, uid, gid, mtime_s, mtime_ns, xattrs })))
    }

    /// Cuts a file into chunks. A chunk without data, or with only zeros, becomes a hole.
    fn store_blocks(&mut self, member: &Member, content: &mut impl Read) -> Result<Vec<Digest>, LayerReadError> {
        let mut spans = member.spans.iter().copied().filter(|(_, length)| *length > 0);
        let mut span = spans.next();
        let mut blocks = Vec::new();
        for index in 0..block_count(member.size) {
            let (start, length) = (index * CHUNK_BYTES as u64, block_len(member.size, index as u32));
            let end = start + length as u64;
            self.block.clear();
            while let Some((at, left)) = span.filter(|(at, _)| *at < end) {
                // The space between two ranges is filled with zeros.
                self.block.resize((at - start) as usize, 0);
                let count = left.min(end - at);
                if content.by_ref().take(count).read_to_end(&mut self.block)? < count as usize {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
                }
                span = if count < left { Some((at + count, left - count)) } else { spans.next() };
            }
            let is_hole = is_zero(&self.block);
            if !is_hole {
                self.block.resize(length, 0);
            }
            blocks.push(if is_hole { Digest::default() } else { self.store_block()? });
        }
        Ok(blocks)
    }

    fn store_block(&mut self) -> Result<Digest, LayerReadError> {
        self.budget.charge_space(self.block.len())?;
        self.unchecked_bytes += self.block.len() + FILE_OVERHEAD_BYTES;
        if self.unchecked_bytes >= COMMIT_BYTES {
            self.session.store().check_space(COMMIT_BYTES as u64)?;
            self.unchecked_bytes = 0;
        }
        Ok(self.session.put(&self.block)?)
    }
}

#[cfg(test)]
mod tests;
