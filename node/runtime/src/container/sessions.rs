//! Opens sessions: programs beside a machine's own, copies of files, and consoles of the machine's own program.

use std::io::{self, IsTerminal};
use std::os::fd::OwnedFd;
use std::time::Duration;

use fabric::ids::MachineId;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{ContainerRuntime, exec, guests, io_error};
use crate::limits::{CONTROL_TIMEOUT, OUTPUT_BYTES};
use crate::line::Request;
use crate::session::{self, Seat, Session, Terminal};
use crate::sys::watched;
use crate::{ExecStream, RuntimeError, passing};

/// A console ends with the log writer that shows it. If the machine does not end within this time, only its log writer has ended.
const END_LOOK: Duration = Duration::from_secs(1);

impl ContainerRuntime {
    /// See [`crate::Runtime::open_session`].
    pub(super) async fn begin_session(
        &self,
        id: MachineId,
        request: &session::Request,
    ) -> Result<Session, RuntimeError> {
        let dir = self.shared.dir(id);
        self.shared.adopt().await?;
        let of_guest = self.shared.guest(id).map(|(monitor, _)| guests::session(id, monitor, request)).transpose()?;
        match of_guest.as_ref().unwrap_or(request) {
            session::Request::Program(program) => {
                let process = self.process(id).await?;
                let opened = match program.terminal {
                    Some(_) => exec::in_terminal(&self.exe, process, &dir, program).await,
                    None => exec::start(&self.exe, process, &dir, program).map(|started| Session {
                        program: started,
                        terminal: None,
                        has_input: program.stdin,
                    }),
                };
                opened.map_err(io_error("start a program in a machine"))
            }
            session::Request::Files(files) => {
                let process = match self.shared.seen(id)?.up {
                    true => Some(self.process(id).await.map_err(|error| match error {
                        RuntimeError::State { id, state, .. } => {
                            RuntimeError::State { id, state, hint: "stop it first, or try again while it runs".into() }
                        }
                        error => error,
                    })?),
                    false => None,
                };
                exec::copy(&self.exe, process, &dir, files).map_err(io_error("copy files of a machine"))
            }
            session::Request::Console => self.console(id).await,
        }
    }

    async fn console(&self, id: MachineId) -> Result<Session, RuntimeError> {
        let view = self.look(id).await?;
        let begin = || -> io::Result<_> {
            // The supervisor has sent the input through the socket before it passed the socket on.
            let (_, input) = passing::receive(&view, 1)?;
            let (stdin, terminal, has_input) = input_of(input)?;
            Ok((watched(view)?, stdin, terminal, has_input))
        };
        let (view, stdin, terminal, has_input) = begin().map_err(io_error("open the console of a machine"))?;
        let ((out, stdout), (err, stderr)) = (tokio::io::duplex(OUTPUT_BYTES), tokio::io::duplex(OUTPUT_BYTES));
        let (mut tell, exit) = oneshot::channel();
        let runtime = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = tell.closed() => {}
                code = runtime.show(id, view, [out, err]) => {
                    let _ = tell.send(code);
                }
            }
        });
        let program = ExecStream { stdin, stdout: Box::new(stdout), stderr: Box::new(stderr), exit };
        Ok(Session { program, terminal, has_input })
    }

    /// A socket that receives the machine's output from now on.
    async fn look(&self, id: MachineId) -> Result<OwnedFd, RuntimeError> {
        let passed = self.ask(id, Request::Console, "console", CONTROL_TIMEOUT).await?;
        passed.ok_or_else(|| RuntimeError::Supervisor { id, reason: "it passed no console".into() })
    }

    /// Passes on the machine's output until the machine is down. Returns the exit code of its program.
    async fn show(&self, id: MachineId, mut view: AsyncFd<OwnedFd>, mut outputs: [DuplexStream; 2]) -> i32 {
        while relay(&view, &mut outputs).await.is_ok() {
            let Ok(mut watching) = self.shared.watch(id) else { break };
            if timeout(END_LOOK, watching.wait_for(|seen| !seen.up)).await.is_ok() {
                break;
            }
            // The machine has a new log writer.
            let again = self.look(id).await.ok().and_then(|view| {
                passing::receive(&view, 1).ok()?;
                watched(view).ok()
            });
            let Some(again) = again else { break };
            view = again;
        }
        self.shared.seen(id).ok().and_then(|seen| seen.line.exit_code).unwrap_or(0)
    }
}

/// The input of a console: a terminal, a pipe, or none.
fn input_of(input: Option<OwnedFd>) -> io::Result<(Box<dyn AsyncWrite + Send + Unpin>, Option<Terminal>, bool)> {
    match input {
        None => Ok((Box::new(tokio::io::sink()), None, false)),
        Some(end) if end.is_terminal() => {
            let seat = Seat::new(end)?;
            Ok((Box::new(seat.clone()), Some(Terminal::new(seat, None)), true))
        }
        Some(end) => Ok((Box::new(pipe::Sender::from_owned_fd(end)?), None, true)),
    }
}

/// Passes on the output from a log writer, until that ends.
async fn relay(view: &AsyncFd<OwnedFd>, [out, err]: &mut [DuplexStream; 2]) -> io::Result<()> {
    loop {
        let mut ready = view.readable().await?;
        // A message is a mark, and at most `OUTPUT_BYTES` of output.
        let received = ready.try_io(|view| passing::receive(view.get_ref(), OUTPUT_BYTES + 1));
        let Ok(received) = received else { continue };
        let (message, _) = received?;
        match message.split_first() {
            None => return Ok(()),
            Some((b'e', text)) => err.write_all(text).await?,
            Some((_, text)) => out.write_all(text).await?,
        }
    }
}
