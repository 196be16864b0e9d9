//! Decides which backups of a volume have expired.
//!
//! Single backups and complete group backups are counted separately, so that a single backup or an interrupted group
//! backup never expires a member of the last restorable group. Each lineage is pruned on its own. The parts of unit
//! backups are not counted, and expire with their unit backup.

use std::collections::BTreeSet;

use fabric::model::Retention;

use super::RepoError;
use super::repo::{Backup, Repository};
use super::units::expired_records;

/// The ids of complete group backups. A group is complete if its last member's backup exists.
async fn complete_groups(repository: &Repository, backups: &[Backup]) -> Result<BTreeSet<String>, RepoError> {
    let folders: BTreeSet<&String> =
        backups.iter().filter_map(|backup| backup.group.as_ref()?.folders.last()).collect();
    let mut complete = BTreeSet::new();
    for folder in folders {
        let (stored, _) = repository.sibling(folder).list_backups().await?;
        let groups = stored.into_iter().filter_map(|backup| backup.group);
        complete.extend(groups.filter(|group| group.folders.last() == Some(folder)).map(|group| group.id));
    }
    Ok(complete)
}

/// The ids of the backups that no rule keeps. Without a rule, all expire. `backups` must be sorted oldest first.
fn expired_ids(backups: &[Backup], complete: &BTreeSet<String>, keep: Retention) -> BTreeSet<String> {
    let mut expired: BTreeSet<String> = backups.iter().map(|backup| backup.id.clone()).collect();
    if keep.is_default() {
        return expired;
    }
    let (singles, groups): (Vec<&Backup>, Vec<&Backup>) = backups.iter().partition(|backup| backup.group.is_none());
    let is_complete = |backup: &Backup| backup.group.as_ref().is_some_and(|group| complete.contains(&group.id));
    // An incomplete group backup stays only while it is among the newest.
    let mut newer = 0;
    for backup in groups.iter().rev() {
        if newer < keep.last.max(1) {
            expired.remove(&backup.id);
        }
        newer += u32::from(is_complete(backup));
    }
    let restorable: Vec<&Backup> = groups.into_iter().filter(|backup| is_complete(backup)).collect();
    for series in [singles, restorable] {
        let times_ms: Vec<u64> = series.iter().map(|backup| backup.made_ms).collect();
        for index in keep.kept(&times_ms) {
            expired.remove(&series[index].id);
        }
    }
    expired
}

impl Repository {
    /// The number of a lineage's backups that pruning by `keep` would remove.
    pub async fn count_expired(&self, lineage: &str, keep: Retention) -> Result<usize, RepoError> {
        Ok(self.expired_in(&self.list_backups().await?.0, lineage, keep).await?.len())
    }

    pub(super) async fn expired_in(
        &self,
        backups: &[Backup],
        lineage: &str,
        keep: Retention,
    ) -> Result<BTreeSet<String>, RepoError> {
        let mut own: Vec<Backup> = backups.iter().filter(|backup| backup.lineage() == lineage).cloned().collect();
        let records: Vec<_> = own.iter().filter_map(|backup| Some((backup, backup.unit.as_deref()?))).collect();
        let mut expired = expired_records(&records, keep);
        expired.extend(self.expired_parts(&own, keep.is_default()).await?);
        own.retain(|backup| backup.part_of.is_none() && backup.unit.is_none());
        expired.extend(expired_ids(&own, &complete_groups(self, &own).await?, keep));
        Ok(expired)
    }
}

#[cfg(test)]
mod tests {
    use super::super::repo::BackupGroup;
    use super::*;

    #[test]
    fn only_a_complete_group_backup_displaces_another() {
        let backups = ["group-1", "group-2", "single-1", "group-3", "single-2"].map(|id| {
            let group = id.starts_with("group").then(|| BackupGroup { id: id.into(), folders: vec![] });
            Backup { id: id.into(), group, ..Backup::default() }
        });
        let complete = ["group-1", "group-2"].map(String::from).into();
        let last = |last| Retention { last, ..Retention::default() };
        assert_eq!(Vec::from_iter(expired_ids(&backups, &complete, last(1))), ["group-1", "single-1"]);
        assert!(expired_ids(&backups, &complete, last(2)).is_empty());
        assert_eq!(expired_ids(&backups, &complete, last(0)).len(), backups.len());
    }

    #[test]
    fn an_incomplete_group_backup_represents_no_day() {
        let backups =
            [("a", 1), ("b", 2), ("partial", 3), ("c", 25), ("d", 26)].map(|(id, hour): (&str, u64)| Backup {
                id: id.into(),
                group: Some(BackupGroup { id: id.into(), folders: vec![] }),
                made_ms: hour * 3_600_000,
                ..Backup::default()
            });
        let complete = ["a", "b", "c", "d"].map(String::from).into();
        let daily = Retention { daily: 2, ..Retention::default() };
        assert_eq!(Vec::from_iter(expired_ids(&backups, &complete, daily)), ["a", "c", "partial"]);
    }
}
