//! `snapshot cp` and `volume backups cp`: copy files to this host, with the rules of `machine cp`.

use std::io::BufWriter;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use clap::Args;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CopyVolumeFiles, TimeArg};
use smartnode_repository::BackupDevice;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_volume_store::ext4;

use super::{
    BackupSourceArgs, RepositoryAccessArgs, StoredBackup, filter_by_tenant, lineage, list_backups, parse_time, prune,
    repository_error, select_backup,
};
use crate::copy::{ArchiveSource, Destination, split_machine};
use crate::output::now_ms;
use crate::session::Session;

#[derive(Debug, Args)]
pub struct CopyFilesArgs {
    /// Name, and the path from the root of the volume
    #[arg(value_name = "NAME:PATH")]
    source: String,
    /// Destination: a local path, or - to write a tar archive to standard output
    to: String,
    /// Follow the source if it is a symbolic link
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Preserve file ownership
    #[arg(short, long)]
    archive: bool,
}

#[derive(Debug, Args)]
pub struct CopyBackupFilesArgs {
    #[command(flatten)]
    files: CopyFilesArgs,
    /// Backup repository: s3://BUCKET/PREFIX or a local directory [default: the target of the volume's schedule, which
    /// sends the key to the node]
    #[arg(long, value_name = "DIR|URL")]
    from: Option<String>,
    /// Backup id, as shown by `volume backups list` or `volume list-backups` [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Use the newest backup older than this time (2026-01-31T12:00:00Z) or age (2d)
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "backup", requires = "from")]
    at: Option<TimeArg>,
    /// Select backups by volume name or repository subdirectory
    #[arg(long, value_name = "NAME|DIRECTORY", requires = "from")]
    volume: Option<String>,
    /// Select the backups of one lineage: "original", or the ID of a restored cluster
    #[arg(long, value_name = "ID", requires = "from")]
    lineage: Option<String>,
    #[command(flatten)]
    access: RepositoryAccessArgs,
}

impl CopyFilesArgs {
    /// Returns the name, the request and the destination. `command` is for hints.
    fn parse(&self, command: &str) -> Result<(&str, CopyVolumeFiles, Destination)> {
        let (name, path) = split_machine(&self.source).ok_or_else(|| {
            CliError::new(Exit::Usage, format!("invalid source \"{}\": expected NAME:PATH", self.source))
                .hint(format!("smartnode {command} NAME:/PATH {}", self.to))
        })?;
        let path = format!("/{}", path.trim_start_matches('/'));
        let request = CopyVolumeFiles { path, follow: self.follow_link, backup: None, key: None }.validate()?;
        Ok((name, request, Destination::open(&self.to, &format!("{command} {}", self.source))?))
    }
}

async fn open_on_node(session: &mut Session, name: &str, request: &CopyVolumeFiles) -> Result<ArchiveSource> {
    let call = ops::CopyVolumeFiles::at(session.tenant(), name).body(request);
    let stream = session.client.call_upgrade(call).await?;
    Ok(ArchiveSource::Frames(Box::new(stream)))
}

pub(crate) async fn copy_from_snapshot(session: &mut Session, args: CopyFilesArgs) -> Result<()> {
    let (name, request, destination) = args.parse("snapshot cp")?;
    let source = open_on_node(session, name, &request).await?;
    destination.receive(session, source, args.archive).await
}

pub(super) async fn copy_from_backup(session: &mut Session, args: CopyBackupFilesArgs) -> Result<()> {
    let CopyBackupFilesArgs { files, from, backup, at, volume, lineage, access } = args;
    let (name, request, destination) = files.parse("volume backups cp")?;
    let Some(from) = from else {
        let request = CopyVolumeFiles { backup, key: Some(access.read_key_text()?), ..request };
        let source = open_on_node(session, name, &request).await?;
        return destination.receive(session, source, files.archive).await;
    };
    let (key, is_explicit) = (Arc::new(access.read_key()?), volume.is_some());
    let source = BackupSourceArgs { from, volume: volume.or_else(|| Some(name.to_owned())), lineage, access };
    let mut found = list_backups(&session.global, &source, (&key, false)).await?;
    found.retain(|found| backup.as_ref().is_none_or(|id| *id == found.backup.id));
    if found.is_empty() {
        return Err(CliError::new(
            Exit::NotFound,
            format!("no backup of {name} with that id found in {}", source.from),
        ));
    }
    let found = filter_by_tenant(found, session.global.tenant(), name, is_explicit)?;
    let is_selected = source.lineage.is_some() || backup.is_some();
    let StoredBackup { repository, backup } = choose(session, found, (name, at), is_selected).await?;
    session.info(&format!("copying from a backup created {}", human::age(now_ms(), backup.made_ms)));
    let mut device = BackupDevice::open(repository, key, &backup).await.map_err(repository_error)?;
    let CopyVolumeFiles { path, follow, .. } = request;
    let pack = move |to: UnixStream| ext4::pack(&mut device, (&path, follow), BufWriter::new(to), &|| false);
    destination.receive(session, ArchiveSource::Local(Box::new(pack)), files.archive).await
}

/// Chooses as `volume restore` does, but needs no cluster. `is_selected` is set if the flags imply the lineage.
async fn choose(
    session: &mut Session,
    found: Vec<StoredBackup>,
    (name, at): (&str, Option<TimeArg>),
    is_selected: bool,
) -> Result<StoredBackup> {
    let all = Vec::from_iter(found.iter().map(|found| found.backup.clone()));
    let has_choice = !is_selected && all.iter().any(|backup| backup.lineage != all[0].lineage);
    let own = if has_choice { prune::own_lineage(session).await? } else { None };
    let at_ms = at.map(|at| at.to_unix_ms(now_ms()));
    let (chosen, others) = select_backup(found, name, at_ms, own.as_ref())?;
    lineage::newer_warning(&all, &chosen.backup, at_ms).iter().for_each(|warning| session.info(warning));
    if others > 0 {
        let directory = chosen.directory();
        session.info(&format!(
            "several volumes have this name; using {directory}; select another with --volume DIRECTORY"
        ));
    }
    Ok(chosen)
}
