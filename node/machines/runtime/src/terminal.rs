//! Terminals: the system calls that nix does not wrap, and the initial settings of every new terminal.
#![expect(unsafe_code, reason = "makes raw system calls")]

use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::str::FromStr;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::pty::{OpenptyResult, Winsize, openpty};
use nix::sys::termios::{
    FlushArg, InputFlags, LocalFlags, OutputFlags, SetArg, Termios, tcflush, tcgetattr, tcsetattr,
};
use nix::unistd::{Uid, dup2_stderr, dup2_stdin, dup2_stdout, fchown};
use rkyv::{Archive, Deserialize, Serialize};

/// Size of a terminal in characters.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{}x{}", self.rows, self.columns)]
pub struct WindowSizeV1 {
    pub rows: u16,
    pub columns: u16,
}
pub type WindowSize = WindowSizeV1;

impl Default for WindowSizeV1 {
    fn default() -> Self {
        WindowSizeV1 { rows: 24, columns: 80 }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid terminal size {input:?}: expected ROWSxCOLUMNS")]
pub struct ParseWindowSizeError {
    input: String,
}

impl FromStr for WindowSizeV1 {
    type Err = ParseWindowSizeError;

    fn from_str(text: &str) -> Result<Self, ParseWindowSizeError> {
        let (rows, columns) = text.split_once('x').unwrap_or_default();
        match (rows.parse(), columns.parse()) {
            (Ok(rows), Ok(columns)) => Ok(WindowSizeV1 { rows, columns }),
            _ => Err(ParseWindowSizeError { input: text.to_owned() }),
        }
    }
}

impl From<WindowSizeV1> for Winsize {
    fn from(window: WindowSizeV1) -> Self {
        Winsize { ws_row: window.rows, ws_col: window.columns, ws_xpixel: 0, ws_ypixel: 0 }
    }
}

fn check_errno(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Opens a PTY in the calling process's `/dev/pts`. Returns master and slave.
pub fn open(window: WindowSize) -> io::Result<(OwnedFd, OwnedFd)> {
    let OpenptyResult { master, slave } = openpty(Some(&Winsize::from(window)), None::<&Termios>)?;
    for end in [&master, &slave] {
        fcntl(end, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    }
    Ok((master, slave))
}

/// Like [`claim`], but first discards input that was typed for a previous process.
pub fn take_over(terminal: &OwnedFd) -> io::Result<()> {
    tcflush(terminal, FlushArg::TCIFLUSH)?;
    claim(terminal)
}

/// Makes `terminal` the controlling terminal and stdio of this process, with default settings. Pending input is
/// preserved, since on a busy host the user may start typing before the command runs.
///
/// # Errors
/// Fails unless this process is a session leader and the terminal is unclaimed.
pub fn claim(terminal: &OwnedFd) -> io::Result<()> {
    // SAFETY: no pointers.
    check_errno(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSCTTY, 0) })?;
    let mut settings = tcgetattr(terminal)?;
    settings.input_flags = InputFlags::ICRNL | InputFlags::IXON | InputFlags::IUTF8;
    settings.output_flags = OutputFlags::OPOST | OutputFlags::ONLCR;
    settings.local_flags = LocalFlags::ISIG
        | LocalFlags::ICANON
        | LocalFlags::IEXTEN
        | LocalFlags::ECHO
        | LocalFlags::ECHOE
        | LocalFlags::ECHOK
        | LocalFlags::ECHOCTL
        | LocalFlags::ECHOKE;
    tcsetattr(terminal, SetArg::TCSANOW, &settings)?;
    dup2_stdin(terminal)?;
    dup2_stdout(terminal)?;
    dup2_stderr(terminal)?;
    Ok(())
}

/// Chowns this process's terminal, if any, to `user`, since applications also open it by path.
pub fn set_owner(user: u32) -> io::Result<()> {
    let terminal = io::stdin();
    if user != 0 && terminal.is_terminal() {
        fchown(&terminal, Some(Uid::from_raw(user)), None)?;
    }
    Ok(())
}

/// Resizes a terminal, which notifies its processes.
pub fn resize(terminal: impl AsFd, window: WindowSize) -> io::Result<()> {
    let size = Winsize::from(window);
    // SAFETY: `size` has the layout that this ioctl wants and outlives the call.
    check_errno(unsafe { libc::ioctl(terminal.as_fd().as_raw_fd(), libc::TIOCSWINSZ, &raw const size) })
}

/// Returns `None` if the descriptor is not a terminal or has no size.
pub fn window_size(terminal: impl AsFd) -> Option<WindowSize> {
    let mut size = Winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: `size` has the layout that this ioctl fills and outlives the call.
    check_errno(unsafe { libc::ioctl(terminal.as_fd().as_raw_fd(), libc::TIOCGWINSZ, &raw mut size) }).ok()?;
    Some(WindowSize { rows: size.ws_row, columns: size.ws_col }).filter(|window| window.rows > 0 && window.columns > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_size_round_trips_through_text() {
        let window = WindowSize { rows: 50, columns: 132 };
        assert_eq!(window.to_string().parse(), Ok(window));
        for bad in ["", "50", "x", "50x", "-1x5", "70000x1"] {
            assert!(bad.parse::<WindowSize>().is_err(), "{bad}");
        }
    }

    #[test]
    fn both_ends_of_a_terminal_have_its_size() {
        let (master, slave) = open(WindowSize::default()).unwrap();
        assert_eq!(window_size(&slave), Some(WindowSize::default()));
        let wide = WindowSize { rows: 10, columns: 200 };
        resize(&master, wide).unwrap();
        assert_eq!((window_size(&master), window_size(&slave)), (Some(wide), Some(wide)));
        let (pipe, _) = nix::unistd::pipe().unwrap();
        assert_eq!(window_size(&pipe), None);
    }
}
