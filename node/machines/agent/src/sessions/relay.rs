//! Relays a session's input and output over a stream of [`ExecFrame`]s.

use std::io;
use std::time::Duration;

use smartnode_api_types::frames::ExecFrame;
use smartnode_runtime::ExecStream;
use smartnode_runtime::session::{Session, Terminal};
use smartnode_runtime::terminal::WindowSize;
use smartnode_settings::limits::EXEC_HEARTBEAT;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::{Interval, MissedTickBehavior, timeout};

const READ_BUFFER_BYTES: usize = 16 * 1024;
/// How long a process may take to exit after closing its output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3600 * 24);
/// After a terminal's process exits, output from its remaining children is relayed until it pauses for this long.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Ctrl-D: ends the input of a terminal in line mode.
const END_OF_INPUT: u8 = 4;

/// The error for a client when the exit code is unknown.
const NO_EXIT_CODE: &str = "the machine stopped before the command finished";

/// Relays a session until it finishes.
///
/// # Errors
/// Closes the session if the stream breaks, or if the client sends or reads nothing for `idle`.
pub(crate) async fn relay<S: AsyncRead + AsyncWrite + Send>(
    session: Session,
    stream: S,
    idle: Option<Duration>,
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let Session { process: ExecStream { stdin, stdout, stderr, exit }, terminal, has_input } = session;
    let mut heartbeat = tokio::time::interval(EXEC_HEARTBEAT);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    heartbeat.reset();
    let mut client = OutputSender { writer: &mut writer, idle_timeout: idle, heartbeat };
    // A console's client has to know whether there is a terminal before it sends input.
    let is_console = terminal.as_ref().is_some_and(Terminal::is_console);
    client.send(if is_console { ExecFrame::Terminal } else { ExecFrame::Stdout(vec![]) }).await?;
    let has_terminal = terminal.is_some();
    let (detach_tx, detached) = oneshot::channel();
    let input = forward_input(&mut reader, has_input.then_some(stdin), terminal, detach_tx, idle);
    let output = async {
        match has_terminal {
            true => client.relay_terminal(stdout, stderr, exit, detached).await,
            false => client.relay_pipes(stdout, stderr, exit).await,
        }
    };
    tokio::select! {
        biased;
        done = output => done,
        broken = input => broken,
    }
}

async fn with_timeout<T>(limit: Option<Duration>, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match limit {
        None => work.await,
        Some(limit) => timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())),
    }
}

/// Forwards client input to the process. Returns only if the client disconnects or violates the protocol.
async fn forward_input<R: AsyncRead + Unpin>(
    reader: &mut R,
    mut stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    mut terminal: Option<Terminal>,
    detach_tx: oneshot::Sender<()>,
    idle: Option<Duration>,
) -> io::Result<()> {
    loop {
        // After EOF, the client only waits for output.
        let frame = with_timeout(idle.filter(|_| stdin.is_some()), ExecFrame::read(reader)).await?;
        let bytes = match frame {
            Some(ExecFrame::Stdin(bytes)) if bytes.is_empty() => match &terminal {
                // Signal EOF by sending Ctrl-D, except on a console, which other clients share.
                Some(terminal) if terminal.is_console() => continue,
                Some(_) => vec![END_OF_INPUT],
                // A pipe signals EOF on drop, not on shutdown.
                None => {
                    stdin = None;
                    continue;
                }
            },
            Some(ExecFrame::Stdin(bytes)) => bytes,
            Some(ExecFrame::Resize { rows, columns }) => {
                // This may fail if the process has just exited.
                let _ = terminal.as_ref().map(|terminal| terminal.resize(WindowSize { rows, columns }));
                continue;
            }
            Some(ExecFrame::Detach) => {
                if let Some(terminal) = terminal.take() {
                    terminal.detach().await?;
                }
                let _ = detach_tx.send(());
                return std::future::pending().await;
            }
            Some(_) => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "unexpected frame from the client: expected input",
                ));
            }
            None => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "client disconnected")),
        };
        // A process that closed its input may still print.
        if let Some(pipe) = &mut stdin
            && pipe.write_all(&bytes).await.is_err()
        {
            stdin = None;
        }
    }
}

/// Sends output to the client, and empty heartbeat frames while there is no output. The heartbeats detect a disconnect
/// even if reading from the client has stalled because the process ignores its input.
struct OutputSender<'a, W> {
    writer: &'a mut W,
    idle_timeout: Option<Duration>,
    heartbeat: Interval,
}

impl<W: AsyncWrite + Unpin> OutputSender<'_, W> {
    async fn send(&mut self, frame: ExecFrame) -> io::Result<()> {
        with_timeout(self.idle_timeout, frame.write(self.writer)).await
    }

    /// Sends the last frame.
    async fn finish(&mut self, last: ExecFrame) -> io::Result<()> {
        self.send(last).await?;
        self.writer.shutdown().await
    }

    /// Relays both outputs until EOF, then the exit code.
    async fn relay_pipes(
        &mut self,
        mut stdout: impl AsyncRead + Unpin,
        mut stderr: impl AsyncRead + Unpin,
        mut exit: oneshot::Receiver<i32>,
    ) -> io::Result<()> {
        let (mut out, mut err) = ([0; READ_BUFFER_BYTES], [0; READ_BUFFER_BYTES]);
        let (mut out_open, mut err_open) = (true, true);
        while out_open || err_open {
            let frame = tokio::select! {
                biased;
                read = stdout.read(&mut out), if out_open => match read? {
                    0 => {
                        out_open = false;
                        continue;
                    }
                    count => ExecFrame::Stdout(out[..count].to_vec()),
                },
                read = stderr.read(&mut err), if err_open => match read? {
                    0 => {
                        err_open = false;
                        continue;
                    }
                    count => ExecFrame::Stderr(err[..count].to_vec()),
                },
                _ = self.heartbeat.tick() => ExecFrame::Stdout(vec![]),
            };
            self.send(frame).await?;
        }
        let deadline = tokio::time::sleep(EXIT_TIMEOUT);
        tokio::pin!(deadline);
        let last = loop {
            tokio::select! {
                biased;
                code = &mut exit => break code.map_or_else(|_| ExecFrame::Failed(NO_EXIT_CODE.into()), ExecFrame::Exit),
                () = &mut deadline => {
                    break ExecFrame::Failed("the command closed its output but did not exit".into());
                }
                _ = self.heartbeat.tick() => self.send(ExecFrame::Stdout(vec![])).await?,
            }
        };
        self.finish(last).await
    }

    /// Relays terminal output until the process exits or the client detaches. Other processes on the terminal do not
    /// keep the session open.
    async fn relay_terminal(
        &mut self,
        mut stdout: impl AsyncRead + Unpin,
        mut stderr: impl AsyncRead + Unpin,
        mut exit: oneshot::Receiver<i32>,
        mut detached: oneshot::Receiver<()>,
    ) -> io::Result<()> {
        let (mut out, mut err) = ([0; READ_BUFFER_BYTES], [0; READ_BUFFER_BYTES]);
        let (mut out_open, mut err_open) = (true, true);
        let last = loop {
            let frame = tokio::select! {
                biased;
                _ = &mut detached => return self.finish(ExecFrame::Exit(0)).await,
                read = stdout.read(&mut out), if out_open => match read? {
                    0 => {
                        out_open = false;
                        continue;
                    }
                    count => ExecFrame::Stdout(out[..count].to_vec()),
                },
                read = stderr.read(&mut err), if err_open => match read? {
                    0 => {
                        err_open = false;
                        continue;
                    }
                    count => ExecFrame::Stderr(err[..count].to_vec()),
                },
                code = &mut exit => {
                    break code.map_or_else(|_| ExecFrame::Failed(NO_EXIT_CODE.into()), ExecFrame::Exit);
                }
                _ = self.heartbeat.tick() => ExecFrame::Stdout(vec![]),
            };
            self.send(frame).await?;
        };
        while out_open && let Ok(Ok(count @ 1..)) = timeout(DRAIN_TIMEOUT, stdout.read(&mut out)).await {
            self.send(ExecFrame::Stdout(out[..count].to_vec())).await?;
        }
        self.finish(last).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smartnode_runtime::session::PtyMaster;
    use smartnode_runtime::terminal;
    use tokio::io::duplex;

    /// A session without a terminal.
    fn session(process: ExecStream, has_input: bool) -> Session {
        Session { process, terminal: None, has_input }
    }

    /// A session whose process never reads, writes or exits. Keep the returned pipe ends alive.
    fn stalled_session() -> (Session, impl Sized) {
        let (stdin, input) = duplex(64);
        let (stdout, output) = duplex(64);
        let (exit_tx, exit) = oneshot::channel();
        let process = ExecStream {
            stdin: Box::new(stdin),
            stdout: Box::new(stdout),
            stderr: Box::new(io::Cursor::new([])),
            exit,
        };
        (session(process, true), (input, output, exit_tx))
    }

    #[tokio::test(start_paused = true)]
    async fn dead_client_is_detected_while_process_ignores_input() {
        let (stalled, _pipes) = stalled_session();
        let (mut client, stream) = duplex(64);
        let task = tokio::spawn(relay(stalled, stream, None));
        let flood = ExecFrame::Stdin(vec![0; 4096]);
        flood.write(&mut client).await.unwrap();
        let stuck = timeout(EXEC_HEARTBEAT, flood.write(&mut client)).await;
        assert!(stuck.is_err(), "the program takes nothing");
        assert_eq!(ExecFrame::read(&mut client).await.unwrap(), Some(ExecFrame::Stdout(vec![])));
        drop(client);
        let result = timeout(EXEC_HEARTBEAT * 2, task).await.expect("it is noticed").unwrap();
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_client_times_out() {
        let (stalled, _pipes) = stalled_session();
        let (client, stream) = duplex(1 << 20);
        let result = relay(stalled, stream, Some(EXEC_HEARTBEAT * 3)).await;
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(client);
    }

    #[tokio::test(start_paused = true)]
    async fn exit_code_is_sent_after_output_closes() {
        let (stdin, _input) = duplex(64);
        let (exit_tx, exit) = oneshot::channel();
        let silent = || Box::new(io::Cursor::new([]));
        let process = ExecStream { stdin: Box::new(stdin), stdout: silent(), stderr: silent(), exit };
        let (mut client, stream) = duplex(64);
        tokio::spawn(relay(session(process, false), stream, None));
        for _ in 0..2 {
            assert_eq!(ExecFrame::read(&mut client).await.unwrap(), Some(ExecFrame::Stdout(vec![])));
        }
        exit_tx.send(3).unwrap();
        assert_eq!(ExecFrame::read(&mut client).await.unwrap(), Some(ExecFrame::Exit(3)));
    }

    #[tokio::test]
    async fn terminal_is_resized_and_closes_on_exit() {
        let (master_fd, slave) = terminal::open(WindowSize::default()).unwrap();
        let master = PtyMaster::new(master_fd).unwrap();
        let (exit_tx, exit) = oneshot::channel();
        let stream = ExecStream {
            stdin: Box::new(master.clone()),
            stdout: Box::new(master.clone()),
            stderr: Box::new(io::Cursor::new([])),
            exit,
        };
        let console = Session { process: stream, terminal: Some(Terminal::new(master, None)), has_input: true };
        let (mut client, stream) = duplex(1024);
        tokio::spawn(relay(console, stream, None));
        assert_eq!(ExecFrame::read(&mut client).await.unwrap(), Some(ExecFrame::Terminal));
        ExecFrame::Resize { rows: 7, columns: 70 }.write(&mut client).await.unwrap();
        ExecFrame::Stdin(b"x".to_vec()).write(&mut client).await.unwrap();
        // The terminal echoes the input. Frames are handled in order, so the size is set by now.
        assert_eq!(ExecFrame::read(&mut client).await.unwrap(), Some(ExecFrame::Stdout(b"x".to_vec())));
        assert_eq!(terminal::window_size(&slave), Some(WindowSize { rows: 7, columns: 70 }));
        // Another process still has the terminal open.
        exit_tx.send(4).unwrap();
        assert_eq!(ExecFrame::read(&mut client).await.unwrap(), Some(ExecFrame::Exit(4)));
        drop(slave);
    }
}
