//! One node's disk, stores and block servers.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use fabric::NodeId;
use smartnode_sync_volumes::{
    BLOCK_BYTES, BlockBuffer, BlockFile, Primary, REGION_BLOCKS, Store, StoreError, StoreOptions,
};
use smartnode_volume_store::{Files, OpenMode};

use super::history::Content;
use super::machine::Machine;
use crate::disk::FileSystem;

pub(super) const VOLUMES: usize = 2;
pub(super) const INITIAL_BLOCKS: u64 = REGION_BLOCKS - 2;
/// The blocks in use. A volume grows into the second range, and so into a second region.
pub(super) const USED_BLOCKS: [Range<u64>; 2] = [0..4, REGION_BLOCKS - 4..REGION_BLOCKS + 4];
/// Small, so that the ring often wraps and fills.
const LOG_BYTES: u64 = 48 << 10;

pub(super) fn node_id(index: usize) -> NodeId {
    NodeId([index as u8; 32])
}

pub(super) fn node_index(id: NodeId) -> usize {
    id.0[0].into()
}

pub(super) fn fill(value: u64) -> Vec<u8> {
    value.to_le_bytes().repeat(BLOCK_BYTES as usize / size_of::<u64>())
}

/// The number that fills a block, which is 0 beyond the end of the volume.
pub(super) fn read_value(store: &Store, block: u64) -> Result<u64, StoreError> {
    let mut buffer = BlockBuffer::new(1);
    if block < store.blocks() {
        store.read(block, &mut buffer)?;
    }
    let value = u64::from_le_bytes(buffer.as_chunks().0[0]);
    assert!(*buffer == fill(value), "I55: block {block} is torn");
    Ok(value)
}

#[derive(Debug, Default)]
pub(super) struct Node {
    pub disk: FileSystem,
    pub files: Option<Arc<dyn Files>>,
    /// Empty while the node is down.
    pub stores: Vec<Arc<Store>>,
    /// Empty unless the node acts as the primary.
    pub primaries: Vec<Primary>,
    /// The number of promotions before its own.
    pub tenure: usize,
    /// The latest ledger entry that the daemon has seen.
    pub view: usize,
    pub machine: Option<Machine>,
}

impl Node {
    pub(super) fn open_file(&self, volume: usize, name: &str) -> std::io::Result<Arc<dyn BlockFile>> {
        let (files, dir) = (self.files.as_ref().expect("the node has started"), PathBuf::from(format!("/{volume}")));
        files.create_dir(&dir)?;
        files.open(&dir.join(name), OpenMode::Create)
    }

    pub(super) fn start_process(&mut self) {
        self.files = Some(self.disk.start_process());
    }

    pub(super) fn start(&mut self, nonce: u64) -> Result<(), StoreError> {
        self.start_process();
        let open = |volume: usize| {
            let options = StoreOptions { log_bytes: LOG_BYTES, nonce: nonce ^ volume as u64 };
            Store::open(&|name| self.open_file(volume, name), options).map(Arc::new)
        };
        self.stores = (0..VOLUMES).map(open).collect::<Result<_, _>>()?;
        Ok(())
    }

    pub(super) fn is_serving(&self) -> bool {
        !self.primaries.is_empty() && self.primaries.iter().all(Primary::is_serving)
    }

    pub(super) fn content(&self) -> Result<Content, StoreError> {
        let mut content = Content::new();
        for (volume, store) in self.stores.iter().enumerate() {
            for block in USED_BLOCKS.into_iter().flatten() {
                match read_value(store, block) {
                    Err(StoreError::Corrupt { .. }) => content.insert((volume, block), None),
                    value => content.insert((volume, block), Some(value?)),
                };
            }
        }
        Ok(content)
    }

    /// Damages a block of the image behind the store's back.
    pub(super) fn corrupt(&self, volume: usize, block: u64) -> std::io::Result<()> {
        let image = self.open_file(volume, Store::IMAGE)?;
        if block * BLOCK_BYTES < image.length()? {
            image.write_from(&fill(u64::MAX), block * BLOCK_BYTES)?;
        }
        image.sync_content()
    }
}
