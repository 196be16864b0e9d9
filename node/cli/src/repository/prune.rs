//! `volume backups prune`.

use std::io::{self, IsTerminal};

use fabric::compact::CompactSort;
use fabric::human;
use fabric::ids::Digest;
use fabric::seams::random_bytes;
use fabric::seams::real::KernelEntropy;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_storage::repository::{Backup, BackupWriter, LockHolder};

use super::{BackupSourceArgs, StoredBackup, list_backups, repository_error};
use crate::flags::Global;
use crate::{output, stdin};

fn report(backup: &Backup, count: usize, action: &str) {
    let tenant = if backup.tenant.is_empty() { String::new() } else { format!("tenant {}, ", backup.tenant) };
    let count = human::count(count, "old backup");
    output::print_diagnostic(&format!("{}: {count} {action} ({tenant}lineage {})", backup.volume, backup.lineage()));
}

pub(super) async fn run(global: &Global, args: &BackupSourceArgs, keep: usize) -> Result<()> {
    if keep == 0 && args.lineage.is_none() {
        return Err(CliError::new(Exit::Usage, "--keep 0 would delete every backup")
            .hint("to delete the backups of one lineage, add --lineage ID"));
    }
    let mut found = list_backups(global, args, (&args.access.read_key()?, true)).await?;
    let series = |found: &StoredBackup| (found.directory(), found.backup.lineage.clone());
    found.compact_sort_by_key(series);
    found.dedup_by_key(|found| series(found));
    // Scripts prune without --yes, unless no backup would remain.
    let confirms = !global.yes && !global.dry_run && (io::stdin().is_terminal() || keep == 0);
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
