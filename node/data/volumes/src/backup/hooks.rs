//! Hook commands that run before and after a backup's capture, inside the machine that writes to the volume. They let a
//! database flush its files or write a dump.
//!
//! Hooks grant no new privileges: only operators create backups, and operators can already run commands in any machine.
//! Commands run verbatim, without substitution.

use std::time::Duration;

use fabric::model::{Desired, MachineRecord, VolumeRecord};
use fabric::{Code, MachineId, Refusal};
use smartnode_runtime::ExecStream;
use smartnode_runtime::session::{ExecSpec, Request};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::manager::VolumeManager;

const HOOK_TIMEOUT: Duration = Duration::from_secs(1_800);
/// How long a command's output is read after it exits.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum output included in an error.
const OUTPUT_TAIL_BYTES: usize = 300;
const READ_BYTES: usize = 4_096;
/// Limits on a command's argument count and total size.
const ARGUMENTS_MAX: usize = 64;
const COMMAND_BYTES_MAX: usize = 4_096;

/// A backup's hooks, each as an argv. Empty means no hook.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Hooks {
    /// Runs before the backup. If it fails, there is no backup.
    #[serde(default)]
    pub before: Vec<String>,
    /// Runs after the backup, even if the first command or the backup has failed.
    #[serde(default)]
    pub after: Vec<String>,
}

impl Hooks {
    pub fn is_empty(&self) -> bool {
        self.before.is_empty() && self.after.is_empty()
    }

    /// Validates both commands.
    pub fn check(&self) -> Result<(), Refusal> {
        for (field, command) in [("before", &self.before), ("after", &self.after)] {
            let bytes: usize = command.iter().map(String::len).sum();
            let is_valid = command.first().is_none_or(|binary| !binary.is_empty())
                && command.iter().all(|argument| !argument.contains('\0'))
                && command.len() <= ARGUMENTS_MAX
                && bytes <= COMMAND_BYTES_MAX;
            if !is_valid {
                let message = format!(
                    "invalid --{field} command: expected an executable with at most {ARGUMENTS_MAX} arguments and \
                     {COMMAND_BYTES_MAX} bytes"
                );
                return Err(Refusal::new(Code::Invalid, message).field(field, bytes));
            }
        }
        Ok(())
    }

    /// Runs `work` between the two hooks. If only `after` fails, its error is returned along with the result.
    ///
    /// # Errors
    /// Fails if `before` or `work` fails.
    pub async fn run_around<T>(
        &self,
        (manager, volume): (&VolumeManager, &VolumeRecord),
        cancelled: &CancellationToken,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<(T, Option<Refusal>), Refusal> {
        // If no machine writes to the volume, its content does not change, and the commands are not needed.
        let machine = if self.is_empty() { None } else { find_writer(manager, volume) };
        let Some(machine) = machine else { return Ok((work.await?, None)) };
        let prepared = tokio::select! {
            biased;
            () = cancelled.cancelled() => Err(Refusal::new(Code::Cancelled, "the backup was cancelled")),
            hook_result = run_hook(manager, machine, &self.before) => {
                hook_result.map_err(|error| hook_error("backup aborted because the --before command", &error))
            }
        };
        let result = match prepared {
            Ok(()) => work.await,
            Err(refusal) => Err(refusal),
        };
        let hook_result =
            run_hook(manager, machine, &self.after).await.err().map(|error| hook_error("the --after command", &error));
        match (result, hook_result) {
            (Ok(result), hook_result) => Ok((result, hook_result)),
            (Err(refusal), None) => Err(refusal),
            (Err(refusal), Some(hook_result)) => {
                let message = format!("{}; {}", refusal.message, hook_result.message);
                Err(Refusal { message, ..refusal })
            }
        }
    }
}

/// Why a hook failed. `output` is either empty or `OUTPUT_MARKER` followed by the end of the command's output.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum HookError {
    #[error("failed to start: {}", .0.message)]
    Spawn(Refusal),
    #[error("failed with exit code {code}{output}")]
    Failed { code: i32, output: String },
    #[error("was interrupted when the machine stopped")]
    MachineExited,
    #[error("timed out after {} and was killed{output}", fabric::human::duration(*.limit))]
    TimedOut { limit: Duration, output: String },
}

fn hook_error(prefix: &str, error: &HookError) -> Refusal {
    Refusal::new(Code::CommandFailed, format!("{prefix} {error}"))
}

/// The local machine that writes to a volume and is meant to run; the first by name if there are several.
fn find_writer(manager: &VolumeManager, volume: &VolumeRecord) -> Option<MachineId> {
    let writes = |machine: &&MachineRecord| {
        machine.tenant == volume.tenant
            && machine.desired == Desired::Running
            && machine.spec.options.writes_to(Some(&volume.name))
    };
    manager.cluster.ledger().read(|state| {
        let writers = state.machines_on(manager.cluster.me()).filter(writes);
        writers.min_by(|one, other| one.name.cmp(&other.name)).map(|machine| machine.id)
    })
}

/// Reads to EOF and keeps the last bytes.
async fn read_tail(mut reader: impl AsyncRead + Unpin, output: &mut Vec<u8>) {
    let mut bytes = [0; READ_BYTES];
    while let Ok(count @ 1..) = reader.read(&mut bytes).await {
        output.extend_from_slice(&bytes[..count]);
        output.drain(..output.len().saturating_sub(OUTPUT_TAIL_BYTES));
    }
}

/// Runs a command to completion.
async fn run_hook(manager: &VolumeManager, machine: MachineId, command: &[String]) -> Result<(), HookError> {
    if command.is_empty() {
        return Ok(());
    }
    let process = ExecSpec { argv: command.to_vec(), ..ExecSpec::default() };
    let session = manager.sessions.open_session(machine, &Request::Exec(process)).await;
    let session = session.map_err(|error| HookError::Spawn(Refusal::from(error)))?;
    wait_for_exit(session.process, HOOK_TIMEOUT).await
}

/// Waits for a process, and kills it after `limit`.
async fn wait_for_exit(process: ExecStream, limit: Duration) -> Result<(), HookError> {
    let ExecStream { stdin, stdout, stderr, mut exit } = process;
    drop(stdin);
    let (mut out, mut err, mut at_eof) = (Vec::new(), Vec::new(), false);
    let code = {
        let reading = async { tokio::join!(read_tail(stdout, &mut out), read_tail(stderr, &mut err)) };
        tokio::pin!(reading);
        let exited = async {
            tokio::select! {
                biased;
                code = &mut exit => return code,
                _ = &mut reading => at_eof = true,
            }
            (&mut exit).await
        };
        let code = timeout(limit, exited).await;
        // Limit the wait for EOF, because the hook's child processes may keep its pipes open.
        if !at_eof && matches!(code, Ok(Ok(1..))) {
            let _ = timeout(DRAIN_TIMEOUT, reading).await;
        }
        code
    };
    let output = if err.is_empty() { out } else { err };
    let output = String::from_utf8_lossy(&output);
    let output = output.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ");
    let output = if output.is_empty() { output } else { format!("{}{output}", fabric::OUTPUT_MARKER) };
    match code {
        Ok(Ok(0)) => Ok(()),
        Ok(Ok(code)) => Err(HookError::Failed { code, output }),
        Ok(Err(_)) => Err(HookError::MachineExited),
        Err(_) => Err(HookError::TimedOut { limit, output }),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use tokio::sync::oneshot;

    use super::*;

    /// Simulates a process with this output and exit code. Without a code, it never exits or closes its output.
    async fn run_mock(stdout: &str, stderr: &str, code: Option<i32>) -> Result<(), HookError> {
        let (exit_tx, exit) = oneshot::channel();
        let (near, _far) = tokio::io::duplex(64);
        let text = |text: &str| Box::new(Cursor::new(text.as_bytes().to_vec()));
        let process = ExecStream {
            stdin: Box::new(tokio::io::sink()),
            stdout: if code.is_some() { text(stdout) } else { Box::new(near) },
            stderr: text(stderr),
            exit,
        };
        let mut pending = Some(exit_tx);
        if let Some(code) = code {
            pending.take().unwrap().send(code).unwrap();
        }
        wait_for_exit(process, HOOK_TIMEOUT).await
    }

    #[tokio::test(start_paused = true)]
    async fn hook_failure_includes_the_last_output() {
        assert_eq!(run_mock("done", "", Some(0)).await, Ok(()));
        assert_eq!(
            run_mock("", "psql: no\n server\n", Some(2)).await.unwrap_err().to_string(),
            "failed with exit code 2; its last output: psql: no; server"
        );
        assert_eq!(
            run_mock("all is full", "", Some(1)).await.unwrap_err().to_string(),
            "failed with exit code 1; its last output: all is full"
        );
        let long = run_mock("", &"x".repeat(9_000), Some(1)).await.unwrap_err().to_string();
        assert!(long.len() < 400, "{long}");
        let stuck = run_mock("", "waits", None).await.unwrap_err().to_string();
        assert_eq!(stuck, "timed out after 30m 0s and was killed; its last output: waits");
    }

    #[tokio::test]
    async fn outputs_may_close_before_the_exit_code_arrives() {
        let (exit_tx, exit) = oneshot::channel();
        tokio::spawn(async move { exit_tx.send(3) });
        let process = ExecStream {
            stdin: Box::new(tokio::io::sink()),
            stdout: Box::new(tokio::io::empty()),
            stderr: Box::new(Cursor::new(b"it is full".to_vec())),
            exit,
        };
        assert_eq!(
            wait_for_exit(process, HOOK_TIMEOUT).await.unwrap_err().to_string(),
            "failed with exit code 3; its last output: it is full"
        );
    }

    #[test]
    fn commands_have_limits() {
        let hooks = |before: &[&str]| Hooks { before: before.iter().map(|&word| word.into()).collect(), after: vec![] };
        assert_eq!(hooks(&["/bin/sh", "-c", "psql -c CHECKPOINT"]).check(), Ok(()));
        assert!(Hooks::default().is_empty() && Hooks::default().check().is_ok());
        for bad in [&[""][..], &["sh", "a\0b"], &["sh", &"x".repeat(5_000)], &["x"; 65]] {
            assert_eq!(hooks(bad).check().unwrap_err().field.as_deref(), Some("before"));
        }
    }
}
