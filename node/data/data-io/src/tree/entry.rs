//! The format of trees of files, for transfers between nodes and for images.
//!
//! Pure: no IO. A tree is a list of entries sorted by path, so that a parent comes before its children. It is sent and
//! stored in pages, and identified by a digest over all of them. Entries from a peer must pass [`check`] before they are
//! used.

use std::collections::BTreeMap;

use fabric::limits::CHUNK_BYTES;
use fabric::{Digest, records};
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

use super::confined::{is_safe_path, parent};
use super::limits::*;

pub use kind::LayerKindV1;

mod kind {
    //! In a module of its own, because rkyv's derive copies no comments to the fields that it generates.
    use super::{Archive, Deserialize, Digest, Serialize};

    #[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
    pub enum LayerKindV1 {
        Dir,
        File {
            /// Apparent size in bytes.
            size: u64,
            /// The digest of each block of `CHUNK_BYTES`; all zeros means a hole.
            blocks: Vec<Digest>,
        },
        Symlink {
            /// Not resolved here.
            target: Vec<u8>,
        },
        /// A hard link to a file that comes earlier in the manifest.
        Hardlink {
            /// Path of the linked file.
            of: Vec<u8>,
        },
        Fifo,
        /// An overlay whiteout: it deletes the name from the image below.
        Whiteout,
    }
}

/// A file, directory or other inode, or an additional hard link to a file.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LayerEntryV1 {
    /// Relative path; empty for the root of the tree, which is always the first entry.
    pub path: Vec<u8>,
    pub kind: LayerKindV1,
    /// Permission bits.
    pub mode: u32,
    /// User id on disk.
    pub uid: u32,
    /// Group id on disk.
    pub gid: u32,
    /// Modification time: seconds since the Unix epoch.
    pub mtime_s: i64,
    /// Modification time: nanoseconds.
    pub mtime_ns: u32,
    /// Extended attributes that are transferred, sorted by name.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl LayerEntryV1 {
    /// An entry that root owns, without a modification time or extended attributes.
    pub fn root_owned(path: &str, kind: LayerKindV1, mode: u32) -> Self {
        LayerEntryV1 { path: path.into(), kind, mode, uid: 0, gid: 0, mtime_s: 0, mtime_ns: 0, xattrs: Vec::new() }
    }
}

/// A page of a manifest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LayerPageV1 {
    pub entries: Vec<LayerEntryV1>,
}

records!(LayerPageV1 = (331, 1));

/// A valid layer manifest, produced by a local scan or by [`check`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layer {
    /// Sorted by path.
    pub entries: Vec<LayerEntryV1>,
}

/// Why a manifest is refused.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum LayerError {
    /// A path escapes the layer or is out of order.
    #[error("invalid path {0:?} in the layer")]
    Path(String),
    /// An entry's directory is missing.
    #[error("parent directory of {0:?} not found in the layer")]
    Orphan(String),
    #[error("the layer exceeds the limit of {max} {what}")]
    Limit {
        /// The quantity that is too large.
        what: &'static str,
        max: u64,
    },
    /// The data of an entry is inconsistent.
    #[error("invalid entry {path:?}: {what}")]
    Inconsistent { path: String, what: &'static str },
    /// The entry has an attribute that must not be transferred.
    #[error("unsupported extended attribute {name:?} on {path:?}")]
    Xattr { path: String, name: String },
    /// The pages do not match the digest.
    #[error("the manifest does not match its digest")]
    Digest,
}

/// A path as text for messages.
pub fn display_path(path: &[u8]) -> String {
    String::from_utf8_lossy(path).chars().take(200).collect()
}

/// Number of blocks of a file of `size` bytes.
pub fn block_count(size: u64) -> u64 {
    size.div_ceil(CHUNK_BYTES as u64)
}

/// Length of block `index` in a file of `size` bytes.
pub fn block_len(size: u64, index: u32) -> usize {
    let at = u64::from(index) * CHUNK_BYTES as u64;
    size.saturating_sub(at).min(CHUNK_BYTES as u64) as usize
}

/// Whether an extended attribute is transferred with a layer.
///
/// Excluded are attributes of overlayfs that refer to the file systems of one host (`origin`, `uuid`, `impure`, `nlink`),
/// and labels of security modules. A file with `metacopy` is refused by the scan, since its data is not in the layer at
/// all.
pub fn is_portable_xattr(name: &[u8]) -> bool {
    const OVERLAY: [&[u8]; 5] = [b"opaque", b"redirect", b"whiteout", b"whiteouts", b"protattr"];
    // `user.overlay.*` attributes are ordinary tenant data, because the node's overlay mounts ignore them.
    match name.strip_prefix(b"trusted.overlay.") {
        Some(kind) => OVERLAY.contains(&kind),
        None => {
            name.starts_with(b"user.")
                || [&b"security.capability"[..], b"system.posix_acl_access", b"system.posix_acl_default"]
                    .contains(&name)
        }
    }
}

/// Estimated size of an entry in a page.
pub fn estimated_size(entry: &LayerEntryV1) -> usize {
    let kind = match &entry.kind {
        LayerKindV1::File { blocks, .. } => blocks.len() * 32,
        LayerKindV1::Symlink { target } => target.len(),
        LayerKindV1::Hardlink { of } => of.len(),
        _ => 0,
    };
    let xattrs: usize = entry.xattrs.iter().map(|(name, value)| name.len() + value.len() + 16).sum();
    96 + entry.path.len() + kind + xattrs
}

impl Layer {
    /// The pages in which the layer is sent: each has about [`PAGE_BYTES`], well below the bound of a frame.
    pub fn pages(&self) -> impl Iterator<Item = LayerPageV1> + '_ {
        let mut at = 0;
        std::iter::from_fn(move || {
            let start = at;
            let mut bytes = 0;
            while at < self.entries.len() && (at == start || bytes + estimated_size(&self.entries[at]) <= PAGE_BYTES) {
                bytes += estimated_size(&self.entries[at]);
                at += 1;
            }
            (at > start).then(|| LayerPageV1 { entries: self.entries[start..at].to_vec() })
        })
    }

    /// Digest of the manifest; source and destination get the same.
    pub fn digest(&self) -> Digest {
        let mut hasher = blake3::Hasher::new();
        for page in self.pages() {
            hasher.update(&fabric::wire::encode(&page));
        }
        Digest(*hasher.finalize().as_bytes())
    }

    /// Size of the content without holes.
    pub fn content_bytes(&self) -> u64 {
        let file = |entry: &LayerEntryV1| match &entry.kind {
            LayerKindV1::File { size, blocks } => {
                let stored = blocks.iter().enumerate().filter(|(_, digest)| **digest != Digest::default());
                stored.map(|(index, _)| block_len(*size, index as u32) as u64).sum()
            }
            _ => 0,
        };
        self.entries.iter().map(file).sum()
    }
}

/// Enforces the per-layer limits while a layer is built or received.
#[derive(Debug, Default)]
pub struct LimitCounter {
    entries: usize,
    blocks: usize,
    text_bytes: usize,
}

impl LimitCounter {
    /// Counts one entry. Fails if a limit is exceeded.
    pub fn add(&mut self, entry: &LayerEntryV1) -> Result<(), LayerError> {
        let blocks = if let LayerKindV1::File { blocks, .. } = &entry.kind { blocks.len() } else { 0 };
        self.entries += 1;
        self.blocks += blocks;
        self.text_bytes += estimated_size(entry) - blocks * 32;
        let xattrs: usize = entry.xattrs.iter().map(|(name, value)| name.len() + value.len()).sum();
        let bounds = [
            ("entries", self.entries as u64, TREE_ENTRIES_MAX as u64),
            ("blocks", self.blocks as u64, TREE_BLOCKS_MAX as u64),
            ("bytes of file names", self.text_bytes as u64, TREE_TEXT_BYTES_MAX as u64),
            ("extended attributes per entry", entry.xattrs.len() as u64, XATTRS_MAX as u64),
            ("bytes of extended attributes per entry", xattrs as u64, XATTR_BYTES_MAX as u64),
        ];
        match bounds.into_iter().find(|(_, have, max)| have > max) {
            Some((what, _, max)) => Err(LayerError::Limit { what, max }),
            None => Ok(()),
        }
    }
}

/// Validates a manifest from a peer. Must be called before any of its entries is used.
pub fn check(entries: Vec<LayerEntryV1>) -> Result<Layer, LayerError> {
    let mut is_dir_by_path: BTreeMap<&[u8], bool> = BTreeMap::new();
    let mut tally = LimitCounter::default();
    let mut last: Option<&[u8]> = None;
    for entry in &entries {
        tally.add(entry)?;
        let path = entry.path.as_slice();
        let in_order = match last {
            None => path.is_empty() && entry.kind == LayerKindV1::Dir,
            Some(last) => last < path && is_safe_path(path),
        };
        if !in_order {
            return Err(LayerError::Path(display_path(path)));
        }
        if last.is_some() && is_dir_by_path.get(parent(path).unwrap_or_default()) != Some(&true) {
            return Err(LayerError::Orphan(display_path(path)));
        }
        check_kind(entry, &is_dir_by_path)?;
        match entry.kind {
            LayerKindV1::Dir => _ = is_dir_by_path.insert(path, true),
            LayerKindV1::File { .. } => _ = is_dir_by_path.insert(path, false),
            _ => {}
        }
        last = Some(path);
    }
    if last.is_none() {
        return Err(LayerError::Path(String::new()));
    }
    Ok(Layer { entries })
}

/// Checks one entry. `earlier` holds the preceding directories (true) and files (false).
fn check_kind(entry: &LayerEntryV1, earlier: &BTreeMap<&[u8], bool>) -> Result<(), LayerError> {
    let bad = |what| Err(LayerError::Inconsistent { path: display_path(&entry.path), what });
    match &entry.kind {
        LayerKindV1::File { size, .. } if *size > TREE_FILE_BYTES_MAX => {
            return Err(LayerError::Limit { what: "bytes per file", max: TREE_FILE_BYTES_MAX });
        }
        LayerKindV1::File { size, blocks } if blocks.len() as u64 != block_count(*size) => {
            return bad("block count does not match the file size");
        }
        LayerKindV1::Symlink { target }
            if target.is_empty() || target.len() > PATH_BYTES_MAX || target.contains(&0) =>
        {
            return bad("invalid symbolic link target");
        }
        LayerKindV1::Hardlink { of } if earlier.get(of.as_slice()) != Some(&false) => {
            return bad("hard link target not found");
        }
        _ => {}
    }
    if entry.mtime_ns > 999_999_999 {
        return bad("modification time is out of range");
    }
    let allows_xattrs = matches!(entry.kind, LayerKindV1::Dir | LayerKindV1::File { .. });
    if !allows_xattrs && !entry.xattrs.is_empty() {
        return bad("only files and directories can have extended attributes");
    }
    match entry.xattrs.iter().find(|(name, _)| !is_portable_xattr(name) || name.len() > 255 || name.contains(&0)) {
        Some((name, _)) => Err(LayerError::Xattr { path: display_path(&entry.path), name: display_path(name) }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    pub(crate) fn entry(path: &str, kind: LayerKindV1) -> LayerEntryV1 {
        let path = path.as_bytes().to_vec();
        LayerEntryV1 { path, kind, mode: 0o755, uid: 0, gid: 0, mtime_s: 0, mtime_ns: 0, xattrs: vec![] }
    }

    fn file(path: &str) -> LayerEntryV1 {
        entry(path, LayerKindV1::File { size: 3, blocks: vec![Digest::of(b"abc")] })
    }

    #[test]
    fn an_ordinary_layer_passes() {
        let link = entry("d/h", LayerKindV1::Hardlink { of: b"d/a".to_vec() });
        let entries = vec![entry("", LayerKindV1::Dir), entry("d", LayerKindV1::Dir), file("d/a"), link];
        assert!(check(entries).is_ok());
    }

    #[test]
    fn hostile_paths_are_refused() {
        let root = || entry("", LayerKindV1::Dir);
        for bad in ["..", "../a", "/etc/passwd", "a/../../b", "a//b", "a/b"] {
            assert!(check(vec![root(), file(bad)]).is_err(), "{bad}");
        }
        let link = entry("l", LayerKindV1::Symlink { target: b"/etc".to_vec() });
        assert!(matches!(check(vec![root(), link.clone(), file("l/passwd")]), Err(LayerError::Orphan(_))));
        let hard = entry("m", LayerKindV1::Hardlink { of: b"l".to_vec() });
        assert!(check(vec![root(), link, hard]).is_err());
        assert!(check(vec![root(), file("b"), file("a")]).is_err());
        assert!(check(vec![root(), file("a"), file("a")]).is_err());
        assert!(check(vec![file("a")]).is_err());
        assert!(check(vec![]).is_err());
    }

    #[test]
    fn host_specific_xattrs_are_not_transferred() {
        assert!(
            is_portable_xattr(b"trusted.overlay.opaque")
                && is_portable_xattr(b"user.overlay.opaque")
                && is_portable_xattr(b"user.comment")
        );
        for local in
            [&b"trusted.overlay.origin"[..], b"security.selinux", b"trusted.secret", b"trusted.overlay.metacopy"]
        {
            assert!(!is_portable_xattr(local));
        }
    }

    #[test]
    fn pages_hold_every_entry_once() {
        let mut entries = vec![entry("", LayerKindV1::Dir)];
        entries.extend((0..20_000).map(|n| file(&format!("f{n:06}"))));
        let layer = check(entries).unwrap();
        let pages: Vec<_> = layer.pages().collect();
        assert!(pages.len() > 2);
        assert_eq!(pages.into_iter().flat_map(|page| page.entries).collect::<Vec<_>>(), layer.entries);
    }

    proptest! {
        #[test]
        fn checking_any_entries_never_panics(
            paths in proptest::collection::vec("[a-c./]{0,6}", 0..6), size in any::<u64>(), blocks in 0usize..4,
        ) {
            let kind = LayerKindV1::File { size, blocks: vec![Digest::default(); blocks] };
            let mut entries: Vec<_> = paths.iter().map(|path| entry(path, kind.clone())).collect();
            entries.insert(0, entry("", LayerKindV1::Dir));
            if let Ok(layer) = check(entries) {
                prop_assert!(layer.entries[1..].iter().all(|e| is_safe_path(&e.path)));
            }
        }
    }
}
