//! `volume backup` and `volume restore`; `volume backups list`, `verify`, `prune`, `cp` and `key`.
//!
//! Nodes only write backups. The client reads and decrypts them, so the secret key never reaches a node.
#![expect(clippy::disallowed_methods, reason = "reads and makes key files of the user, which no seam covers")]

mod copies;
pub(crate) mod files;
mod first_backup;
mod group;
pub(crate) mod lineage;
pub(crate) mod periods;
mod prune;
pub(crate) mod schedule;
pub(crate) mod scheduled;

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::{IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::model::Retention;
use fabric::{KernelClock, KernelEntropy, Refusal, human};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;
use smartnode_api_types::client::Body;
use smartnode_api_types::ops::content::Binary;
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::{
    BackUpVolume, BackupLineage, BackupTarget, Standby, TimeArg, UpdateBackupSchedule, Volume,
};
use smartnode_repository::{Backup, BackupEnv, BackupKey, RepoError, Repository, StoreConfig, aws_credentials};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit};
use smartnode_settings::units;
use tokio_util::io::ReaderStream;

pub(crate) use self::first_backup::{EXTRA_BACKUP_NOTE, FirstBackupWait};
use self::periods::KeepPeriodFlags;
use self::schedule::ScheduleFlags;
use super::files::{check_private, file_error};
use super::flags::{Global, Output};
use super::output::{self, Row};
use super::progress::ByteCounter;
use super::session::Session;
use super::waiting::{copies_complete, wait_for_volume};
use crate::arg_error::ArgError;

const KEY_FILE_BYTES_MAX: u64 = 4096;
/// Size of the in-memory pipe between reading a backup and uploading it to a node during a restore.
const PIPE_BYTES: usize = 1 << 20;
/// Number of backups that a schedule retains by default.
pub(crate) const DEFAULT_KEEP: u32 = 7;
/// The default backup interval.
pub(crate) const DAY_MS: u64 = 86_400_000;

#[derive(Debug, Args)]
pub(crate) struct RepositoryAccessArgs {
    /// File with the backup encryption key; create one with `smartnode volume backups key PATH`
    #[arg(long, env = "SMARTNODE_BACKUP_KEY", value_name = "PATH", value_parser = text::path_parser())]
    key: Option<PathBuf>,
    /// S3 endpoint [default: AWS]
    #[arg(long, env = "AWS_ENDPOINT_URL", value_name = "URL")]
    endpoint: Option<String>,
    /// S3 region [default: us-east-1]
    #[arg(long, env = "AWS_REGION", value_name = "REGION")]
    region: Option<String>,
}

/// The interval between backups; `None` disables the schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BackupInterval(pub Option<Duration>);

/// Parses the time between two backups, or `never`.
pub(crate) fn parse_interval(text: &str) -> Result<BackupInterval, units::ParseValueError> {
    match text {
        "never" => Ok(BackupInterval(None)),
        text => units::parse_duration(text).map(|every| BackupInterval(Some(every))),
    }
}

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// Name of the volume.
    name: String,
    /// Backup repository: s3://BUCKET/PREFIX, or a directory on the volume's node, such as a shared mount [default: the
    /// target and settings of the volume's schedule]
    #[arg(long, value_name = "DIR|URL")]
    to: Option<String>,
    #[command(flatten)]
    schedule: ScheduleFlags,
    /// Shell command to run first in the machine that writes to the volume, such as 'redis-cli SAVE'; the backup is
    /// aborted if it fails; "none" removes it from the schedule
    #[arg(long, value_name = "COMMAND")]
    before: Option<String>,
    /// Shell command to run in that machine after the backup's snapshot, even if the snapshot failed; "none" removes it
    #[arg(long, value_name = "COMMAND")]
    after: Option<String>,
    /// Back up all volumes in the placement group at the same instant; =false turns this off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    group: Option<bool>,
    #[command(flatten)]
    access: RepositoryAccessArgs,
}

#[derive(Debug, Args)]
pub struct BackupSourceArgs {
    /// Backup repository: s3://BUCKET/PREFIX or a local directory
    #[arg(long, value_name = "DIR|URL")]
    from: String,
    /// Select backups by volume name or repository subdirectory
    #[arg(long, value_name = "NAME|DIRECTORY")]
    volume: Option<String>,
    /// Select the backups of one lineage: "original", or the ID of a restored cluster
    #[arg(long, value_name = "ID")]
    lineage: Option<String>,
    #[command(flatten)]
    access: RepositoryAccessArgs,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Name of the new volume; also selects the backups of the volume with this name, if there are any
    name: String,
    #[command(flatten)]
    from: BackupSourceArgs,
    /// Restore the newest backup older than this time (2026-01-31T12:00:00Z) or age (2d)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<TimeArg>,
    /// Restore all volumes of a group backup; with a new NAME, the others become NAME-VOLUME
    #[arg(long)]
    group: bool,
    #[command(flatten)]
    copies: copies::CopyArgs,
}

/// Parses `--at`: a timestamp or an age.
pub(crate) fn parse_time(text: &str) -> Result<TimeArg, ArgError> {
    text.parse::<TimeArg>()
        .map_err(|()| ArgError::Expected("a time such as 2026-01-31T12:00:00Z, or an age such as 2d"))
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum BackupsCommand {
    /// List the backups in a repository
    #[command(visible_alias = "ls")]
    List(BackupSourceArgs),
    /// Verify backups by reading all their data
    Verify(BackupSourceArgs),
    /// Copy files out of a backup
    ///
    /// Follows the rules of smartnode machine cp, and downloads only the blocks that it needs.
    Cp(files::CopyBackupFilesArgs),
    /// Delete old backups
    ///
    /// Uses your local credentials, so nodes do not need permission to delete backups.
    Prune {
        #[command(flatten)]
        from: BackupSourceArgs,
        /// Keep the newest N backups of each volume in the cluster's own lineage; 0 requires --lineage
        #[arg(long, value_name = "N")]
        keep: Option<u32>,
        #[command(flatten)]
        periods: KeepPeriodFlags,
    },
    /// Generate a backup encryption key
    Key {
        /// File to create
        #[arg(value_name = "PATH")]
        file: PathBuf,
    },
}

pub(crate) fn repository_error(error: impl Into<RepoError>) -> CliError {
    Refusal::from(error.into()).into()
}

/// Reads a key file. A file that other users can read is refused, as ssh does with keys.
pub(crate) fn read_key_file(path: &Path) -> Result<String, CliError> {
    let (meta, text) = std::fs::metadata(path)
        .and_then(|meta| Ok((meta, text::read(path, KEY_FILE_BYTES_MAX)?)))
        .map_err(|error| file_error("read key file", path, &error))?;
    check_private("key", path, &meta)?;
    Ok(text)
}

impl RepositoryAccessArgs {
    pub(crate) fn read_key_text(&self) -> Result<String, CliError> {
        let path = self.key.as_deref().ok_or_else(|| {
            CliError::new(Exit::Usage, "a backup encryption key is required")
                .hint("pass --key PATH; create a key with: smartnode volume backups key PATH")
        })?;
        read_key_file(path)
    }

    pub(crate) fn read_key(&self) -> Result<BackupKey, CliError> {
        self.read_key_text()?.parse::<BackupKey>().map_err(|error| CliError::from_error(Exit::Usage, &error))
    }

    /// Builds the storage configuration for an S3 URL or a directory. For S3, includes the user's AWS credentials.
    pub(crate) fn store_config(&self, location: &str) -> Result<StoreConfig, CliError> {
        let is_bucket = location.starts_with("s3://");
        let (endpoint, region) = (self.endpoint.clone(), self.region.clone());
        let login = if is_bucket { aws_credentials::find().map_err(repository_error)? } else { None };
        let to = if is_bucket { location.to_owned() } else { std::path::absolute(location)?.display().to_string() };
        Ok(StoreConfig { location: to, endpoint, region, login })
    }
}

/// The host's clock and entropy source.
pub(crate) fn host_env() -> BackupEnv {
    BackupEnv { clock: Arc::new(KernelClock), entropy: Arc::new(KernelEntropy) }
}

/// Converts a target into the form that nodes need to write backups. The secret key is not included.
fn to_node_target(target: StoreConfig, key: &BackupKey) -> BackupTarget {
    let (recipient, write_key) = key.write_key().parts();
    let StoreConfig { location: to, endpoint, region, login } = target;
    let target = BackupTarget { to, endpoint, region, recipient, write_key, ..BackupTarget::default() };
    match login {
        None => target,
        Some(login) => BackupTarget {
            access_key: Some(login.access_key),
            secret_key: Some(login.secret_key),
            session_token: login.session_token,
            ..target
        },
    }
}

/// Wraps a shell command in an argv for `/bin/sh -c`.
fn shell_argv(command: String) -> Vec<String> {
    if command.is_empty() || command == "none" { vec![] } else { vec!["/bin/sh".to_owned(), "-c".to_owned(), command] }
}

pub(crate) async fn back_up(session: &mut Session, args: BackupArgs) -> Result<(), CliError> {
    let BackupArgs { name, to, schedule: flags, before, after, group, access } = args;
    let (before, after, keep) = (before.map(shell_argv), after.map(shell_argv), flags.retention());
    if flags.selects_schedule() {
        let update = UpdateBackupSchedule { before, after, group, ..flags.to_update(to.as_deref(), &access)? };
        return schedule::run_for_volume(session, &name, &flags, update).await;
    }
    if to.is_none() && keep.is_none() && before.is_none() && after.is_none() && group.is_none() {
        return scheduled::create(session, &name).await;
    }
    let to = to.ok_or_else(schedule::no_target)?;
    let (before, after, group) = (before.unwrap_or_default(), after.unwrap_or_default(), group.unwrap_or_default());
    let (target, key) = (access.store_config(&to)?, access.read_key()?);
    let target = to_node_target(target, &key);
    let Retention { hourly: keep_hourly, daily: keep_daily, weekly: keep_weekly, .. } = keep.unwrap_or_default();
    let body =
        BackUpVolume { place: target, keep: flags.keep, keep_hourly, keep_daily, keep_weekly, before, after, group };
    let operation = session.write(ops::BackUpVolume::at(session.tenant(), &name).body(&body)).await?;
    if session.global.dry_run {
        return Ok(());
    }
    session.follow_or_cancel(operation).await?;
    let scope = if group { "the group of " } else { "" };
    session.report_done(&format!("backed up {scope}volume {name}"))
}

/// A backup, and the repository with all backups of the same volume.
struct StoredBackup {
    repository: Repository,
    backup: Backup,
}

impl StoredBackup {
    /// The repository's directory name. Unlike the volume name, it is unique.
    fn directory(&self) -> String {
        self.repository.folder.clone()
    }
}

/// Lists the volume backups on a target, oldest first, plus cluster and unit backups if `include_clusters` is set. Warns about
/// unreadable backups.
async fn list_backups(
    global: &Global,
    args: &BackupSourceArgs,
    (key, include_clusters): (&BackupKey, bool),
) -> Result<Vec<StoredBackup>, CliError> {
    let env = host_env();
    let store = args.access.store_config(&args.from)?.open(env.clock.clone()).map_err(repository_error)?;
    let mut found = Vec::new();
    let repositories = match include_clusters {
        true => Repository::list_all(&store, key.write_key(), &env).await.map_err(repository_error)?,
        false => Repository::list_volumes(&store, key.write_key(), &env).await.map_err(repository_error)?,
    };
    for repository in repositories {
        let (backups, unreadable) = repository.list_backups().await.map_err(repository_error)?;
        for error in unreadable.iter().filter(|_| !global.quiet) {
            output::print_diagnostic(&format!("warning: failed to read a backup: {error}"));
        }
        found.extend(backups.into_iter().map(|mut backup| {
            if backup.volume.is_empty() {
                backup.volume = format!("({})", backup.unit.as_ref().map_or("cluster", |unit| unit.name.as_str()));
            }
            StoredBackup { repository: repository.clone(), backup }
        }));
    }
    let is_wanted = |found: &StoredBackup| {
        args.volume.as_ref().is_none_or(|name| found.backup.volume == *name || found.directory() == *name)
            && args.lineage.as_ref().is_none_or(|lineage| lineage == found.backup.lineage())
    };
    found.retain(is_wanted);
    // Backup ids sort in creation order even if a clock was wrong, unlike timestamps.
    found.sort_by(|a, b| a.backup.id.cmp(&b.backup.id));
    if found.is_empty() {
        return Err(CliError::new(Exit::NotFound, format!("no matching backups found in {}", args.from)));
    }
    Ok(found)
}

#[derive(Debug, Serialize)]
struct BackupRow {
    volume: String,
    tenant: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    cluster: String,
    made: String,
    made_ms: u64,
    size_bytes: u64,
    sent_bytes: u64,
    /// The repository's directory name. Unlike the volume name, it is unique.
    volume_id: String,
    /// Group id, shared by the backups of all volumes that were backed up together.
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    lineage: String,
    id: String,
}

impl From<StoredBackup> for BackupRow {
    fn from(found: StoredBackup) -> Self {
        let (volume_id, backup) = (found.directory(), found.backup);
        let made = Timestamp::from_millisecond(backup.made_ms as i64).unwrap_or_default().to_string();
        let lineage = backup.lineage().to_owned();
        let Backup { id, cluster, tenant, volume, made_ms, size_bytes, sent_bytes, group, .. } = backup;
        BackupRow {
            volume,
            tenant,
            cluster,
            made,
            made_ms,
            size_bytes,
            sent_bytes,
            volume_id,
            group: group.map(|group| group.id),
            lineage,
            id,
        }
    }
}

impl Row for BackupRow {
    const COLUMNS: &'static [&'static str] =
        &["volume", "tenant", "created", "age", "size", "uploaded", "directory", "group", "lineage", "id"];
    fn name(&self) -> String {
        self.made.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.volume.clone(),
            self.tenant.clone(),
            self.made.clone(),
            human::age(now_ms, self.made_ms),
            human::bytes(self.size_bytes),
            human::bytes(self.sent_bytes),
            self.volume_id.clone(),
            self.group.as_deref().unwrap_or("-").chars().take(8).collect(),
            self.lineage.clone(),
            self.id.clone(),
        ]
    }
}

pub(crate) async fn run_backups(session: &mut Session, command: BackupsCommand) -> Result<(), CliError> {
    let global = &session.global;
    match command {
        BackupsCommand::List(args) => {
            let items = list_backups(global, &args, (&args.access.read_key()?, true))
                .await?
                .into_iter()
                .map(BackupRow::from)
                .collect();
            output::print_items(global.output, items)
        }
        BackupsCommand::Verify(args) => verify(global, &args).await,
        BackupsCommand::Cp(args) => files::copy_from_backup(session, args).await,
        BackupsCommand::Prune { from, keep, periods } => prune::run(session, &from, periods.retention(keep)).await,
        BackupsCommand::Key { file } => create_key(global, &file),
    }
}

/// Lists one backup per repository, so that callers can visit each repository once.
async fn one_per_repository(
    global: &Global,
    args: &BackupSourceArgs,
    key: &BackupKey,
) -> Result<Vec<StoredBackup>, CliError> {
    let mut found = list_backups(global, args, (key, true)).await?;
    found.sort_by_key(StoredBackup::directory);
    found.dedup_by_key(|found| found.directory());
    Ok(found)
}

async fn verify(global: &Global, args: &BackupSourceArgs) -> Result<(), CliError> {
    let key = Arc::new(args.access.read_key()?);
    let found = one_per_repository(global, args, &key).await?;
    let is_text = matches!(global.output, Output::Table | Output::Name);
    let (mut damaged, mut packs, mut reports) = (0, BTreeSet::new(), Vec::new());
    for StoredBackup { repository, backup } in found {
        let label = format!("verifying the backups of {}", backup.volume);
        let counter = ByteCounter::default();
        let on_progress = |done: u64, all: u64| counter.set(done, all);
        let report = counter.show_during(global.quiet, &label, repository.verify(&key, &on_progress)).await;
        let report = report.map_err(repository_error)?;
        let (good, bad) = (human::count(report.good.len(), "backup"), report.damaged.len());
        let mut message = format!("{}: {good} intact, {} read\n", backup.volume, human::bytes(report.bytes));
        report.errors.iter().for_each(|fault| message.push_str(&format!("  {fault}\n")));
        if is_text {
            output::print(&message)?;
        }
        damaged += bad + usize::from(bad == 0 && !report.errors.is_empty());
        reports.push(json!({ "volume": backup.volume, "volume_id": repository.folder,
            "whole": report.good.len(), "damaged": bad, "read_bytes": report.bytes, "faults": report.errors,
            "damaged_packs": report.damaged_packs }));
        packs.extend(report.damaged_packs);
    }
    if !is_text {
        output::print_details(global.output, &json!({ "items": reports }), "")?;
    }
    if damaged == 0 {
        return Ok(());
    }
    Err(CliError::new(Exit::Failed, format!("{} cannot be fully restored", human::count(damaged, "backup")))
        .hint(repair_hint(&packs)))
}

/// Builds the hint for damaged backups. `damaged` holds the pack files whose corruption was confirmed by a second read,
/// and only these are suggested for deletion. A pack that is merely missing from the target's listing may still exist.
fn repair_hint(damaged: &BTreeSet<String>) -> String {
    let sent_again = "the next backup uploads the missing data again if the volume still has it";
    match damaged.iter().cloned().collect::<Vec<_>>().join(" ") {
        none if none.is_empty() => format!("do not delete anything; {sent_again}"),
        packs => format!("delete these damaged backup pack files, and no others: {packs}; {sent_again}"),
    }
}

fn create_key(global: &Global, file: &Path) -> Result<(), CliError> {
    let path = file.display().to_string();
    if global.dry_run {
        crate::dry_run::check_new_file(file)?;
        if !global.quiet {
            output::print_diagnostic(&format!("dry run: {path} was not written"));
        }
        return Ok(());
    }
    let write = || {
        let mut new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
        new.write_all(BackupKey::generate().as_bytes())?;
        new.sync_all()
    };
    write().map_err(|error| file_error("write", file, &error))?;
    if !global.quiet {
        let message = "store a copy of this key outside the cluster; backups cannot be restored without it";
        output::print_diagnostic(message);
    }
    output::print_name(global.output, &json!({ "file": path }), &path)
}

/// Selects the newest backup, or the newest one created by `at_ms`. If `found` covers several volume names, selects
/// among the backups of `name`. Also returns how many other volumes have the same name as the selected one.
fn select_backup(
    found: Vec<StoredBackup>,
    name: &str,
    at_ms: Option<u64>,
    own: Option<&BackupLineage>,
) -> Result<(StoredBackup, usize), CliError> {
    let names: BTreeSet<String> = found.iter().map(|found| found.backup.volume.clone()).collect();
    let wanted = if names.len() > 1 { names.get(name) } else { names.first() };
    let Some(wanted) = wanted.cloned() else {
        let message = format!("found backups of several volumes: {}", names.into_iter().collect::<Vec<_>>().join(", "));
        return Err(CliError::new(Exit::Usage, message).hint("select one with --volume NAME"));
    };
    let found: Vec<StoredBackup> = found.into_iter().filter(|found| found.backup.volume == wanted).collect();
    let clusters: BTreeSet<&str> = found.iter().map(|found| found.backup.cluster.as_str()).collect();
    if clusters.iter().filter(|cluster| !cluster.is_empty()).count() > 1 {
        let message = format!("found backups of volume {wanted} from several clusters");
        return Err(CliError::new(Exit::Usage, message)
            .hint("select one with --volume DIRECTORY, as shown by `smartnode volume backups list`"));
    }
    let volumes: BTreeSet<String> = found.iter().map(StoredBackup::directory).collect();
    let is_before_cutoff = |found: &StoredBackup| at_ms.is_none_or(|at_ms| found.backup.made_ms <= at_ms);
    let found: Vec<StoredBackup> = found.into_iter().filter(is_before_cutoff).collect();
    let newest = lineage::select(found.iter().map(|found| &found.backup), own)?.cloned();
    let chosen = found.into_iter().rfind(|found| Some(&found.backup) == newest.as_ref()).ok_or_else(|| {
        CliError::new(Exit::NotFound, format!("no backup of volume {wanted} found before that time"))
            .hint("list the available backups: smartnode volume backups list")
    })?;
    Ok((chosen, volumes.len() - 1))
}

/// Keeps only the backups that belong to `tenant`. If there are none, another tenant's backups are accepted only if the
/// user passed `--volume` (`is_explicit`) and all matches belong to one tenant.
fn filter_by_tenant(
    mut found: Vec<StoredBackup>,
    tenant: &str,
    name: &str,
    is_explicit: bool,
) -> Result<Vec<StoredBackup>, CliError> {
    if found.iter().any(|found| found.backup.volume == name) {
        found.retain(|found| found.backup.volume == name);
    }
    if found.iter().any(|found| found.backup.tenant == tenant) {
        found.retain(|found| found.backup.tenant == tenant);
        return Ok(found);
    }
    let owners: BTreeSet<&str> = found.iter().map(|found| found.backup.tenant.as_str()).collect();
    if is_explicit && owners.len() == 1 {
        return Ok(found);
    }
    let option = |it: &StoredBackup| format!("--volume {} ({}/{})", it.directory(), it.backup.tenant, it.backup.volume);
    let options: Vec<String> = found.iter().map(option).collect::<BTreeSet<_>>().into_iter().take(5).collect();
    let owners = Vec::from_iter(owners).join(", ");
    Err(CliError::new(Exit::Usage, format!("the matching backups belong to tenant {owners}, not to {tenant}"))
        .hint(format!("to restore another tenant's data, add {}", options.join(" or "))))
}

pub(crate) async fn restore(session: &mut Session, args: RestoreArgs) -> Result<(), CliError> {
    let RestoreArgs { name, from, at, copies, group } = args;
    let key = Arc::new(from.access.read_key()?);
    let at_ms = at.map(|at| at.to_unix_ms(output::now_ms()));
    let tenant = session.global.tenant().to_owned();
    let found = list_backups(&session.global, &from, (&key, false)).await?;
    let found = filter_by_tenant(found, &tenant, &name, from.volume.is_some())?;
    let own = if from.lineage.is_none() { Some(session.client.call(ops::GetLineage::at()).await?) } else { None };
    let all: Vec<Backup> = found.iter().map(|found| found.backup.clone()).collect();
    let (chosen, others) = select_backup(found, &name, at_ms, own.as_ref())?;
    lineage::newer_warning(&all, &chosen.backup, at_ms).iter().for_each(|warning| session.info(warning));
    if others > 0 {
        let (directory, volume) = (chosen.directory(), &chosen.backup.volume);
        let message = format!(
            "using the backups in {directory}, but the name {volume} matches several backed-up volumes ({others} \
             besides this one)"
        );
        session.info(&format!("{message}; select another with --volume DIRECTORY"));
    }
    if chosen.backup.tenant != tenant {
        session.info(&format!("warning: restoring data of tenant {} into tenant {tenant}", chosen.backup.tenant));
    }
    confirm_despite_standby(session, &name).await?;
    if group {
        return group::restore(session, &key, &chosen, &name, &copies).await;
    }
    if let Some(count @ 2..) = chosen.backup.group.as_ref().map(|group| group.folders.len()) {
        session.info(&format!(
            "warning: restoring 1 of {count} volumes of a group backup; add --group to restore all of them"
        ));
    }
    let Some(volume) = restore_volume(session, &key, &chosen, &name, &copies).await? else { return Ok(()) };
    let volume = wait_for_volume(session, volume, &copies_complete).await?;
    output::print_name(session.global.output, &volume, &volume.name)
}

/// Warns that the restored data will replace that of the volume's standby. Asks only on a terminal.
async fn confirm_despite_standby(session: &mut Session, volume: &str) -> Result<(), CliError> {
    let standbys = match session.client.call(ops::ListStandbys::at(session.tenant())).await.map_err(CliError::from) {
        // A token may allow only the restore.
        Err(error) if matches!(error.exit, Exit::NotFound | Exit::Denied) => return Ok(()),
        listed => listed?,
    };
    let found = standbys.items.iter().find(|it| it.role != "standby" && it.volumes.iter().any(|name| name == volume));
    let Some(Standby { name, site, .. }) = found else { return Ok(()) };
    output::print_diagnostic(&format!(
        "warning: volume {volume} has a standby at site {site}, which may be newer and will be overwritten; to use \
         the standby instead, run: smartnode standby promote {name} --force --site {site}"
    ));
    if std::io::stdin().is_terminal() { session.confirm("Restore the backup anyway") } else { Ok(()) }
}

fn import_call(
    session: &Session,
    backup: &Backup,
    name: &str,
    copies: &copies::CopyArgs,
) -> Call<ops::ImportVolume, Binary> {
    ops::ImportVolume::at(session.tenant(), name)
        .with(ops::ImportVolumeQuery::SIZE_BYTES, backup.size_bytes)
        .with(ops::ImportVolumeQuery::COPIES, copies.initial_count())
}

/// Creates the volume `name` from a backup. Returns none in a dry run.
async fn restore_volume(
    session: &mut Session,
    key: &Arc<BackupKey>,
    stored: &StoredBackup,
    name: &str,
    copies: &copies::CopyArgs,
) -> Result<Option<Volume>, CliError> {
    let StoredBackup { repository, backup } = stored;
    let age = human::age(output::now_ms(), backup.made_ms);
    session.info(&format!("restoring {} from a backup created {age}", backup.volume));
    let call = import_call(session, backup, name, copies);
    if session.global.dry_run {
        session.client.call_upload(call.dry_run(true), Body::empty()).await?;
        session.info("dry run: the backup exists; nothing was changed");
        return Ok(None);
    }
    let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
    let counter = ByteCounter::default();
    let on_progress = |done: u64, all: u64| counter.set(done, all);
    // Move the writer into the future: dropping it on completion signals the end of the data to the node.
    let sending = async {
        let mut writer = writer;
        repository.send(key, backup, &mut writer, &on_progress).await
    };
    let uploading = session.client.call_upload(call, Body::from_stream(ReaderStream::new(reader)));
    let both = async { tokio::join!(sending, uploading) };
    let volume = match counter.show_during(session.global.quiet, "restoring", both).await {
        // A rejection by the node also breaks the stream. In that case, report the node's error.
        (Err(error), uploaded) if uploaded.is_ok() || !matches!(error, RepoError::Stream(_)) => {
            return Err(repository_error(error));
        }
        (_, uploaded) => uploaded?,
    };
    copies.apply(session, volume).await.map(Some)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use smartnode_repository::ObjectStore;

    use super::*;

    async fn stored_backups(backups: &[(&str, u64)]) -> Vec<StoredBackup> {
        let (directory, key) = (tempfile::tempdir().unwrap(), BackupKey::generate().parse::<BackupKey>().unwrap());
        let env = host_env();
        let target = StoreConfig { location: directory.path().display().to_string(), ..StoreConfig::default() };
        let store: Arc<dyn ObjectStore> = target.open(env.clock.clone()).unwrap();
        let repository = Repository::create(&store, "1", key.write_key(), &env).await.unwrap();
        let backup = |(volume, made_ms): &(&str, u64)| Backup {
            volume: (*volume).to_owned(),
            made_ms: *made_ms,
            ..Backup::default()
        };
        backups.iter().map(|about| StoredBackup { repository: repository.clone(), backup: backup(about) }).collect()
    }

    #[tokio::test]
    async fn latest_backup_with_the_same_name_is_chosen() {
        async fn chosen(backups: &[(&str, u64)], name: &str, at_ms: Option<u64>) -> Result<u64, CliError> {
            select_backup(stored_backups(backups).await, name, at_ms, None).map(|(found, _)| found.backup.made_ms)
        }
        let all = [("data", 1), ("conf", 2), ("data", 3), ("data", 5)];
        assert_eq!(chosen(&all, "data", None).await, Ok(5));
        assert_eq!(chosen(&all, "data", Some(4)).await, Ok(3));
        assert_eq!(chosen(&all[..1], "other", None).await, Ok(1), "there is no choice");
        assert_eq!(chosen(&all, "data", Some(0)).await.unwrap_err().exit, Exit::NotFound);
        let ambiguous = chosen(&all, "other", None).await.unwrap_err();
        assert!(ambiguous.cause.ends_with("conf, data"), "{ambiguous}");

        let mut two = stored_backups(&[("data", 1), ("data", 2)]).await;
        (two[0].backup.cluster, two[1].backup.cluster) = ("a".into(), "b".into());
        assert!(select_backup(two, "data", None, None).err().unwrap().hint.unwrap().contains("--volume DIRECTORY"));
    }

    #[tokio::test]
    async fn a_backup_of_another_tenant_must_be_named() {
        for (owners, is_explicit, expected) in [
            (["acme", "default"], false, Some(1)),
            (["default", "default"], false, None),
            (["default", "default"], true, Some(2)),
            (["default", "shop"], true, None),
        ] {
            let mut two = stored_backups(&[("data", 1), ("data", 2)]).await;
            two.iter_mut().zip(owners).for_each(|(found, owner)| found.backup.tenant = owner.into());
            assert_eq!(filter_by_tenant(two, "acme", "data", is_explicit).ok().map(|left| left.len()), expected);
        }
    }

    #[test]
    fn hint_suggests_deleting_only_damaged_packs() {
        assert!(repair_hint(&BTreeSet::new()).starts_with("do not delete anything"));
        assert!(
            repair_hint(&["v/packs/1".to_owned()].into())
                .starts_with("delete these damaged backup pack files, and no others: v/packs/1;")
        );
    }

    #[test]
    fn key_file_is_private_and_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("key");
        let global = Global::from_flags(&["--quiet"]);
        create_key(&global, &file).unwrap();
        let access = RepositoryAccessArgs { key: Some(file.clone()), endpoint: None, region: None };
        let fingerprint = access.read_key().unwrap().write_key().fingerprint();
        assert!(create_key(&global, &file).unwrap_err().cause.contains("exists"));
        assert_eq!(access.read_key().unwrap().write_key().fingerprint(), fingerprint);
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(access.read_key().unwrap_err().exit, Exit::Denied);
        assert_eq!(RepositoryAccessArgs { key: None, ..access }.read_key().unwrap_err().exit, Exit::Usage);
    }
}
