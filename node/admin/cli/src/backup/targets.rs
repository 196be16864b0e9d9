//! `backup --to` and `restore --from`: cluster backups on the same targets as volume backups.
#![expect(clippy::disallowed_methods, reason = "extracts a backup into a private temporary file")]

use std::fs::{self, File, OpenOptions};
use std::io::{BufReader, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use clap::Args;
use fabric::{Digest, KernelEntropy, Refusal, human, random_bytes};
use futures_util::{TryStreamExt, stream};
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{BackUpCluster, TimeArg, UpdateBackupSchedule, VolumeBackups};
use smartnode_backup_format::OmissionScanner;
use smartnode_backup_format::targets::{BackupOptions, store_backup};
use smartnode_repository::{Backup, BackupKey, LockHolder, Repository, StoreConfig};
use smartnode_settings::error::{CliError, Exit};

use super::images::{Images, warn_about_omissions};
use crate::output;
use crate::progress::Progress;
use crate::repository::schedule::{self, ScheduleFlags};
use crate::repository::{self, EXTRA_BACKUP_NOTE, FirstBackupWait, RepositoryAccessArgs, lineage, repository_error};
use crate::session::Session;
use crate::waiting::Poller;

/// Temporary directory for an extracted backup. It must be on disk rather than in memory, since a backup may contain
/// all images.
const SCRATCH_DIR: &str = "/var/tmp";

#[derive(Debug, Args)]
pub(crate) struct BackupTargetArgs {
    /// Backup repository: s3://BUCKET/PREFIX or a local directory; with --every, the directory must exist on all voters
    #[arg(long, value_name = "DIR|URL")]
    pub to: Option<String>,
    #[command(flatten)]
    flags: ScheduleFlags,
    #[command(flatten)]
    pub access: RepositoryAccessArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreTargetArgs {
    /// Backup repository: s3://BUCKET/PREFIX or a local directory
    #[arg(long, value_name = "DIR|URL")]
    pub from: Option<String>,
    /// Restore the newest backup older than this time (2026-01-31T12:00:00Z) or age (2d)
    #[arg(long, value_name = "TIME", value_parser = repository::parse_time, requires = "from")]
    pub at: Option<TimeArg>,
    /// ID of the cluster to restore, if the repository holds several
    #[arg(long, value_name = "ID", requires = "from")]
    cluster: Option<String>,
    /// Lineage to restore, if a restored cluster has also written to the repository
    #[arg(long, value_name = "ID", requires = "from")]
    lineage: Option<String>,
    #[command(flatten)]
    pub access: RepositoryAccessArgs,
}

/// Creates a backup now, or changes the cluster's backup schedule.
pub(crate) async fn run(session: &mut Session, images: Option<Images>, args: BackupTargetArgs) -> Result<(), CliError> {
    if args.flags.removes_schedule() {
        session.write_no_response(ops::SetClusterSchedule::at().partial_body(&serde_json::json!({}))).await?;
        return session.report_done("scheduled cluster backups disabled");
    }
    if args.flags.selects_schedule() {
        let mut update = args.flags.to_update(args.to.as_deref(), &args.access)?;
        if let Some(images) = images {
            let request = images.to_request();
            (update.images, update.no_images) = (Some(request.images), request.no_images);
        }
        return run_schedule(session, &args, update).await;
    }
    let to = args.to.ok_or_else(schedule::no_target)?;
    let (target, key) = (args.access.store_config(&to)?, args.access.read_key()?);
    let options = BackupOptions { create_repository: true, keep: args.flags.retention() };
    back_up_now(session, &target, &key, images.unwrap_or_default(), options).await?;
    session
        .report_done(&format!("backed up the cluster to {to}; verify it with: smartnode restore --from {to} --check"))
}

async fn run_schedule(
    session: &mut Session,
    args: &BackupTargetArgs,
    update: UpdateBackupSchedule,
) -> Result<(), CliError> {
    let current = match session.client.call(ops::GetClusterSchedule::at()).await {
        current if update == UpdateBackupSchedule::default() => return schedule::print(session, &current?),
        Err(failure) if failure.class == Class::NotFound => None,
        current => Some(current?),
    };
    if update.resume {
        let message = resume_backups(session).await?;
        if current.is_none() && update == (UpdateBackupSchedule { resume: true, ..UpdateBackupSchedule::default() }) {
            session.report_dry_run();
            return session.report_done(&message);
        }
        if !session.global.dry_run {
            session.info(&message);
        }
    }
    let mut saved: VolumeBackups = if args.flags.merges(current.as_ref(), &update)? {
        session.write(ops::UpdateClusterSchedule::at().body(&update)).await?
    } else {
        let request = BackUpCluster {
            place: update.place,
            every_ms: update.every_ms.unwrap_or(repository::DAY_MS),
            keep: update.keep.unwrap_or(repository::DEFAULT_KEEP),
            keep_hourly: update.keep_hourly.unwrap_or(0),
            keep_daily: update.keep_daily.unwrap_or(0),
            keep_weekly: update.keep_weekly.unwrap_or(0),
            images: update.images.unwrap_or_default(),
            no_images: update.no_images,
        };
        session.write(ops::SetClusterSchedule::at().body(&request)).await?
    };
    if session.should_wait() && !saved.paused {
        let (first, poller) = (FirstBackupWait::new(&saved), Poller::new(session));
        while let Some(state) = first.pending(&saved)? {
            poller.pause(&state).await?;
            saved = session.client.call(ops::GetClusterSchedule::at()).await?;
        }
        if let Some(to) = args.to.as_ref().filter(|_| !first.is_due()) {
            session.info(EXTRA_BACKUP_NOTE);
            // The idempotency key belongs to the request that saved the schedule.
            session.client.idempotency_key = None;
            let (mut target, key) = (args.access.store_config(to)?, args.access.read_key()?);
            target.endpoint = saved.endpoint.clone().or(target.endpoint).filter(|endpoint| !endpoint.is_empty());
            target.region = saved.region.clone().or(target.region).filter(|region| !region.is_empty());
            let options = BackupOptions { create_repository: false, keep: None };
            back_up_now(session, &target, &key, Images::of_schedule(&saved), options).await.map_err(|error| {
                error.hint("the schedule is saved; check its settings, and that this host can reach the target")
            })?;
        }
    }
    schedule::print(session, &saved)
}

/// Resumes the schedules of volumes and named targets, and describes the result.
pub(super) async fn resume_backups(session: &mut Session) -> Result<String, CliError> {
    let volumes = human::count(schedule::resume_volumes(session).await?, "volume");
    Ok(match crate::protect::declarations::resume_targets(session).await? {
        0 => format!("resumed the backups of {volumes}"),
        targets => format!("resumed the backups of {volumes} and {}", human::count(targets, "named target")),
    })
}

/// Downloads a backup, and writes it to the target from this host.
async fn back_up_now(
    session: &mut Session,
    target: &StoreConfig,
    key: &BackupKey,
    images: Images,
    options: BackupOptions,
) -> Result<(), CliError> {
    let env = repository::host_env();
    let store = target.open(env.clock.clone()).map_err(repository_error)?;
    let progress = Progress::new(session.global.quiet);
    progress.update("backing up the cluster");
    let request = images.to_request();
    let response = session.client.call_stream(ops::BackUpCluster::at().body(&request)).await?;
    let chunks = stream::unfold(response, |mut response| async move {
        let chunk = response.next_chunk().await.map_err(CliError::from).transpose()?;
        Some((chunk.map(|chunk| chunk.to_vec()), response))
    });
    let mut omissions = OmissionScanner::default();
    let chunks = chunks.inspect_ok(|chunk| omissions.push(chunk));
    let holder = LockHolder {
        id: Digest(random_bytes(&KernelEntropy)).to_string(),
        name: "smartnode backup".into(),
        epoch: None,
    };
    let outcome = store_backup(chunks, (&store, key.write_key(), &env), &holder, options).await?;
    drop(progress);
    warn_about_omissions(session, &omissions);
    if let Some(error) = outcome.warning {
        return Err(Refusal { message: format!("backup created with a warning: {}", error.message), ..error }.into());
    }
    Ok(())
}

/// Creates an unlinked file, which disappears when this process exits.
fn unnamed_file() -> std::io::Result<File> {
    let path = Path::new(SCRATCH_DIR).join(format!("smartnode-{}", Digest(random_bytes(&KernelEntropy)).short()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

/// Opens an unnamed file again, at its beginning.
pub(crate) fn reopen(file: &File) -> std::io::Result<Box<dyn Read>> {
    Ok(Box::new(BufReader::new(File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?)))
}

impl RestoreTargetArgs {
    pub(super) fn at_ms(&self) -> Option<u64> {
        self.at.map(|at| at.to_unix_ms(output::now_ms()))
    }

    /// Extracts the chosen backup into an unnamed file.
    pub(crate) async fn extract(&self, quiet: bool) -> Result<File, CliError> {
        let at_ms = self.at_ms();
        let (repository, backup) = self.find(&|backup| at_ms.is_none_or(|at_ms| backup.made_ms <= at_ms)).await?;
        self.unpack(&repository, &backup, quiet).await
    }

    /// Finds the newest backup of the selected cluster and lineage that `filter` accepts.
    pub(super) async fn find(&self, filter: &dyn Fn(&Backup) -> bool) -> Result<(Repository, Backup), CliError> {
        let from = self.from.as_deref().unwrap_or_default();
        let (key, env) = (self.access.read_key()?, repository::host_env());
        let store = self.access.store_config(from)?.open(env.clock.clone()).map_err(repository_error)?;
        let mut found: Vec<(Repository, Backup)> = Vec::new();
        for repository in Repository::list_clusters(&store, key.write_key(), &env).await.map_err(repository_error)? {
            let (backups, _) = repository.list_backups().await.map_err(repository_error)?;
            let is_wanted = |backup: &&Backup| {
                filter(backup)
                    && self.cluster.as_ref().is_none_or(|cluster| backup.cluster == *cluster)
                    && self.lineage.as_ref().is_none_or(|lineage| lineage == backup.lineage())
            };
            let newest = lineage::select(backups.iter().filter(is_wanted), None)?;
            found.extend(newest.map(|backup| (repository.clone(), backup.clone())));
        }
        if found.len() > 1 {
            let ids: Vec<&str> = found.iter().map(|(_, backup)| backup.cluster.as_str()).collect();
            let message = format!("{from} contains backups of several clusters: {}", ids.join(", "));
            return Err(CliError::new(Exit::Usage, message).hint("select one with --cluster ID"));
        }
        found.pop().ok_or_else(|| CliError::new(Exit::NotFound, format!("no matching cluster backup found in {from}")))
    }

    pub(super) async fn unpack(&self, repository: &Repository, backup: &Backup, quiet: bool) -> Result<File, CliError> {
        let key = Arc::new(self.access.read_key()?);
        let progress = Progress::new(quiet);
        progress.update(&format!("reading the backup: {}", human::bytes(backup.size_bytes)));
        let mut file = unnamed_file()?;
        repository.extract(&key, backup, &mut file).await.map_err(repository_error)?;
        Ok(file)
    }
}
