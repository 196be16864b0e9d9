//! The two Unix sockets in the data directory.
#![expect(clippy::disallowed_methods, reason = "Unix sockets are not simulated")]

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use netvirt::limits::ACCEPT_RETRY_DELAY;
use tokio::net::{UnixListener, UnixStream};

/// The current proxy listens here. While no daemon runs, deleting the file ends all proxies of the node.
pub const PROXY_SOCKET: &str = "proxy.sock";
/// The daemon listens here, for the current proxy and for those that are draining.
pub const RELAY_SOCKET: &str = "relay.sock";

/// The size of `sun_path`, without its terminator.
const PATH_BYTES_MAX: usize = 107;

/// Returns a path that fits into a socket address. It is valid while the returned directory is open.
fn short_path(dir: &Path, name: &str) -> io::Result<(PathBuf, Option<File>)> {
    let path = dir.join(name);
    if path.as_os_str().len() <= PATH_BYTES_MAX {
        return Ok((path, None));
    }
    let dir = File::open(dir)?;
    Ok((format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()).into(), Some(dir)))
}

/// Creates a socket, and atomically replaces any earlier one.
pub(crate) fn bind(dir: &Path, name: &str) -> io::Result<std::os::unix::net::UnixListener> {
    let (temporary, _dir) = short_path(dir, &format!("{name}.new"))?;
    let _ = fs::remove_file(&temporary);
    let listener = std::os::unix::net::UnixListener::bind(&temporary)?;
    listener.set_nonblocking(true)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o600))?;
    fs::rename(&temporary, dir.join(name))?;
    Ok(listener)
}

pub(crate) async fn connect(dir: &Path, name: &str) -> io::Result<UnixStream> {
    let (path, _dir) = short_path(dir, name)?;
    UnixStream::connect(path).await
}

/// Accepts the next connection from a process of this user.
pub(crate) async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) if stream.peer_cred().is_ok_and(|peer| peer.uid() == nix::unistd::geteuid().as_raw()) => {
                return stream;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection between the daemon and the proxy");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Distinguishes the sockets of successive proxies.
pub(crate) fn proxy_inode(dir: &Path) -> io::Result<u64> {
    Ok(fs::metadata(dir.join(PROXY_SOCKET))?.ino())
}

/// Ends the proxies of a node whose daemon has stopped, within a second.
pub fn stop_all(data_dir: &Path) {
    for name in [PROXY_SOCKET, RELAY_SOCKET] {
        // The files exist only if a proxy was ever needed.
        let _ = fs::remove_file(data_dir.join(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_with_a_long_path_is_private_and_replaceable() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("d".repeat(200));
        fs::create_dir(&dir).unwrap();
        let (_old, old_inode) = (bind(&dir, PROXY_SOCKET).unwrap(), proxy_inode(&dir).unwrap());
        let new = bind(&dir, PROXY_SOCKET).unwrap();
        assert_ne!(proxy_inode(&dir).unwrap(), old_inode);
        assert_eq!(fs::metadata(dir.join(PROXY_SOCKET)).unwrap().mode() & 0o777, 0o600);
        let _client = connect(&dir, PROXY_SOCKET).await.unwrap();
        new.accept().unwrap();
    }
}
