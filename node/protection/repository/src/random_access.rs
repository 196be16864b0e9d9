//! Reads parts of a volume's backup, and fetches only the stored blocks that have them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use fabric::human::with_causes;
use futures_util::{StreamExt, stream};
use smartnode_volume_store::ext4::Device;
use smartnode_volume_store::{BLOCK, CHUNK_BLOCKS};
use tokio::runtime::Handle;

use super::RepoError;
use super::content::BackupContent;
use super::index::Index;
use super::keys::{BackupKey, BlockName};
use super::patch::{decode_overlay, decode_patch};
use super::repo::{Backup, Repository};

const PARALLEL_READS: usize = 8;
/// A larger cache is emptied before further blocks are fetched.
const CACHE_BYTES: usize = 64 << 20;

/// A backup as a block device. Its reads block, so they must not run on the runtime's own threads.
pub struct BackupDevice {
    repository: Repository,
    key: Arc<BackupKey>,
    index: Index,
    content: BackupContent,
    size_bytes: u64,
    cache: BTreeMap<BlockName, Vec<u8>>,
    runtime: Handle,
}

impl BackupDevice {
    /// Succeeds even if blocks are missing, since the wanted files may not need them.
    pub async fn open(repository: Repository, key: Arc<BackupKey>, backup: &Backup) -> Result<Self, RepoError> {
        let content = repository.read_content(backup).await?;
        let index = repository.index_for(&content).await?;
        let (size_bytes, cache) = (backup.size_bytes, BTreeMap::new());
        Ok(BackupDevice { repository, key, index, content, size_bytes, cache, runtime: Handle::current() })
    }

    /// Adds the sources of these volume blocks to the cache.
    async fn fetch(&mut self, blocks: Range<u64>) -> Result<(), RepoError> {
        let (content, mut names) = (&self.content, BTreeSet::<BlockName>::new());
        for block in blocks {
            let (patch, chunk) = (content.patch_of(block).map(|at| &content.patches[at]), block / CHUNK_BLOCKS);
            names.extend(patch.or(content.chunks.get(&chunk)));
            names.extend(content.overlays.get(&chunk));
        }
        let missing: Vec<BlockName> = names.iter().copied().filter(|name| !self.cache.contains_key(name)).collect();
        if !missing.is_empty() && self.cache.values().map(Vec::len).sum::<usize>() > CACHE_BYTES {
            self.cache.retain(|name, _| names.contains(name));
        }
        let (repository, key, index) = (&self.repository, &self.key, &self.index);
        let fetch = |name: BlockName| async move { (name, repository.fetch_block(key, index, name).await) };
        let mut fetched = stream::iter(missing).map(fetch).buffered(PARALLEL_READS);
        while let Some((name, block)) = fetched.next().await {
            self.cache.insert(name, block?);
        }
        Ok(())
    }

    /// The content of a volume block whose sources are in the cache. Returns `None` if a source is invalid.
    fn cached_block(&self, block: u64) -> Option<&[u8]> {
        const ZEROS: &[u8] = &[0; BLOCK as usize];
        let (chunk, index) = (block / CHUNK_BLOCKS, block % CHUNK_BLOCKS);
        if let Some(at) = self.content.patch_of(block) {
            let blocks = decode_patch(self.cache.get(&self.content.patches[at])?)?;
            return blocks.into_iter().find(|it| it.0 == block).map(|it| it.1);
        }
        if let Some(overlay) = self.content.overlays.get(&chunk)
            && let Some((_, bytes)) = decode_overlay(self.cache.get(overlay)?)?.into_iter().find(|it| it.0 == index)
        {
            return Some(bytes);
        }
        let Some(name) = self.content.chunks.get(&chunk) else { return Some(ZEROS) };
        self.cache.get(name)?.as_chunks::<{ BLOCK as usize }>().0.get(index as usize).map(|block| &block[..])
    }
}

impl Device for BackupDevice {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn read_at(&mut self, offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        let blocks = offset / BLOCK..(offset + buffer.len() as u64).div_ceil(BLOCK);
        let runtime = self.runtime.clone();
        runtime.block_on(self.fetch(blocks.clone())).map_err(|error| io::Error::other(with_causes(&error)))?;
        for block in blocks {
            let bytes = self.cached_block(block).ok_or_else(|| io::Error::other("the backup has an invalid block"))?;
            let bytes = &bytes[offset.saturating_sub(block * BLOCK) as usize..];
            let (part, rest) = buffer.split_at_mut(bytes.len().min(buffer.len()));
            part.copy_from_slice(&bytes[..part.len()]);
            buffer = rest;
        }
        Ok(())
    }
}
