//! Decides which backups of a volume have expired.
//!
//! Single backups and complete group backups are counted separately, so that a single backup or an interrupted group
//! backup never expires a member of the last restorable group. Each lineage is pruned on its own.

use std::collections::BTreeSet;

use super::RepoError;
use super::repo::{Backup, Repository};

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

/// Returns the ids of the backups that have at least `keep` newer backups of the same kind (single or group). `backups`
/// must be sorted oldest first.
fn expired_ids(backups: &[Backup], complete: &BTreeSet<String>, keep: usize) -> BTreeSet<String> {
    let (mut singles, mut groups, mut expired) = (0, 0, BTreeSet::new());
    for backup in backups.iter().rev() {
        let newer = if backup.group.is_some() { &mut groups } else { &mut singles };
        if *newer >= keep {
            expired.insert(backup.id.clone());
        }
        *newer += usize::from(backup.group.as_ref().is_none_or(|group| complete.contains(&group.id)));
    }
    expired
}

impl Repository {
    /// The number of a lineage's backups that pruning to `keep` would remove.
    pub async fn count_expired(&self, lineage: &str, keep: usize) -> Result<usize, RepoError> {
        Ok(self.expired_in(&self.list_backups().await?.0, lineage, keep).await?.len())
    }

    pub(super) async fn expired_in(
        &self,
        backups: &[Backup],
        lineage: &str,
        keep: usize,
    ) -> Result<BTreeSet<String>, RepoError> {
        let own: Vec<Backup> = backups.iter().filter(|backup| backup.lineage() == lineage).cloned().collect();
        Ok(expired_ids(&own, &complete_groups(self, &own).await?, keep))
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
        assert_eq!(Vec::from_iter(expired_ids(&backups, &complete, 1)), ["group-1", "single-1"]);
        assert!(expired_ids(&backups, &complete, 2).is_empty());
    }
}
