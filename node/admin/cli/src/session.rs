//! The state of one client command: its connection to a node, plus helpers for waiting and for messages.
#![expect(clippy::disallowed_methods, reason = "reads the token file of the user, which no seam covers")]

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fabric::Trust;
use serde::de::DeserializeOwned;
use smartnode_api_types::client::{Address, Client};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::limits::API_WAIT_MAX;
use smartnode_api_types::ops::{self, Call, DryRun, JsonOperation, LongPoll};
use smartnode_api_types::types::{Operation, OperationState};
use smartnode_settings::config::{CA_FILE, LOCK_FILE, text};
use smartnode_settings::error::{CliError, Exit};

use super::context::SYSTEM_CAS;
use super::daemon_process::DaemonProcess;
use super::files::check_private;
use super::flags::{Global, Output};
use super::output;
use super::progress::{Progress, phase_label, timeout_hint};
use super::stdin::read_stdin_line;
use super::warnings;

const TOKEN_FILE_BYTES_MAX: u64 = 4096;
const CA_FILE_BYTES_MAX: u64 = 64 * 1024;
/// The operator token's file in a node's data directory.
pub(crate) const TOKEN_FILE: &str = "admin.token";

/// `--timeout` also limits each request, but not below this, so that a short wait still submits its change.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(5);

pub struct Session {
    pub global: Global,
    /// The client of the admin port.
    pub client: Client,
    /// False for root, a node's operator token and service tokens.
    pub(crate) has_api_token: bool,
    /// The target node's data directory, if it is on this host.
    local_data_dir: Option<PathBuf>,
}

fn read_token(path: &Path) -> io::Result<String> {
    text::read(path, TOKEN_FILE_BYTES_MAX).map(|text| text::clean_pasted(&text))
}

/// Token files in this directory skip the permission check: mounted secrets are readable by every process in a
/// container by design.
const CONTAINER_SECRETS_DIR: &str = "/run/secrets";

/// Reads the token from `--token-file`. Rejects a file that other users can read, as ssh does for private keys. Also
/// rejects an empty file, and a token passed in place of the path.
pub(crate) fn read_token_file(path: &Path) -> Result<String, CliError> {
    if fabric::contains_token(&path.to_string_lossy()) {
        return Err(CliError::new(Exit::Usage, "invalid --token-file: expected a file path, got a token")
            .hint("write the token into a file that only you can read, or pipe it in: --token-file -"));
    }
    if let Ok(meta) = std::fs::metadata(path)
        && !path.starts_with(CONTAINER_SECRETS_DIR)
    {
        check_private("token", path, &meta)?;
    }
    let usage_error = |message| CliError::new(Exit::Usage, message);
    match read_token(path) {
        Ok(token) if token.is_empty() => Err(usage_error(format!("the token file {} is empty", path.display()))),
        Ok(token) => Ok(token),
        Err(error) => Err(usage_error(format!("failed to read token file {}: {error}", path.display()))),
    }
}

/// The local node's operator token, if this user can read it.
pub(crate) fn local_token(data_dir: &Path) -> Option<String> {
    read_token(&data_dir.join(TOKEN_FILE)).ok().filter(|token| !token.is_empty())
}

/// Whether a daemon holds the data directory's lock. False if this user cannot open the lock file.
pub(crate) fn is_locked(data_dir: &Path) -> bool {
    let Ok(file) = std::fs::File::open(data_dir.join(LOCK_FILE)) else { return false };
    nix::fcntl::Flock::lock(file, nix::fcntl::FlockArg::LockSharedNonblock).is_err()
}

/// Reads the trusted CA certificates from a PEM file.
pub(crate) fn read_ca_file(path: &Path) -> Result<Trust, CliError> {
    const HINT: &str = "copy ca.pem from a node's data directory, and pass it with --ca; \
                        for a reverse proxy, use --ca system (also set SSL_CERT_FILE if the proxy uses a company CA)";
    let text = text::read(path, CA_FILE_BYTES_MAX).map_err(|error| {
        CliError::new(Exit::Usage, format!("failed to read CA file {}: {error}", path.display())).hint(HINT)
    })?;
    Trust::from_pem(&normalize_pem(&text)).map_err(|error| {
        CliError::new(Exit::Usage, format!("{} is not a cluster CA certificate: {error}", path.display())).hint(HINT)
    })
}

/// Repairs pasted PEM text: removes indentation and blank lines, and expands escaped newlines.
pub(crate) fn normalize_pem(text: &str) -> String {
    let text = text.replace("\\n", "\n");
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join("\n")
}

impl Session {
    /// Resolves the API address, token and CA from the global options, and creates the client.
    pub fn new(global: Global) -> Result<Self, CliError> {
        let global = super::context::apply(global)?;
        let (data_dir, socket) = global.place.resolve()?;
        let local = Address::Unix(socket);
        let address = global.admin.clone().unwrap_or_else(|| local.clone());
        let local_data_dir = match &address {
            address if *address == local => Some(data_dir.clone()),
            // A socket is in the data directory of its node, unless it was configured elsewhere.
            Address::Unix(socket) => socket.parent().filter(|dir| dir.join(LOCK_FILE).exists()).map(Path::to_owned),
            _ => None,
        };
        let token = match &global.token_file {
            Some(path) if path == Path::new("-") => Some(text::clean_pasted(&read_stdin_line()?)),
            Some(path) => Some(read_token_file(path)?),
            // Root needs no token on the Unix socket. Other users fall back to the local operator token, if they can
            // read it.
            None if matches!(address, Address::Unix(_)) && nix::unistd::geteuid().is_root() => None,
            // Never send the local operator token to an address that may belong to another host.
            None if matches!(address, Address::Tls(_)) || address.is_insecure() => None,
            None => local_token(&data_dir),
        };
        let has_api_token = token.as_ref().is_some_and(|token| token.starts_with(fabric::API_TOKEN_PREFIX));
        let mut client = match &address {
            Address::Tls(_) => match &global.ca {
                Some(ca) if ca.as_os_str() == SYSTEM_CAS => Client::new(address, token).with_system_cas()?,
                Some(ca) => {
                    let path = ca.clone();
                    let save = move |cas: &Trust| super::context::saved::update_ca(&path, &cas.to_pem());
                    Client::new(address, token).with_rotating_cas(read_ca_file(ca)?, Box::new(save))
                }
                None => Client::new(address, token).with_cas(read_ca_file(&data_dir.join(CA_FILE))?),
            },
            _ => Client::new(address, token),
        };
        if global.default_timeout.is_none() {
            client.timeout = client.timeout.min(global.timeout.max(REQUEST_TIMEOUT_MIN));
        }
        client.tenant.clone_from(&global.tenant);
        client.site.clone_from(&global.site);
        client.idempotency_key.clone_from(&global.idempotency_key);
        if global.quiet {
            client.on_response = Some(|_, freshness| warnings::observe_revocation(freshness));
        } else {
            client.on_response = Some(warnings::observe);
        }
        Ok(Session { client: client.with_fallbacks(global.fallbacks.clone()), global, has_api_token, local_data_dir })
    }

    /// A session with its own connection, for concurrent requests.
    pub(crate) fn duplicate(&self) -> Self {
        Session {
            global: self.global.clone(),
            client: self.client.duplicate(),
            has_api_token: self.has_api_token,
            local_data_dir: self.local_data_dir.clone(),
        }
    }

    /// Prints a message to stderr, unless `--quiet` was given.
    pub fn info(&self, message: &str) {
        if !self.global.quiet {
            output::print_diagnostic(message);
        }
    }

    /// Reports a completed write that returns no data. With `-o json` or `-o yaml` the report is in that format.
    pub fn report_done(&self, message: &str) -> Result<(), CliError> {
        let done = !self.global.dry_run;
        match self.global.output {
            Output::Json | Output::Yaml | Output::Csv | Output::Focus => {
                output::print_details(self.global.output, &serde_json::json!({ "done": done, "message": message }), "")
            }
            Output::Table | Output::Name => {
                if done {
                    self.info(message);
                }
                Ok(())
            }
        }
    }

    /// Finds the daemon's process, if it runs on this host. Also checks the data directory's lock, because a Unix
    /// socket may be forwarded from another host over SSH.
    pub async fn daemon_process(&self) -> Option<DaemonProcess> {
        match self.client.address() {
            Address::Unix(socket) if !self.daemon_has_exited() => DaemonProcess::listening_on(socket).await,
            _ => None,
        }
    }

    /// Whether the data directory's lock has been released. Always true if the target node is remote.
    pub fn daemon_has_exited(&self) -> bool {
        self.local_data_dir.as_deref().is_none_or(|data_dir| !is_locked(data_dir))
    }

    /// Whether the target node is on this host, and so sees the same files.
    pub fn is_local(&self) -> bool {
        self.local_data_dir.is_some()
    }

    /// Whether the local node is a cluster member. False if the target node is remote.
    pub fn is_member(&self) -> bool {
        self.local_data_dir.as_deref().is_some_and(smartnode_settings::config::is_member)
    }

    pub async fn is_reachable(&self) -> bool {
        let mut client = self.client.duplicate();
        client.timeout = Duration::from_secs(1);
        client.call_text(ops::CheckHealth::at()).await.is_ok()
    }

    /// Returns the data directory's path, followed by the names of the files that remain in it. Empty if no files
    /// remain or the target node is remote.
    pub fn leftover_files(&self) -> Vec<String> {
        let Some(data_dir) = &self.local_data_dir else { return vec![] };
        let entries = std::fs::read_dir(data_dir).into_iter().flatten().flatten();
        let mut left: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        left.sort();
        if !left.is_empty() {
            left.insert(0, data_dir.display().to_string());
        }
        left
    }

    pub(crate) fn report_dry_run(&self) {
        if self.global.dry_run {
            self.info("dry run: the request is valid; nothing was changed");
        }
    }

    /// The tenant that the command acts on.
    pub fn tenant(&self) -> &str {
        self.global.tenant()
    }

    /// Sends a write request. With `--dry-run`, the node only validates it.
    pub async fn write<O: JsonOperation + DryRun>(&mut self, call: Call<O>) -> Result<O::Output, CliError> {
        let response = self.client.call(call.dry_run(self.global.dry_run)).await?;
        self.report_dry_run();
        Ok(response)
    }

    /// Like [`Session::write`], but discards the response body.
    pub async fn write_no_response(&mut self, call: Call<impl DryRun>) -> Result<(), CliError> {
        self.client.call_only(call.dry_run(self.global.dry_run)).await?;
        self.report_dry_run();
        Ok(())
    }

    /// Whether to wait for the result: never in a dry run.
    pub fn should_wait(&self) -> bool {
        self.global.wait && !self.global.dry_run
    }

    /// Prints the consequences of a destructive command, then asks for confirmation. The text is hidden only if both
    /// `--quiet` and `--yes` are given.
    pub fn explain_and_confirm(&self, consequences: &str, question: &str) -> Result<(), CliError> {
        if !(self.global.quiet && self.global.yes) {
            output::print_diagnostic(consequences);
        }
        self.confirm(question)
    }

    /// Asks for confirmation before something is destroyed.
    ///
    /// # Errors
    /// `usage` if stdin is not a terminal, `failed` if the answer is no.
    pub fn confirm(&self, question: &str) -> Result<(), CliError> {
        if self.global.yes || self.global.dry_run {
            return Ok(());
        }
        super::stdin::confirm(question)
    }

    /// Repeats `call` until it succeeds or `--timeout` expires. `call` must not have a timeout. Returns `None`
    /// if the wait was for a deletion and the resource is gone. `status_command` is suggested after an interrupt.
    ///
    /// # Errors
    /// Returns API errors unchanged. A timeout error includes the node's last reported reason for waiting.
    pub async fn wait_for<T: DeserializeOwned>(
        &mut self,
        call: Call<impl LongPoll>,
        status_command: &str,
    ) -> Result<Option<T>, CliError> {
        tokio::select! {
            biased;
            interrupted = wait_for_interrupt(status_command) => Err(interrupted),
            waited = self.long_poll(call) => waited,
        }
    }

    async fn long_poll<T: DeserializeOwned>(&mut self, call: Call<impl LongPoll>) -> Result<Option<T>, CliError> {
        let progress = Progress::new(self.global.quiet);
        let deadline = tokio::time::Instant::now() + self.global.timeout;
        // Keep each poll short, because progress is updated only when a poll returns.
        let step = API_WAIT_MAX.min(Duration::from_secs(1));
        loop {
            let remaining = deadline.saturating_duration_since(tokio::time::Instant::now());
            match self.client.call_optional(call.clone().timeout(remaining.min(step))).await {
                Err(failure) if failure.class == Class::Timeout && !remaining.is_zero() => {
                    progress.update(&failure.refusal.message);
                }
                Err(mut failure) if failure.class == Class::Timeout && remaining.is_zero() => {
                    let last = failure.refusal.message;
                    let last = smartnode_api_types::failure::wait_reason(&last);
                    let timeout = fabric::human::duration(self.global.timeout);
                    failure.refusal.message = format!("timed out after {timeout}: {last}");
                    return Err(failure.into());
                }
                response => return Ok(response?),
            }
        }
    }

    /// Waits up to `--timeout` for an operation to finish. Returns its error if it fails.
    pub async fn follow_operation(&mut self, operation: Operation) -> Result<Operation, CliError> {
        let status_command = match operation.kind.as_str() {
            "move" | "restore" => format!("smartnode machine inspect {}", operation.subject),
            "delete-tenant" => format!("smartnode tenant inspect {}", operation.subject),
            "site-move" | "standby" | "promote" if operation.tenant.is_some() => "smartnode standby list".to_owned(),
            "balance" | "relocate" => "smartnode node list".to_owned(),
            "backup" | "move-volume" | "restore-volume" => format!("smartnode volume inspect {}", operation.subject),
            _ => format!("smartnode node inspect {}", operation.subject),
        };
        let deadline = tokio::time::Instant::now() + self.global.timeout;
        tokio::select! {
            biased;
            interrupted = wait_for_interrupt(&status_command) => Err(interrupted),
            followed = self.poll_operation(operation, Some(deadline)) => followed,
        }
    }

    /// Waits for an operation to finish. Unlike [`Session::follow_operation`], this has no timeout, and Ctrl-C cancels
    /// the operation.
    pub async fn follow_or_cancel(&mut self, operation: Operation) -> Result<Operation, CliError> {
        let cancel = ops::CancelOperation::at(&operation.id);
        let message = format!("interrupted; {} of {} cancelled", operation.kind, operation.subject);
        tokio::select! {
            biased;
            Ok(()) = tokio::signal::ctrl_c() => {}
            followed = self.poll_operation(operation, None) => return followed,
        }
        // Best effort: the node may no longer be reachable.
        let _ = self.client.duplicate().call_only(cancel).await;
        Err(CliError::new(Exit::Interrupted, message))
    }

    async fn poll_operation(
        &mut self,
        operation: Operation,
        deadline: Option<tokio::time::Instant>,
    ) -> Result<Operation, CliError> {
        let progress = Progress::new(self.global.quiet);
        let mut current = operation;
        while current.state == OperationState::Running {
            progress.show_operation(&current);
            if deadline.is_some_and(|deadline| tokio::time::Instant::now() >= deadline) {
                let phase = phase_label(&current.phase);
                let message = format!("timed out waiting for {} of {} (phase: {phase})", current.kind, current.subject);
                return Err(CliError::new(Exit::Timeout, message).hint(timeout_hint(&current.kind, phase)));
            }
            let get = ops::GetOperation::at(&current.id);
            current = match self.client.call(get.clone().wait("done").with(ops::WaitOptions::TIMEOUT_MS, 200)).await {
                Ok(operation) => operation,
                Err(failure) if failure.class == Class::Timeout => self.client.call(get).await?,
                Err(failure) => return Err(failure.into()),
            };
            warnings::observe_notes(&current.notes);
        }
        progress.show_operation(&current);
        drop(progress);
        match (current.state, current.error.clone()) {
            (OperationState::Done, _) => Ok(current),
            (OperationState::Cancelled, _) => {
                Err(CliError::new(Exit::Conflict, format!("{} of {} was cancelled", current.kind, current.subject)))
            }
            (_, Some(problem)) => Err(Failure::from(problem).into()),
            _ => Err(CliError::new(Exit::Failed, format!("{} of {} failed", current.kind, current.subject))),
        }
    }
}

/// Waits for Ctrl-C and returns the error to report. The operation keeps running in the cluster.
async fn wait_for_interrupt(status_command: &str) -> CliError {
    if tokio::signal::ctrl_c().await.is_err() {
        // Without a signal handler, an interrupt terminates the process anyway.
        std::future::pending::<()>().await;
    }
    CliError::new(Exit::Interrupted, "stopped waiting; the operation continues in the background")
        .hint(status_command.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_pem_is_normalized() {
        let pem = "-----BEGIN CERTIFICATE-----\nAAAA\nBBBB\n-----END CERTIFICATE-----";
        for copied in [
            pem.replace('\n', "\r\n"),
            pem.replace('\n', "\r"),
            pem.replace('\n', "\n\t  "),
            pem.replace('\n', "  \n\n"),
            pem.replace('\n', "\\n"),
            format!("\n{pem}\n\n"),
        ] {
            assert_eq!(normalize_pem(&copied), pem, "{copied:?}");
        }
    }

    #[test]
    fn token_file_tolerates_bom_quotes_and_whitespace() {
        use std::io::Write;
        use std::os::unix::fs::OpenOptionsExt;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let save = |content: &[u8]| {
            let _ = std::fs::remove_file(&path);
            let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
            file.unwrap().write_all(content).unwrap();
        };
        for content in [&b"abcd"[..], b"\xef\xbb\xbf\"ab\r\ncd\"\r\n", b"\n abcd \n\n", b"\xff\xfea\0b\0c\0d\0"] {
            save(content);
            assert_eq!(read_token_file(&path).as_deref(), Ok("abcd"), "{content:?}");
        }
        for (content, cause) in [(&b"a\0b\0"[..], "UTF-16"), (&b"\n"[..], "is empty")] {
            save(content);
            let error = read_token_file(&path).unwrap_err();
            assert!(error.exit == Exit::Usage && error.cause.contains(cause), "{error}");
        }
    }
}
