//! Reads backups, to restore volumes or to verify that the backups are complete.
//!
//! Each pack is read once, so blocks are returned in the order of the packs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use fabric::{Digest, human, random_bytes};
use smartnode_data_io::stream::{blocking, finish, write_block, write_record};
use smartnode_volume_store::{BLOCK, BlockRunV1, CHUNK_BLOCKS, CommitV1, Stamp};
use tokio::io::AsyncWrite;
use tokio::task::JoinHandle;

use super::BackupProgress;
use super::RepoError;
use super::content::BackupContent;
use super::index::Index;
use super::keys::{BackupKey, BlockName};
use super::pack::Extent;
use super::patch::{decode_overlay, decode_patch};
use super::repo::{Backup, Repository, id_of};
use super::store::StoreError;

/// Packs that are fetched in advance.
const READ_AHEAD: usize = 4;

/// Receives blocks while they are read.
#[async_trait]
pub(crate) trait BlockHandler: Send {
    /// Handles one block; `numbers` are those under which it was located. An error stops the read.
    async fn handle(&mut self, numbers: &[u64], block: Result<Vec<u8>, RepoError>) -> Result<(), RepoError>;
}

/// The location of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BlockLocation {
    pack: u32,
    extent: Extent,
    name: BlockName,
    /// Identifies the block to its handler, for example as a chunk of the volume.
    number: u64,
}

/// Groups consecutive items with the same `key`.
fn group_by<T: PartialEq>(needed: &[BlockLocation], key: impl Fn(&BlockLocation) -> T) -> Vec<Range<usize>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for (at, item) in needed.iter().enumerate() {
        match ranges.last_mut() {
            Some(last) if key(&needed[last.start]) == key(item) => last.end = at + 1,
            _ => ranges.push(at..at + 1),
        }
    }
    ranges
}

/// The size of sorted blocks in their packs.
fn stored_bytes(needed: &[BlockLocation]) -> u64 {
    needed.chunk_by(|a, b| a.name == b.name).map(|same| u64::from(same[0].extent.bytes)).sum()
}

type Fetch = JoinHandle<Result<Option<Vec<u8>>, StoreError>>;

impl Repository {
    fn missing_block(&self, name: BlockName) -> RepoError {
        RepoError::Missing(self.object_name(&format!("block {name:?}")))
    }

    /// Looks up the positions of numbered blocks, and sorts them by position.
    fn locate(
        &self,
        index: &Index,
        blocks: impl IntoIterator<Item = (u64, BlockName)>,
    ) -> Result<Vec<BlockLocation>, RepoError> {
        let mut needed = Vec::new();
        for (number, name) in blocks {
            let (pack, extent) = index.find(name).ok_or_else(|| self.missing_block(name))?;
            needed.push(BlockLocation { pack, extent, name, number });
        }
        needed.sort_unstable();
        Ok(needed)
    }

    /// Reads and decrypts a single block.
    pub(super) async fn fetch_block(
        &self,
        key: &Arc<BackupKey>,
        index: &Index,
        name: BlockName,
    ) -> Result<Vec<u8>, RepoError> {
        let (pack, extent) = index.find(name).ok_or_else(|| self.missing_block(name))?;
        let (object, start) = (self.pack_object_name(index.pack_digest(pack)), u64::from(extent.offset));
        let encrypted = self.store.get(&object, Some(start..start + u64::from(extent.bytes))).await?;
        let (encrypted, key) = (encrypted.ok_or_else(|| RepoError::Missing(object.clone()))?, key.clone());
        blocking(move || key.decrypt(name, &encrypted)).await?.ok_or(RepoError::Damaged(object))
    }

    /// Starts to fetch the needed part of one pack in the background.
    fn spawn_fetch(&self, pack: Digest, needed: &[BlockLocation]) -> Fetch {
        let ends = needed.iter().map(|item| u64::from(item.extent.offset) + u64::from(item.extent.bytes));
        let part = needed.first().map_or(0, |first| u64::from(first.extent.offset))..ends.max().unwrap_or_default();
        let (store, object) = (self.store.clone(), self.pack_object_name(pack));
        tokio::spawn(async move { store.get(&object, Some(part)).await })
    }

    /// Reads blocks and passes them to `to`, each with its numbers. `on_read` receives the stored size of each.
    async fn read_blocks(
        &self,
        (key, index): (&Arc<BackupKey>, &Index),
        needed: &[BlockLocation],
        to: &mut dyn BlockHandler,
        on_read: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), RepoError> {
        let packs = group_by(needed, |item| item.pack);
        let mut in_flight: VecDeque<Fetch> = VecDeque::new();
        for (at, range) in packs.iter().enumerate() {
            for next in packs.iter().skip(at + in_flight.len()).take(READ_AHEAD.saturating_sub(in_flight.len())) {
                in_flight
                    .push_back(self.spawn_fetch(index.pack_digest(needed[next.start].pack), &needed[next.clone()]));
            }
            let Some(fetch) = in_flight.pop_front() else { continue };
            let needed = &needed[range.clone()];
            let (first, pack) = (needed[0].extent.offset, self.pack_object_name(index.pack_digest(needed[0].pack)));
            let content = fetch.await.map_err(std::io::Error::other)??;
            for group in group_by(needed, |item| item.extent) {
                let BlockLocation { extent, name, .. } = needed[group.start];
                let start = (extent.offset - first) as usize;
                let part = start..start + extent.bytes as usize;
                let encrypted = content.as_ref().and_then(|content| content.get(part)).map(<[u8]>::to_vec);
                let key = key.clone();
                let block = blocking(move || key.decrypt(name, &encrypted?)).await?;
                let to_error = if content.is_some() { RepoError::Damaged } else { RepoError::Missing };
                let numbers: Vec<u64> = needed[group].iter().map(|item| item.number).collect();
                to.handle(&numbers, block.ok_or_else(|| to_error(pack.clone()))).await?;
                on_read(u64::from(extent.bytes));
            }
        }
        Ok(())
    }

    /// Checks that the target has every block of a backup, without reading the blocks. Returns the size of its data.
    pub async fn check_complete(&self, backup: &Backup) -> Result<u64, RepoError> {
        let content = self.read_content(backup).await?;
        let index = self.index_for(&content).await?;
        if let Some(name) = content.names().find(|name| index.find(*name).is_none()) {
            return Err(self.missing_block(name));
        }
        Ok(backup.size_bytes.min(content.chunks.len() as u64 * CHUNK_BLOCKS * BLOCK))
    }

    /// Sends a backup over the volume sync protocol, as if filling a new, empty copy, then closes the stream. On error,
    /// the receiver is left without a valid volume.
    pub async fn send<W: AsyncWrite + Send + Unpin>(
        &self,
        key: &Arc<BackupKey>,
        backup: &Backup,
        to: &mut W,
        progress: BackupProgress<'_>,
    ) -> Result<(), RepoError> {
        let content = self.read_content(backup).await?;
        let index = self.index_for(&content).await?;
        let chunks = self.locate(&index, content.chunks.clone())?;
        let overlays = self.locate(&index, content.overlays.clone())?;
        let patches = self.locate(&index, (0u64..).zip(content.patches.clone()))?;
        let (total, done) =
            (stored_bytes(&chunks) + stored_bytes(&overlays) + stored_bytes(&patches), AtomicU64::new(0));
        let report = |bytes: u64| progress(done.fetch_add(bytes, Ordering::Relaxed) + bytes, total);
        self.read_blocks((key, &index), &chunks, &mut ChunkSender(to), &report).await?;
        self.read_blocks((key, &index), &overlays, &mut OverlaySender(to), &report).await?;
        self.read_blocks((key, &index), &patches, &mut PatchSender { to, content: &content }, &report).await?;
        let nonce = u64::from_le_bytes(random_bytes(&*self.env.entropy));
        let stamp = Stamp { epoch: 1, at_ms: backup.made_ms, nonce };
        write_record(to, &CommitV1 { stamp, size_bytes: backup.size_bytes }).await?;
        Ok(finish(to).await?)
    }

    /// Reads every block of every backup once. Missing and damaged blocks are listed in the report, not returned as
    /// errors.
    pub async fn verify(&self, key: &Arc<BackupKey>, progress: BackupProgress<'_>) -> Result<VerifyReport, RepoError> {
        let (backups, unreadable) = self.list_backups().await?;
        let mut report =
            VerifyReport { errors: unreadable.iter().map(ToString::to_string).collect(), ..VerifyReport::default() };
        let (mut blocks, mut used) = (BTreeSet::<BlockName>::new(), BTreeMap::new());
        for backup in backups {
            match self.read_content(&backup).await {
                Ok(content) => {
                    let names: BTreeSet<BlockName> = content.names().collect();
                    blocks.extend(&names);
                    used.insert(backup.id.clone(), (backup, names));
                }
                Err(error @ (RepoError::Damaged(_) | RepoError::Missing(_))) => {
                    report.errors.insert(error.to_string());
                    report.damaged.push(backup);
                }
                Err(error) => return Err(error),
            }
        }
        let (mut index, _) = self.load_index().await?;
        if blocks.iter().any(|name| index.find(*name).is_none()) {
            index.fill_from(&self.rebuild_index().await?);
        }
        let (present, missing): (BTreeSet<BlockName>, BTreeSet<BlockName>) =
            blocks.into_iter().partition(|name| index.find(*name).is_some());
        if !missing.is_empty() {
            let blocks = human::count(missing.len(), "block");
            let message = format!("backup repository {} is missing {blocks}", self.folder);
            report.errors.insert(message);
        }
        let numbered: Vec<(u64, BlockName)> = (0..).zip(present).collect();
        let needed = self.locate(&index, numbered.clone())?;
        let (total, done) = (stored_bytes(&needed), AtomicU64::new(0));
        let on_read = |bytes: u64| progress(done.fetch_add(bytes, Ordering::Relaxed) + bytes, total);
        let mut verifier = BlockVerifier {
            bad_blocks: missing,
            numbered,
            errors: BTreeSet::new(),
            damaged_packs: BTreeSet::new(),
            bytes: 0,
        };
        self.read_blocks((key, &index), &needed, &mut verifier, &on_read).await?;
        report.errors.append(&mut verifier.errors);
        for object in verifier.damaged_packs {
            let content = self.store.get(&object, None).await?;
            if content.is_some_and(|content| Digest::of(&content).to_string() != id_of(&object)) {
                report.damaged_packs.insert(object);
            }
        }
        for (backup, blocks) in used.into_values() {
            let is_good = blocks.is_disjoint(&verifier.bad_blocks);
            if is_good { report.good.push(backup) } else { report.damaged.push(backup) }
        }
        report.bytes = verifier.bytes;
        Ok(report)
    }
}

/// The result of verifying all backups of a volume.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// Backups that are complete.
    pub good: Vec<Backup>,
    /// Backups with missing or damaged data.
    pub damaged: Vec<Backup>,
    /// The errors, with the names of objects.
    pub errors: BTreeSet<String>,
    /// Packs whose corruption was confirmed by a second read. Only these may be deleted.
    pub damaged_packs: BTreeSet<String>,
    /// Size of the blocks that were read.
    pub bytes: u64,
}

/// Counts blocks and records errors, without storing the blocks.
struct BlockVerifier {
    bad_blocks: BTreeSet<BlockName>,
    numbered: Vec<(u64, BlockName)>,
    errors: BTreeSet<String>,
    /// Packs with blocks that cannot be read.
    damaged_packs: BTreeSet<String>,
    bytes: u64,
}

#[async_trait]
impl BlockHandler for BlockVerifier {
    async fn handle(&mut self, chunks: &[u64], block: Result<Vec<u8>, RepoError>) -> Result<(), RepoError> {
        match block {
            Ok(block) => self.bytes += block.len() as u64,
            Err(error) => {
                self.errors.insert(error.to_string());
                if let RepoError::Damaged(pack) = error {
                    self.damaged_packs.insert(pack);
                }
                self.bad_blocks
                    .extend(chunks.iter().filter_map(|at| self.numbered.get(*at as usize)).map(|(_, name)| *name));
            }
        }
        Ok(())
    }
}

/// Sends volume blocks starting at `first`, using the volume sync protocol.
async fn send_block_run(to: &mut (impl AsyncWrite + Unpin), first: u64, bytes: &[u8]) -> Result<(), RepoError> {
    let count = (bytes.len() as u64 / BLOCK) as u32;
    write_record(to, &BlockRunV1 { first, count, digest: Digest::of(bytes) }).await?;
    write_block(to, Some(bytes)).await?;
    Ok(())
}

/// Sends complete chunks.
struct ChunkSender<'a, W>(&'a mut W);

#[async_trait]
impl<W: AsyncWrite + Send + Unpin> BlockHandler for ChunkSender<'_, W> {
    async fn handle(&mut self, chunks: &[u64], block: Result<Vec<u8>, RepoError>) -> Result<(), RepoError> {
        let block = block?;
        for chunk in chunks {
            send_block_run(self.0, chunk * CHUNK_BLOCKS, &block).await?;
        }
        Ok(())
    }
}

/// Sends the blocks of overlays.
struct OverlaySender<'a, W>(&'a mut W);

#[async_trait]
impl<W: AsyncWrite + Send + Unpin> BlockHandler for OverlaySender<'_, W> {
    async fn handle(&mut self, chunks: &[u64], block: Result<Vec<u8>, RepoError>) -> Result<(), RepoError> {
        let overlay = block?;
        let blocks = decode_overlay(&overlay).ok_or_else(|| RepoError::Damaged("a patch".into()))?;
        for chunk in chunks {
            for (block, bytes) in &blocks {
                send_block_run(self.0, chunk * CHUNK_BLOCKS + block, bytes).await?;
            }
        }
        Ok(())
    }
}

/// Sends those blocks of patches that no newer patch or chunk has replaced.
struct PatchSender<'a, W> {
    to: &'a mut W,
    content: &'a BackupContent,
}

/// Joins the blocks for which one of the numbered `patches` is the source into runs, each with its first block.
fn current_runs(content: &BackupContent, patches: &[u64], patch: &[u8]) -> Option<Vec<(u64, Vec<u8>)>> {
    let mut runs: Vec<(u64, Vec<u8>)> = Vec::new();
    for (block, bytes) in decode_patch(patch)? {
        if content.patch_of(block).is_none_or(|source| !patches.contains(&(source as u64))) {
            continue;
        }
        match runs.last_mut() {
            Some((first, run)) if *first + run.len() as u64 / BLOCK == block => run.extend_from_slice(bytes),
            _ => runs.push((block, bytes.to_vec())),
        }
    }
    Some(runs)
}

#[async_trait]
impl<W: AsyncWrite + Send + Unpin> BlockHandler for PatchSender<'_, W> {
    async fn handle(&mut self, patches: &[u64], block: Result<Vec<u8>, RepoError>) -> Result<(), RepoError> {
        let runs = current_runs(self.content, patches, &block?).ok_or_else(|| RepoError::Damaged("a patch".into()))?;
        for (first, bytes) in runs {
            send_block_run(self.to, first, &bytes).await?;
        }
        Ok(())
    }
}
