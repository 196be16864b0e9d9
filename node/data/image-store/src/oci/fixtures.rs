//! Layers and stores for tests.

use std::io::{Read, Write};

use smartnode_data_io::tree::entry::{Layer, LayerEntryV1};
use tar::{Builder, EntryType, Header};

use super::compression::Budget;
use super::digest::Digester;
use super::flatten::MergedTree;
use super::layer::{self, ParsedLayer};
use crate::images::Store;

/// Creates an empty store in a temporary directory. Dropping the directory deletes the store.
pub(crate) fn temp_store() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("images")).unwrap();
    (dir, store)
}

/// Builds a layer. Its members are owned by user 7 and group 8.
pub(crate) struct Tar(Builder<Vec<u8>>);

fn header(kind: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header.set_uid(7);
    header.set_gid(8);
    header.set_mtime(1_000);
    header
}

impl Tar {
    pub(crate) fn new() -> Self {
        Tar(Builder::new(Vec::new()))
    }

    /// Adds a member of any type; its path is not checked.
    pub(crate) fn member(mut self, path: &str, kind: EntryType, mode: u32, content: &[u8]) -> Self {
        let mut header = header(kind, mode, content.len());
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_cksum();
        self.0.append(&header, content).unwrap();
        self
    }

    pub(crate) fn file(self, path: &str, content: &[u8]) -> Self {
        self.member(path, EntryType::Regular, 0o644, content)
    }

    pub(crate) fn dir(self, path: &str) -> Self {
        self.member(path, EntryType::Directory, 0o755, b"")
    }

    /// A symbolic or hard link.
    pub(crate) fn link(mut self, path: &str, kind: EntryType, target: &str) -> Self {
        let mut header = header(kind, 0o777, 0);
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
        header.set_cksum();
        self.0.append(&header, std::io::empty()).unwrap();
        self
    }

    /// Adds extended headers for the next member.
    pub(crate) fn pax(mut self, records: &[(&str, &[u8])]) -> Self {
        self.0.append_pax_extensions(records.iter().copied()).unwrap();
        self
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Reads a layer into a store.
pub(crate) fn read_layer(store: &Store, layer: impl Read) -> Result<ParsedLayer, layer::LayerReadError> {
    layer::read(layer, Digester::sha256(), true, &mut store.session(), &Budget::default())
}

/// The tree that results from these layers.
pub(crate) fn merge_layers(store: &Store, layers: &[Vec<u8>]) -> Layer {
    let mut flat = MergedTree::default();
    for layer in layers {
        flat.apply(read_layer(store, &layer[..]).unwrap().changes).unwrap();
    }
    flat.finish().unwrap()
}

pub(crate) fn find_entry<'a>(tree: &'a Layer, path: &str) -> &'a LayerEntryV1 {
    tree.entries.iter().find(|entry| entry.path == path.as_bytes()).unwrap_or_else(|| panic!("entry {path} not found"))
}
