//! Interactive `smartnode top`: a terminal UI for the cluster and its resources, with the key bindings of k9s.
//!
//! `screen` holds the UI logic, `api` queries the node, and this file does the terminal I/O.

mod api;
mod keys;
mod screen;

use std::collections::VecDeque;
use std::io::{self, IsTerminal};
use std::time::Duration;

use nix::fcntl::OFlag;
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use self::screen::{Effect, Screen};
use super::flags::Output;
use super::output;
use super::session::Session;
use super::terminal::{DEFAULT_WINDOW, RawMode, current_window, termination_signal};
use super::top::{self, TopArgs};

/// Short, because key handling blocks during a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Switches to the alternate screen, hides the cursor and disables wrapping.
const ENTER_SCREEN: &str = "\u{1b}[?1049h\u{1b}[?25l\u{1b}[?7l";
const LEAVE_SCREEN: &str = "\u{1b}[?7h\u{1b}[?25h\u{1b}[?1049l";

/// Guard that keeps the terminal in raw mode on the alternate screen, and restores it when dropped.
struct Terminal {
    /// A separate non-blocking handle to the terminal. A pending read on stdin cannot be cancelled, and would consume
    /// keys meant for a shell opened from the UI.
    keys: Receiver,
    _raw: Option<RawMode>,
}

impl Terminal {
    fn enter() -> Result<Self> {
        let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
        let open = |path: &str| nix::fcntl::open(path, flags, nix::sys::stat::Mode::empty());
        // macOS has no /proc, and cannot poll /dev/tty.
        let by_name = |_| open(&nix::unistd::ttyname(io::stdin())?.to_string_lossy());
        let keys = open("/proc/self/fd/0").or_else(by_name).or_else(|_| open("/dev/tty")).map_err(io::Error::from)?;
        let keys = Receiver::from_owned_fd_unchecked(keys)?;
        super::warnings::disable_stale_warning();
        let terminal = Terminal { keys, _raw: RawMode::enable() };
        output::try_write(io::stdout(), ENTER_SCREEN)?;
        Ok(terminal)
    }

    async fn read_input(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; 1024];
        let count = self.keys.read(&mut bytes).await?;
        bytes.truncate(count);
        if count == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(bytes) }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // An error means that the terminal is gone.
        let _ = output::try_write(io::stdout(), LEAVE_SCREEN);
    }
}

/// Runs `exec -it` as a child process with the same node and credentials. Returns the first line of its stderr.
async fn run_shell(session: &Session, machine: &str) -> Result<String> {
    let (global, mut command) = (&session.global, tokio::process::Command::new(std::env::current_exe()?));
    let (tenant, machine) = crate::tenant_scope::split_name(session, machine);
    command.args(["--admin", &session.client.address().to_string(), "--tenant", tenant]);
    let files = [("--data-dir", &global.place.data_dir), ("--config", &global.place.config)];
    for (flag, file) in files.into_iter().chain([("--token-file", &global.token_file), ("--ca", &global.ca)]) {
        command.args(file.iter().flat_map(|file| [flag.as_ref(), file.as_os_str()]));
    }
    command.args(["machine", "exec", "-it", machine, "/bin/sh"]).stderr(std::process::Stdio::piped());
    let finished = command.spawn()?.wait_with_output().await?;
    Ok(String::from_utf8_lossy(&finished.stderr).lines().next().unwrap_or_default().to_owned())
}

/// Runs the UI until the user quits (returns `None`) or opens a shell (returns the machine's name).
async fn browse(session: &mut Session, screen: &mut Screen, interval: Duration) -> Result<Option<String>> {
    let (mut terminal, mut resized) = (Terminal::enter()?, signal(SignalKind::window_change())?);
    let (mut next_refresh, mut refreshed_at, mut pending_keys) = (Instant::now(), Instant::now(), VecDeque::new());
    loop {
        if next_refresh <= Instant::now() {
            match api::refresh(session, screen).await {
                Ok(()) => refreshed_at = Instant::now(),
                Err(error) => {
                    screen.header =
                        vec![format!("last updated {} s ago; {}", refreshed_at.elapsed().as_secs(), error.cause)];
                }
            }
            next_refresh = Instant::now() + interval;
        }
        let window = current_window().unwrap_or(DEFAULT_WINDOW);
        output::try_write(io::stdout(), screen.draw(window.rows.into(), window.columns.into()))?;
        if pending_keys.is_empty() {
            tokio::select! {
                biased;
                typed = terminal.read_input() => pending_keys.extend(keys::parse(&typed?)),
                _ = resized.recv() => {}
                () = tokio::time::sleep_until(next_refresh) => {}
            }
        }
        // Handle queued keys up to the first one that has an effect. The rest wait until that effect has completed.
        match std::iter::from_fn(|| pending_keys.pop_front()).find_map(|key| screen.handle_key(key)) {
            None => continue,
            Some(Effect::Quit) => return Ok(None),
            Some(Effect::Shell(machine)) => return Ok(Some(machine)),
            Some(Effect::Refresh) => {}
            Some(Effect::Change(change)) => {
                let result = api::apply_change(session, &change).await;
                screen.message =
                    result.map_or_else(|error| error.cause, |()| format!("requested: {}", change.command_line()));
            }
        }
        next_refresh = Instant::now();
    }
}

/// `smartnode top`. Behaves as `machine top` if given names or measurement options, or outside a terminal.
pub(crate) async fn run(session: &mut Session, args: TopArgs) -> Result<()> {
    let is_interactive = io::stdin().is_terminal() && io::stdout().is_terminal();
    if !is_interactive || !args.has_no_options() || session.global.output != Output::Table || session.global.dry_run {
        return top::print_usage(session, args).await;
    }
    let mut screen = Screen::default();
    session.client.timeout = REQUEST_TIMEOUT;
    api::refresh(session, &mut screen).await?;
    loop {
        let machine = tokio::select! {
            biased;
            () = termination_signal() => return Err(CliError::new(Exit::Interrupted, "interrupted by a signal")),
            browsed = browse(session, &mut screen, args.every) => browsed?,
        };
        let Some(machine) = machine else { return Ok(()) };
        screen.message = run_shell(session, &machine).await?;
    }
}
