//! Non-blocking, bounded line connections to the supervisor's control socket.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, Backlog, MsgFlags, SockFlag, SockType, UnixAddr, accept4, bind, listen, recv, send, socket,
};

use crate::fd_passing;
use crate::limits::{CONTROL_CONNECTIONS_MAX, CONTROL_LINE_BYTES_MAX};
use crate::record::SOCKET;

/// The event for which a connection waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitingFor {
    Nothing,
    /// The machine's exit.
    Stop,
    /// The kernel's confirmation of a freeze. The value is the deadline.
    Freeze(Duration),
}

/// A connection from the daemon.
#[derive(Debug)]
pub(crate) struct Connection {
    socket: OwnedFd,
    partial_line: Vec<u8>,
    /// Whether this is the connection of the daemon that started the supervisor.
    pub is_initial: bool,
    /// Subscribed to status changes.
    pub is_watching: bool,
    /// The pending request, if any.
    pub waiting_for: WaitingFor,
    /// The peer disconnected, is too slow, or violated the protocol.
    pub should_close: bool,
}

impl Connection {
    pub(crate) fn new(socket: OwnedFd) -> Self {
        Connection {
            socket,
            partial_line: vec![],
            is_initial: false,
            is_watching: false,
            waiting_for: WaitingFor::Nothing,
            should_close: false,
        }
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Reads the available data and returns the complete lines.
    pub(crate) fn read_lines(&mut self) -> Vec<String> {
        let mut chunk = [0; CONTROL_LINE_BYTES_MAX];
        match recv(self.socket.as_raw_fd(), &mut chunk, MsgFlags::MSG_DONTWAIT) {
            Ok(0) => self.should_close = true,
            Ok(count) => self.partial_line.extend_from_slice(&chunk[..count]),
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(_) => self.should_close = true,
        }
        let mut lines = vec![];
        while let Some(end) = self.partial_line.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.partial_line.drain(..=end).collect();
            lines.push(String::from_utf8_lossy(&line[..end]).into_owned());
        }
        if self.partial_line.len() > CONTROL_LINE_BYTES_MAX {
            self.should_close = true;
        }
        lines
    }

    /// Sends a line without blocking. If the socket buffer is full, marks the connection for closing.
    pub(crate) fn send_line(&mut self, line: &str) {
        let text = format!("{line}\n");
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        if send(self.socket.as_raw_fd(), text.as_bytes(), flags) != Ok(text.len()) {
            self.should_close = true;
        }
    }

    /// Sends a line with a descriptor.
    pub(crate) fn send_with_fd(&mut self, line: &str, fd: &OwnedFd) {
        let text = format!("{line}\n");
        if fd_passing::send(&self.socket, text.as_bytes(), Some(fd.as_fd())) != Ok(text.len()) {
            self.should_close = true;
        }
    }
}

/// The listening socket in the current directory.
#[derive(Debug)]
pub(crate) struct Listener(OwnedFd);

impl Listener {
    /// Creates the socket, replacing one left by an earlier supervisor.
    pub(crate) fn bind() -> io::Result<Self> {
        let _ = nix::unistd::unlink(SOCKET);
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let listener = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
        // Mode 0600 is defence in depth: the socket's directory is already 0700.
        let old_umask = nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o177));
        let bound = bind(listener.as_raw_fd(), &UnixAddr::new(SOCKET)?);
        nix::sys::stat::umask(old_umask);
        bound?;
        // Use the largest backlog, since the daemon connects here once for every client of a published port. With a
        // full backlog, the machine would appear to have exited.
        listen(&listener, Backlog::MAXCONN)?;
        Ok(Listener(listener))
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Accepts one connection, and closes it immediately if the limit is reached.
    pub(crate) fn accept(&self, connections: &mut Vec<Connection>) {
        let Ok(socket) = accept4(&self.0, SockFlag::SOCK_CLOEXEC) else { return };
        if connections.len() < CONTROL_CONNECTIONS_MAX {
            connections.push(Connection::new(socket));
        }
    }
}

/// Creates an unconnected TCP socket in another network namespace. A socket stays in the namespace where it was
/// created.
///
/// # Panics
/// Panics if switching back fails: a supervisor must not keep running in a machine's network.
pub(crate) fn socket_in(namespace: BorrowedFd<'_>, host_namespace: BorrowedFd<'_>, v6: bool) -> io::Result<OwnedFd> {
    let family = if v6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    let result = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None);
    setns(host_namespace, CloneFlags::CLONE_NEWNET).expect("the host network namespace is open");
    Ok(result?)
}
