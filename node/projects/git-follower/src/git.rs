//! Runs git with a repository's credentials, and with limits on time, output and disk space.
//!
//! Credentials reach git and ssh only through files in memory that exist while the command runs.
#![expect(clippy::disallowed_methods, reason = "uses the files of the follower's machine, which no seam covers")]

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use fabric::human;
use smartnode_api_types::types::GitSettings;
use tempfile::TempDir;
use thiserror::Error;
use tokio::io::AsyncReadExt;
use tokio::process::Command;

use super::heads::{BRANCH_PREFIX, HEADS_MAX, Listing};
use super::process::ProcessGroup;

const LIST_TIMEOUT: Duration = Duration::from_secs(60);
const OUTPUT_BYTES_MAX: u64 = 32 << 20;
const MESSAGE_BYTES_MAX: u64 = 16 << 10;
const KEY_FILE: &str = "key";
const KNOWN_HOSTS_FILE: &str = "known_hosts";
/// Git has one exit code for all failures. These only select the wording of the error.
const DENIED_MESSAGES: [&str; 5] =
    ["could not read Username", "Authentication failed", "error: 403", "Permission denied (", "is not authorized to"];
/// Those of GnuTLS and OpenSSL.
const UNTRUSTED_MESSAGES: [&str; 3] =
    ["certificate verification failed", "certificate signer not trusted", "SSL certificate problem"];

const ENVIRONMENT: [(&str, &str); 8] = [
    ("PATH", "/usr/local/bin:/usr/bin:/bin"),
    ("HOME", "/nonexistent"),
    ("GIT_CONFIG_NOSYSTEM", "1"),
    // Also applies to redirects.
    ("GIT_ALLOW_PROTOCOL", if cfg!(test) { "https:http:file" } else { "https:http:ssh" }),
    // A small pack can expand to huge objects.
    ("GIT_ALLOC_LIMIT", "256m"),
    ("GIT_TERMINAL_PROMPT", "0"),
    ("GIT_SSH_VARIANT", "ssh"),
    ("GIT_NO_REPLACE_OBJECTS", "1"),
];
const CONFIGURATION: [&str; 7] = [
    "gc.auto=0",
    "maintenance.auto=false",
    "fetch.unpackLimit=1",
    "pack.threads=1",
    "core.bigFileThreshold=32m",
    "http.lowSpeedLimit=1",
    "http.lowSpeedTime=120",
];
const SSH_OPTIONS: [&str; 9] = [
    "BatchMode=yes",
    "IdentitiesOnly=yes",
    "GlobalKnownHostsFile=/dev/null",
    "CheckHostIP=no",
    "HashKnownHosts=no",
    "UpdateHostKeys=no",
    "LogLevel=ERROR",
    "ConnectTimeout=15",
    "ServerAliveInterval=15",
];

#[derive(Debug, Error)]
pub(super) enum GitError {
    #[error("failed to run git: {0}")]
    Io(#[from] io::Error),
    #[error("git failed: {0}")]
    Failed(String),
    #[error("git did not finish within {}", human::duration(*.0))]
    Timeout(Duration),
    #[error("git's list of branches or files exceeds the limit of {}", human::bytes(OUTPUT_BYTES_MAX))]
    LongOutput,
    #[error("more than {HEADS_MAX} branches match the pattern")]
    ManyBranches,
    #[error("the credential is {0}")]
    Credential(&'static str),
}

/// Git without the host's configuration or environment.
pub(super) fn command() -> Command {
    let mut command = Command::new("git");
    command.env_clear().envs(ENVIRONMENT).current_dir("/");
    command.args(CONFIGURATION.iter().flat_map(|setting| ["-c", setting]));
    command
}

/// Runs git, and returns its output.
pub(super) async fn run(command: &mut Command, timeout: Duration) -> Result<Vec<u8>, GitError> {
    let mut git = ProcessGroup::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()))?;
    let pipes = git.0.stdout.take().zip(git.0.stderr.take());
    let (stdout, mut stderr) = pipes.ok_or(io::Error::from(io::ErrorKind::BrokenPipe))?;
    let (mut output, mut message) = (Vec::new(), Vec::new());
    let read_output = async {
        let bytes = stdout.take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut output).await?;
        if bytes as u64 > OUTPUT_BYTES_MAX { Err(GitError::LongOutput) } else { Ok(()) }
    };
    let read_message = async {
        (&mut stderr).take(MESSAGE_BYTES_MAX).read_to_end(&mut message).await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await.map_err(GitError::from)
    };
    let finish = async {
        tokio::try_join!(read_output, read_message)?;
        git.0.wait().await.map_err(GitError::from)
    };
    let status = tokio::time::timeout(timeout, finish).await.map_err(|_| GitError::Timeout(timeout))??;
    match String::from_utf8_lossy(&message).trim() {
        _ if status.success() => Ok(output),
        "" => Err(GitError::Failed(status.to_string())),
        message => Err(GitError::Failed(message.to_owned())),
    }
}

/// A repository on a server.
#[derive(Debug, Clone)]
pub(super) struct Remote {
    pub url: String,
    /// `None` accepts the first key of an SSH server.
    pub known_hosts: Option<String>,
    /// `None` trusts the system's CAs.
    pub ca_pem: Option<String>,
    /// Read at each use, since the secret can be rotated.
    pub credential_file: Option<PathBuf>,
    /// A directory in memory. Its path needs no shell quoting.
    pub scratch: PathBuf,
}

/// The files of one git command that contacts the server.
struct Access {
    directory: TempDir,
    has_credential: bool,
    token: Option<String>,
}

fn percent_encode(text: &str) -> String {
    String::from_iter(url::form_urlencoded::byte_serialize(text.as_bytes())).replace('+', "%20")
}

impl Access {
    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, content: &str) -> io::Result<PathBuf> {
        let path = self.path(name);
        fs::write(&path, content)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600)).map(|()| path)
    }

    /// Git's credential store sends the token only to the URL's host, even after a redirect.
    fn add_token(&mut self, command: &mut Command, url: &url::Url, credential: &str) -> Result<(), GitError> {
        if credential.contains(char::is_control) {
            return Err(GitError::Credential("not a token: an HTTP URL needs one line with TOKEN or USER:TOKEN"));
        }
        let (user, token) = credential.split_once(':').unwrap_or(("x-access-token", credential));
        let host = &url[url::Position::BeforeHost..url::Position::AfterPort];
        let line = format!("{}://{}:{}@{host}\n", url.scheme(), percent_encode(user), percent_encode(token));
        let store = self.write("credentials", &line)?;
        command.arg("-c").arg(format!("credential.helper=store --file={}", store.display()));
        self.token = Some(token.to_owned()).filter(|token| !token.is_empty());
        Ok(())
    }

    fn add_ssh(&self, command: &mut Command, known_hosts: Option<&str>, key: Option<&str>) -> Result<(), GitError> {
        let hosts = self.write(KNOWN_HOSTS_FILE, &known_hosts.map(|lines| format!("{lines}\n")).unwrap_or_default())?;
        let checking = if known_hosts.is_some() { "yes" } else { "accept-new" };
        let mut ssh =
            format!("ssh -F /dev/null -o UserKnownHostsFile={} -o StrictHostKeyChecking={checking}", hosts.display());
        ssh.extend(SSH_OPTIONS.map(|option| format!(" -o {option}")));
        if let Some(key) = key {
            if !key.starts_with("-----BEGIN ") {
                return Err(GitError::Credential("not a private key, which an SSH URL needs"));
            }
            // ssh rejects a key with carriage returns, or without the final newline.
            let path = self.write(KEY_FILE, &(key.replace('\r', "") + "\n"))?;
            ssh.push_str(&format!(" -i {}", path.display()));
        }
        command.env("GIT_SSH_COMMAND", ssh);
        Ok(())
    }

    /// Adds a remedy to the usual failures. Hides the token, which the server's error message could repeat.
    fn explain(&self, error: GitError) -> GitError {
        let GitError::Failed(mut message) = error else { return error };
        if let Some(token) = &self.token {
            message = message.replace(token, "[token]");
        }
        let is_denied = DENIED_MESSAGES.iter().any(|text| message.contains(text));
        GitError::Failed(match self.has_credential {
            _ if message.contains("Host key verification failed") => {
                "the server's SSH host key is not the known one; if it has changed, set the source's known hosts"
                    .to_owned()
            }
            _ if UNTRUSTED_MESSAGES.iter().any(|text| message.contains(text)) => {
                format!("the server's certificate is not trusted; for a private CA, pass --git-ca FILE: {message}")
            }
            true if is_denied => format!("the server refused the credential: {message}"),
            false if is_denied => format!("the repository needs a credential, or does not exist: {message}"),
            _ => message,
        })
    }
}

impl Remote {
    /// Adds the options for this server to a command that has no subcommand yet.
    fn prepare(&self, command: &mut Command) -> Result<Access, GitError> {
        let private = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().permissions(private).tempdir_in(&self.scratch)?;
        let mut access = Access { directory, has_credential: self.credential_file.is_some(), token: None };
        let credential = self.credential_file.as_ref().map(fs::read_to_string).transpose();
        let credential = credential.map_err(|_| GitError::Credential("not a readable text file"))?;
        if let Some(pem) = &self.ca_pem {
            command.env("GIT_SSL_CAINFO", access.write("ca.pem", pem)?);
        }
        let http = url::Url::parse(&self.url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        match (http, credential.as_deref().map(str::trim)) {
            (Some(url), Some(credential)) => access.add_token(command, &url, credential)?,
            (Some(_), None) => {}
            (None, key) => access.add_ssh(command, self.known_hosts.as_deref(), key)?,
        }
        Ok(access)
    }

    /// Lists the branches that the settings select. Also returns the key of an SSH server that was unknown, even if the
    /// server then denied access.
    pub(super) async fn list(&self, settings: &GitSettings) -> (Result<Listing, GitError>, Option<String>) {
        let mut git = command();
        let access = match self.prepare(&mut git) {
            Ok(access) => access,
            Err(error) => return (Err(error), None),
        };
        let patterns = settings.previews.iter().map(|previews| &previews.pattern).chain([&settings.branch]);
        git.args(["ls-remote", "--heads", "--", &self.url]).args(patterns.map(|it| format!("{BRANCH_PREFIX}{it}")));
        let output = run(&mut git, LIST_TIMEOUT).await.map_err(|error| access.explain(error));
        let hosts = fs::read_to_string(access.path(KNOWN_HOSTS_FILE)).unwrap_or_default();
        let host_key = Some(hosts.trim().to_owned()).filter(|key| self.known_hosts.is_none() && !key.is_empty());
        (output.and_then(|output| Listing::parse(settings, &output).ok_or(GitError::ManyBranches)), host_key)
    }

    /// Fetches a commit without its history. Its ID is used, so that no branch name becomes an argument.
    pub(super) async fn fetch(&self, repository: &Path, commit: &str, timeout: Duration) -> Result<(), GitError> {
        let mut git = command();
        let access = self.prepare(&mut git)?;
        git.env("GIT_DIR", repository).args(["fetch", "--quiet", "--depth=1", "--no-tags", "--no-recurse-submodules"]);
        // The reference lets the next fetch skip the objects of this commit.
        git.args(["--", &self.url, &format!("+{commit}:{BRANCH_PREFIX}last")]);
        run(&mut git, timeout).await.map(drop).map_err(|error| access.explain(error))
    }
}
