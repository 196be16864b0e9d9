//! `volume backups prune`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::time::Duration;

use fabric::model::Retention;
use fabric::{Digest, KernelEntropy, human, random_bytes};
use smartnode_api_types::ops;
use smartnode_api_types::types::BackupLineage;
use smartnode_repository::{Backup, BackupWriter, LockHolder};
use smartnode_settings::error::{CliError, Exit, Result};

use super::{BackupSourceArgs, StoredBackup, list_backups, repository_error};
use crate::session::Session;
use crate::{output, stdin};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const LINEAGE_HINT: &str =
    "select one with --lineage ID; smartnode volume backups list shows the lineage of each backup";

fn report(backup: &Backup, count: usize, action: &str) {
    let tenant = if backup.tenant.is_empty() { String::new() } else { format!("tenant {}, ", backup.tenant) };
    let mut count = human::count(count, "old backup");
    count.extend(backup.unit.as_ref().map(|_| " with the volume data"));
    output::print_diagnostic(&format!("{}: {count} {action} ({tenant}lineage {})", backup.volume, backup.lineage()));
}

/// `None` without a cluster, or without the right to read its lineage.
pub(super) async fn own_lineage(session: &mut Session) -> Result<Option<BackupLineage>> {
    let response = tokio::time::timeout(LOOKUP_TIMEOUT, session.client.call(ops::GetLineage::at())).await;
    match response.map(|result| result.map_err(CliError::from)) {
        Ok(Ok(own)) => Ok(Some(own)),
        Ok(Err(error)) if error.exit == Exit::Denied => Ok(None),
        // The stopped node may be a drill.
        _ if session.is_member() => {
            Err(CliError::new(Exit::Unreachable, "failed to read the backup lineage of this host's cluster")
                .hint(LINEAGE_HINT))
        }
        _ => Ok(None),
    }
}

/// Whether a backup is pruned without `--lineage`. For another cluster, nothing shows which of several lineages is live.
fn is_default(backup: &Backup, all: &[Backup], own: Option<&BackupLineage>) -> bool {
    // Old backups do not name their cluster.
    match own.filter(|own| backup.cluster.is_empty() || backup.cluster == own.cluster) {
        Some(own) => own.lineages.last().is_some_and(|it| it == backup.lineage()),
        None => all.iter().all(|other| other.cluster != backup.cluster || other.lineage == backup.lineage),
    }
}

async fn skip_other_lineages(session: &mut Session, found: &mut Vec<StoredBackup>) -> Result<()> {
    let own = own_lineage(session).await?;
    let all: Vec<Backup> = found.iter().map(|it| it.backup.clone()).collect();
    let skipped = found.extract_if(.., |it| !is_default(&it.backup, &all, own.as_ref()));
    let skipped: BTreeSet<String> = skipped.map(|it| it.backup.lineage().to_owned()).collect();
    let skipped = Vec::from_iter(skipped).join(", ");
    if found.is_empty() {
        let message = format!("another cluster may need these backups; found lineages: {skipped}");
        return Err(CliError::new(Exit::Usage, message).hint(LINEAGE_HINT));
    }
    if !skipped.is_empty() {
        session.info(&format!("skipped other lineages: {skipped}; to prune one, pass --lineage ID"));
    }
    Ok(())
}

pub(super) async fn run(session: &mut Session, args: &BackupSourceArgs, keep: Option<Retention>) -> Result<()> {
    let keep = keep.ok_or_else(|| {
        CliError::new(Exit::Usage, "no retention rule specified")
            .hint("pass --keep N, --keep-hourly N, --keep-daily N or --keep-weekly N")
    })?;
    if keep.is_default() && args.lineage.is_none() {
        return Err(CliError::new(Exit::Usage, "--keep 0 would delete every backup")
            .hint("to delete the backups of one lineage, add --lineage ID"));
    }
    let mut found = list_backups(&session.global, args, (&args.access.read_key()?, true)).await?;
    let series = |found: &StoredBackup| (found.directory(), found.backup.lineage.clone());
    found.sort_by_key(series);
    found.dedup_by_key(|found| series(found));
    // The volume backups of a unit backup expire once its record is gone.
    found.sort_by_key(|found| found.backup.unit.is_none());
    if args.lineage.is_none() {
        skip_other_lineages(session, &mut found).await?;
    }
    let global = &session.global;
    // Scripts prune without --yes, unless no backup would remain.
    let confirms = !global.yes && !global.dry_run && (io::stdin().is_terminal() || keep.is_default());
    if confirms || global.dry_run {
        let mut total = 0;
        for StoredBackup { repository, backup } in &found {
            let count = repository.count_expired(backup.lineage(), keep).await.map_err(repository_error)?;
            if confirms || !global.quiet {
                report(backup, count, "would be removed");
            }
            total += count;
        }
        if global.dry_run || total == 0 {
            return Ok(());
        }
        stdin::confirm(&format!("Permanently delete {} from {}", human::count(total, "backup"), args.from))?;
    }
    let id = Digest(random_bytes(&KernelEntropy)).to_string();
    let holder = LockHolder { id, name: "smartnode volume backups prune".into(), epoch: None };
    for StoredBackup { repository, backup } in found {
        let mut writer = BackupWriter::begin(repository, &holder).await.map_err(repository_error)?;
        let removed = writer.prune_lineage(backup.lineage(), keep).await;
        writer.close().await.map_err(repository_error)?;
        let removed = removed.map_err(repository_error)?;
        if !global.quiet {
            report(&backup, removed, "removed");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_or_the_only_lineage_is_pruned_by_default() {
        let all = [("ours", None), ("ours", Some("drill")), ("theirs", None)].map(|(cluster, lineage)| Backup {
            cluster: cluster.into(),
            lineage: lineage.map(str::to_owned),
            ..Backup::default()
        });
        let drill = BackupLineage { cluster: "ours".into(), lineages: vec!["original".into(), "drill".into()] };
        assert_eq!(all.each_ref().map(|it| is_default(it, &all, Some(&drill))), [false, true, true]);
        assert_eq!(all.each_ref().map(|it| is_default(it, &all, None)), [false, false, true]);
        assert!(!is_default(&all[0], &all[..1], Some(&drill)));
    }
}
