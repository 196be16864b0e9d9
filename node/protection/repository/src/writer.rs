//! Writes backups to a repository.
//!
//! A backup exists once its last object is written. An interrupted backup leaves only blocks, which the next backup
//! reuses. Earlier backups are not affected.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use fabric::{Digest, random_bytes};
use tokio::task::JoinSet;

use super::RepoError;
use super::content::BackupContent;
use super::index::{Index, IndexHeader, encode_index};
use super::keys::BlockName;
use super::lock::{Lock, LockHolder};
use super::pack::{FinishedPack, Pack, Table};
use super::repo::{Backup, Repository, id_of};
use super::store::{Object, StoreError};

/// Packs that are uploaded at the same time.
const PARALLEL_UPLOADS: usize = 4;
/// Packs per index object. After a crash, packs that were not yet indexed (up to 1 GiB) are uploaded again.
const PACKS_PER_INDEX: usize = 64;
/// Maximum size of the range that each backup reads back.
const SAMPLE_BYTES_MAX: usize = 64 << 10;
/// Largest timestamp that fits in the 13-digit prefix of a backup id.
const ID_MS_MAX: u64 = 9_999_999_999_999;

/// A writer of the backups of one volume or cluster.
pub struct BackupWriter {
    pub(super) repository: Repository,
    pub(super) index: Index,
    pub(super) lock: Lock,
    /// The pack that is currently being filled.
    pack: Pack,
    uploads: JoinSet<Result<(), StoreError>>,
    /// Packs that are not in the stored index yet.
    unindexed: Vec<(Digest, Table)>,
    sent_bytes: u64,
    sample: Option<Sample>,
}

/// A part of the last uploaded pack.
struct Sample {
    object: String,
    range: Range<u64>,
    digest: Digest,
}

impl BackupWriter {
    /// Locks the repository for writing. Fails with [`RepoError::Locked`] while another writer holds the lock.
    pub async fn begin(repository: Repository, holder: &LockHolder) -> Result<Self, RepoError> {
        let lock = Lock::acquire(&repository, holder).await?;
        let (index, was_rebuilt) = repository.load_index().await?;
        let (pack, uploads) = (Pack::default(), JoinSet::new());
        let mut writer =
            BackupWriter { repository, index, lock, pack, uploads, unindexed: Vec::new(), sent_bytes: 0, sample: None };
        if was_rebuilt && !writer.index.is_empty() {
            writer.replace_index().await?;
        }
        Ok(writer)
    }

    /// Whether the repository has no blocks yet.
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// The name of the block whose content has this digest, if it is stored already.
    pub fn find(&self, digest: &Digest) -> Option<BlockName> {
        let name = self.repository.key.block_name(digest);
        (self.index.find(name).is_some() || self.pack.has(name)).then_some(name)
    }

    /// Adds a block unless it is already stored. Uploads run in the background, so a returned error may come from an
    /// earlier block.
    pub async fn put(&mut self, digest: &Digest, content: Vec<u8>) -> Result<BlockName, RepoError> {
        if let Some(name) = self.find(digest) {
            return Ok(name);
        }
        let key = self.repository.key.clone();
        let encrypted = smartnode_data_io::stream::blocking(move || key.encrypt(&content)).await??;
        let name = self.repository.key.block_name(digest);
        self.add_encrypted(name, &encrypted).await?;
        Ok(name)
    }

    /// Adds a block that is already encrypted.
    pub(super) async fn add_encrypted(&mut self, name: BlockName, encrypted: &[u8]) -> Result<(), RepoError> {
        self.pack.add(name, encrypted);
        if self.pack.is_full() { self.end_pack().await } else { Ok(()) }
    }

    /// Finishes the current pack and starts to upload it.
    pub(super) async fn end_pack(&mut self) -> Result<(), RepoError> {
        if self.pack.is_empty() {
            return Ok(());
        }
        let (key, entropy) = (&self.repository.key, &*self.repository.env.entropy);
        let FinishedPack { name, content, table } = std::mem::take(&mut self.pack).finish(key, entropy);
        while self.uploads.len() >= PARALLEL_UPLOADS {
            self.wait_for_upload().await?;
        }
        self.sent_bytes += content.len() as u64;
        let (store, object) = (self.repository.store.clone(), self.repository.pack_object_name(name));
        let start = content.len() / 3;
        let end = start + start.min(SAMPLE_BYTES_MAX);
        let digest = Digest::of(&content[start..end]);
        self.sample = Some(Sample { object: object.clone(), range: start as u64..end as u64, digest });
        self.uploads.spawn(async move { store.put(&object, content).await });
        self.index.add(name, &table);
        self.unindexed.push((name, table));
        if self.unindexed.len() >= PACKS_PER_INDEX { self.append_index().await } else { Ok(()) }
    }

    /// Waits until one of the running uploads has ended.
    async fn wait_for_upload(&mut self) -> Result<(), RepoError> {
        match self.uploads.join_next().await {
            Some(uploaded) => Ok(uploaded.map_err(io::Error::other)??),
            None => Ok(()),
        }
    }

    /// Uploads all added blocks, and waits until they are stored.
    pub(super) async fn flush(&mut self) -> Result<(), RepoError> {
        self.end_pack().await?;
        while !self.uploads.is_empty() {
            self.wait_for_upload().await?;
        }
        Ok(())
    }

    /// Reads a range as a restore would, so that a target that cannot serve one fails the backup instead.
    async fn read_back(&mut self) -> Result<(), RepoError> {
        let Some(Sample { object, range, digest }) = self.sample.take() else { return Ok(()) };
        match self.repository.store.get(&object, Some(range)).await? {
            Some(bytes) if Digest::of(&bytes) == digest => Ok(()),
            _ => Err(RepoError::ReadBack(object)),
        }
    }

    fn new_index_name(&self) -> String {
        let name = Digest(random_bytes(&*self.repository.env.entropy));
        self.repository.object_name(&format!("index/{name}"))
    }

    /// Adds the uploaded packs to the stored index.
    async fn append_index(&mut self) -> Result<(), RepoError> {
        while !self.uploads.is_empty() {
            self.wait_for_upload().await?;
        }
        let unindexed = std::mem::take(&mut self.unindexed);
        if unindexed.is_empty() {
            return Ok(());
        }
        let (header, tables) = encode_index(&unindexed);
        self.repository.write(&self.new_index_name(), &header, &tables).await
    }

    /// Replaces the whole stored index. An old object that cannot be deleted is overwritten with an empty one; if that
    /// fails as well, it does no harm.
    pub(super) async fn replace_index(&mut self) -> Result<(), RepoError> {
        let old = self.repository.store.list(&self.repository.object_name("index")).await?;
        let (mut header, tables) = encode_index(&self.index.tables());
        header.dropped = self.index.dropped.iter().map(|(pack, since)| (*pack, *since)).collect();
        self.repository.write(&self.new_index_name(), &header, &tables).await?;
        for Object { name, .. } in old {
            match self.repository.store.remove(&name).await {
                Err(StoreError::Protected { .. }) => {
                    drop(self.repository.write(&name, &IndexHeader::default(), &[]).await)
                }
                removed => removed?,
            }
        }
        self.unindexed.clear();
        Ok(())
    }

    /// Creates a backup from these blocks, which must all have been added.
    ///
    /// # Errors
    /// Target errors; [`RepoError::LockLost`] when another writer has taken over; [`RepoError::BlocksDeleted`] when
    /// some blocks were deleted meanwhile. The backup then does not exist.
    pub async fn commit(&mut self, backup: Backup, content: &BackupContent) -> Result<Backup, RepoError> {
        self.flush().await?;
        self.read_back().await?;
        self.append_index().await?;
        self.lock.check().await?;
        let packs: Option<BTreeSet<Digest>> = content.names().map(|name| self.index.pack_of(name)).collect();
        if !self.repository.missing_packs(packs.ok_or(RepoError::BlocksDeleted)?).await?.is_empty() {
            return Err(RepoError::BlocksDeleted);
        }
        if content.stamp.is_some() {
            self.repository.raise_format().await?;
        }
        // The parts of a unit backup have already named its id.
        let id = if backup.unit.is_some() { backup.id.clone() } else { self.next_id(backup.made_ms).await? };
        let backup = Backup { id, sent_bytes: self.sent_bytes, ..backup };
        let (header, entries) = content.encode();
        let object = |kind: &str| self.repository.object_name(&format!("{kind}/{}", backup.id));
        self.repository.write(&object("pieces"), &header, &entries).await?;
        self.repository.write(&object("backups"), &backup, &[]).await?;
        Ok(backup)
    }

    /// An id that sorts after all existing ones, even those created while a clock was ahead.
    pub(super) async fn next_id(&self, created_ms: u64) -> Result<String, RepoError> {
        let random: [u8; 4] = random_bytes(&*self.repository.env.entropy);
        let others = self.repository.store.list(&self.repository.object_name("backups")).await?;
        let time = |object: &Object| id_of(&object.name).split('-').next()?.parse::<u64>().ok();
        let last_ms = others.iter().filter_map(time).max().unwrap_or(0);
        let time = created_ms.max(last_ms.saturating_add(1)).min(ID_MS_MAX);
        Ok(format!("{time:013}-{:08x}", u32::from_le_bytes(random)))
    }

    /// Releases the lock. Committed backups exist even if this fails.
    pub async fn close(self) -> Result<(), RepoError> {
        self.lock.release().await
    }
}
