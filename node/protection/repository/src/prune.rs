//! Removes old backups and the blocks that no other backup needs.
//!
//! The target's listings may be incomplete, and an earlier run may have been interrupted. Nothing is therefore removed
//! until all remaining backups are confirmed complete.
//!
//! Blocks are removed only if they belonged to a pruned backup. The ids of pruned backups are written to the `removed`
//! object before any is deleted. Blocks of manually deleted or unfinished backups are kept, since their block lists
//! still exist.
//!
//! An unneeded pack is deleted only after a day, since a running restore may still read it. When a pack is rewritten,
//! its needed blocks are copied without decryption.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Digest;
use fabric::model::Retention;

use super::RepoError;
use super::keys::BlockName;
use super::repo::{Backup, Repository, id_of};
use super::store::StoreError;
use super::writer::BackupWriter;

/// How long an unneeded pack is kept.
const GRACE_MS: u64 = 86_400_000;

/// Splits unneeded packs into those still in their grace period, each with the time it became unneeded, and those to
/// remove now.
fn partition_unneeded(
    existing: impl Iterator<Item = Digest>,
    needed: &BTreeSet<Digest>,
    unused_since: &BTreeMap<Digest, u64>,
    now_ms: u64,
) -> (BTreeMap<Digest, u64>, Vec<Digest>) {
    // Clamp to the current time, in case the clock was ahead when the timestamp was recorded.
    let since = |pack: Digest| (pack, unused_since.get(&pack).copied().unwrap_or(now_ms).min(now_ms));
    let unneeded: BTreeMap<Digest, u64> = existing.filter(|pack| !needed.contains(pack)).map(since).collect();
    let is_due = |since: u64| now_ms >= since.saturating_add(GRACE_MS);
    let due = unneeded.iter().filter(|(_, since)| is_due(**since)).map(|(pack, _)| *pack).collect();
    (unneeded.into_iter().filter(|(_, since)| !is_due(*since)).collect(), due)
}

impl Repository {
    /// Reads the ids of the backups that earlier prune runs marked for removal.
    async fn read_removed_ids(&self) -> Result<BTreeSet<String>, RepoError> {
        match self.read(&self.object_name("removed")).await {
            Ok((removed, _)) => Ok(removed),
            Err(RepoError::Missing(_) | RepoError::Damaged(_)) => Ok(BTreeSet::new()),
            Err(error) => Err(error),
        }
    }

    /// Adds the blocks of a backup to `needed`.
    async fn add_needed(&self, id: &str, needed: &mut BTreeSet<BlockName>) -> Result<(), RepoError> {
        let content = self.read_content_by_id(id).await?;
        needed.extend(content.names());
        Ok(())
    }

    /// Ids of the backups that have a block list.
    async fn block_list_ids(&self) -> Result<BTreeSet<String>, RepoError> {
        let objects = self.store.list(&self.object_name("pieces")).await?;
        Ok(objects.iter().map(|object| id_of(&object.name).to_owned()).collect())
    }

    /// Adds the blocks of orphaned block lists to `needed`. A block list is orphaned if its backup is absent from the
    /// target's listing. Fails if such a backup exists after all, because the listing is then incomplete.
    async fn add_orphaned(
        &self,
        ids: impl Iterator<Item = &String>,
        needed: &mut BTreeSet<BlockName>,
    ) -> Result<(), RepoError> {
        for id in ids {
            let backup = self.object_name(&format!("backups/{id}"));
            if self.store.get(&backup, None).await?.is_some() {
                return Err(RepoError::Unlisted(backup));
            }
            match self.add_needed(id, needed).await {
                Ok(()) | Err(RepoError::Missing(_) | RepoError::Damaged(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl BackupWriter {
    /// Keeps the backups that `keep` selects (at least one) and the newly `created` backup, and removes the rest of its
    /// lineage. Returns the number removed.
    ///
    /// # Errors
    /// Fails on target errors. Nothing is removed if a remaining backup or a listing is incomplete.
    pub async fn prune(&mut self, keep: Retention, created: &Backup) -> Result<usize, RepoError> {
        let keep = Retention { last: keep.last.max(1), ..keep };
        self.remove_expired(created.lineage(), Some(keep), Some(created)).await
    }

    /// Like [`BackupWriter::prune`], without a new backup. Without any rule, removes the whole lineage.
    pub async fn prune_lineage(&mut self, lineage: &str, keep: Retention) -> Result<usize, RepoError> {
        self.remove_expired(lineage, Some(keep), None).await
    }

    /// Removes only the parts of expired and abandoned unit backups.
    pub async fn prune_parts(&mut self, lineage: &str) -> Result<usize, RepoError> {
        self.remove_expired(lineage, None, None).await
    }

    async fn remove_expired(
        &mut self,
        lineage: &str,
        keep: Option<Retention>,
        created: Option<&Backup>,
    ) -> Result<usize, RepoError> {
        let (mut backups, unreadable) = self.repository.list_backups().await?;
        if let Some(created) = created.filter(|created| !backups.iter().any(|backup| backup.id == created.id)) {
            return Err(RepoError::Unlisted(self.repository.object_name(&format!("backups/{}", created.id))));
        }
        // Abort if any backup is unreadable, because the blocks that it needs cannot be determined.
        if let Some(error) = unreadable.into_iter().next() {
            return Err(error);
        }
        let expired = match keep {
            Some(keep) => self.repository.expired_in(&backups, lineage, keep).await?,
            None => {
                let own: Vec<Backup> = backups.iter().filter(|backup| backup.lineage() == lineage).cloned().collect();
                self.repository.expired_parts(&own, false).await?.into_iter().collect()
            }
        };
        let mut retained: Vec<Backup> = backups.extract_if(.., |backup| !expired.contains(&backup.id)).collect();
        let is_created = |backup: &mut Backup| created.is_some_and(|created| created.id == backup.id);
        retained.extend(backups.extract_if(.., is_created));
        if backups.is_empty() {
            return Ok(0);
        }
        let mut needed = self.check_complete(&retained).await?;
        let lists = self.repository.block_list_ids().await?;
        let mut removed = self.repository.read_removed_ids().await?;
        removed.retain(|id| lists.contains(id));
        removed.extend(backups.iter().map(|backup| backup.id.clone()));
        let is_orphaned = |id: &&String| !removed.contains(*id) && !retained.iter().any(|backup| backup.id == **id);
        self.repository.add_orphaned(lists.iter().filter(is_orphaned), &mut needed).await?;

        removed.retain(|id| !retained.iter().any(|backup| backup.id == *id));
        self.lock.check().await?;
        self.repository.write(&self.repository.object_name("removed"), &removed, &[]).await?;
        let (mut count, mut protected) = (0, None);
        for Backup { id, .. } in &backups {
            match self.repository.store.remove(&self.repository.object_name(&format!("backups/{id}"))).await {
                Ok(()) => count += 1,
                Err(error @ StoreError::Protected { .. }) => {
                    removed.remove(id);
                    self.repository.add_needed(id, &mut needed).await?;
                    protected = Some(error);
                    // If even the first deletion is refused, assume that the rest would be too.
                    if count == 0 {
                        break;
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        if count > 0 {
            self.collect_garbage(&needed).await?;
            for id in removed.intersection(&lists) {
                self.remove(&format!("pieces/{id}")).await?;
            }
        }
        protected.map_or(Ok(count), |error| Err(error.into()))
    }

    /// Removes an unneeded object. An object that is protected from deletion is left for a later run.
    async fn remove(&self, name: &str) -> Result<(), RepoError> {
        match self.repository.store.remove(&self.repository.object_name(name)).await {
            Ok(()) | Err(StoreError::Protected { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Checks that all blocks of these backups exist, and returns their names.
    async fn check_complete(&mut self, backups: &[Backup]) -> Result<BTreeSet<BlockName>, RepoError> {
        let mut needed = BTreeSet::new();
        for backup in backups {
            self.repository.add_needed(&backup.id, &mut needed).await?;
        }
        let first_missing =
            |writer: &BackupWriter| needed.iter().find(|name| writer.index.find(**name).is_none()).copied();
        if first_missing(self).is_some() {
            let rebuilt = self.repository.rebuild_index().await?;
            self.index.fill_from(&rebuilt);
        }
        match first_missing(self) {
            Some(name) => Err(RepoError::Missing(self.repository.object_name(&format!("block {name:?}")))),
            None => Ok(needed),
        }
    }

    /// Removes all blocks that are not in `needed`.
    async fn collect_garbage(&mut self, needed: &BTreeSet<BlockName>) -> Result<(), RepoError> {
        self.index.retain(needed);
        let sizes = self.repository.list_packs().await?;
        for (pack, table) in self.index.sparse_packs(&sizes) {
            let object = self.repository.pack_object_name(pack);
            let content = self.repository.store.get(&object, None).await?;
            let content = content.ok_or_else(|| RepoError::Missing(object.clone()))?;
            if Digest::of(&content) != pack {
                return Err(RepoError::Damaged(object));
            }
            for (name, extent) in table {
                let block = content.get(extent.offset as usize..).and_then(|rest| rest.get(..extent.bytes as usize));
                let block = block.ok_or_else(|| RepoError::Damaged(object.clone()))?;
                self.add_encrypted(name, block).await?;
            }
        }
        self.flush().await?;

        let existing: Vec<Digest> = self.repository.list_packs().await?.into_keys().collect();
        let in_use = self.index.tables().into_iter().map(|(pack, _)| pack).collect();
        let now_ms = self.repository.env.clock.wall().as_millis() as u64;
        let (dropped, due) = partition_unneeded(existing.into_iter(), &in_use, &self.index.dropped, now_ms);
        self.index.dropped = dropped;
        self.lock.check().await?;
        self.replace_index().await?;
        for pack in due {
            self.remove(&format!("packs/{pack}")).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_pack_is_removed_after_a_day() {
        let [a, b, c] = [1, 2, 3].map(|n| Digest([n; 32]));
        let needed = [a].into();
        let (dropped, due) = partition_unneeded([a, b, c].into_iter(), &needed, &[(c, 1_000)].into(), 5_000);
        assert_eq!((dropped, due), ([(b, 5_000), (c, 1_000)].into(), vec![]));
        let unused_since = [(b, 5_000), (c, 1_000)].into();
        let (dropped, due) = partition_unneeded([a, b, c].into_iter(), &needed, &unused_since, GRACE_MS + 2_000);
        assert_eq!((dropped, due), ([(b, 5_000)].into(), vec![c]));
    }
}
