//! Sessions in a machine: a program beside its own, its own program's input and output, and copies of files.
//!
//! Nodes send these requests to each other as they are. [`container`](crate::container) opens sessions.

use std::fmt::{self, Debug};
use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use rkyv::{Archive, Deserialize, Serialize};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::UnixStream;

use crate::ExecStream;
use crate::terminal::{self, WindowSize, WindowSizeV1};

/// A program to run beside a machine's own. Empty fields are as for the machine's own program.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecSpecV1 {
    /// Program and arguments.
    pub argv: Vec<String>,
    /// Standard input is sent; otherwise it is empty.
    pub stdin: bool,
    /// Variables in addition to the machine's.
    pub env: Vec<(String, String)>,
    /// `USER` or `USER:GROUP`, names or numbers.
    pub user: String,
    /// Directory in which it starts.
    pub workdir: String,
    /// It has a terminal, of this size at first.
    pub terminal: Option<WindowSizeV1>,
}
/// Current version of a program.
pub type ExecSpec = ExecSpecV1;

impl ExecSpecV1 {
    /// Whether earlier versions of smartnode have all that it asks for.
    pub fn is_plain(&self) -> bool {
        self.terminal.is_none() && self.env.is_empty() && self.user.is_empty() && self.workdir.is_empty()
    }
}

/// Files to copy, as a tar archive: out of the machine in the session's output, or into it in its input.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CopySpecV1 {
    /// Where they are, or are to be, in the machine.
    pub path: String,
    /// Into the machine.
    pub upload: bool,
    /// Out of it: a link at `path` is followed.
    pub follow: bool,
    /// Into it: `path` is a directory, and files get their names in the archive below it. Otherwise the first entry is
    /// placed as `cp -r` would place it.
    pub unpack: bool,
    /// Into it: files keep their owners, instead of belonging to the machine's root.
    pub keep_owners: bool,
}
/// Current version of files to copy.
pub type CopySpec = CopySpecV1;

/// The purpose of a session.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RequestV1 {
    /// Run a program.
    Exec(ExecSpecV1),
    /// Attach to the machine's own program.
    Console,
    /// Copy files.
    CopyFiles(CopySpecV1),
}
/// Current version of a session's purpose.
pub type Request = RequestV1;

/// An open session. Dropping it ends what was started for it.
pub struct Session {
    /// Its input and outputs, and its exit code if it ends by itself.
    pub process: ExecStream,
    /// The terminal, if there is one: the program's standard input and both of its outputs.
    pub terminal: Option<Terminal>,
    /// Whether its input is read.
    pub has_input: bool,
}

impl Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("terminal", &self.terminal).finish_non_exhaustive()
    }
}

/// A terminal as the client's node holds it. Dropping it hangs up a program that was started for the session.
#[derive(Debug)]
pub struct Terminal {
    master: PtyMaster,
    /// Connection to the process that keeps the program; none when the program is the machine's own.
    helper: Option<UnixStream>,
}

/// Message to the keeper of a program when the user at its terminal leaves it running.
pub const DETACH: &str = "leave";

impl Terminal {
    /// The terminal of a program that a keeper holds, or of the machine's own program.
    pub fn new(master: PtyMaster, helper: Option<UnixStream>) -> Self {
        Terminal { master, helper }
    }

    /// Whether it is the terminal of the machine's own program, which several consoles may share.
    pub fn is_console(&self) -> bool {
        self.helper.is_none()
    }

    /// Changes its size.
    ///
    /// # Errors
    /// When its program is gone.
    pub fn resize(&self, window: WindowSize) -> io::Result<()> {
        let terminal = self.master.0.get_ref();
        if self.is_console() && terminal::window_size(terminal) == Some(window) {
            // Programs redraw their screen when the size changes, which a new console needs.
            terminal::resize(terminal, WindowSize { rows: window.rows.saturating_add(1), ..window })?;
        }
        terminal::resize(terminal, window)
    }

    /// Leaves the program running.
    ///
    /// # Errors
    /// When its keeper is gone.
    pub async fn detach(mut self) -> io::Result<()> {
        match &mut self.helper {
            Some(helper) => helper.write_all(format!("{DETACH}\n").as_bytes()).await,
            None => Ok(()),
        }
    }
}

/// The user's end of a terminal: its input and output. Clones share it.
#[derive(Debug, Clone)]
pub struct PtyMaster(Arc<AsyncFd<OwnedFd>>);

impl PtyMaster {
    /// Takes the end over.
    ///
    /// # Errors
    /// When there are too many open files.
    pub fn new(fd: OwnedFd) -> io::Result<Self> {
        fcntl(&fd, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        Ok(PtyMaster(Arc::new(crate::sys::async_fd(fd)?)))
    }
}

impl AsyncRead for PtyMaster {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut ready = ready!(self.0.poll_read_ready(cx))?;
            let unfilled = buffer.initialize_unfilled();
            let read = ready.try_io(|fd| match nix::unistd::read(fd.get_ref(), unfilled) {
                // No program has it open any more.
                Err(Errno::EIO) => Ok(0),
                read => Ok(read?),
            });
            if let Ok(read) = read {
                buffer.advance(read?);
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for PtyMaster {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut ready = ready!(self.0.poll_write_ready(cx))?;
            if let Ok(written) = ready.try_io(|fd| Ok(nix::unistd::write(fd.get_ref(), bytes)?)) {
                return Poll::Ready(written);
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn pty_master_reads_until_the_terminal_closes() {
        let (master_fd, slave) = terminal::open(WindowSize::default()).unwrap();
        let mut master = PtyMaster::new(master_fd).unwrap();
        master.write_all(b"typed\n").await.unwrap();
        let mut line = [0; 64];
        assert_eq!(nix::unistd::read(&slave, &mut line), Ok(6));
        assert_eq!(&line[..6], b"typed\n");
        nix::unistd::write(&slave, b"said\n").unwrap();
        drop(slave);
        let mut all = String::new();
        master.read_to_string(&mut all).await.unwrap();
        assert_eq!(all, "typed\r\nsaid\r\n", "what is typed is shown, and lines go back to their beginning");
    }
}
