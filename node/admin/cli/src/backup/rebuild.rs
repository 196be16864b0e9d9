//! `restore --all`: rebuilds a whole cluster on this host. `smartnode_backup_format::rebuild` makes the plan.
//!
//! Each step first checks whether it is still needed, so a repeated command resumes.

mod catalog;
mod checkpoint;
mod data;
mod decisions;
mod gaps;
mod machines;
mod report;
mod steps;

use std::io::Read;
use std::path::Path;
use std::process::Stdio;

use clap::Args;
use fabric::model::Capacity;
use smartnode_api_types::client::Address;
use smartnode_backup_format::rebuild::{Plan, Standbys, UnitContent};
use smartnode_backup_format::{Backup, list_names};
use smartnode_data_io::space::{DiskSpace, usable_bytes};
use smartnode_settings::config::{NodeArgs, NodeOptions, is_member};
use smartnode_settings::error::{CliError, Exit, Result};

pub(super) use self::catalog::Catalog;
use self::checkpoint::Checkpoint;
use self::data::DataRestore;
use self::report::Report;
use super::targets::{self, RestoreTargetArgs};
use crate::daemon::Daemon;
use crate::flags::Global;
use crate::output;
use crate::session::{Session, is_locked};
use crate::systemd_unit::start::{DaemonPaths, check_unit};

/// Maximum number of repositories in `--volumes-from`.
const REPOSITORIES_MAX: usize = 64;
/// The daemon must not inherit the operator's access to the repository.
const SECRET_VARIABLES: [&str; 4] =
    ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "SMARTNODE_BACKUP_KEY"];

#[derive(Debug, Args)]
pub(crate) struct RebuildFlags {
    /// Also start the node, restore all volumes from the repository, and wait for the machines
    #[arg(long, requires = "from", conflicts_with = "file")]
    pub all: bool,
    /// Another repository with volume backups under the same key (repeatable)
    #[arg(long, value_name = "DIR|URL", requires = "all")]
    volumes_from: Vec<String>,
    /// Rebuild even if some data has no complete backup, or this host is too small
    #[arg(long, requires = "all")]
    partial: bool,
    /// Also restore and start what has a standby at another site, because that site is lost too
    #[arg(long, requires = "all")]
    ignore_standbys: bool,
    /// Resume backup schedules and site links after the rebuild; omit it in a drill
    #[arg(long, requires = "all")]
    resume: bool,
}

/// The arguments of `restore` that apply to a rebuild.
#[derive(Debug)]
pub(super) struct Request {
    pub place: RestoreTargetArgs,
    pub check: bool,
    pub even_if_alive: bool,
    pub flags: RebuildFlags,
    pub node: NodeArgs,
}

/// The verified inputs of a rebuild.
struct Prepared {
    /// The decrypted cluster backup.
    file: std::fs::File,
    backup: Backup,
    catalog: Catalog,
    plan: Plan,
    /// The content of each unit in the plan.
    contents: Vec<Option<UnitContent>>,
    checkpoint: Checkpoint,
}

pub(super) async fn run(global: &Global, request: Request, daemon: Daemon) -> Result<()> {
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => {
            Err(CliError::new(Exit::Interrupted, "interrupted").hint("repeat the command to resume the rebuild"))
        }
        result = Box::pin(rebuild(global, request, daemon)) => result,
    }
}

async fn rebuild(global: &Global, request: Request, daemon: Daemon) -> Result<()> {
    let Request { place, check, even_if_alive, flags, node } = request;
    if flags.volumes_from.len() > REPOSITORIES_MAX {
        return Err(CliError::new(Exit::Usage, format!("--volumes-from accepts at most {REPOSITORIES_MAX} values")));
    }
    let options = NodeOptions::resolve(&global.place, node)?;
    let saved = Checkpoint::load(&options.data_dir)?;
    let is_resumed = saved.is_some();
    if !is_resumed && !check && is_member(&options.data_dir) {
        let message = format!("{} already belongs to a cluster", options.data_dir.display());
        return Err(CliError::new(Exit::Conflict, message)
            .hint("choose an empty directory with --data-dir, or only show the plan with --check"));
    }
    let Prepared { file, backup, catalog, plan, contents, mut checkpoint } =
        prepare(global, &place, &flags, saved).await?;
    let now_ms = output::now_ms();
    let warnings = backup.restore_warnings(now_ms, smartnode_backup_format::RestoreScope::All { resume: flags.resume });
    for warning in warnings.iter().chain(&plan.warnings).filter(|_| !global.quiet) {
        output::print_diagnostic(&format!("warning: {warning}"));
    }
    // A resumed rebuild has already used some of the disk space.
    let shortages = if is_resumed { vec![] } else { plan.shortages(available(&options, daemon)?) };
    let verdict = check_plan(global, &plan, &shortages, flags.partial);
    if check || global.dry_run || verdict.is_err() {
        Report::planned(&backup, &plan, &catalog, &contents).print(global.output)?;
        return verdict;
    }
    let _lock = checkpoint::lock(&options.data_dir)?;
    if !is_resumed {
        checkpoint.save(&options.data_dir)?;
        if !global.quiet {
            output::print_diagnostic("restoring the ledger, images and key-value stores");
        }
        let open = || -> Result<Box<dyn Read>> { Ok(targets::reopen(&file)?) };
        let restored = (daemon.restore)(&options, &open, even_if_alive, &|_| {}).await;
        restored.inspect_err(|_| Checkpoint::remove(&options.data_dir))?;
    }
    drop(file);
    let mut report = Report::new(&backup);
    let mut session = start_node(global, &options).await?;
    if !checkpoint.is_unpinned && steps::unpin(&mut session, &plan, &mut report).await {
        checkpoint.is_unpinned = true;
        checkpoint.save(&options.data_dir)?;
    }
    let (key, data_dir) = (place.access.read_key_text()?, options.data_dir.as_path());
    let accepts_losses = checkpoint.has_reported && flags.partial;
    let mut data = DataRestore {
        plan: &plan,
        catalog: &catalog,
        key,
        is_resumed,
        accepts_losses,
        checkpoint: &mut checkpoint,
        data_dir,
    };
    let mut missing = data.run(&mut session, &mut report).await?;
    gaps::report(&mut session, &plan, accepts_losses, &mut missing, &mut report).await;
    machines::wait(&mut session, &plan, &missing, &mut report).await?;
    if flags.resume {
        steps::resume(&mut session, &plan, &mut report).await;
    }
    report.print(global.output)?;
    checkpoint.has_reported = true;
    checkpoint.save(data_dir)?;
    report.verdict()?;
    Checkpoint::remove(&options.data_dir);
    session.info("rebuilt the cluster on this host; add other hosts with a new token: smartnode token create");
    Ok(())
}

/// Reads the backups and makes the plan. A resumed rebuild uses the same backups as its first run.
async fn prepare(
    global: &Global,
    place: &RestoreTargetArgs,
    flags: &RebuildFlags,
    saved: Option<Checkpoint>,
) -> Result<Prepared> {
    if let Some(saved) = &saved {
        saved.check_time(place.at)?;
    }
    let at_ms = place.at_ms();
    let (repository, stored) = match &saved {
        Some(saved) => place.find(&|backup| backup.cluster == saved.cluster && backup.id == saved.backup_id).await?,
        None => place.find(&|backup| at_ms.is_none_or(|at_ms| backup.made_ms <= at_ms)).await?,
    };
    let file = place.unpack(&repository, &stored, global.quiet).await?;
    let backup = smartnode_backup_format::read(&mut *targets::reopen(&file)?, |_| Ok::<_, CliError>(()))?;
    let mut catalog = Catalog::read(place, &flags.volumes_from, global.quiet).await?;
    let until_ms = at_ms.unwrap_or_else(|| catalog.newest_ms().max(output::now_ms()));
    let checkpoint = saved.unwrap_or_else(|| Checkpoint::new(&stored, place.at, until_ms));
    let standbys = if flags.ignore_standbys { Standbys::Ignore } else { Standbys::Prefer };
    let mut plan = catalog.plan(&backup, checkpoint.until_ms, standbys).await?;
    let contents = catalog.read_units(&mut plan).await;
    plan.add_unit_demand(&backup, &contents);
    Ok(Prepared { file, backup, catalog, plan, contents, checkpoint })
}

/// The capacity of this host, with the space that the node can fill before its disk counts as full.
fn available(options: &NodeOptions, daemon: Daemon) -> Result<Capacity> {
    let existing = options.data_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let disk = rustix::fs::statvfs(existing).map_err(|error| CliError::unusable_path(existing, &error.into()))?;
    let [total_bytes, free_bytes] = [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
    Ok(Capacity { disk_bytes: usable_bytes(DiskSpace { total_bytes, free_bytes }), ..(daemon.capacity)(options) })
}

/// Fails if the rebuild would be partial and the operator has not accepted that.
fn check_plan(global: &Global, plan: &Plan, shortages: &[String], accepts_partial: bool) -> Result<()> {
    let mut problems = shortages.to_vec();
    if accepts_partial {
        for problem in problems.iter().filter(|_| !global.quiet) {
            output::print_diagnostic(&format!("warning: {problem}"));
        }
        return Ok(());
    }
    let losses = plan.gaps.iter().filter(|gap| gap.is_loss());
    let losses: Vec<String> = losses.map(|gap| format!("{} {}", gap.kind(), gap.name())).collect();
    if !losses.is_empty() {
        problems.push(format!("cannot restore {}", list_names(&losses)));
    }
    if problems.is_empty() {
        return Ok(());
    }
    let hint = match losses.is_empty() {
        true => "use a larger host, or add --partial and join more hosts afterwards",
        false => "add --partial to rebuild the rest, or select other backups with --at or --volumes-from",
    };
    Err(CliError::new(Exit::Failed, format!("{}; nothing was changed", problems.join("; "))).hint(hint))
}

/// Starts the node unless it runs, through the systemd unit if that serves this data directory.
async fn start_node(global: &Global, options: &NodeOptions) -> Result<Session> {
    if !is_locked(&options.data_dir) {
        let (binary, config) = (std::env::current_exe()?, global.place.config.clone());
        let mut command = tokio::process::Command::new(&binary);
        command.arg("start").arg("--data-dir").arg(&options.data_dir);
        if let Some(config) = &config {
            command.arg("--config").arg(config);
        }
        let unit = check_unit(&DaemonPaths { binary, data_dir: options.data_dir.clone(), config });
        if let Err(error) = &unit
            && !global.quiet
        {
            output::print_diagnostic(&format!("warning: the node will not start after a reboot: {}", error.cause));
        }
        command.arg(if unit.is_ok() { "--systemd" } else { "--detach" });
        command.arg(format!("--timeout={}ms", global.timeout.as_millis())).args(global.quiet.then_some("--quiet"));
        for variable in SECRET_VARIABLES {
            command.env_remove(variable);
        }
        if !command.stdin(Stdio::null()).stdout(Stdio::null()).status().await?.success() {
            return Err(CliError::new(Exit::Failed, "restored the ledger, but failed to start the node")
                .hint("fix the cause, then repeat the command to resume the rebuild"));
        }
    }
    // A context or `--admin` may still select the lost cluster.
    let session = Session::new(Global {
        admin: Some(Address::Unix(options.admin_socket.clone())),
        context: None,
        fallbacks: Vec::new(),
        token_file: None,
        tenant: None,
        idempotency_key: None,
        ..global.clone()
    })?;
    machines::wait_for_node(session).await
}
