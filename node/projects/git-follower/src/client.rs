//! Runs the ordinary client on a checkout.
//!
//! The client reads every file that a commit names, so it runs under a user of its own and with a clean environment. It
//! can read neither the credentials nor the other lane's files.

use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use smartnode_api_types::types::GIT_MESSAGE_BYTES_MAX;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::Command;

use super::checkout::recreate;
use super::outcome::{Cause, Failed};
use super::process::{ProcessGroup, log};

/// Longer lines are split.
const LINE_BYTES_MAX: u64 = 4 << 10;
const LAST_LINES_MAX: usize = 40;
const INHERITED_VARIABLES: [&str; 2] = ["SMARTNODE_ADMIN", "SMARTNODE_TENANT"];

/// A lane's directory and user.
#[derive(Debug, Clone)]
pub(super) struct Sandbox {
    pub directory: PathBuf,
    /// Also the group ID.
    user: u32,
}

impl Sandbox {
    pub(super) fn create(directory: PathBuf, user: u32) -> io::Result<Self> {
        recreate(&directory, 0o750)?;
        chown(&directory, None, Some(user))?;
        Ok(Sandbox { directory, user })
    }

    pub(super) fn spawn(&self, arguments: &[String], directory: &Path, input: Stdio) -> io::Result<ProcessGroup> {
        let home = self.directory.join("home");
        recreate(&home, 0o700)?;
        chown(&home, Some(self.user), Some(self.user))?;
        // The directories of the binary's real path may be closed to this user.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("smartnode").args(arguments).current_dir(directory).uid(self.user).gid(self.user);
        // Without programs to find, the client cannot run a build command of the repository.
        command.env_clear().env("PATH", "/nonexistent").env("HOME", &home).env("TMPDIR", &home);
        command.envs(INHERITED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        ProcessGroup::spawn(command.stdin(input).stdout(Stdio::null()))
    }
}

pub(super) fn run_error(error: io::Error) -> Failed {
    Failed::new(Cause::Outage, format!("failed to run the client: {error}"))
}

/// How the client ended.
#[derive(Debug)]
pub(super) struct Exited {
    /// `None` if a signal ended it.
    pub code: Option<i32>,
    pub message: String,
}

/// Copies the client's output to the log, and returns its last lines.
async fn relay(output: impl AsyncRead + Unpin, branch: &str) -> io::Result<Vec<String>> {
    let (mut output, mut last, mut line) = (BufReader::new(output), VecDeque::new(), Vec::new());
    while (&mut output).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await? > 0 {
        let text = String::from_utf8_lossy(&line).trim_end().to_owned();
        line.clear();
        if !text.is_empty() {
            log(branch, &text);
            last.push_back(text);
        }
        if last.len() > LAST_LINES_MAX {
            last.pop_front();
        }
    }
    Ok(last.into())
}

/// The last error, preceded by as many earlier errors as fit in a status, since the last may only count them.
fn error_message(lines: &[String]) -> Option<String> {
    let starts = lines.iter().enumerate().filter(|(_, line)| line.starts_with("error: "));
    let messages: Vec<String> = starts.map(|(index, _)| lines[index..].join("\n")).collect();
    let message = messages.iter().find(|text| text.len() <= GIT_MESSAGE_BYTES_MAX).or(messages.last())?;
    message.strip_prefix("error: ").map(str::to_owned)
}

pub(super) async fn wait(client: &mut ProcessGroup, branch: &str) -> io::Result<Exited> {
    let lines = relay(client.0.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?, branch).await?;
    let status = client.0.wait().await?;
    let message = error_message(&lines).filter(|_| status.code().is_some());
    Ok(Exited { code: status.code(), message: message.unwrap_or_else(|| format!("the client ended with {status}")) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn message_has_the_errors_that_fit_and_long_lines_are_bounded() {
        let long = "x".repeat(10_000);
        let output = format!("error: {long}\nbuilding\nerror: bad port\nerror: 1 error\n\nhint: fix it\n");
        let lines = relay(output.as_bytes(), "main").await.unwrap();
        assert!(lines.iter().all(|line| line.len() as u64 <= LINE_BYTES_MAX));
        assert_eq!(error_message(&lines).unwrap(), "bad port\nerror: 1 error\nhint: fix it");
        assert!(error_message(&lines[..4]).unwrap().starts_with("xxx"));
        assert_eq!(error_message(&lines[3..4]), None);
    }
}
