//! Fetches a repository's entries with the user's git, so that their keys, credential helpers and proxies apply.
//!
//! The clone is bare and temporary. Git's output also goes to files in the temporary directory, so one limit on that
//! directory's size bounds everything.
#![expect(clippy::disallowed_methods, reason = "uses temporary files of the user, which no seam covers")]

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use smartnode_api_types::types::CatalogRepository;
use smartnode_catalog::{Entry, EntryError, LIST_ARGUMENTS, Listing, READ_ARGUMENTS, RepositoryError};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use crate::flags::Global;

const TIMEOUT_MAX: Duration = Duration::from_secs(60);
const DISK_BYTES_MAX: u64 = 64 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MESSAGE_BYTES_MAX: u64 = 1_000;

const ENVIRONMENT: [(&str, &str); 5] = [
    // Also applies to redirects.
    ("GIT_ALLOW_PROTOCOL", "https:http:ssh:file"),
    // A small pack can expand to huge objects.
    ("GIT_ALLOC_LIMIT", "256m"),
    // Git runs outside the terminal's process group, where a prompt would block it.
    ("GIT_TERMINAL_PROMPT", "0"),
    ("SSH_ASKPASS", "false"),
    ("SSH_ASKPASS_REQUIRE", "force"),
];
/// Set in git's hooks. They would redirect the commands to the user's own repository.
const REPOSITORY_VARIABLES: [&str; 5] =
    ["GIT_DIR", "GIT_COMMON_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY"];

pub(super) type Entries = BTreeMap<String, Result<Entry, EntryError>>;

/// Git with the helpers that it has started. Dropping it kills them, unless git has exited.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(id) = self.0.id() {
            let _ = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
    }
}

fn directory_bytes(path: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => directory_bytes(&entry.path()),
        meta => meta.map_or(0, |meta| meta.len()),
    };
    fs::read_dir(path).into_iter().flatten().flatten().map(size).sum()
}

struct Git<'a> {
    directory: &'a Path,
    deadline: Instant,
}

impl Git<'_> {
    fn spawn(&self, arguments: &[&str], input: &str) -> Result<ProcessGroup> {
        let path = |name: &str| self.directory.join(name);
        fs::write(path("stdin"), input)?;
        let mut command = Command::new("git");
        command.args(arguments).current_dir(self.directory).envs(ENVIRONMENT).process_group(0);
        for name in REPOSITORY_VARIABLES {
            command.env_remove(name);
        }
        command.stdin(Stdio::from(File::open(path("stdin"))?));
        command.stdout(File::create(path("stdout"))?).stderr(File::create(path("stderr"))?);
        command.spawn().map(ProcessGroup).map_err(|error| {
            CliError::new(Exit::Failed, format!("failed to run git: {error}")).hint("install git on this host")
        })
    }

    /// Runs git, and returns its output.
    async fn run(&self, arguments: &[&str], input: &str) -> Result<Vec<u8>> {
        let mut git = self.spawn(arguments, input)?;
        let status = loop {
            let exited = tokio::time::timeout(POLL_INTERVAL, git.0.wait()).await;
            if directory_bytes(self.directory) > DISK_BYTES_MAX {
                let message = format!("the download exceeds the limit of {} MiB", DISK_BYTES_MAX >> 20);
                return Err(CliError::new(Exit::Failed, message).hint("keep the entries in a repository of their own"));
            }
            match exited {
                Ok(status) => break status?,
                Err(_) if Instant::now() >= self.deadline => return Err(CliError::new(Exit::Timeout, "git timed out")),
                Err(_) => {}
            }
        };
        if status.success() {
            return Ok(fs::read(self.directory.join("stdout"))?);
        }
        let mut message = Vec::new();
        File::open(self.directory.join("stderr"))?.take(MESSAGE_BYTES_MAX).read_to_end(&mut message)?;
        let message = String::from_utf8_lossy(&message).split_whitespace().collect::<Vec<_>>().join(" ");
        Err(CliError::new(Exit::Failed, format!("git failed: {message}"))
            .hint("check that `git clone` can read this repository and branch without a prompt"))
    }

    async fn read_entries(&self, repository: &CatalogRepository) -> Result<Entries> {
        let invalid = |error: RepositoryError| CliError::new(Exit::Failed, error.to_string());
        let branch = repository.branch.as_ref().map(|name| format!("--branch={name}"));
        let mut clone = vec!["clone", "--quiet", "--bare", "--depth=1", "--no-tags", "--template="];
        clone.extend(branch.as_deref().into_iter().chain(["--", repository.url.as_str(), "clone"]));
        self.run(&clone, "").await?;
        let list = [&["--git-dir=clone"][..], &LIST_ARGUMENTS].concat();
        let listing = Listing::parse(&self.run(&list, "").await?).map_err(invalid)?;
        let read = [&["--git-dir=clone"][..], &READ_ARGUMENTS].concat();
        let contents = self.run(&read, &listing.object_ids()).await?;
        listing.entries(&contents).map_err(invalid)
    }
}

/// Returns once the process is asked to stop. Git's process group does not receive these signals.
fn interruption() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (mut terminate, mut hangup) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    Ok(async move {
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {}, _ = hangup.recv() => {} }
    })
}

/// Fetches the entries of a repository, within a minute or a shorter `--timeout`.
pub(super) async fn fetch(global: &Global, repository: &CatalogRepository) -> Result<Entries> {
    repository.check().map_err(|failure| CliError { exit: Exit::Usage, ..failure.into() })?;
    let interrupted = interruption()?;
    let private = Permissions::from_mode(0o700);
    let directory = tempfile::Builder::new().prefix("smartnode-catalog-").permissions(private).tempdir()?;
    let git = Git { directory: directory.path(), deadline: Instant::now() + global.timeout.min(TIMEOUT_MAX) };
    let result = tokio::select! {
        result = git.read_entries(repository) => result,
        () = interrupted => Err(CliError::new(Exit::Interrupted, "interrupted")),
    };
    result.map_err(|error| CliError { cause: format!("failed to fetch {}: {}", repository.url, error.cause), ..error })
}

/// Returns the valid entries, and warns about the others.
pub(super) fn valid_entries(prefix: &str, entries: Entries) -> Vec<Entry> {
    let warn = |name: &str, error: &EntryError| {
        crate::output::print_diagnostic(&format!(
            "warning: skipped the entry {prefix}{}: {error}",
            name.escape_debug()
        ));
    };
    entries.into_iter().filter_map(|(name, entry)| entry.inspect_err(|error| warn(&name, error)).ok()).collect()
}
