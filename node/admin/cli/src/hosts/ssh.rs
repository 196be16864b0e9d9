//! Runs scripts on other hosts through the user's own `ssh`, with its keys, agent and configuration.
#![expect(clippy::disallowed_methods, reason = "runs the user's ssh and reads the file to install")]

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{ChildStderr, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_text::shell_quote;

use crate::arg_error::ArgError;

/// The exit code when `ssh` itself fails, as opposed to the remote command.
const SSH_FAILED: i32 = 255;
/// Number of trailing output lines included in the error when a script fails.
const ERROR_TAIL_LINES: usize = 8;
/// Limit for a script's captured output.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;

/// An SSH destination and its options.
#[derive(Debug, Clone)]
pub(crate) struct Ssh {
    /// `user@host`, or an alias from the user's SSH configuration.
    pub host: String,
    /// Options passed to `ssh` with `-o`.
    pub options: Vec<String>,
    /// Scripts run on this host, without SSH.
    pub is_local: bool,
    /// Replaces the default hint for a failed connection.
    pub connect_hint: Option<String>,
}

/// A script's standard input.
pub(crate) enum Input<'a> {
    /// Unlike an argument, this text is not visible to other users of either host.
    Text(&'a str),
    File(&'a Path),
}

/// Validates a destination. It may come from a node label, so it must contain nothing that `ssh` or a shell would
/// interpret.
pub(crate) fn parse_destination(text: &str) -> Result<String, ArgError> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"@._-:".contains(&byte));
    let is_option = text.split('@').any(|part| part.is_empty() || part.starts_with('-'));
    if is_plain && !is_option {
        Ok(text.to_owned())
    } else {
        Err(ArgError::Expected("USER@HOST, or a host alias from your SSH configuration"))
    }
}

/// Copies ssh's stderr to this process's stderr, escaping control characters. The returned channel receives a message
/// at EOF.
fn forward_stderr(stderr: ChildStderr) -> mpsc::Receiver<()> {
    let (sender, done) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stderr.take(OUTPUT_BYTES_MAX)).split(b'\n').map_while(Result::ok) {
            crate::output::print_diagnostic(String::from_utf8_lossy(&line).trim_end());
        }
        let _ = sender.send(());
    });
    done
}

impl Ssh {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(if self.is_local { "sh" } else { "ssh" });
        let options = self.options.iter().map(String::as_str).chain(["ConnectTimeout=15", "ServerAliveInterval=15"]);
        match self.is_local {
            true => command.args(["-c", line]),
            false => command.args(options.flat_map(|option| ["-o", option])).args(["-T", "--", &self.host, line]),
        };
        command
    }

    /// Runs a script with `sh -e` as root and returns its output. `step` names the script in error messages.
    pub(crate) fn run(&self, step: &str, script: &str, input: Input<'_>) -> Result<String> {
        let script = shell_quote(&format!("PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin\n{script}"));
        let remote = format!(
            "sh -c {}",
            shell_quote(&format!("s=; [ $(id -u) = 0 ] || s='sudo -n'; exec $s sh -ec {script} 2>&1"))
        );
        let mut command = self.command(&remote);
        let read_error =
            |path: &Path, error| CliError::new(Exit::Usage, format!("failed to read {}: {error}", path.display()));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).stdin(match input {
            Input::File(path) => File::open(path).map_err(|error| read_error(path, error))?.into(),
            Input::Text(_) => Stdio::piped(),
        });
        let spawn_error = |error| {
            CliError::new(Exit::Failed, format!("failed to run ssh: {error}")).hint("apt install openssh-client")
        };
        let mut child = command.spawn().map_err(spawn_error)?;
        let forwarded = child.stderr.take().map(forward_stderr);
        if let (Some(mut stdin), Input::Text(text)) = (child.stdin.take(), input) {
            // Ignore write errors: if the script failed before reading its input, the exit status shows that.
            let _ = stdin.write_all(text.as_bytes());
        }
        let mut output = Vec::new();
        child.stdout.take().map(|out| out.take(OUTPUT_BYTES_MAX).read_to_end(&mut output)).transpose()?;
        let (status, output, host) = (child.wait()?, String::from_utf8_lossy(&output), &self.host);
        // Wait only briefly: an SSH `ControlMaster` process may keep stderr open after ssh has exited.
        let _ = forwarded.map(|done| done.recv_timeout(Duration::from_secs(1)));
        if status.success() {
            return Ok(output.into_owned());
        }
        if status.code() == Some(SSH_FAILED) && !self.is_local {
            return Err(CliError::new(Exit::Failed, format!("failed to connect to {host} over SSH"))
                .hint(self.connect_hint.clone().unwrap_or_else(|| format!("test the connection: ssh {host}"))));
        }
        let lines: Vec<String> = output.lines().map(|line| line.replace(char::is_control, " ")).collect();
        let last = lines[lines.len().saturating_sub(ERROR_TAIL_LINES)..].join("\n");
        let error = CliError::new(Exit::Failed, format!("failed to {step} on {host}:\n{last}"));
        // sudo has no exit code of its own, but prefixes its errors with its name.
        let sudo_failed = lines.last().is_some_and(|line| line.starts_with("sudo: "));
        Err(if sudo_failed { error.hint("enable passwordless sudo for this user, or log in as root") } else { error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_is_never_an_option_or_a_command() {
        for good in ["root@192.0.2.1", "pi", "admin@2001:db8::1"] {
            assert_eq!(parse_destination(good).as_deref(), Ok(good));
        }
        for bad in ["", "-oProxyCommand=x", "root@-F", "a b", "$(x)@h", "h;x", "root@"] {
            assert!(parse_destination(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn quoted_word_survives_the_shell() {
        let word = "it's \"$HOME\" `x` \\ ;\n*";
        let output = Command::new("sh").args(["-c", &format!("printf %s {}", shell_quote(word))]).output().unwrap();
        assert_eq!(output.stdout, word.as_bytes());
    }
}
