//! Backups of units: whole projects, apps, services and machines.
//!
//! A unit backup consists of *parts*, which are ordinary backups in the repositories of its volumes, and a *record* in
//! the unit's own repository. The record is written last, and its blocks hold everything except the volumes. Those
//! blocks are addressed by digest, so an unchanged image is neither read nor uploaded again.

use std::collections::BTreeSet;
use std::sync::Arc;

use fabric::Digest;
use fabric::model::Retention;
use futures_util::{StreamExt, stream};
use smartnode_data_io::stream::{ChunkRequestV1, IDLE_TIMEOUT, Pipe, flush, read_record, write_block, write_frame};

use super::RepoError;
use super::content::BackupContent;
use super::index::Index;
use super::keys::{BLOCK_BYTES_MAX, BackupKey, BlockName, WriteKey};
use super::repo::{Backup, Repository};
use super::unit_record::{UNIT_PREFIX, UnitLink, UnitRecord};
use super::writer::BackupWriter;

/// How long a unit keeps the backups from before it lost a volume or workload.
const REMOVED_MEMBER_GRACE_MS: u64 = 90 * 86_400_000;
/// Image chunks that are read concurrently.
const READ_AHEAD: usize = 16;

fn name_hash(key: &WriteKey, text: &str) -> String {
    format!("{:?}", key.block_name(&Digest::of(text.as_bytes())))[..16].to_owned()
}

/// The start of the folder names of a tenant's units, in all clusters.
pub fn tenant_folder_prefix(key: &WriteKey, tenant: &str) -> String {
    format!("{UNIT_PREFIX}{}-", name_hash(key, &format!("tenant {tenant}")))
}

/// The start of the folder names of a unit. The cluster's id follows.
pub fn unit_folder_prefix(key: &WriteKey, tenant: &str, unit: &str) -> String {
    format!("{}{}-", tenant_folder_prefix(key, tenant), name_hash(key, &format!("unit {tenant}/{unit}")))
}

/// The ids of the records that have expired. `records` are sorted oldest first.
///
/// A backup that lacks a volume or workload of an earlier one does not displace it, since the loss may be a mistake.
pub(super) fn expired_records(records: &[(&Backup, &UnitRecord)], keep: Retention) -> BTreeSet<String> {
    let Some((newest, newest_unit)) = records.last().filter(|_| !keep.is_default()) else {
        return records.iter().map(|(backup, _)| backup.id.clone()).collect();
    };
    let kept = keep.kept(&records.iter().map(|(backup, _)| backup.made_ms).collect::<Vec<_>>());
    let is_irreplaceable = |index: usize| {
        let covering = records[index..].iter().filter(|(_, later)| later.covers(records[index].1));
        let times_ms: Vec<u64> = covering.map(|(backup, _)| backup.made_ms).collect();
        let removed_for_ms = newest.made_ms.saturating_sub(times_ms.last().copied().unwrap_or_default());
        (removed_for_ms < REMOVED_MEMBER_GRACE_MS || newest_unit.workloads.is_empty())
            && keep.kept(&times_ms).contains(&0)
    };
    let expired = (0..records.len()).filter(|index| !kept.contains(index) && !is_irreplaceable(*index));
    expired.map(|index| records[index].0.id.clone()).collect()
}

impl Repository {
    /// The ids of the parts that no record needs. `backups` are those of one lineage, oldest first. The newest part of
    /// a unit stays while its record may still be written, unless `removes_all` is set.
    pub(super) async fn expired_parts(&self, backups: &[Backup], removes_all: bool) -> Result<Vec<String>, RepoError> {
        let mut expired = Vec::new();
        for (index, backup) in backups.iter().enumerate() {
            let Some(link) = &backup.part_of else { continue };
            let unit = self.sibling(&link.folder);
            // A listing may be incomplete, so the record is requested by name.
            if self.store.get(&unit.object_name(&format!("backups/{}", link.id)), None).await?.is_some() {
                continue;
            }
            let is_same_unit = |later: &Backup| later.part_of.as_ref().is_some_and(|it| it.folder == link.folder);
            let is_later = |record: &Backup| record.lineage == backup.lineage && record.id > link.id;
            if removes_all
                || backups[index + 1..].iter().any(is_same_unit)
                || unit.list_backups().await?.0.iter().any(is_later)
            {
                expired.push(backup.id.clone());
            }
        }
        Ok(expired)
    }

    /// Reads one backup's metadata.
    pub async fn read_backup(&self, id: &str) -> Result<Backup, RepoError> {
        let (backup, _) = self.read::<Backup>(&self.object_name(&format!("backups/{id}"))).await?;
        Ok(Backup { id: id.to_owned(), ..backup })
    }

    async fn complete_index(&self, backup: &Backup) -> Result<Index, RepoError> {
        let content = self.read_content(backup).await?;
        let index = self.index_for(&content).await?;
        let missing = content.names().find(|name| index.find(*name).is_none());
        missing.map_or(Ok(index), |name| Err(RepoError::Missing(self.object_name(&format!("block {name:?}")))))
    }
}

/// A record that is being written.
pub struct RecordWriter {
    writer: BackupWriter,
    link: UnitLink,
    blocks: BTreeSet<BlockName>,
}

impl RecordWriter {
    /// Chooses the backup's id, which the writer's lock keeps the newest.
    pub async fn begin(writer: BackupWriter, now_ms: u64) -> Result<Self, RepoError> {
        let link = UnitLink { folder: writer.repository.folder.clone(), id: writer.next_id(now_ms).await? };
        Ok(RecordWriter { writer, link, blocks: BTreeSet::new() })
    }

    pub fn link(&self) -> &UnitLink {
        &self.link
    }

    /// Adds a block without its content. Returns false if the repository does not have it.
    pub fn reuse(&mut self, digest: &Digest) -> bool {
        let found = self.writer.find(digest);
        self.blocks.extend(found);
        found.is_some()
    }

    /// Returns the digests by which [`RecordReader::read`] finds the content. Content of up to 1 MiB has one.
    pub async fn add(&mut self, content: &[u8]) -> Result<Vec<Digest>, RepoError> {
        let mut digests = Vec::new();
        for start in (0..content.len().max(1)).step_by(BLOCK_BYTES_MAX) {
            let block = &content[start..content.len().min(start + BLOCK_BYTES_MAX)];
            let digest = Digest::of(block);
            self.blocks.insert(self.writer.put(&digest, block.to_vec()).await?);
            digests.push(digest);
        }
        Ok(digests)
    }

    /// Writes the record. Returns the writer, which still has the lock.
    pub async fn commit(mut self, metadata: Backup) -> Result<(Backup, BackupWriter), RepoError> {
        let mut content = BackupContent::default();
        for (position, name) in (0..).zip(&self.blocks) {
            content.set_chunk(position, *name);
        }
        let backup = self.writer.commit(Backup { id: self.link.id, ..metadata }, &content).await?;
        Ok((backup, self.writer))
    }
}

/// Reads the blocks of a record.
pub struct RecordReader {
    repository: Repository,
    key: Arc<BackupKey>,
    index: Index,
}

impl RecordReader {
    /// Fails if the target lacks a pack of the record.
    pub async fn open(repository: Repository, key: Arc<BackupKey>, backup: &Backup) -> Result<Self, RepoError> {
        Ok(RecordReader { index: repository.complete_index(backup).await?, repository, key })
    }

    async fn read_block(&self, digest: Digest) -> Result<Vec<u8>, RepoError> {
        self.repository.fetch_block(&self.key, &self.index, self.repository.key.block_name(&digest)).await
    }

    pub async fn read(&self, digests: &[Digest]) -> Result<Vec<u8>, RepoError> {
        let mut content = Vec::new();
        for digest in digests {
            content.extend(self.read_block(*digest).await?);
        }
        Ok(content)
    }

    /// Sends an image as another site would. `record` names the blocks of the image's record.
    pub async fn send_image(&self, record: &[Digest], mut pipe: Pipe) -> Result<(), RepoError> {
        write_frame(&mut pipe.writer, &self.read(record).await?).await?;
        loop {
            flush(&mut pipe.writer).await?;
            let request: ChunkRequestV1 = read_record(&mut pipe.reader, IDLE_TIMEOUT * 3).await?;
            if request.chunks.is_empty() {
                return Ok(());
            }
            let mut chunks = stream::iter(request.chunks).map(|digest| self.read_block(digest)).buffered(READ_AHEAD);
            while let Some(chunk) = chunks.next().await {
                write_block(&mut pipe.writer, Some(chunk?.as_slice())).await?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::unit_record::UnitPart;
    use super::*;

    /// Each backup is its day, its workloads and its volumes, with one letter for each.
    fn expired_days(backups: &[(u64, &str, &str)], last: u32) -> Vec<u64> {
        let make = |(day, workloads, volumes): &(u64, &str, &str)| {
            let parts = volumes.chars().map(|it| UnitPart { folder: it.into(), ..UnitPart::default() }).collect();
            let workloads = workloads.chars().map(String::from).collect();
            let backup = Backup { id: format!("{day:03}"), made_ms: day * 86_400_000, ..Backup::default() };
            (backup, UnitRecord { workloads, parts, ..UnitRecord::default() })
        };
        let owned: Vec<(Backup, UnitRecord)> = backups.iter().map(make).collect();
        let records: Vec<(&Backup, &UnitRecord)> = owned.iter().map(|(backup, unit)| (backup, unit)).collect();
        let expired = expired_records(&records, Retention { last, ..Retention::default() });
        expired.iter().map(|id| id.parse().unwrap()).collect()
    }

    #[test]
    fn a_backup_is_displaced_by_those_that_cover_it() {
        let growing = [(1, "a", "x"), (2, "ab", "x"), (3, "ab", "xy"), (4, "ab", "xy")];
        assert_eq!(expired_days(&growing, 2), [1, 2]);
        assert_eq!(expired_days(&growing, 0), [1, 2, 3, 4]);
    }

    #[test]
    fn backups_from_before_a_deletion_stay_for_the_grace_period() {
        let recreated = [(1, "a", "x"), (2, "a", "x"), (3, "a", "y"), (4, "a", "y")];
        assert_eq!(expired_days(&recreated, 1), [1, 3]);
        assert_eq!(expired_days(&[(1, "ab", "x"), (90, "a", "x")], 1), Vec::<u64>::new());
        assert_eq!(expired_days(&[(1, "ab", "x"), (91, "a", "x")], 1), [1]);
    }

    #[test]
    fn a_unit_without_workloads_keeps_its_last_good_backups() {
        assert_eq!(expired_days(&[(1, "a", "x"), (200, "", "x"), (300, "", "x")], 1), [200]);
    }

    #[test]
    fn folder_names_hide_the_unit_and_share_the_tenant_prefix() {
        let key: BackupKey = BackupKey::generate().parse().unwrap();
        let folder = unit_folder_prefix(key.write_key(), "acme", "project/shop");
        assert!(folder.starts_with(&tenant_folder_prefix(key.write_key(), "acme")) && !folder.contains("shop"));
        assert!(!folder.starts_with(&tenant_folder_prefix(key.write_key(), "other")));
    }
}
