//! Runs the operator's command that publishes DNS challenges.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

const HOOK_TIMEOUT: Duration = Duration::from_secs(60);
const LOGGED_BYTES_MAX: usize = 4096;
/// The daemon's other variables may contain a join token.
const INHERITED: [&str; 8] =
    ["PATH", "HOME", "http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];

#[derive(Debug, thiserror::Error)]
pub(super) enum HookError {
    #[error("failed to run the DNS hook")]
    Io(#[from] io::Error),
    #[error("the DNS hook failed ({0}); its output is in the node's log")]
    Failed(ExitStatus),
    #[error("the DNS hook did not finish within {} s", HOOK_TIMEOUT.as_secs())]
    Timeout,
}

/// Kills a hook that is still running, with its children.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id() {
            let _ = killpg(Pid::from_raw(pid as i32), Signal::SIGKILL);
        }
    }
}

/// Does not wait for the end of the output, which a background process may keep open.
async fn wait(child: &mut Child, output: &mut Vec<u8>) -> io::Result<ExitStatus> {
    let Some(mut stderr) = child.stderr.take() else { return child.wait().await };
    let mut buffer = vec![0; LOGGED_BYTES_MAX];
    loop {
        tokio::select! {
            biased;
            Ok(length @ 1..) = stderr.read(&mut buffer) => {
                output.extend_from_slice(&buffer[..length.min(LOGGED_BYTES_MAX - output.len())]);
            }
            status = child.wait() => return status,
        }
    }
}

pub(super) async fn run(program: &str, arguments: &[&str]) -> Result<(), HookError> {
    let mut command = Command::new(program);
    command.args(arguments).current_dir("/").process_group(0);
    command.env_clear().envs(INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let (mut group, mut output) = (ProcessGroup(command.spawn()?), Vec::new());
    let error = match timeout(HOOK_TIMEOUT, wait(&mut group.0, &mut output)).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(status) => HookError::Failed(status?),
        Err(_) => HookError::Timeout,
    };
    tracing::warn!(program, stderr = ?String::from_utf8_lossy(&output), "the DNS hook failed");
    Err(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hook_gets_literal_arguments_and_its_output_stays_private() {
        let script = r#"test "$1" = 'a; $b' && test -z "$CARGO_MANIFEST_DIR" && head -c 200000 /dev/zero >&2"#;
        run("/bin/sh", &["-c", script, "hook", "a; $b"]).await.unwrap();
        let message = run("/bin/sh", &["-c", "echo secret >&2; exit 3"]).await.unwrap_err().to_string();
        assert!(message.contains('3') && !message.contains("secret"), "{message}");
        assert!(matches!(run("/nonexistent/hook", &[]).await, Err(HookError::Io(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_hook_times_out() {
        assert!(matches!(run("/bin/sh", &["-c", "tail -f /dev/null"]).await, Err(HookError::Timeout)));
    }
}
