//! Sockets of the node in a directory that only one machine sees. Such a socket identifies its machine.
#![expect(clippy::disallowed_methods, reason = "machine sockets are not simulated")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use fabric::MachineId;
use fabric::model::MachineRecord;
use raft_store::state::{State, Topic};
use tokio::net::UnixListener;
use tokio_util::task::AbortOnDropHandle;

use crate::agent::Agent;

/// A socket in a machine, served until this is dropped.
pub struct MachineSocket {
    path: PathBuf,
    inode: u64,
    _serving: AbortOnDropHandle<()>,
}

impl MachineSocket {
    /// Creates the socket `name` in a machine's socket directory, and spawns its server.
    pub fn bind<F>(dir: &Path, name: &str, serve: impl FnOnce(UnixListener) -> F) -> io::Result<Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let path = dir.join(name);
        // Remove any stale socket left by an earlier daemon.
        let _ = fs::remove_file(&path);
        // Socket paths are limited to 107 bytes, so bind through the directory's file descriptor.
        let dir_file = fs::File::open(dir)?;
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/{name}", dir_file.as_raw_fd()))?;
        // The machine's processes are unprivileged on the host, so the directory and socket must be world-accessible.
        // This is safe because only this machine sees them.
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        let inode = fs::metadata(&path)?.ino();
        Ok(MachineSocket { path, inode, _serving: AbortOnDropHandle::new(tokio::spawn(serve(listener))) })
    }

    /// Whether the machine still sees this socket. The directory may have been replaced.
    pub fn is_current(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|meta| meta.ino() == self.inode)
    }
}

impl Agent {
    /// Serves the socket `name` in each local machine that `needs_socket`, until the node stops.
    pub async fn serve_machine_sockets<F>(
        &self,
        name: &'static str,
        needs_socket: fn(&State, &MachineRecord) -> bool,
        serve: impl Fn(MachineId, UnixListener) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let cluster = &self.cluster;
        let mut ledger = cluster.ledger().watch(&[Topic::Node(cluster.me())]);
        let mut machines = self.runtime.watch();
        let mut sockets: BTreeMap<MachineId, MachineSocket> = BTreeMap::new();
        loop {
            let wanted: BTreeSet<MachineId> = cluster.ledger().read(|state| {
                state.machines_on(cluster.me()).filter(|it| needs_socket(state, it)).map(|it| it.id).collect()
            });
            sockets.retain(|id, socket| wanted.contains(id) && socket.is_current());
            for id in wanted {
                if sockets.contains_key(&id) {
                    continue;
                }
                let Some(dir) = self.runtime.socket_dir(id) else { continue };
                match MachineSocket::bind(&dir, name, |listener| serve(id, listener)) {
                    Ok(socket) => drop(sockets.insert(id, socket)),
                    Err(error) => {
                        tracing::warn!(machine = %id.short(), socket = name, %error, "failed to create a machine's socket");
                    }
                }
            }
            let changed = tokio::select! {
                biased;
                () = cluster.shutdown().cancelled() => return,
                changed = ledger.changed() => changed,
                changed = machines.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }
}
