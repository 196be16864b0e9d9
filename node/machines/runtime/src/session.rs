//! Machine sessions: exec, console, file copy and the export of a builder's image.
//!
//! Nodes forward these requests unchanged. [`container`](crate::container) opens the sessions.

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

/// A command to execute in a running machine. Empty fields default to those of the main process.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecSpecV1 {
    pub argv: Vec<String>,
    /// Whether stdin is forwarded. Otherwise it is empty.
    pub stdin: bool,
    /// Variables in addition to the machine's.
    pub env: Vec<(String, String)>,
    /// `USER` or `USER:GROUP`, names or numbers.
    pub user: String,
    pub workdir: String,
    /// Initial terminal size, if a terminal is requested.
    pub terminal: Option<WindowSizeV1>,
}
pub type ExecSpec = ExecSpecV1;

/// A file copy, streamed as a tar archive through the session's input or output.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CopySpecV1 {
    /// Source or destination path in the machine.
    pub path: String,
    /// Copy into the machine rather than out of it.
    pub upload: bool,
    /// Download only: follow a symlink at `path`.
    pub follow: bool,
    /// Upload only: extract the entries into the directory `path` under their own names. Otherwise the first entry is
    /// placed as by `cp -r`.
    pub unpack: bool,
    /// Upload only: preserve owners instead of assigning the files to the machine's root.
    pub keep_owners: bool,
}
pub type CopySpec = CopySpecV1;

/// The exit code of a copy out of a container whose source path does not exist. Other failures have code 1.
pub const COPY_SOURCE_MISSING: i32 = 2;

/// An image in buildah's storage, streamed as an archive through the session's output. The fields are those of
/// [`smartnode_build_cache::Export`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportSpecV1 {
    pub storage: String,
    pub image: String,
    pub tag: String,
    pub omitted: Vec<String>,
}
pub type ExportSpec = ExportSpecV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RequestV1 {
    Exec(ExecSpecV1),
    /// Attach to the machine's main process.
    Console,
    CopyFiles(CopySpecV1),
    /// Only builders get this request, so every node knows it.
    ExportImage(ExportSpecV1),
}
pub type Request = RequestV1;

/// An open session. Dropping it kills any process started for it.
pub struct Session {
    /// Stdio, and the exit code if the process exits on its own.
    pub process: ExecStream,
    /// The terminal connected to the process's stdio, if any.
    pub terminal: Option<Terminal>,
    /// Whether the process accepts input.
    pub has_input: bool,
}

impl Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("terminal", &self.terminal).finish_non_exhaustive()
    }
}

/// The daemon's handle to a terminal. Dropping it hangs up a process that was started for the session.
#[derive(Debug)]
pub struct Terminal {
    master: PtyMaster,
    /// Connection to the exec helper. `None` for the machine's console.
    helper: Option<UnixStream>,
}

/// Tells the exec helper that the user has detached and the process should keep running.
pub const DETACH: &str = "leave";

impl Terminal {
    pub fn new(master: PtyMaster, helper: Option<UnixStream>) -> Self {
        Terminal { master, helper }
    }

    /// Whether this is the main process's terminal, which several consoles may share.
    pub fn is_console(&self) -> bool {
        self.helper.is_none()
    }

    pub fn resize(&self, window: WindowSize) -> io::Result<()> {
        let terminal = self.master.0.get_ref();
        if self.is_console() && terminal::window_size(terminal) == Some(window) {
            // Force a size change, so that the application redraws its screen for the new console.
            terminal::resize(terminal, WindowSize { rows: window.rows.saturating_add(1), ..window })?;
        }
        terminal::resize(terminal, window)
    }

    /// Detaches and leaves the process running.
    pub async fn detach(mut self) -> io::Result<()> {
        match &mut self.helper {
            Some(helper) => helper.write_all(format!("{DETACH}\n").as_bytes()).await,
            None => Ok(()),
        }
    }
}

/// The master side of a PTY, shared between clones.
#[derive(Debug, Clone)]
pub struct PtyMaster(Arc<AsyncFd<OwnedFd>>);

impl PtyMaster {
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
                // No process has the terminal open any more.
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
        assert_eq!(all, "typed\r\nsaid\r\n", "input is echoed, and newlines become CRLF");
    }
}
