//! Opens exec, file copy and console sessions.

use std::io::{self, IsTerminal};
use std::os::fd::OwnedFd;
use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{ContainerRuntime, exec, guests, io_error};
use crate::limits::{CONTROL_TIMEOUT, OUTPUT_BUFFER_BYTES};
use crate::protocol::Request;
use crate::session::{self, PtyMaster, Session, Terminal};
use crate::sys::async_fd;
use crate::traits::MachineSessions;
use crate::{ExecStream, RuntimeError, fd_passing};

/// How long to wait for the machine to exit after its console closes. If it keeps running, only its log writer has
/// exited.
const EXIT_WAIT: Duration = Duration::from_secs(1);

impl ContainerRuntime {
    async fn open_console(&self, id: MachineId) -> Result<Session, RuntimeError> {
        let socket = self.console_socket(id).await?;
        let open = || -> io::Result<_> {
            // The supervisor queued the input descriptor on this socket before passing it.
            let (_, input) = fd_passing::receive(&socket, 1)?;
            let (stdin, terminal, has_input) = open_console_input(input)?;
            Ok((async_fd(socket)?, stdin, terminal, has_input))
        };
        let (socket, stdin, terminal, has_input) = open().map_err(io_error("open the machine console"))?;
        let ((out, stdout), (err, stderr)) =
            (tokio::io::duplex(OUTPUT_BUFFER_BYTES), tokio::io::duplex(OUTPUT_BUFFER_BYTES));
        let (mut exit_tx, exit) = oneshot::channel();
        let runtime = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = exit_tx.closed() => {}
                code = runtime.forward_output(id, socket, [out, err]) => {
                    let _ = exit_tx.send(code);
                }
            }
        });
        let program = ExecStream { stdin, stdout: Box::new(stdout), stderr: Box::new(stderr), exit };
        Ok(Session { process: program, terminal, has_input })
    }

    /// A socket that receives the machine's output from now on.
    async fn console_socket(&self, id: MachineId) -> Result<OwnedFd, RuntimeError> {
        let passed = self.call(id, Request::Console, "console", CONTROL_TIMEOUT).await?;
        passed.ok_or_else(|| RuntimeError::Supervisor {
            id,
            reason: "the response did not include the console socket".into(),
        })
    }

    /// Forwards the machine's output until it is down. Returns its exit code.
    async fn forward_output(&self, id: MachineId, mut socket: AsyncFd<OwnedFd>, mut outputs: [DuplexStream; 2]) -> i32 {
        while relay(&socket, &mut outputs).await.is_ok() {
            let Ok(mut updates) = self.shared.watch(id) else { break };
            if timeout(EXIT_WAIT, updates.wait_for(|status| !status.up)).await.is_ok() {
                break;
            }
            // The machine is still running, so its log writer was restarted. Reconnect to the new one.
            let reopened = self.console_socket(id).await.ok().and_then(|socket| {
                fd_passing::receive(&socket, 1).ok()?;
                async_fd(socket).ok()
            });
            let Some(reopened) = reopened else { break };
            socket = reopened;
        }
        self.shared.last_status(id).ok().and_then(|status| status.line.exit_code).unwrap_or(0)
    }
}

#[async_trait]
impl MachineSessions for ContainerRuntime {
    async fn open_session(&self, id: MachineId, request: &session::Request) -> Result<Session, RuntimeError> {
        let dir = self.shared.dir(id);
        self.shared.adopt().await?;
        let guest_request =
            self.shared.vm_monitor(id).map(|monitor| guests::translate_request(id, monitor, request)).transpose()?;
        match guest_request.as_ref().unwrap_or(request) {
            session::Request::Exec(program) => {
                let process = self.running_process(id).await?;
                let opened = match program.terminal {
                    Some(_) => exec::start_in_terminal(&self.exe, process, &dir, program).await,
                    None => exec::start(&self.exe, process, &dir, program).map(|started| Session {
                        process: started,
                        terminal: None,
                        has_input: program.stdin,
                    }),
                };
                opened.map_err(io_error("run the command in the machine"))
            }
            session::Request::CopyFiles(files) => {
                let process = match self.shared.last_status(id)?.up {
                    true => Some(self.running_process(id).await.map_err(|error| match error {
                        RuntimeError::State { id, state, .. } => RuntimeError::State {
                            id,
                            state,
                            hint: "stop the machine first, or try again when it is running".into(),
                        },
                        error => error,
                    })?),
                    false => None,
                };
                exec::start_copy(&self.exe, process, &dir, files).map_err(io_error("copy files"))
            }
            session::Request::ExportImage(image) => {
                exec::start_export(&self.exe, self.running_process(id).await?, &dir, image)
                    .map_err(io_error("export the image"))
            }
            session::Request::Console => self.open_console(id).await,
        }
    }
}

/// The input of a console: a terminal, a pipe, or none.
fn open_console_input(
    input: Option<OwnedFd>,
) -> io::Result<(Box<dyn AsyncWrite + Send + Unpin>, Option<Terminal>, bool)> {
    match input {
        None => Ok((Box::new(tokio::io::sink()), None, false)),
        Some(fd) if fd.is_terminal() => {
            let pty = PtyMaster::new(fd)?;
            Ok((Box::new(pty.clone()), Some(Terminal::new(pty, None)), true))
        }
        Some(fd) => Ok((Box::new(pipe::Sender::from_owned_fd(fd)?), None, true)),
    }
}

/// Forwards output from a log writer until it exits.
async fn relay(socket: &AsyncFd<OwnedFd>, [out, err]: &mut [DuplexStream; 2]) -> io::Result<()> {
    loop {
        let mut ready = socket.readable().await?;
        // A message is a stream tag followed by at most `OUTPUT_BUFFER_BYTES` of output.
        let received = ready.try_io(|socket| fd_passing::receive(socket.get_ref(), OUTPUT_BUFFER_BYTES + 1));
        let Ok(received) = received else { continue };
        let (message, _) = received?;
        match message.split_first() {
            None => return Ok(()),
            Some((b'e', text)) => err.write_all(text).await?,
            Some((_, text)) => out.write_all(text).await?,
        }
    }
}
