//! The sockets through which processes in machines reach their key-value stores.
//!
//! Each machine that uses a store has its own socket, in a directory that no other machine sees. The socket therefore
//! identifies the app: a process needs no secret for its own and its linked stores, and cannot reach any other.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::model::{KV_SOCKET, KvLink, Name};
use fabric::{Code, MachineId, Refusal};
use raft_store::state::Topic;
use smartnode_agent::MachineSocket;
use smartnode_kv::http::{KvHandler, serve};
use smartnode_kv::namespace::store_name;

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
        let invalid = || Refusal::new(Code::Invalid, "the machine has an invalid key-value store");
        let link = KvLink::resolve(&self.app, &self.links, binding).ok_or_else(invalid)?;
        store_name(&link.home, &link.binding)
    }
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

/// Serves a socket in each local machine that is configured with a store, until the node stops.
pub(crate) async fn run(service: Arc<KvService>) {
    let (mut ledger, mut machines) =
        (service.cluster.ledger().watch(&[Topic::Node(service.cluster.me())]), service.runtime.watch());
    let mut sockets: BTreeMap<MachineId, (Store, MachineSocket)> = BTreeMap::new();
    loop {
        let wanted = stores_by_machine(&service);
        sockets.retain(|id, (store, socket)| wanted.get(id) == Some(&*store) && socket.is_current());
        for (id, store) in wanted {
            if sockets.contains_key(&id) {
                continue;
            }
            let Some(dir) = service.runtime.socket_dir(id) else { continue };
            let (handler, account) = (handler(service.clone(), store.clone()), service.kv_account(&store.tenant));
            match MachineSocket::bind(&dir, KV_SOCKET, |listener| serve(listener, handler, account)) {
                Ok(socket) => drop(sockets.insert(id, (store, socket))),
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
