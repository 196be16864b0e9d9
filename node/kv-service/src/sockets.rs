//! The sockets through which processes in machines reach their key-value stores.
//!
//! Each machine that uses a store has its own socket, in a directory that no other machine sees. The socket therefore
//! identifies the app: a process needs no secret for its own and its linked stores, and cannot reach any other.
#![expect(clippy::disallowed_methods, reason = "machine sockets are not simulated")]

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fabric::model::{KV_SOCKET, KvLink, Name};
use fabric::{MachineId, Refusal, codes};
use raft_store::state::Topic;
use smartnode_api_types::backend::KvBackend;
use smartnode_kv::http::{KvHandler, serve};
use smartnode_kv::namespace::store_name;
use tokio::net::UnixListener;
use tokio_util::task::AbortOnDropHandle;

use crate::service::{KvService, execute};

/// The stores that a machine can reach: its tenant, and the `kv` and `kv_links` fields of its spec.
#[derive(Clone, PartialEq, Eq)]
struct Store {
    tenant: Name,
    app: String,
    links: BTreeMap<String, String>,
}

impl Store {
    fn name_of(&self, binding: &str) -> Result<Name, Refusal> {
        let invalid = || Refusal::new(codes::INVALID, "the machine has an invalid key-value store");
        let link = KvLink::resolve(&self.app, &self.links, binding).ok_or_else(invalid)?;
        store_name(&link.home, &link.binding)
    }
}

/// A socket in a machine, served until this is dropped.
struct Socket {
    store: Store,
    path: PathBuf,
    inode: u64,
    _serving: AbortOnDropHandle<()>,
}

/// The store of each local machine that uses one.
fn stores_by_machine(service: &KvService) -> BTreeMap<MachineId, Store> {
    let me = service.cluster.me();
    service.cluster.ledger().read(|state| {
        let users = state.machines_on(me).filter(|machine| !machine.spec.options.kv.is_empty());
        let stores = users.map(|machine| {
            let (app, links) = (machine.spec.options.kv.clone(), machine.spec.options.kv_links.clone());
            (machine.id, Store { tenant: machine.tenant.clone(), app, links })
        });
        stores.collect()
    })
}

fn handler(service: Arc<KvService>, store: Store) -> KvHandler {
    Arc::new(move |binding, request, reservation| {
        let (service, tenant, name) = (service.clone(), store.tenant.clone(), store.name_of(&binding));
        Box::pin(async move { execute(&service, (&tenant, &name?), request, &reservation).await })
    })
}

fn bind_socket(service: &Arc<KvService>, dir: &Path, store: Store) -> io::Result<Socket> {
    let path = dir.join(KV_SOCKET);
    // Remove any stale socket left by an earlier daemon.
    let _ = fs::remove_file(&path);
    // Socket paths are limited to 107 bytes, so bind through the directory's file descriptor.
    let dir_file = fs::File::open(dir)?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/{KV_SOCKET}", dir_file.as_raw_fd()))?;
    // The machine's processes are unprivileged on the host, so the directory and socket must be world-accessible. This
    // is safe because only this machine sees them.
    fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    fs::set_permissions(&path, Permissions::from_mode(0o666))?;
    let inode = fs::metadata(&path)?.ino();
    let serving =
        tokio::spawn(serve(listener, handler(service.clone(), store.clone()), service.kv_account(&store.tenant)));
    Ok(Socket { store, path, inode, _serving: AbortOnDropHandle::new(serving) })
}

impl Socket {
    /// Whether the machine still sees this socket. The directory may have been replaced.
    fn is_current(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|meta| meta.ino() == self.inode)
    }
}

/// Serves a socket in each local machine that is configured with a store, until the node stops.
pub(crate) async fn run(service: Arc<KvService>) {
    let (mut ledger, mut machines) =
        (service.cluster.ledger().watch(&[Topic::Node(service.cluster.me())]), service.runtime.watch());
    let mut sockets: BTreeMap<MachineId, Socket> = BTreeMap::new();
    loop {
        let wanted = stores_by_machine(&service);
        sockets.retain(|id, socket| wanted.get(id) == Some(&socket.store) && socket.is_current());
        for (id, store) in wanted {
            if sockets.contains_key(&id) {
                continue;
            }
            let Some(dir) = service.runtime.socket_dir(id) else { continue };
            match bind_socket(&service, &dir, store) {
                Ok(socket) => drop(sockets.insert(id, socket)),
                Err(error) => {
                    tracing::warn!(machine = %id.short(), %error, "failed to create the key-value store socket")
                }
            }
        }
        let changed = tokio::select! { biased;
            changed = ledger.changed() => changed,
            changed = machines.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}
