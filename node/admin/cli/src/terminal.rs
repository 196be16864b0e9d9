//! `machine exec` and `machine console`: connect standard input and output to a process in a machine.
//!
//! If both ends have a terminal, all keys are forwarded, including Ctrl-C, until the process exits or the user
//! detaches. The terminal settings are always restored.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::Args;
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use rustix::termios::tcgetwinsize;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::frames::ExecFrame;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Exec, Window};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::limits::EXEC_HEARTBEAT;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use super::environment::parse_variable;
use super::session::Session;

/// Ctrl-P Ctrl-Q.
const DETACH_KEYS: [u8; 2] = [16, 17];
const INPUT_FRAME_BYTES_MAX: usize = 16 * 1024;
/// A node that sends nothing for this long is considered lost. Nodes send a heartbeat every [`EXEC_HEARTBEAT`].
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4 * EXEC_HEARTBEAT.as_secs());
/// How long a detaching client waits for the node to close the stream.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);
const TOKEN_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Args)]
pub struct ExecArgs {
    /// Name of the machine, or of a service to use one of its ready machines
    pub name: String,
    /// No effect: standard input is always forwarded
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a terminal if standard input is one; Ctrl-P Ctrl-Q detaches
    #[arg(short, long)]
    pub tty: bool,
    /// Do not allocate a terminal, even with --tty
    #[arg(short = 'T', long, alias = "no-TTY")]
    pub no_tty: bool,
    /// Set an environment variable; K alone copies it from your environment (repeatable)
    #[arg(short, long = "env", value_name = "K[=V]", value_parser = parse_variable)]
    pub environment: Vec<(String, String)>,
    /// User and group to run as, by name or ID [default: the machine's user]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// Working directory [default: the machine's working directory]
    #[arg(short, long, value_name = "PATH")]
    pub workdir: Option<String>,
    /// Command and arguments
    // Everything after the command name belongs to it, so `--` may be omitted.
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    pub argv: Vec<String>,
}

/// `machine exec`: forwards stdin, stdout and stderr, and returns the command's exit code.
pub(crate) async fn exec(session: &mut Session, args: ExecArgs) -> Result<u8> {
    let wants_tty = args.tty && !args.no_tty;
    // Allocate a TTY only if stdin is a terminal. A remote process on a TTY would not see the EOF of piped input, and
    // would hang.
    let has_terminal = wants_tty && io::stdin().is_terminal();
    if wants_tty && !has_terminal {
        session.info("stdin is not a terminal; running without a TTY");
    }
    let mut env: BTreeMap<String, String> = args.environment.into_iter().collect();
    if has_terminal && let Ok(kind) = std::env::var("TERM") {
        env.entry("TERM".to_owned()).or_insert(kind);
    }
    let body = Exec {
        argv: args.argv,
        stdin: true,
        env,
        user: args.user.unwrap_or_default(),
        workdir: args.workdir.unwrap_or_default(),
        terminal: has_terminal.then(|| current_window().unwrap_or(DEFAULT_WINDOW)),
    };
    let stream = session.client.call_upgrade(ops::Exec::at(session.tenant(), &args.name).body(&body)).await?;
    let raw_mode = if has_terminal { RawMode::enable() } else { None };
    let result = relay(stream, raw_mode, has_terminal).await;
    let exit_code = check_revocation(session, result).await?;
    // Only a process with a TTY keeps running after the connection closes.
    if has_terminal {
        report_detached(session, exit_code);
    }
    Ok(exit_code.unwrap_or(0))
}

/// `machine console`: attaches to the input and output of the machine's main process.
pub(crate) async fn console(session: &mut Session, name: &str) -> Result<()> {
    let mut stream = session.client.call_upgrade(ops::OpenConsole::at(session.tenant(), name)).await?;
    let first = timeout(HEARTBEAT_TIMEOUT, ExecFrame::read(&mut stream))
        .await
        .map_err(|_| heartbeat_lost())?
        .map_err(connection_lost)?;
    let raw_mode = match first {
        Some(ExecFrame::Terminal) => {
            session.info("attached: press Ctrl-P Ctrl-Q to detach");
            RawMode::enable()
        }
        Some(ExecFrame::Failed(why)) => return Err(CliError::new(Exit::Failed, why)),
        _ => {
            session.info("attached: press Ctrl-C to detach");
            None
        }
    };
    let result = relay(stream, raw_mode, true).await;
    let exit_code = check_revocation(session, result).await?;
    report_detached(session, exit_code);
    if let Some(code) = exit_code {
        session.info(&format!("the machine exited with code {code}"));
    }
    Ok(())
}

fn report_detached(session: &Session, exit_code: Option<u8>) {
    if exit_code.is_none() {
        session.info("detached; the process keeps running");
    }
}

/// Replaces a lost-connection error with an authentication error if the session's token is no longer valid. When a
/// token is revoked, the node closes its streams without a message.
pub(crate) async fn check_revocation<T>(session: &Session, result: Result<T>) -> Result<T> {
    if result.as_ref().is_err_and(|error| error.exit == Exit::Unreachable) {
        check_token(session).await?;
    }
    result
}

/// Fails only if the node rejects the session's token.
pub(crate) async fn check_token(session: &Session) -> Result<()> {
    let mut client = session.client.duplicate();
    client.timeout = TOKEN_CHECK_TIMEOUT;
    match client.call_text(ops::WhoAmI::at()).await {
        Err(failure) if failure.class == Class::Unauthenticated => Err(failure.into()),
        _ => Ok(()),
    }
}

pub(crate) fn connection_lost(error: io::Error) -> CliError {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return Failure::unreachable("the connection to the machine closed unexpectedly").into();
    }
    Failure::unreachable(format!("lost the connection to the machine: {error}")).into()
}

pub(crate) fn heartbeat_lost() -> CliError {
    let message = format!("lost the connection to the machine: no response from its node for {HEARTBEAT_TIMEOUT:?}");
    Failure::unreachable(message).into()
}

/// Keeps the terminal in raw mode. Restores its settings on drop.
pub(crate) struct RawMode {
    original: Termios,
}

impl RawMode {
    /// Switches to raw mode. Returns none if standard input is not a terminal.
    pub(crate) fn enable() -> Option<Self> {
        let stdin = io::stdin();
        let original = tcgetattr(&stdin).ok().filter(|_| stdin.is_terminal())?;
        let mut raw = original.clone();
        cfmakeraw(&mut raw);
        tcsetattr(&stdin, SetArg::TCSADRAIN, &raw).ok()?;
        Some(RawMode { original })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // An error means that the terminal is gone.
        let _ = tcsetattr(io::stdin(), SetArg::TCSADRAIN, &self.original);
    }
}

pub(crate) const DEFAULT_WINDOW: Window = Window { rows: 24, columns: 80 };

/// The size of this terminal.
pub(crate) fn current_window() -> Option<Window> {
    let sizes = [tcgetwinsize(io::stdout()), tcgetwinsize(io::stdin())];
    let size = sizes.into_iter().flatten().find(|size| size.ws_row > 0 && size.ws_col > 0)?;
    Some(Window { rows: size.ws_row, columns: size.ws_col })
}

/// Detects the detach sequence in terminal input.
#[derive(Debug, Default)]
struct DetachFilter {
    /// Whether the last key was Ctrl-P, which has not been forwarded yet. It is sent with the next key, unless that key
    /// is Ctrl-Q.
    prefix_pending: bool,
}

impl DetachFilter {
    /// Converts input into frames for the machine. An empty frame signals EOF.
    fn feed(&mut self, typed: &[u8]) -> Vec<ExecFrame> {
        let mut forwarded = Vec::with_capacity(typed.len() + 1);
        let mut should_detach = false;
        for key in typed {
            let was_held = std::mem::take(&mut self.prefix_pending);
            should_detach = was_held && *key == DETACH_KEYS[1];
            if should_detach {
                break;
            }
            if was_held {
                forwarded.push(DETACH_KEYS[0]);
            }
            if *key == DETACH_KEYS[0] {
                self.prefix_pending = true;
            } else {
                forwarded.push(*key);
            }
        }
        let has_frame = !forwarded.is_empty() || typed.is_empty();
        let input = has_frame.then_some(ExecFrame::Stdin(forwarded));
        input.into_iter().chain(should_detach.then_some(ExecFrame::Detach)).collect()
    }
}

/// Relays stdin, stdout and stderr over `stream`. Returns the remote exit code, or `None` if the user detached or a
/// local output pipe was closed. `raw_mode` is `Some` if stdin is a terminal. With `has_heartbeats`, fails if the node
/// sends nothing for [`HEARTBEAT_TIMEOUT`].
async fn relay<S>(stream: S, raw_mode: Option<RawMode>, has_heartbeats: bool) -> Result<Option<u8>>
where
    S: AsyncRead + AsyncWrite,
{
    let (mut from, mut to) = tokio::io::split(stream);
    let output = forward_output(&mut from, has_heartbeats.then_some(HEARTBEAT_TIMEOUT));
    tokio::pin!(output);
    tokio::select! {
        biased;
        () = termination_signal(), if raw_mode.is_some() => Err(CliError::new(Exit::Interrupted, "interrupted by a signal")),
        result = &mut output => result,
        () = forward_input(&mut to, raw_mode.is_some()) => {
            // The node closes the stream once it receives the detach frame.
            let _ = timeout(DETACH_TIMEOUT, output).await;
            Ok(None)
        }
    }
}

/// Waits for a signal that would otherwise kill this process before it could restore the terminal or clean up.
pub(crate) async fn termination_signal() {
    let kinds = [SignalKind::terminate(), SignalKind::hangup(), SignalKind::interrupt()];
    let [mut terminated, mut hung_up, mut interrupted] = kinds.map(|kind| signal(kind).ok());
    tokio::select! {
        biased;
        () = recv_signal(&mut terminated) => {}
        () = recv_signal(&mut hung_up) => {}
        () = recv_signal(&mut interrupted) => {}
    }
}

/// Waits for a signal. Never returns if the handler could not be installed (`None`).
async fn recv_signal(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => {
            signal.recv().await;
        }
        None => std::future::pending().await,
    }
}

/// Returns false if the reader has closed the pipe, as `head` does.
async fn try_write(out: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<bool> {
    let written = match out.write_all(bytes).await {
        Ok(()) => out.flush().await,
        failed => failed,
    };
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        written => Ok(written.map(|()| true)?),
    }
}

/// Prints the process's output. Returns its exit code, or `None` if the reader has closed the pipe.
async fn forward_output(from: &mut (impl AsyncRead + Unpin), idle_timeout: Option<Duration>) -> Result<Option<u8>> {
    let (mut stdout, mut stderr) = (tokio::io::stdout(), tokio::io::stderr());
    loop {
        let next = ExecFrame::read(from);
        let frame = match idle_timeout {
            Some(idle_timeout) => timeout(idle_timeout, next).await.map_err(|_| heartbeat_lost())?,
            None => next.await,
        };
        let is_open = match frame.map_err(connection_lost)? {
            Some(ExecFrame::Stdout(bytes)) => try_write(&mut stdout, &bytes).await?,
            Some(ExecFrame::Stderr(bytes)) => try_write(&mut stderr, &bytes).await?,
            Some(ExecFrame::Exit(code)) => return Ok(Some(u8::try_from(code).unwrap_or(1))),
            Some(ExecFrame::Failed(why)) => return Err(CliError::new(Exit::Failed, why)),
            Some(_) => true,
            None => {
                return Err(Failure::unreachable("the connection to the machine closed without an exit code").into());
            }
        };
        if !is_open {
            return Ok(None);
        }
    }
}

/// Sends input and terminal size changes. Returns when the user detaches.
async fn forward_input(to: &mut (impl AsyncWrite + Unpin), is_terminal: bool) {
    let resize_frame = || current_window().map(|Window { rows, columns }| ExecFrame::Resize { rows, columns });
    let mut resized = if is_terminal { signal(SignalKind::window_change()).ok() } else { None };
    let (mut stdin, mut buffer, mut filter) =
        (tokio::io::stdin(), vec![0; INPUT_FRAME_BYTES_MAX], DetachFilter::default());
    let mut is_open = true;
    // Send the window size first, so that a shared console is resized to fit the newest client.
    let mut frames: Vec<ExecFrame> = resize_frame().filter(|_| is_terminal).into_iter().collect();
    loop {
        for frame in &frames {
            if frame.write(to).await.is_err() {
                // The process may have exited. Stop sending, and let `forward_output` receive the exit code.
                return std::future::pending().await;
            }
        }
        if frames.contains(&ExecFrame::Detach) {
            return;
        }
        frames = tokio::select! {
            biased;
            () = recv_signal(&mut resized) => resize_frame().into_iter().collect(),
            read = stdin.read(&mut buffer), if is_open => {
                let typed = &buffer[..read.unwrap_or(0)];
                is_open = !typed.is_empty();
                if is_terminal { filter.feed(typed) } else { vec![ExecFrame::Stdin(typed.to_vec())] }
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_keys_are_forwarded_except_the_detach_sequence() {
        let typed = |text: &[u8]| ExecFrame::Stdin(text.to_vec());
        let mut keys = DetachFilter::default();
        assert_eq!(keys.feed(b"ls\x03\x11"), [typed(b"ls\x03\x11")]);
        // A held Ctrl-P never times out: the next key determines whether it is forwarded.
        assert!(keys.feed(b"\x10").is_empty());
        assert_eq!(keys.feed(b"x"), [typed(b"\x10x")]);
        assert_eq!(keys.feed(b"\x10\x10"), [typed(b"\x10")]);
        assert_eq!(keys.feed(b"\x11"), [ExecFrame::Detach]);
        assert_eq!(DetachFilter::default().feed(b"a\x10\x11b"), [typed(b"a"), ExecFrame::Detach]);
        assert_eq!(DetachFilter::default().feed(b""), [typed(b"")], "the end of the input");
    }

    #[tokio::test]
    async fn closed_pipe_ends_output_without_an_error() {
        let (mut near, far) = tokio::io::duplex(16);
        assert_eq!(try_write(&mut near, b"line").await, Ok(true));
        drop(far);
        assert_eq!(try_write(&mut near, b"line").await, Ok(false));
    }
}
