//! Chooses between the backups of an original cluster and those of its restored copies.

use std::collections::BTreeMap;

use fabric::human;
use smartnode_api_types::types::BackupLineage;
use smartnode_repository::Backup;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::output::now_ms;

/// Selects the newest backup of the cluster's `own` lineage, or else of its nearest ancestor. Backups of another cluster
/// must all have one lineage, since nothing shows which of several was a drill. `backups` are sorted oldest first.
pub(crate) fn select<'a>(
    backups: impl Iterator<Item = &'a Backup>,
    own: Option<&BackupLineage>,
) -> Result<Option<&'a Backup>> {
    let mut newest: BTreeMap<&'a str, &'a Backup> = BTreeMap::new();
    newest.extend(backups.map(|backup| (backup.lineage(), backup)));
    let selected = match own.filter(|own| newest.values().any(|backup| backup.cluster == own.cluster)) {
        Some(own) => own.lineages.iter().rev().find_map(|lineage| newest.get(lineage.as_str())),
        None => newest.values().next().filter(|_| newest.len() == 1),
    };
    if selected.is_some() || newest.is_empty() {
        return Ok(selected.copied());
    }
    let describe = |it: &&Backup| format!("{} (last backup {})", it.lineage(), human::age(now_ms(), it.made_ms));
    let lineages = newest.values().map(describe).collect::<Vec<_>>().join(", ");
    Err(CliError::new(Exit::Usage, format!("a restored cluster has written backups here; found lineages: {lineages}"))
        .hint("select one with --lineage ID"))
}

/// Reports a newer backup of the same volume that was skipped because of its lineage.
pub(super) fn newer_warning(all: &[Backup], chosen: &Backup, at_ms: Option<u64>) -> Option<String> {
    let newer = all.iter().rfind(|it| it.volume == chosen.volume && at_ms.is_none_or(|at_ms| it.made_ms <= at_ms))?;
    (newer.lineage != chosen.lineage).then(|| {
        format!(
            "warning: using lineage {}; another has a newer backup: --lineage {}",
            chosen.lineage(),
            newer.lineage()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_lineage_is_preferred_and_others_must_be_named() {
        let backups = [(None, 1), (Some("a"), 2), (None, 3), (Some("b"), 4)].map(|(lineage, made_ms)| Backup {
            cluster: "ours".into(),
            lineage: lineage.map(str::to_owned),
            made_ms,
            ..Backup::default()
        });
        for (skipped, cluster, lineages, expected) in [
            (0, "ours", "original", Some(3)),
            (0, "ours", "original a", Some(2)),
            (0, "ours", "original a c", Some(2)),
            (0, "other", "original", None),
            (3, "other", "original", Some(4)),
            (3, "ours", "original", None),
        ] {
            let own =
                BackupLineage { cluster: cluster.into(), lineages: lineages.split(' ').map(str::to_owned).collect() };
            let selected = select(backups.iter().skip(skipped), Some(&own));
            assert_eq!(selected.ok().map(|backup| backup.unwrap().made_ms), expected, "{own:?}");
        }
    }
}
