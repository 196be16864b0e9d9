//! The stored backups of one volume or cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::ids::{Digest, VolumeId};
use fabric::seams::{Clock, Entropy};
use futures_util::{StreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::VaultError;
use super::index::{Index, Listed, packs_of};
use super::keys::{BlockName, WriteKey};
use super::pack::{TAIL_BYTES, table_of};
use super::store::{Object, Store};

/// Version of the format that this program writes and reads.
pub const FORMAT: u32 = 1;
/// Objects that are read at the same time.
const AT_ONCE: usize = 16;
/// Compression level of notes.
const LEVEL: i32 = 3;
/// Packs that are missing in a list are first looked up by name in this number. If none of these exists, the others are
/// assumed to be gone as well.
const LOOKED_FOR: usize = 64;

/// The clock and the source of randomness for work with backups.
#[derive(Debug, Clone)]
pub struct Surroundings {
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub entropy: Arc<dyn Entropy>,
}

/// The last part of an object's name.
pub(super) fn id_of(object: &str) -> &str {
    object.rsplit('/').next().unwrap_or_default()
}

/// The unencrypted header: it tells which version of the program and which key the other objects need.
#[derive(Debug, Serialize, Deserialize)]
struct Format {
    smartnode_volume_backups: u32,
    key: String,
}

/// A backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Its name, unique within its repository; names are in chronological order.
    #[serde(skip)]
    pub id: String,
    /// The cluster that made it; empty in backups of version 0.3.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// The volume's tenant.
    pub tenant: String,
    /// The volume's name at that time.
    pub volume: String,
    /// The moment of its content, in Unix milliseconds.
    pub made_ms: u64,
    /// Size of the volume in bytes.
    pub size_bytes: u64,
    /// Bytes that were sent to the place for it.
    pub sent_bytes: u64,
    /// The group backup that it is a part of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<BackupGroup>,
}

/// Links the backups of several volumes that hold the same instant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupGroup {
    /// Random, and equal in all members.
    pub id: String,
    /// The repositories of the members, in the order in which they are written.
    pub folders: Vec<String>,
}

/// The content of a backup: names of blocks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Content {
    /// The blocks of the volume's pieces, in order.
    pub pieces: Vec<BlockName>,
    /// Patches that replace parts of pieces, each with the number of its piece.
    pub patches: Vec<(u64, BlockName)>,
}

/// The backups of one volume, or of one cluster.
#[derive(Clone)]
pub struct Repository {
    pub(super) store: Arc<dyn Store>,
    /// The folder in the place: the volume's id, or [`CLUSTER`] followed by the cluster's id.
    pub folder: String,
    pub(super) key: WriteKey,
    pub(super) around: Surroundings,
}

/// Prefix of the folders of clusters.
pub const CLUSTER: &str = "cluster-";

fn damaged(object: &str) -> VaultError {
    VaultError::Damaged(object.to_owned())
}

impl Repository {
    /// Opens the backups in a folder of a place; none if there are none.
    ///
    /// # Errors
    /// [`VaultError::Key`], [`VaultError::Newer`], [`VaultError::Damaged`], and those of the place.
    pub async fn open(
        store: &Arc<dyn Store>,
        folder: &str,
        key: &WriteKey,
        around: &Surroundings,
    ) -> Result<Option<Self>, VaultError> {
        let folder = folder.to_owned();
        let repository = Repository { store: store.clone(), folder, key: key.clone(), around: around.clone() };
        let object = repository.object("format");
        let Some(text) = store.get(&object, None).await? else { return Ok(None) };
        let format: Format = serde_json::from_slice(&text).map_err(|_| damaged(&object))?;
        if format.smartnode_volume_backups > FORMAT {
            return Err(VaultError::Newer(format.smartnode_volume_backups));
        }
        if format.key != key.mark() {
            return Err(VaultError::Key);
        }
        Ok(Some(repository))
    }

    /// Creates a repository in a folder.
    ///
    /// # Errors
    /// When the place fails.
    pub async fn begin(
        store: &Arc<dyn Store>,
        folder: &str,
        key: &WriteKey,
        around: &Surroundings,
    ) -> Result<Self, VaultError> {
        let folder = folder.to_owned();
        let repository = Repository { store: store.clone(), folder, key: key.clone(), around: around.clone() };
        let format = Format { smartnode_volume_backups: FORMAT, key: key.mark() };
        let text = serde_json::to_vec(&format).map_err(std::io::Error::other)?;
        store.put(&repository.object("format"), text).await?;
        Ok(repository)
    }

    /// The repositories of all volumes in a place that were made with this key.
    ///
    /// # Errors
    /// [`VaultError::Key`] when there are repositories, but all were made with other keys; otherwise as
    /// [`Repository::open`].
    pub async fn all(store: &Arc<dyn Store>, key: &WriteKey, around: &Surroundings) -> Result<Vec<Self>, VaultError> {
        Self::find(store, key, around, |folder| folder.parse::<VolumeId>().is_ok()).await
    }

    /// The repositories of all clusters.
    ///
    /// # Errors
    /// As [`Repository::all`].
    pub async fn of_clusters(
        store: &Arc<dyn Store>,
        key: &WriteKey,
        around: &Surroundings,
    ) -> Result<Vec<Self>, VaultError> {
        Self::find(store, key, around, |folder| folder.starts_with(CLUSTER)).await
    }

    /// The repositories of all volumes and clusters.
    ///
    /// # Errors
    /// As [`Repository::all`].
    pub async fn of_both(
        store: &Arc<dyn Store>,
        key: &WriteKey,
        around: &Surroundings,
    ) -> Result<Vec<Self>, VaultError> {
        let is_wanted = |folder: &str| folder.starts_with(CLUSTER) || folder.parse::<VolumeId>().is_ok();
        Self::find(store, key, around, is_wanted).await
    }

    async fn find(
        store: &Arc<dyn Store>,
        key: &WriteKey,
        around: &Surroundings,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<Self>, VaultError> {
        let (mut found, mut others) = (Vec::new(), 0);
        for folder in store.folders().await?.into_iter().filter(|folder| is_wanted(folder)) {
            match Self::open(store, &folder, key, around).await {
                Ok(repository) => found.extend(repository),
                Err(VaultError::Key) => others += 1,
                Err(error) => return Err(error),
            }
        }
        if found.is_empty() && others > 0 { Err(VaultError::Key) } else { Ok(found) }
    }

    /// The repository in another folder of the same store, with the same key.
    #[must_use]
    pub fn sibling(&self, folder: &str) -> Self {
        Repository { folder: folder.to_owned(), ..self.clone() }
    }

    /// The full name of an object in this repository.
    pub(super) fn object(&self, name: &str) -> String {
        format!("{}/{name}", self.folder)
    }

    /// The full name of a pack.
    pub(super) fn pack(&self, pack: Digest) -> String {
        self.object(&format!("packs/{pack}"))
    }

    /// Encodes a note, followed by further bytes, as the content of the object with this name.
    pub(super) fn note<T: Serialize>(&self, object: &str, note: &T, tail: &[u8]) -> Result<Vec<u8>, VaultError> {
        let note = serde_json::to_vec(note).map_err(std::io::Error::other)?;
        let content = [&(note.len() as u32).to_le_bytes(), note.as_slice(), tail].concat();
        let packed = zstd::encode_all(content.as_slice(), LEVEL)?;
        Ok(self.key.seal(object, packed, &*self.around.entropy))
    }

    /// Stores a note, followed by further bytes.
    pub(super) async fn write<T: Serialize>(&self, object: &str, note: &T, tail: &[u8]) -> Result<(), VaultError> {
        Ok(self.store.put(object, self.note(object, note, tail)?).await?)
    }

    /// Reads an object that [`Repository::write`] has stored.
    pub(super) async fn read<T: DeserializeOwned>(&self, object: &str) -> Result<(T, Vec<u8>), VaultError> {
        let sealed = self.store.get(object, None).await?.ok_or_else(|| VaultError::Missing(object.to_owned()))?;
        let read = || -> Option<(T, Vec<u8>)> {
            let content = zstd::decode_all(self.key.open(object, sealed)?.as_slice()).ok()?;
            let (length, rest) = content.split_first_chunk()?;
            let (note, tail) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            Some((serde_json::from_slice(note).ok()?, tail.to_vec()))
        };
        read().ok_or_else(|| damaged(object))
    }

    /// Returns the readable backups, oldest first, and the errors of the others.
    ///
    /// # Errors
    /// When the place fails.
    pub async fn backups(&self) -> Result<(Vec<Backup>, Vec<VaultError>), VaultError> {
        let mut objects = self.store.list(&self.object("backups")).await?;
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        let read = stream::iter(objects).map(|Object { name, .. }| async move {
            let (backup, _) = self.read::<Backup>(&name).await?;
            Ok::<_, VaultError>(Backup { id: id_of(&name).to_owned(), ..backup })
        });
        let (mut backups, mut lost) = (Vec::new(), Vec::new());
        for backup in read.buffered(AT_ONCE).collect::<Vec<_>>().await {
            match backup {
                Ok(backup) => backups.push(backup),
                Err(error @ (VaultError::Damaged(_) | VaultError::Missing(_))) => lost.push(error),
                Err(error) => return Err(error),
            }
        }
        Ok((backups, lost))
    }

    /// The content of a backup.
    ///
    /// # Errors
    /// When they cannot be read.
    pub async fn content(&self, backup: &Backup) -> Result<Content, VaultError> {
        self.content_of(&backup.id).await
    }

    /// The same by the backup's id.
    pub(super) async fn content_of(&self, id: &str) -> Result<Content, VaultError> {
        let object = self.object(&format!("pieces/{id}"));
        let (patches, pieces) = self.read::<Vec<(u64, [u8; 16])>>(&object).await?;
        let pieces = pieces.chunks_exact(16).filter_map(|name| name.first_chunk().copied().map(BlockName)).collect();
        Ok(Content { pieces, patches: patches.into_iter().map(|(piece, name)| (piece, BlockName(name))).collect() })
    }

    /// The existing packs, with their sizes.
    pub(super) async fn packs(&self) -> Result<BTreeMap<Digest, u64>, VaultError> {
        let objects = self.store.list(&self.object("packs")).await?;
        let pack = |object: Object| Some((id_of(&object.name).parse().ok()?, object.bytes));
        Ok(objects.into_iter().filter_map(pack).collect())
    }

    /// Returns those of `packs` that exist although the place's list lacks them.
    async fn unlisted(&self, packs: &[Digest]) -> Result<Vec<Digest>, VaultError> {
        let look = |pack: Digest| async move {
            let first = self.store.get(&self.pack(pack), Some(0..1)).await?;
            Ok::<_, VaultError>(first.map(|_| pack))
        };
        let (some, others) = packs.split_at(packs.len().min(LOOKED_FOR));
        let mut found: Vec<Digest> = Vec::new();
        for part in [some, others] {
            let there: Vec<_> = stream::iter(part.iter().copied()).map(look).buffered(AT_ONCE).collect().await;
            for pack in there {
                found.extend(pack?);
            }
            if found.is_empty() {
                break;
            }
        }
        if !found.is_empty() {
            tracing::warn!(folder = self.folder, packs = found.len(), "the place of backups lists less than it has");
        }
        Ok(found)
    }

    /// Returns those of `packs` that no longer exist.
    ///
    /// # Errors
    /// When the place fails.
    pub(super) async fn gone(&self, packs: BTreeSet<Digest>) -> Result<Vec<Digest>, VaultError> {
        let there = self.packs().await?;
        let mut gone: Vec<Digest> = packs.into_iter().filter(|pack| !there.contains_key(pack)).collect();
        let unlisted = self.unlisted(&gone).await?;
        gone.retain(|pack| !unlisted.contains(pack));
        Ok(gone)
    }

    /// The locations of the blocks. The flag tells that the index was lost or damaged and had to be rebuilt from the packs.
    /// Blocks in deleted packs are left out, even if the stored index lists them.
    ///
    /// # Errors
    /// When the place fails.
    pub async fn index(&self) -> Result<(Index, bool), VaultError> {
        let mut there = self.packs().await?;
        let mut objects = Vec::new();
        for Object { name, .. } in self.store.list(&self.object("index")).await? {
            match self.read::<Listed>(&name).await {
                Ok(object) => objects.push(object),
                Err(VaultError::Damaged(_) | VaultError::Missing(_)) => {
                    return Ok((self.index_of_packs().await?, true));
                }
                Err(error) => return Err(error),
            }
        }
        let absent: Vec<Digest> = packs_of(&objects).into_iter().filter(|pack| !there.contains_key(pack)).collect();
        there.extend(self.unlisted(&absent).await?.into_iter().map(|pack| (pack, 0)));
        match Index::of(&objects, &there) {
            Some(index) if !index.is_empty() || there.is_empty() => Ok((index, false)),
            _ => Ok((self.index_of_packs().await?, true)),
        }
    }

    /// Rebuilds the index from the tables of all packs. The blocks of damaged packs are missing in it.
    ///
    /// # Errors
    /// When the place fails.
    pub async fn index_of_packs(&self) -> Result<Index, VaultError> {
        let read = stream::iter(self.packs().await?).map(|(pack, bytes)| async move {
            let part = bytes.saturating_sub(TAIL_BYTES)..bytes;
            let tail = self.store.get(&self.pack(pack), Some(part)).await?;
            let table = tail.and_then(|tail| table_of(&self.key, &tail));
            if table.is_none() {
                tracing::warn!(%pack, "a pack of backups is damaged");
            }
            Ok::<_, VaultError>((pack, table.unwrap_or_default()))
        });
        let mut index = Index::default();
        for found in read.buffered(AT_ONCE).collect::<Vec<_>>().await {
            let (pack, table) = found?;
            index.add(pack, &table);
        }
        Ok(index)
    }
}
