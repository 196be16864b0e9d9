//! Lets workerd accept on the app's port itself, but only after it has loaded the app.
//!
//! workerd listens before it loads the app, and accepts an inherited socket only if that already listens. An open port
//! tells health checks and the ingress that the app works. So workerd inherits a socket that listens on a temporary
//! port, and the supervisor moves that socket to the real port later.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{Backlog, Shutdown, SockaddrStorage, bind, listen, setsockopt, shutdown, sockopt};
use nix::unistd::Pid;

pub(crate) struct PendingPort {
    socket: TcpListener,
    address: SocketAddr,
}

impl PendingPort {
    pub(crate) fn new(address: SocketAddr) -> io::Result<Self> {
        let socket = TcpListener::bind((address.ip(), 0))?;
        setsockopt(&socket, sockopt::TcpNoDelay, &true)?;
        Ok(PendingPort { socket, address })
    }

    pub(crate) fn share(&self) -> io::Result<OwnedFd> {
        self.socket.try_clone().map(OwnedFd::from)
    }

    /// Opens the real port. The child is paused meanwhile, since `accept` fails on a socket that does not listen.
    pub(crate) fn open(&self, child: Pid) -> io::Result<SocketAddr> {
        kill(child, Signal::SIGSTOP)?;
        crate::os::wait_until_stopped(child)?;
        self.rebind()?;
        kill(child, Signal::SIGCONT)?;
        self.socket.local_addr()
    }

    /// Refuses new clients. A stopping workerd keeps listening without accepting them, so they would be reset at its
    /// exit, when the ingress can no longer retry their requests.
    pub(crate) fn close(&self) -> nix::Result<()> {
        crate::os::refuse_connections(self.socket.as_fd())
    }

    /// Linux releases a port that it chose itself when the socket stops listening, and then allows another `bind`.
    fn rebind(&self) -> nix::Result<()> {
        shutdown(self.socket.as_raw_fd(), Shutdown::Read)?;
        bind(self.socket.as_raw_fd(), &SockaddrStorage::from(self.address))?;
        listen(&self.socket, Backlog::MAXCONN)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn shared_socket_accepts_on_the_real_port_only_after_the_move() {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let port = PendingPort::new(address).unwrap();
        let inherited = TcpListener::from(port.share().unwrap());
        assert!(TcpStream::connect(address).is_err());
        port.rebind().unwrap();
        let client = TcpStream::connect(address).unwrap();
        assert_eq!(inherited.accept().unwrap().1, client.local_addr().unwrap());
        port.close().unwrap();
        assert_eq!(TcpStream::connect(address).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
