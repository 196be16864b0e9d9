//! Key-value stores for apps. Every voter has a replica of all stores (`smartnode_kv`).
//!
//! Processes in machines use a socket that their node binds to one store ([`sockets`]). Users use the admin port. Nodes
//! without a replica send an RPC to a voter; a worker may only access the stores of its own machines.
//!
//! A replica creates its file only when an app first uses a store.

pub mod sockets;

use std::sync::Arc;
use std::time::Duration;

use fabric::ids::NodeId;
use fabric::model::{Name, Role};
use fabric::rpc::{Kind, Peer, Refusal, Router};
use fabric::seams::Disk;
use fabric::{records, wire};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_kv::request::{KvRequestV1, KvResponseV1};
use smartnode_kv::{NOT_READY, Replica, ReplicaEnv, parse_store_id};
use smartnode_machines::hosting::Hosting;
use smartnode_member::cluster::Cluster;
use smartnode_member::disk_space::DiskSpaceState;
use smartnode_member::rpc;
use tokio::sync::watch;

use crate::context::{Context, Starting, started};

/// Reads or writes a store on a voter.
pub const STORE_REQUEST: Kind = 341;
/// Stores of deleted tenants are removed this often.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);

/// Body of [`STORE_REQUEST`]. The store's response is returned unchanged.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StoreRequestV1 {
    /// The tenant that owns the store.
    pub tenant: Name,
    pub name: Name,
    pub request: KvRequestV1,
}

records!(StoreRequestV1 = (508, 1));

/// The cluster as replicas see it.
struct NodeEnvironment {
    cluster: Cluster,
    disk_space: watch::Sender<DiskSpaceState>,
}

impl ReplicaEnv for NodeEnvironment {
    fn node(&self) -> NodeId {
        self.cluster.me
    }
    fn now_ms(&self) -> u64 {
        self.cluster.ledger.now_ms()
    }

    fn confirmed_ms(&self) -> u64 {
        self.cluster.ledger.time().as_millis() as u64
    }
    fn replica_nodes(&self) -> Vec<NodeId> {
        self.cluster.ledger.status().voters
    }
    fn is_alive(&self, node: NodeId) -> bool {
        // A daemon that has just started also tries nodes that it has not contacted yet.
        !self.cluster.has_settled() || self.cluster.membership.active().contains_key(&node)
    }
    fn has_disk_space(&self) -> bool {
        !self.disk_space.borrow().full
    }
    fn store_exists(&self, store: &str) -> bool {
        self.cluster.ledger.read(|state| tenant_exists(state, store))
    }
}

/// This node's replica. Its file is created at the first request.
pub fn replica(cluster: &Cluster, hosting: &Hosting, disk: &Arc<dyn Disk>) -> Replica {
    let env = NodeEnvironment { cluster: cluster.clone(), disk_space: hosting.disk_space.clone() };
    Replica::new(Arc::new(env), Arc::new(cluster.transport.clone()), disk.clone())
}

/// The name of a store among replicas. The tenant's creation time is part of it, so that a later tenant of the same
/// name does not find the stores of an earlier one.
fn full_name(state: &State, tenant: &Name, name: &str) -> Option<String> {
    state.tenants.get(tenant).map(|tenant| format!("{}.{}/{name}", tenant.name, tenant.created_ms))
}

/// Whether the store's tenant still exists.
fn tenant_exists(state: &State, store: &str) -> bool {
    let name = parse_store_id(store);
    name.is_some_and(|(tenant, name)| full_name(state, &tenant, name.as_str()).as_deref() == Some(store))
}

/// Serves other nodes.
pub fn register(router: &mut Router, starting: &Starting) {
    let here = starting.clone();
    smartnode_kv::register(router, move || Ok(started(&here)?.kv.clone()));
    let here = starting.clone();
    router.on(STORE_REQUEST, move |peer, body| serve(here.clone(), peer, body));
}

fn has_replica(cluster: &Cluster) -> bool {
    cluster.ledger.status().voters.contains(&cluster.me)
}

async fn serve(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let context = started(&starting)?;
    let StoreRequestV1 { tenant, name, request } = rpc::read(&body)?;
    let uses_store = |state: &State| {
        let mut machines = state.machines_on(peer.id);
        machines.any(|machine| machine.tenant == tenant && machine.spec.options.kv == name.as_str())
    };
    if peer.role == Role::Worker && !context.cluster.ledger.read(uses_store) {
        let message = format!("no machine of this worker uses the key-value store {name} of tenant {tenant}");
        return Err(Refusal::new("denied", message).hint("ask a node that was admitted as voter"));
    }
    if !has_replica(&context.cluster) {
        return Err(Refusal::new(NOT_READY, "this node does not vote, and has no key-value stores"));
    }
    Ok(wire::encode(&execute_local(&context, &tenant, &name, request).await?))
}

/// Executes a request on the local replica.
async fn execute_local(
    context: &Context,
    tenant: &Name,
    name: &Name,
    request: KvRequestV1,
) -> Result<KvResponseV1, Refusal> {
    let store = context.cluster.ledger.read(|state| full_name(state, tenant, name.as_str()));
    let store = store.ok_or_else(|| Refusal::new("not-found", format!("there is no tenant {tenant}")))?;
    context.kv.handle(&store, request).await
}

/// Executes a request on a tenant's store, using the local replica or a voter.
///
/// # Errors
/// Fails if the request is invalid or no replica is available.
pub async fn request(
    context: &Context,
    tenant: &Name,
    name: &Name,
    request: KvRequestV1,
) -> Result<KvResponseV1, Refusal> {
    let mut reason = None;
    if has_replica(&context.cluster) {
        match execute_local(context, tenant, name, request.clone()).await {
            Err(refusal) if refusal.code == NOT_READY => reason = Some(refusal),
            result => return result,
        }
    }
    let body = wire::encode(&StoreRequestV1 { tenant: tenant.clone(), name: name.clone(), request });
    let result = context.cluster.call_voters(STORE_REQUEST, body).await;
    // If no other node responds either, the local replica's error is more informative.
    result.map_err(|refusal| reason.filter(|_| refusal.code == "unreachable").unwrap_or(refusal))
}

/// Runs the tasks of the stores until the node stops.
pub async fn run(context: Arc<Context>) {
    let work = async { tokio::join!(context.kv.run(), sockets::run(context.clone()), remove_orphans(&context)) };
    tokio::select! {
        biased;
        () = context.cluster.shutdown.cancelled() => {}
        _ = work => {}
    }
}

/// Removes the stores of deleted tenants, after a linearizable read of the ledger.
async fn remove_orphans(context: &Context) {
    loop {
        tokio::time::sleep(CLEANUP_INTERVAL).await;
        if context.kv.has_orphans() && context.cluster.ledger.linearizable().await.is_ok() {
            context.kv.remove_orphans();
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{Quota, TenantRecord};

    use super::*;

    #[test]
    fn recreated_tenant_gets_new_stores() {
        let tenant = |created_ms| TenantRecord {
            name: "acme".parse().unwrap(),
            parent: None,
            quota: Quota::default(),
            created_ms,
            revision: 1,
        };
        let mut state = State::default();
        state.tenants.insert("acme".parse().unwrap(), tenant(5));
        let store = full_name(&state, &"acme".parse().unwrap(), "shop").unwrap();
        assert!(store == "acme.5/shop" && tenant_exists(&state, &store));
        state.tenants.insert("acme".parse().unwrap(), tenant(6));
        assert!(!tenant_exists(&state, &store));
        assert!(["", "acme", "acme/shop", "other.6/shop"].iter().all(|wrong| !tenant_exists(&state, wrong)));
    }
}
