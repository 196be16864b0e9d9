//! Merges layers into one in-memory tree by applying each layer on top of the lower ones. Performs no I/O.
//!
//! Paths are resolved as in a chroot: symlinks are followed but cannot escape the image. A whiteout hides only entries
//! from lower layers, regardless of its position in its own layer.

use std::collections::BTreeMap;
use std::ops::Bound;

use smartnode_data_io::tree::confined::parent;
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerError, LayerKindV1, LimitCounter, check, display_path};
use smartnode_data_io::tree::limits::{PATH_BYTES_MAX, TREE_ENTRIES_MAX, TREE_TEXT_BYTES_MAX};
use thiserror::Error;

use super::limits::MEMBERS_MAX;
use crate::images::limits::LINKS_FOLLOWED_MAX;

/// File name that marks a directory as opaque: it hides the directory's entries from lower layers.
pub(crate) const OPAQUE_MARKER: &[u8] = b".wh..wh..opq";

/// The change that one tar member of a layer makes to the tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// Adds an entry, replacing an existing one; an existing directory keeps its content.
    Put(LayerEntryV1),
    /// Adds a hard link to a file.
    Link {
        path: Vec<u8>,
        /// The link target.
        of: Vec<u8>,
    },
    /// Removes the entry of lower layers at this path.
    Remove(Vec<u8>),
    /// Removes all lower-layer entries from a directory. The path is that of its opaque marker.
    Clear(Vec<u8>),
}

/// Why layers cannot be merged.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum FlattenError {
    /// A path component is not a directory.
    #[error("a parent of {0:?} is not a directory")]
    NotADirectory(String),
    /// A path has too many symbolic links, perhaps a loop.
    #[error("too many levels of symbolic links in {0:?}")]
    Loop(String),
    /// A hard link whose target is missing or a directory.
    #[error("hard link {path:?} points to {of:?}, which is not a file")]
    BadLinkTarget { path: String, of: String },
    /// A limit is exceeded, or an entry is invalid.
    #[error(transparent)]
    Tree(#[from] LayerError),
}

#[derive(Debug, Clone, Copy)]
struct Dentry {
    /// Index into `MergedTree::inodes`.
    inode: usize,
    /// The last layer that added this entry or one below it.
    layer: u32,
}

/// The tree to which layers are applied.
#[derive(Debug)]
pub(crate) struct MergedTree {
    /// Metadata of every entry added so far, including removed ones. Paths are stored in `dentries`.
    inodes: Vec<LayerEntryV1>,
    /// The entries that currently exist, by path.
    dentries: BTreeMap<Vec<u8>, Dentry>,
    /// Bytes of all names ever added. Bounded, since one path may create many directories.
    name_bytes: usize,
    /// Number of the current layer.
    layer: u32,
    /// Cache of the last directory resolution: the path and its result.
    last_dir: Option<(Vec<u8>, Vec<u8>)>,
}

fn default_dir() -> LayerEntryV1 {
    let (path, kind, xattrs) = (Vec::new(), LayerKindV1::Dir, Vec::new());
    LayerEntryV1 { path, kind, mode: 0o755, uid: 0, gid: 0, mtime_s: 0, mtime_ns: 0, xattrs }
}

impl Change {
    /// The change as an entry, the form in which layers are stored. Removals become whiteouts.
    pub(crate) fn into_entry(self) -> LayerEntryV1 {
        match self {
            Change::Put(entry) => entry,
            Change::Link { path, of } => LayerEntryV1 { path, kind: LayerKindV1::Hardlink { of }, ..default_dir() },
            Change::Remove(path) | Change::Clear(path) => {
                LayerEntryV1 { path, kind: LayerKindV1::Whiteout, ..default_dir() }
            }
        }
    }

    /// The inverse of [`Change::into_entry`].
    pub(crate) fn from_entry(entry: LayerEntryV1) -> Self {
        let is_opaque = entry.path.rsplit(|byte| *byte == b'/').next() == Some(OPAQUE_MARKER);
        match entry.kind {
            LayerKindV1::Hardlink { of } => Change::Link { path: entry.path, of },
            LayerKindV1::Whiteout if is_opaque => Change::Clear(entry.path),
            LayerKindV1::Whiteout => Change::Remove(entry.path),
            _ => Change::Put(entry),
        }
    }
}

fn join_path(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() { name.to_vec() } else { [dir, name].join(&b'/') }
}

impl Default for MergedTree {
    fn default() -> Self {
        let names = BTreeMap::from([(Vec::new(), Dentry { inode: 0, layer: 0 })]);
        MergedTree { inodes: vec![default_dir()], dentries: names, name_bytes: 0, layer: 0, last_dir: None }
    }
}

impl MergedTree {
    /// Applies the next layer.
    pub(crate) fn apply(&mut self, changes: Vec<Change>) -> Result<(), FlattenError> {
        self.layer += 1;
        self.last_dir = None;
        for change in changes {
            match change {
                Change::Put(entry) => self.put(entry)?,
                Change::Link { path, of } => self.link(&path, &of)?,
                Change::Remove(path) => {
                    if let Some(at) = self.resolve(&path, false)? {
                        self.apply_whiteout(&at);
                    }
                }
                Change::Clear(mark) => {
                    if let Some(at) = self.resolve(&mark, false)? {
                        self.remove_children(parent(&at).unwrap_or_default(), self.layer);
                    }
                }
            }
            if self.dentries.len() > TREE_ENTRIES_MAX {
                return Err(LayerError::Limit { what: "entries", max: TREE_ENTRIES_MAX as u64 }.into());
            }
            // Removed entries stay in memory, and one member can create many parent directories.
            if self.inodes.len() > MEMBERS_MAX {
                return Err(LayerError::Limit { what: "entries across all layers", max: MEMBERS_MAX as u64 }.into());
            }
            if self.name_bytes > TREE_TEXT_BYTES_MAX {
                return Err(LayerError::Limit { what: "bytes of file names", max: TREE_TEXT_BYTES_MAX as u64 }.into());
            }
        }
        Ok(())
    }

    fn kind(&self, name: Dentry) -> &LayerKindV1 {
        &self.inodes[name.inode].kind
    }

    /// Resolves a path without following a link in its last component. With `create`, missing parent directories are
    /// created; otherwise a missing one yields `None`.
    fn resolve(&mut self, path: &[u8], create: bool) -> Result<Option<Vec<u8>>, FlattenError> {
        let Some(parent_path) = parent(path) else { return Ok(Some(path.to_vec())) };
        let name = &path[parent_path.len() + 1..];
        if let Some((_, dir)) = self.last_dir.as_ref().filter(|(cached, _)| create && cached == parent_path) {
            return Ok(Some(join_path(dir, name)));
        }
        let (mut current, mut links) = (Vec::new(), 0);
        let mut todo: Vec<Vec<u8>> = parent_path.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec).collect();
        while let Some(part) = todo.pop() {
            match part.as_slice() {
                b"" | b"." => continue,
                b".." => {
                    current.truncate(parent(&current).map_or(0, <[u8]>::len));
                    continue;
                }
                _ => {}
            }
            let next = join_path(&current, &part);
            if next.len() > PATH_BYTES_MAX {
                return Err(LayerError::Path(display_path(&next)).into());
            }
            let Some(found) = self.dentries.get(&next).copied() else {
                if !create {
                    return Ok(None);
                }
                self.add(next.clone(), default_dir());
                current = next;
                continue;
            };
            match self.kind(found) {
                LayerKindV1::Dir => {
                    if create {
                        self.dentries.insert(next.clone(), Dentry { layer: self.layer, ..found });
                    }
                    current = next;
                }
                LayerKindV1::Symlink { target } => {
                    links += 1;
                    if links > LINKS_FOLLOWED_MAX {
                        return Err(FlattenError::Loop(display_path(path)));
                    }
                    if target.len() > PATH_BYTES_MAX {
                        return Err(
                            LayerError::Limit { what: "bytes per link target", max: PATH_BYTES_MAX as u64 }.into()
                        );
                    }
                    if target.starts_with(b"/") {
                        current.clear();
                    }
                    todo.extend(target.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec));
                }
                _ if create => return Err(FlattenError::NotADirectory(display_path(path))),
                _ => return Ok(None),
            }
        }
        let resolved = join_path(&current, name);
        if create {
            self.last_dir = Some((parent_path.to_vec(), current));
        }
        Ok(Some(resolved))
    }

    fn add(&mut self, path: Vec<u8>, node: LayerEntryV1) {
        self.name_bytes += path.len();
        self.dentries.insert(path, Dentry { inode: self.inodes.len(), layer: self.layer });
        self.inodes.push(node);
    }

    fn put(&mut self, mut entry: LayerEntryV1) -> Result<(), FlattenError> {
        let path = std::mem::take(&mut entry.path);
        let Some(at) = self.resolve(&path, true)? else { return Ok(()) };
        match self.dentries.get(&at).copied() {
            Some(old) if entry.kind == LayerKindV1::Dir && *self.kind(old) == LayerKindV1::Dir => {
                self.inodes[old.inode] = entry;
                self.dentries.insert(at, Dentry { layer: self.layer, ..old });
                return Ok(());
            }
            // The root exists already, and must stay a directory.
            Some(_) if at.is_empty() => return Err(LayerError::Path(String::new()).into()),
            Some(_) => self.remove(&at),
            None => {}
        }
        self.add(at, entry);
        Ok(())
    }

    fn link(&mut self, path: &[u8], of: &[u8]) -> Result<(), FlattenError> {
        let file = self.resolve(of, false)?.and_then(|of| Some((self.dentries.get(&of).copied()?, of)));
        let Some((name, from)) = file.filter(|(name, _)| *self.kind(*name) != LayerKindV1::Dir) else {
            return Err(FlattenError::BadLinkTarget { path: display_path(path), of: display_path(of) });
        };
        match self.resolve(path, true)? {
            Some(at) if at != from && !at.is_empty() => {
                self.remove(&at);
                self.name_bytes += at.len();
                self.dentries.insert(at, Dentry { layer: self.layer, ..name });
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Removes a name and everything below it.
    fn remove(&mut self, path: &[u8]) {
        if let Some(old) = self.dentries.remove(path) {
            self.last_dir = None;
            if self.inodes[old.inode].kind == LayerKindV1::Dir {
                self.remove_children(path, u32::MAX);
            }
        }
    }

    /// Removes the entries of lower layers at a path.
    fn apply_whiteout(&mut self, path: &[u8]) {
        match self.dentries.get(path) {
            Some(name) if name.layer < self.layer => self.remove(path),
            // Keep what the current layer added here; remove only the children from lower layers.
            Some(_) => self.remove_children(path, self.layer),
            None => {}
        }
    }

    /// Removes the entries under `dir` whose layer number is less than `before`.
    fn remove_children(&mut self, dir: &[u8], before: u32) {
        // `0` follows `/` in ASCII, so the range `dir/`..`dir0` covers exactly the paths below `dir`.
        let (from, to) = match dir {
            b"" => (Bound::Excluded(Vec::new()), Bound::Unbounded),
            _ => (Bound::Included([dir, b"/"].concat()), Bound::Excluded([dir, b"0"].concat())),
        };
        let below = self.dentries.range((from, to)).filter(|(_, name)| name.layer < before);
        let hidden: Vec<Vec<u8>> = below.map(|(path, _)| path.clone()).collect();
        for path in hidden {
            self.dentries.remove(&path);
        }
        self.last_dir = None;
    }

    /// Returns the merged tree. Fails if it exceeds the tree size limits.
    pub(crate) fn finish(self) -> Result<Layer, LayerError> {
        let mut uses = vec![0u32; self.inodes.len()];
        self.dentries.values().for_each(|name| uses[name.inode] += 1);
        let mut nodes: Vec<Option<LayerEntryV1>> = self.inodes.into_iter().map(Some).collect();
        let mut first_paths: BTreeMap<usize, Vec<u8>> = BTreeMap::new();
        // A hard-linked inode is cloned once per path, so check the limits after each entry to bound memory.
        let (mut entries, mut tally) = (Vec::with_capacity(self.dentries.len()), LimitCounter::default());
        for (path, Dentry { inode: node, .. }) in self.dentries {
            // Clone only inodes that have several paths.
            let found = if uses[node] == 1 { nodes[node].take() } else { nodes[node].clone() };
            let Some(mut entry) = found else { continue };
            if uses[node] > 1 && matches!(entry.kind, LayerKindV1::File { .. }) {
                match first_paths.get(&node) {
                    Some(first_path) => {
                        entry.kind = LayerKindV1::Hardlink { of: first_path.clone() };
                        entry.xattrs.clear();
                    }
                    None => drop(first_paths.insert(node, path.clone())),
                }
            }
            entry.path = path;
            tally.add(&entry)?;
            entries.push(entry);
        }
        check(entries)
    }
}

#[cfg(test)]
mod tests;
