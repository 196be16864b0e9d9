//! The stored backups of one volume or cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::{Clock, Digest, Entropy, VolumeId};
use futures_util::{StreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::RepoError;
use super::content::{BackupContent, ContentHeader};
use super::index::{Index, IndexHeader, live_packs};
use super::keys::WriteKey;
use super::pack::{TAIL_BYTES, read_table};
use super::store::{Object, ObjectStore};
use super::unit_record::{UNIT_PREFIX, UnitLink, UnitRecord};

/// The newest repository format version that this build reads.
pub const FORMAT: u32 = 2;
/// A repository keeps this version until a backup needs a newer one.
const FIRST_FORMAT: u32 = 1;
/// Objects that are read at the same time.
const PARALLEL_READS: usize = 16;
/// Compression level for metadata objects.
const ZSTD_LEVEL: i32 = 3;
/// When packs are absent from a listing, this many are first requested by name. If none of them exists, the rest are
/// assumed to be missing too.
const PROBE_SAMPLE: usize = 64;

#[derive(Debug, Clone)]
pub struct BackupEnv {
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
}

/// The last part of an object's name.
pub(super) fn id_of(object: &str) -> &str {
    object.rsplit('/').next().unwrap_or_default()
}

/// The unencrypted `format` object: the format version and the fingerprint of the encryption key.
#[derive(Debug, Serialize, Deserialize)]
struct FormatHeader {
    smartnode_volume_backups: u32,
    key: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Unique within the repository. Ids sort chronologically.
    #[serde(skip)]
    pub id: String,
    /// The cluster that created the backup; empty in backups from version 0.3.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    pub tenant: String,
    /// The volume's name at backup time.
    pub volume: String,
    /// Timestamp of the content, in Unix milliseconds.
    pub made_ms: u64,
    /// Size of the volume in bytes.
    pub size_bytes: u64,
    /// Bytes uploaded to the target.
    pub sent_bytes: u64,
    /// Set if this backup is part of a group backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<BackupGroup>,
    /// Set by a restored cluster, which has the same cluster and volume ids as the original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<String>,
    /// Set on a volume's backup that belongs to a unit backup, and expires with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part_of: Option<UnitLink>,
    /// Set on the record of a unit backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<Box<UnitRecord>>,
}

/// The lineage of a cluster that has never been restored.
pub const ORIGINAL_LINEAGE: &str = "original";

impl Backup {
    pub fn lineage(&self) -> &str {
        self.lineage.as_deref().unwrap_or(ORIGINAL_LINEAGE)
    }
}

/// Links the backups of several volumes that were taken at the same instant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupGroup {
    /// A random id shared by all backups in the group.
    pub id: String,
    /// The repository folders of the group's volumes, in the order in which their backups are written.
    pub folders: Vec<String>,
}

/// The backups of one volume, or of one cluster.
#[derive(Clone)]
pub struct Repository {
    pub(super) store: Arc<dyn ObjectStore>,
    /// The folder in the target: the volume id, or [`CLUSTER_PREFIX`] followed by the cluster id.
    pub folder: String,
    pub(super) key: WriteKey,
    pub(super) env: BackupEnv,
}

/// Prefix of the folders of clusters.
pub const CLUSTER_PREFIX: &str = "cluster-";

fn damaged(object: &str) -> RepoError {
    RepoError::Damaged(object.to_owned())
}

impl Repository {
    /// Opens the repository in a folder of a target; `None` if there is none.
    ///
    /// # Errors
    /// [`RepoError::WrongKey`], [`RepoError::NewerFormat`], [`RepoError::Damaged`], and target errors.
    pub async fn open(
        store: &Arc<dyn ObjectStore>,
        folder: &str,
        key: &WriteKey,
        env: &BackupEnv,
    ) -> Result<Option<Self>, RepoError> {
        let folder = folder.to_owned();
        let repository = Repository { store: store.clone(), folder, key: key.clone(), env: env.clone() };
        let object = repository.object_name("format");
        let Some(text) = store.get(&object, None).await? else { return Ok(None) };
        let format: FormatHeader = serde_json::from_slice(&text).map_err(|_| damaged(&object))?;
        if format.smartnode_volume_backups > FORMAT {
            return Err(RepoError::NewerFormat(format.smartnode_volume_backups));
        }
        if format.key != key.fingerprint() {
            return Err(RepoError::WrongKey);
        }
        Ok(Some(repository))
    }

    /// Creates a repository in a folder.
    pub async fn create(
        store: &Arc<dyn ObjectStore>,
        folder: &str,
        key: &WriteKey,
        env: &BackupEnv,
    ) -> Result<Self, RepoError> {
        let folder = folder.to_owned();
        let repository = Repository { store: store.clone(), folder, key: key.clone(), env: env.clone() };
        repository.write_format(FIRST_FORMAT).await?;
        Ok(repository)
    }

    async fn write_format(&self, version: u32) -> Result<(), RepoError> {
        let format = FormatHeader { smartnode_volume_backups: version, key: self.key.fingerprint() };
        let text = serde_json::to_vec(&format).map_err(std::io::Error::other)?;
        Ok(self.store.put(&self.object_name("format"), text).await?)
    }

    /// Makes older versions reject the repository by its format, instead of reporting new backups as corrupt.
    pub(super) async fn raise_format(&self) -> Result<(), RepoError> {
        let object = self.object_name("format");
        let text = self.store.get(&object, None).await?.ok_or_else(|| RepoError::Missing(object.clone()))?;
        let format: FormatHeader = serde_json::from_slice(&text).map_err(|_| damaged(&object))?;
        if format.smartnode_volume_backups < FORMAT { self.write_format(FORMAT).await } else { Ok(()) }
    }

    /// The target's volume repositories that use this key.
    ///
    /// # Errors
    /// [`RepoError::WrongKey`] when repositories exist but all use other keys; otherwise as [`Repository::open`].
    pub async fn list_volumes(
        store: &Arc<dyn ObjectStore>,
        key: &WriteKey,
        env: &BackupEnv,
    ) -> Result<Vec<Self>, RepoError> {
        Self::open_matching(store, key, env, |folder| folder.parse::<VolumeId>().is_ok()).await
    }

    /// The repositories of all clusters.
    pub async fn list_clusters(
        store: &Arc<dyn ObjectStore>,
        key: &WriteKey,
        env: &BackupEnv,
    ) -> Result<Vec<Self>, RepoError> {
        Self::open_matching(store, key, env, |folder| folder.starts_with(CLUSTER_PREFIX)).await
    }

    /// The repositories of all volumes, units and clusters.
    pub async fn list_all(
        store: &Arc<dyn ObjectStore>,
        key: &WriteKey,
        env: &BackupEnv,
    ) -> Result<Vec<Self>, RepoError> {
        let is_wanted = |folder: &str| {
            folder.starts_with(CLUSTER_PREFIX) || folder.starts_with(UNIT_PREFIX) || folder.parse::<VolumeId>().is_ok()
        };
        Self::open_matching(store, key, env, is_wanted).await
    }

    /// The repositories in the folders that `is_wanted` selects. Fails like [`Repository::list_volumes`].
    pub async fn open_matching(
        store: &Arc<dyn ObjectStore>,
        key: &WriteKey,
        env: &BackupEnv,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<Self>, RepoError> {
        let (mut found, mut others) = (Vec::new(), 0);
        for folder in store.list_folders().await?.into_iter().filter(|folder| is_wanted(folder)) {
            match Self::open(store, &folder, key, env).await {
                Ok(repository) => found.extend(repository),
                Err(RepoError::WrongKey) => others += 1,
                Err(error) => return Err(error),
            }
        }
        if found.is_empty() && others > 0 { Err(RepoError::WrongKey) } else { Ok(found) }
    }

    /// The repository in another folder of the same store, with the same key.
    #[must_use]
    pub fn sibling(&self, folder: &str) -> Self {
        Repository { folder: folder.to_owned(), ..self.clone() }
    }

    /// The full name of an object in this repository.
    pub(super) fn object_name(&self, name: &str) -> String {
        format!("{}/{name}", self.folder)
    }

    pub(super) fn pack_object_name(&self, pack: Digest) -> String {
        self.object_name(&format!("packs/{pack}"))
    }

    /// Encodes `metadata` as JSON, appends `tail`, then compresses and encrypts the result. The ciphertext is bound to
    /// the name `object`.
    pub(super) fn encode_object<T: Serialize>(
        &self,
        object: &str,
        metadata: &T,
        tail: &[u8],
    ) -> Result<Vec<u8>, RepoError> {
        let metadata = serde_json::to_vec(metadata).map_err(std::io::Error::other)?;
        let content = [&(metadata.len() as u32).to_le_bytes(), metadata.as_slice(), tail].concat();
        let packed = zstd::encode_all(content.as_slice(), ZSTD_LEVEL)?;
        Ok(self.key.seal(object, packed, &*self.env.entropy))
    }

    /// Stores `metadata`, followed by `tail`.
    pub(super) async fn write<T: Serialize>(&self, object: &str, metadata: &T, tail: &[u8]) -> Result<(), RepoError> {
        Ok(self.store.put(object, self.encode_object(object, metadata, tail)?).await?)
    }

    /// Reads an object that [`Repository::write`] has stored.
    pub(super) async fn read<T: DeserializeOwned>(&self, object: &str) -> Result<(T, Vec<u8>), RepoError> {
        let sealed = self.store.get(object, None).await?.ok_or_else(|| RepoError::Missing(object.to_owned()))?;
        let read = || -> Option<(T, Vec<u8>)> {
            let content = zstd::decode_all(self.key.unseal(object, sealed)?.as_slice()).ok()?;
            let (length, rest) = content.split_first_chunk()?;
            let (metadata, tail) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            Some((serde_json::from_slice(metadata).ok()?, tail.to_vec()))
        };
        read().ok_or_else(|| damaged(object))
    }

    /// Returns the readable backups, oldest first, and an error for each unreadable one.
    pub async fn list_backups(&self) -> Result<(Vec<Backup>, Vec<RepoError>), RepoError> {
        let mut objects = self.store.list(&self.object_name("backups")).await?;
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        let read = stream::iter(objects).map(|Object { name, .. }| async move {
            let (backup, _) = self.read::<Backup>(&name).await?;
            Ok::<_, RepoError>(Backup { id: id_of(&name).to_owned(), ..backup })
        });
        let (mut backups, mut unreadable) = (Vec::new(), Vec::new());
        for backup in read.buffered(PARALLEL_READS).collect::<Vec<_>>().await {
            match backup {
                Ok(backup) => backups.push(backup),
                Err(error @ (RepoError::Damaged(_) | RepoError::Missing(_))) => unreadable.push(error),
                Err(error) => return Err(error),
            }
        }
        Ok((backups, unreadable))
    }

    pub async fn read_content(&self, backup: &Backup) -> Result<BackupContent, RepoError> {
        self.read_content_by_id(&backup.id).await
    }

    pub(super) async fn read_content_by_id(&self, id: &str) -> Result<BackupContent, RepoError> {
        let object = self.object_name(&format!("pieces/{id}"));
        let (header, entries) = self.read::<ContentHeader>(&object).await?;
        BackupContent::decode(header, &entries).ok_or_else(|| damaged(&object))
    }

    /// The existing packs, with their sizes.
    pub(super) async fn list_packs(&self) -> Result<BTreeMap<Digest, u64>, RepoError> {
        let objects = self.store.list(&self.object_name("packs")).await?;
        let pack = |object: Object| Some((id_of(&object.name).parse().ok()?, object.bytes));
        Ok(objects.into_iter().filter_map(pack).collect())
    }

    /// Returns those of `packs` that exist although the target does not list them.
    async fn find_unlisted(&self, packs: &[Digest]) -> Result<Vec<Digest>, RepoError> {
        let probe = |pack: Digest| async move {
            let first = self.store.get(&self.pack_object_name(pack), Some(0..1)).await?;
            Ok::<_, RepoError>(first.map(|_| pack))
        };
        let (sample, others) = packs.split_at(packs.len().min(PROBE_SAMPLE));
        let mut found: Vec<Digest> = Vec::new();
        for part in [sample, others] {
            let existing: Vec<_> =
                stream::iter(part.iter().copied()).map(probe).buffered(PARALLEL_READS).collect().await;
            for pack in existing {
                found.extend(pack?);
            }
            if found.is_empty() {
                break;
            }
        }
        if !found.is_empty() {
            tracing::warn!(
                folder = self.folder,
                packs = found.len(),
                "the backup target returned an incomplete listing"
            );
        }
        Ok(found)
    }

    /// Returns those of `packs` that no longer exist.
    pub(super) async fn missing_packs(&self, packs: BTreeSet<Digest>) -> Result<Vec<Digest>, RepoError> {
        let existing = self.list_packs().await?;
        let mut gone: Vec<Digest> = packs.into_iter().filter(|pack| !existing.contains_key(pack)).collect();
        let unlisted = self.find_unlisted(&gone).await?;
        gone.retain(|pack| !unlisted.contains(pack));
        Ok(gone)
    }

    /// Loads the block index. The flag is true if the index was lost or damaged and had to be rebuilt from the packs.
    /// Blocks in deleted packs are omitted, even if the stored index lists them.
    pub async fn load_index(&self) -> Result<(Index, bool), RepoError> {
        let mut existing = self.list_packs().await?;
        let mut objects = Vec::new();
        for Object { name, .. } in self.store.list(&self.object_name("index")).await? {
            match self.read::<IndexHeader>(&name).await {
                Ok(object) => objects.push(object),
                Err(RepoError::Damaged(_) | RepoError::Missing(_)) => {
                    return Ok((self.rebuild_index().await?, true));
                }
                Err(error) => return Err(error),
            }
        }
        let absent: Vec<Digest> =
            live_packs(&objects).into_iter().filter(|pack| !existing.contains_key(pack)).collect();
        existing.extend(self.find_unlisted(&absent).await?.into_iter().map(|pack| (pack, 0)));
        match Index::merge(&objects, &existing) {
            Some(index) if !index.is_empty() || existing.is_empty() => Ok((index, false)),
            _ => Ok((self.rebuild_index().await?, true)),
        }
    }

    /// Loads the index, and searches the packs for any block of `content` that it lacks.
    pub(super) async fn index_for(&self, content: &BackupContent) -> Result<Index, RepoError> {
        let (mut index, _) = self.load_index().await?;
        if content.names().any(|name| index.find(name).is_none()) {
            index.fill_from(&self.rebuild_index().await?);
        }
        Ok(index)
    }

    /// Rebuilds the index from the block tables of all packs, omitting packs whose table is corrupt.
    pub async fn rebuild_index(&self) -> Result<Index, RepoError> {
        let read = stream::iter(self.list_packs().await?).map(|(pack, bytes)| async move {
            let part = bytes.saturating_sub(TAIL_BYTES)..bytes;
            let tail = self.store.get(&self.pack_object_name(pack), Some(part)).await?;
            let table = tail.and_then(|tail| read_table(&self.key, &tail));
            if table.is_none() {
                tracing::warn!(%pack, "found a corrupt backup pack file");
            }
            Ok::<_, RepoError>((pack, table.unwrap_or_default()))
        });
        let mut index = Index::default();
        for found in read.buffered(PARALLEL_READS).collect::<Vec<_>>().await {
            let (pack, table) = found?;
            index.add(pack, &table);
        }
        Ok(index)
    }
}
