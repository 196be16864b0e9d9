//! Starts a daemon: in the foreground, under systemd, or in the background with its log in the data directory.
#![expect(clippy::disallowed_methods, reason = "prepares the process of the daemon before there are seams")]

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use clap::Args;
use fabric::{BoxFuture, Code};
use futures_util::future::LocalBoxFuture;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use smartnode_api_types::client::{Address, Client};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::Status;
use smartnode_backup_format::Backup;
use smartnode_settings::config::{
    LOG_FILE, LogFormat, NodeArgs, NodeOptions, RESTARTED_ENV, StartMode, is_member, text,
};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::ingress::{AcmeDirectory, LETS_ENCRYPT};
use smartnode_settings::units;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use super::flags::Global;
use super::logfile::dedup::{self, DedupLayer};
use super::logfile::{self, LogFile};
use super::output;
use super::progress::Progress;
use super::session::{is_locked, local_token};
use super::stdin::{ask, is_interactive, read_join_token};
use super::systemd_unit::start::{self as unit, DaemonPaths};

/// Set in a background daemon's environment to make it detach from the terminal.
const DETACHED_ENV: &str = "SMARTNODE_DETACHED";
/// How much of the log is shown when a daemon fails to become ready.
const LOG_TAIL_BYTES: u64 = 4096;
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Node entry points, passed in by `main` so that this package does not depend on the node.
#[derive(Debug, Clone, Copy)]
pub struct Daemon {
    /// Runs a node until it is stopped.
    pub run: fn(NodeOptions, StartMode) -> BoxFuture<Result<()>>,
    /// Creates or joins a cluster and saves the options, without running the node.
    pub enroll: fn(NodeOptions, StartMode) -> BoxFuture<Result<()>>,
    /// Finds problems with the options that do not prevent a start.
    pub warnings: fn(&NodeOptions) -> Vec<String>,
    /// Restores a cluster from a backup.
    pub restore: RestoreFn,
    /// The capacity that a node would offer on this host.
    pub capacity: fn(&NodeOptions) -> fabric::model::Capacity,
}

/// Opens a backup at its beginning. It is called twice, since a backup is read twice.
pub type OpenBackup<'a> = &'a dyn Fn() -> Result<Box<dyn Read>>;

/// Restores a backup into a data directory, making it a cluster's first node. The `bool` forces the restore even if
/// nodes of the old cluster still respond. The callback receives the verified backup before anything is written.
pub type RestoreFn =
    for<'a> fn(&'a NodeOptions, OpenBackup<'a>, bool, &'a dyn Fn(&Backup)) -> LocalBoxFuture<'a, Result<Backup>>;

/// How to start a daemon.
#[derive(Debug)]
pub struct DaemonLaunch {
    /// Node options from the command line, not yet merged with the config file.
    pub node: NodeArgs,
    /// Whether the daemon runs in the background.
    pub detach: bool,
    /// Whether the systemd unit runs the daemon.
    pub systemd: bool,
    /// Whether to create a cluster, join one, or resume as a member.
    pub mode: StartMode,
}

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Run in the background, and return when the node is ready
    #[arg(long, help_heading = None)]
    detach: bool,
    /// Enable and start the systemd unit, and return when the node is ready
    #[arg(long, help_heading = None, conflicts_with = "detach")]
    systemd: bool,
}

impl RunArgs {
    fn into_launch(self, mode: StartMode) -> DaemonLaunch {
        DaemonLaunch { node: self.node, detach: self.detach, systemd: self.systemd, mode }
    }
}

#[derive(Debug, Args)]
pub struct InitArgs {
    /// Copies of each volume that has no stated count, once nodes and quota allow; used only for a new cluster
    #[arg(long, env = "SMARTNODE_DEFAULT_COPIES", value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=i64::from(fabric::model::VOLUME_COPIES_MAX)))]
    default_copies: u32,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Debug, Args)]
pub struct StartArgs {
    /// HOST:PORT of another node; needed only if all nodes have changed address (repeatable)
    #[arg(long = "peer", value_name = "PEER", value_parser = units::parse_peer)]
    peers: Vec<String>,
    /// Upgrade a stopped cluster of an older version even if its feature level is held or some voters are down
    #[arg(long, conflicts_with = "systemd")]
    force_upgrade: bool,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address of any node in the cluster: HOST or HOST:PORT
    #[arg(required = true, value_name = "PEER", num_args = 1.., value_parser = units::parse_peer)]
    peers: Vec<String>,
    /// Join token; - reads standard input
    #[arg(long, env = "SMARTNODE_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    token: String,
    #[command(flatten)]
    run: RunArgs,
}

impl InitArgs {
    pub fn into_launch(self) -> DaemonLaunch {
        self.run.into_launch(StartMode::Init { default_copies: self.default_copies })
    }
}

impl StartArgs {
    pub fn into_launch(self) -> DaemonLaunch {
        self.run.into_launch(StartMode::Start { peers: self.peers, force_upgrade: self.force_upgrade })
    }
}

impl JoinArgs {
    /// Builds the launch parameters for `join`, which retries the peers until `timeout`. If the token is `-`, it is
    /// read from standard input. Fails if the token is empty.
    pub fn into_launch(self, timeout: Duration) -> Result<DaemonLaunch> {
        let token = match self.token.trim() {
            "-" if !is_restarted() => read_join_token()?,
            typed => text::clean_pasted(typed),
        };
        if token.is_empty() {
            return Err(CliError::new(Exit::Usage, "the join token is empty")
                .hint("create one on an existing node: smartnode token create"));
        }
        let start = StartMode::Join { peers: self.peers, token, timeout };
        Ok(self.run.into_launch(start))
    }
}

/// `init`, `join` and `start`.
pub(crate) fn run(global: &Global, run: DaemonLaunch, daemon: Daemon) -> Result<()> {
    let options = resolve_options(global, run.node, &run.mode, || ask_for_lets_encrypt(global))?;
    let warnings = (daemon.warnings)(&options);
    if run.detach || run.systemd {
        for warning in warnings.iter().filter(|_| !global.quiet) {
            output::print_diagnostic(&format!("warning: {warning}"));
        }
        return match run.systemd {
            true => start_unit(global, &options, run.mode, daemon),
            false => spawn_detached(global, &options, &run.mode),
        };
    }
    let mut file = None;
    if std::env::var_os(DETACHED_ENV).is_some() {
        // `setsid` fails only for a process group leader, which a child of `spawn_detached` is not.
        let _ = nix::unistd::setsid();
        file = Some(LogFile::for_process(&options.data_dir)?);
    }
    init_logging(options.log_format, file);
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    raise_open_file_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(worker_threads()).enable_all().build()?;
    let mode = if is_restarted() { StartMode::Start { peers: Vec::new(), force_upgrade: false } } else { run.mode };
    runtime.block_on((daemon.run)(options, mode))
}

/// Resolves the options. If they create a cluster with an ingress but name no CA, offers Let's Encrypt.
fn resolve_options(
    global: &Global,
    flags: NodeArgs,
    mode: &StartMode,
    accepts_lets_encrypt: impl FnOnce() -> Result<bool>,
) -> Result<NodeOptions> {
    let options = NodeOptions::resolve(&global.place, flags.clone())?;
    let is_new_cluster = matches!(mode, StartMode::Init { .. }) && !is_restarted() && !is_member(&options.data_dir);
    let lacks_ca = options.ingress.0.is_some() && options.acme.directory == AcmeDirectory::Inherited;
    if !is_new_cluster || !lacks_ca || !accepts_lets_encrypt()? {
        return Ok(options);
    }
    let flags = NodeArgs { acme_directory: Some(LETS_ENCRYPT.to_owned()), ..flags };
    Ok(NodeOptions::resolve(&global.place, flags)?)
}

/// `--yes` skips the question, because it must not accept a third party's terms.
fn ask_for_lets_encrypt(global: &Global) -> Result<bool> {
    if global.yes || !is_interactive() {
        return Ok(false);
    }
    output::print_diagnostic(
        "Let's Encrypt issues free HTTPS certificates. Terms: https://letsencrypt.org/repository/",
    );
    let is_accepted = ask("Accept these terms, and get certificates for all domains from Let's Encrypt")?;
    if !is_accepted {
        output::print_diagnostic("hint: to enable it later, start a node with --acme-directory letsencrypt");
    }
    Ok(is_accepted)
}

fn is_restarted() -> bool {
    std::env::var_os(RESTARTED_ENV).is_some()
}

/// Raises the open-file limit to the hard limit. Shells set a low one, and each connection to a machine uses several
/// descriptors. A daemon that runs out cannot even renew its machines' leases.
fn raise_open_file_limit() {
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Returns the number of Tokio worker threads: half of the cores, since the host mainly runs machines. More threads
/// would also raise an idle daemon's CPU usage, most of which is spent waking them.
fn worker_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))
}

/// Sets up the log of a helper process.
pub fn log_to_stderr(format: LogFormat) {
    init_logging(format, None);
}

/// Sets up the log. It goes to stderr or, in the background, to a file. `SMARTNODE_LOG` sets the filter (`debug`,
/// `info,openraft=debug`), and also turns off the suppression of repeated lines.
fn init_logging(format: LogFormat, file: Option<LogFile>) {
    let env_filter = EnvFilter::try_from_env("SMARTNODE_LOG").ok();
    let dedup = DedupLayer::new(env_filter.is_some());
    let filter = env_filter.unwrap_or_else(|| EnvFilter::new(dedup::DEFAULT_FILTER));
    let ansi = file.is_none() && std::io::IsTerminal::is_terminal(&std::io::stderr());
    let writer = match file {
        Some(file) => BoxMakeWriter::new(Mutex::new(file)),
        None => BoxMakeWriter::new(std::io::stderr),
    };
    let (lines, subscriber) =
        (tracing_subscriber::fmt::layer().with_writer(writer), tracing_subscriber::registry().with(filter).with(dedup));
    match format {
        LogFormat::Text => subscriber.with(lines.with_ansi(ansi)).init(),
        LogFormat::Json => subscriber.with(lines.json()).init(),
    }
}

/// Starts the same command without `--detach`, and waits until the daemon is ready.
fn spawn_detached(global: &Global, options: &NodeOptions, start: &StartMode) -> Result<()> {
    // Check the lock first. Otherwise a daemon that is already running would pass the readiness check in place of the
    // new one.
    if is_locked(&options.data_dir) {
        return Err(CliError::data_dir_in_use(&options.data_dir));
    }
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&options.data_dir)
        .map_err(|error| CliError::unusable_path(&options.data_dir, &error))?;
    let log = options.data_dir.join(LOG_FILE);
    let mut file = logfile::open(&log).map_err(|error| CliError::unusable_path(&options.data_dir, &error))?;
    let log_offset = file.seek(SeekFrom::End(0))?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(daemon_args(std::env::args_os().skip(1)));
    // The token is passed in the environment: standard input may have been read already, and other users can see
    // arguments.
    if let StartMode::Join { token, .. } = start {
        command.env("SMARTNODE_TOKEN", token);
    }
    // The user may have chosen the CA at the prompt, so that the arguments lack it.
    if let AcmeDirectory::Url(url) = &options.acme.directory {
        command.env("SMARTNODE_ACME_DIRECTORY", url);
    }
    command.env(DETACHED_ENV, "1").stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
    let child = command.spawn()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let status = runtime.block_on(wait_ready(global, options, child, &log, log_offset))?;
    report_ready(global, &status, &format!("log file: {}", log.display()))
}

/// Creates or joins the cluster in this process, so that the token is never stored. Then starts the unit, whose daemon
/// uses the saved options.
fn start_unit(global: &Global, options: &NodeOptions, mode: StartMode, daemon: Daemon) -> Result<()> {
    let (data_dir, config) = (options.data_dir.clone(), global.place.config.clone());
    unit::check_unit(&DaemonPaths { binary: std::env::current_exe()?, data_dir, config })?;
    let unit_options = || NodeOptions::resolve(&global.place, NodeArgs::default());
    // A repeated `init` or `join` has the flags that the first one applied.
    let is_restart = matches!(mode, StartMode::Start { .. }) && is_member(&options.data_dir);
    check_unsaved_options(options, &unit_options()?, is_restart)?;
    if !global.quiet {
        let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
        tracing_subscriber::registry().with(EnvFilter::new("warn")).with(log.without_time().with_target(false)).init();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on((daemon.enroll)(options.clone(), mode))?;
    let (effective, mut expected) = (unit_options()?, options.saved.clone());
    expected.listen = expected.listen.or(effective.saved.listen);
    if effective.saved != expected {
        output::print_diagnostic("warning: a flag differs from the configuration file; the unit uses the file's value");
    }
    unit::enable_and_start()?;
    let status = runtime.block_on(wait_unit_ready(global, &effective))?;
    report_ready(global, &status, "log: journalctl -u smartnode")
}

/// Rejects flags that would not reach the unit's daemon. `from_file` has the options without any flags.
fn check_unsaved_options(options: &NodeOptions, from_file: &NodeOptions, is_restart: bool) -> Result<()> {
    // A member's listen address may be a saved option, which a flag does replace.
    let file_sets_listen = from_file.saved.listen.is_some() && !is_member(&options.data_dir);
    let lost = [
        ("--listen", file_sets_listen && from_file.listen != options.listen),
        ("--name", from_file.name.is_some() && from_file.name != options.name),
        ("--advertise", from_file.advertise.is_some() && from_file.advertise != options.advertise),
        ("--zone", (is_restart || from_file.zone.is_some()) && from_file.zone != options.zone),
        ("--label", (is_restart || from_file.labels.is_some()) && from_file.labels != options.labels),
    ];
    let Some((flag, _)) = lost.iter().find(|(_, is_lost)| *is_lost) else { return Ok(()) };
    Err(CliError::new(Exit::Usage, format!("{flag} differs from the configuration file, which the systemd unit uses"))
        .hint("set the value in the configuration file, and omit the flag"))
}

async fn wait_unit_ready(global: &Global, options: &NodeOptions) -> Result<Status> {
    let progress = Progress::new(global.quiet);
    let deadline = tokio::time::Instant::now() + global.timeout;
    loop {
        let reason = match ready_status(options).await {
            Ok(status) => return Ok(status),
            Err(failure) => failure.refusal.message.clone(),
        };
        if !is_locked(&options.data_dir) {
            return Err(CliError::new(Exit::Failed, "the daemon exited after its start").hint(unit::JOURNAL_HINT));
        }
        if tokio::time::Instant::now() >= deadline {
            let message = format!("timed out waiting for the node to become ready: {reason}");
            return Err(CliError::new(Exit::Timeout, message).hint(unit::JOURNAL_HINT));
        }
        progress.update(&reason);
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

async fn ready_status(options: &NodeOptions) -> std::result::Result<Status, Failure> {
    let mut client = Client::new(Address::Unix(options.admin_socket.clone()), local_token(&options.data_dir));
    client.timeout = Duration::from_secs(2);
    client.call_text(ops::CheckReady::at()).await?;
    client.call(ops::GetStatus::at()).await
}

fn report_ready(global: &Global, status: &Status, log: &str) -> Result<()> {
    if !global.quiet {
        output::print_diagnostic(&format!("node {} is ready at {}; {log}", status.node, status.address));
        output::print_diagnostic(&status.summary);
        if let Some(why) = &status.no_machines {
            output::print_diagnostic(&format!("warning: this node cannot run machines: {why}"));
        }
    }
    output::print_object(global.output, status, &status.node, String::new)
}

/// The arguments of this process without `--detach` and the token.
fn daemon_args(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut args = vec![];
    let mut is_token = false;
    for argument in arguments {
        let hidden = is_token || argument == "--detach" || argument.as_encoded_bytes().starts_with(b"--token=");
        is_token = !is_token && argument == "--token";
        if !hidden && !is_token {
            args.push(argument);
        }
    }
    args
}

async fn wait_ready(
    global: &Global,
    options: &NodeOptions,
    mut child: Child,
    log: &Path,
    log_offset: u64,
) -> Result<Status> {
    let progress = Progress::new(global.quiet);
    let deadline = tokio::time::Instant::now() + global.timeout;
    loop {
        if let Some(status) = child.try_wait()? {
            let exit = match status.code() {
                Some(2) => Exit::Usage,
                Some(3) => Exit::NotFound,
                Some(4) => Exit::Denied,
                Some(5) => Exit::Conflict,
                Some(6) => Exit::Timeout,
                Some(7) => Exit::Unreachable,
                _ => Exit::Failed,
            };
            let message = format!("the daemon exited ({status}). Last log lines:\n{}", read_log_tail(log, log_offset));
            return Err(CliError::new(exit, message.trim_end()).hint(format!("see the full log in {}", log.display())));
        }
        match ready_status(options).await {
            Ok(status) => return Ok(status),
            Err(failure) if failure.refusal.code == Code::Unreachable => {
                progress.update(&startup_status(&read_log_tail(log, log_offset)))
            }
            Err(failure) => progress.update(&failure.refusal.message),
        }
        if tokio::time::Instant::now() >= deadline {
            let log_tail = read_log_tail(log, log_offset);
            let message = match log_tail.trim() {
                "" => "timed out waiting for the daemon to start; its log is empty".to_owned(),
                log_tail => format!("timed out waiting for the daemon to start. Last log lines:\n{log_tail}"),
            };
            return Err(CliError::new(Exit::Timeout, message.trim_end()).hint(format!(
                "the daemon is still starting (pid {}); run `smartnode status`, or see the full log in {}",
                child.id(),
                log.display()
            )));
        }
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

/// Released text: must match the level column that `tracing` prints for a warning.
const WARNING_COLUMN: &str = " WARN ";

/// Describes a daemon that is not ready yet, with the last warning in its log.
fn startup_status(log_tail: &str) -> String {
    let warning = log_tail.lines().rev().find_map(|line| line.split_once(WARNING_COLUMN)?.1.split_once(": "));
    warning.map_or_else(|| "starting".to_owned(), |(_, message)| format!("starting: {message}"))
}

/// Reads the log from `log_offset` on, at most its last 4 KiB.
fn read_log_tail(log: &Path, log_offset: u64) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut file = OpenOptions::new().read(true).open(log)?;
        let end = file.seek(SeekFrom::End(0))?;
        // If the log was rotated meanwhile, the new file is read from its beginning.
        let log_offset = if log_offset > end { 0 } else { log_offset };
        file.seek(SeekFrom::Start(log_offset.max(end.saturating_sub(LOG_TAIL_BYTES))))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    String::from_utf8_lossy(&read().unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use smartnode_settings::error::Exit;

    #[test]
    fn detach_fails_if_the_data_directory_is_locked() {
        let directory = tempfile::tempdir().unwrap();
        let file = std::fs::File::create(directory.path().join(smartnode_settings::config::LOCK_FILE)).unwrap();
        let lock = nix::fcntl::Flock::lock(file, nix::fcntl::FlockArg::LockExclusiveNonblock).unwrap();
        let global = Global::from_flags(&[]);
        let place = smartnode_settings::config::PathArgs { data_dir: Some(directory.path().into()), config: None };
        let options = NodeOptions::resolve(&place, smartnode_settings::config::NodeArgs::default()).unwrap();
        let error =
            spawn_detached(&global, &options, &StartMode::Start { peers: vec![], force_upgrade: false }).unwrap_err();
        assert_eq!(error.exit, Exit::Conflict, "{error}");
        assert!(!directory.path().join(LOG_FILE).exists(), "the daemon must not have started");
        drop(lock);
        assert!(!is_locked(directory.path()));
    }

    #[test]
    fn error_names_an_uncreatable_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("file"), "").unwrap();
        let global = Global::from_flags(&[]);
        let data = directory.path().join("file/data");
        let place = smartnode_settings::config::PathArgs { data_dir: Some(data.clone()), config: None };
        let options = NodeOptions::resolve(&place, smartnode_settings::config::NodeArgs::default()).unwrap();
        let error = spawn_detached(&global, &options, &StartMode::Init { default_copies: 0 }).unwrap_err();
        assert!(error.cause.contains(data.to_str().unwrap()), "{error}");
        assert!(error.hint.unwrap().contains("--data-dir"));
        let denied = CliError::unusable_path(&data, &std::io::ErrorKind::PermissionDenied.into());
        assert_eq!(denied.exit, Exit::Denied);
    }

    #[test]
    fn flags_that_the_unit_would_ignore_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let place = smartnode_settings::config::PathArgs { data_dir: Some(directory.path().into()), config: None };
        let base = NodeOptions::resolve(&place, NodeArgs::default()).unwrap();
        let zone = |zone: Option<&str>| NodeOptions { zone: zone.map(str::to_owned), ..base.clone() };
        let accepts = |file, is_restart| check_unsaved_options(&zone(Some("a")), &zone(file), is_restart).is_ok();
        assert!(accepts(None, false) && accepts(Some("a"), true));
        assert!(!accepts(Some("b"), false) && !accepts(None, true));
    }

    #[test]
    fn lets_encrypt_is_offered_only_for_a_new_ingress_without_a_ca() {
        let directory = tempfile::tempdir().unwrap();
        let mut global = Global::from_flags(&[]);
        global.place.data_dir = Some(directory.path().into());
        let init = StartMode::Init { default_copies: 0 };
        let ingress = NodeArgs { ingress: "80,443".parse().ok(), ..NodeArgs::default() };
        let answered = |answer| resolve_options(&global, ingress.clone(), &init, || Ok(answer)).unwrap().acme.directory;
        assert_eq!(answered(true), AcmeDirectory::Url(LETS_ENCRYPT.to_owned()));
        assert_eq!(answered(false), AcmeDirectory::Inherited);

        let declined = NodeArgs { acme_directory: Some("off".to_owned()), ..ingress.clone() };
        let start = StartMode::Start { peers: vec![], force_upgrade: false };
        for (flags, mode) in [(NodeArgs::default(), &init), (declined, &init), (ingress.clone(), &start)] {
            resolve_options(&global, flags, mode, || panic!("the user was asked")).unwrap();
        }
    }

    #[test]
    fn startup_status_shows_the_last_warning() {
        assert_eq!(startup_status(""), "starting");
        let warning = "this peer did not admit us peer=192.0.2.1:7420 reason=cannot reach 192.0.2.1:7420: no answer";
        let log = format!("15.1Z  WARN smartnode::founding: {warning}\n15.2Z  INFO smartnode::founding: more\n");
        assert_eq!(startup_status(&log), format!("starting: {warning}"));
    }

    #[test]
    fn daemon_args_omit_the_token() {
        let typed = ["join", "n1:7420", "--detach", "--token", "sn1-x", "--zone", "a", "--token=sn1-y"];
        let kept = daemon_args(typed.iter().map(Into::into));
        assert_eq!(kept, ["join", "n1:7420", "--zone", "a"]);
    }
}
