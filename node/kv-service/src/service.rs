//! Routes store requests to the local replica or to a voter.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use fabric::model::{Name, Role};
use fabric::{Peer, Refusal, RpcKind, RpcRouter, StreamRouter, records, wire};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_agent::Agent;
use smartnode_api_types::backend::KvBackend;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::freshness::note_partial;
use smartnode_cluster::{Cluster, Starting, decode_message, require_started, staleness_ms};
use smartnode_kv::namespace::is_namespace_of;
use smartnode_kv::request::{KvRequestV1, KvResponseV1};
use smartnode_kv::{NOT_READY, Replica};
use smartnode_runtime::traits::MachineConnections;

use crate::replica::{new_replica, store_id, sum_by_tenant};

/// Reads or writes a store on a voter.
const STORE_REQUEST: RpcKind = 341;

/// Body of `STORE_REQUEST`. The store's response is returned unchanged.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StoreRequestV1 {
    /// The tenant that owns the store.
    pub tenant: Name,
    pub name: Name,
    pub request: KvRequestV1,
}

records!(StoreRequestV1 = (508, 1));

/// Like `STORE_REQUEST`, but for reads that report their age. Nodes before 0.6 reject it.
const STORE_READ: RpcKind = 1410;

/// Response to `STORE_READ`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReadResponseV1 {
    pub response: KvResponseV1,
    pub age_ms: u64,
    /// The replica's last sync missed a voter.
    pub is_partial: bool,
}

records!(ReadResponseV1 = (1410, 1));

/// Serves the key-value stores to machines, API clients and other nodes.
pub struct KvService {
    pub(crate) cluster: Cluster,
    pub(crate) runtime: Arc<dyn MachineConnections>,
    pub(crate) replica: Replica,
}

impl KvService {
    pub fn new(cluster: Cluster, agent: &Agent, runtime: Arc<dyn MachineConnections>) -> Arc<Self> {
        let replica = new_replica(&cluster, agent.watch_disk_space());
        Arc::new(KvService { cluster, runtime, replica })
    }

    /// The id of a store in this node's replica. Only on a voter.
    pub fn store_of(&self, tenant: &Name, name: &Name) -> Result<String, Refusal> {
        if !has_replica(&self.cluster) {
            return Err(Refusal::new(NOT_READY, "this node is not a voter and holds no key-value stores"));
        }
        let store = self.cluster.ledger().read(|state| store_id(state, tenant, name.as_str()));
        store.ok_or_else(|| Refusal::new("not-found", format!("tenant {tenant} not found")))
    }

    /// Merges a store with the one of the same name at another site. Only on a voter.
    pub async fn merge_with_site(
        &self,
        tenant: &Name,
        name: &Name,
        site: smartnode_kv::SiteCall<'_>,
    ) -> Result<(), Refusal> {
        self.replica.merge_with_site(&self.store_of(tenant, name)?, site).await
    }

    /// Serves one message of another site's [`KvService::merge_with_site`].
    pub async fn serve_site(&self, tenant: &Name, name: &Name, kind: RpcKind, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        self.replica.serve_site(&self.store_of(tenant, name)?, kind, body).await
    }

    /// The size of each tenant's stores in this node's replica.
    pub fn bytes_by_tenant(&self) -> Result<BTreeMap<Name, u64>, Refusal> {
        let stores = self.replica.store_sizes()?;
        Ok(self.cluster.ledger().read(|state| sum_by_tenant(state, &stores)))
    }

    pub fn replica(&self) -> &Replica {
        &self.replica
    }
}

#[async_trait]
impl KvBackend for KvService {
    async fn kv_request(&self, tenant: &Name, name: &Name, request: KvRequestV1) -> Result<KvResponseV1, Failure> {
        Ok(execute(self, tenant, name, request).await?)
    }

    async fn kv_read(&self, tenant: &Name, name: &Name, request: KvRequestV1) -> Result<(KvResponseV1, u64), Failure> {
        let result = read(self, StoreRequestV1 { tenant: tenant.clone(), name: name.clone(), request }).await?;
        if result.is_partial {
            note_partial();
        }
        Ok((result.response, result.age_ms))
    }

    fn unreachable_replicas(&self) -> Vec<String> {
        let status = self.cluster.ledger().status();
        let replicas = status.unreachable.iter().filter(|node| status.voters.contains(node));
        replicas.map(|node| self.cluster.node_name(*node)).collect()
    }
}

/// Registers the replication and store RPCs.
pub fn register(router: &mut RpcRouter, _streams: &mut StreamRouter, starting: &Starting<KvService>) {
    let service = starting.clone();
    smartnode_kv::register(router, move || Ok(require_started(&service)?.replica.clone()));
    router.on_with(STORE_REQUEST, starting, serve);
    router.on_with(STORE_READ, starting, serve_read);
}

fn has_replica(cluster: &Cluster) -> bool {
    cluster.ledger().status().voters.contains(&cluster.me())
}

async fn serve(starting: Starting<KvService>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let service = require_started(&starting)?;
    let StoreRequestV1 { tenant, name, request } = decode_message(&body)?;
    check_request(&service, peer, &tenant, &name)?;
    Ok(wire::encode(&execute_local(&service, &tenant, &name, request).await?))
}

async fn serve_read(starting: Starting<KvService>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let service = require_started(&starting)?;
    let message: StoreRequestV1 = decode_message(&body)?;
    check_request(&service, peer, &message.tenant, &message.name)?;
    Ok(wire::encode(&read_local(&service, message).await?))
}

/// Fails unless the peer may use the store and this node has a replica.
fn check_request(service: &KvService, peer: Peer, tenant: &Name, name: &Name) -> Result<(), Refusal> {
    let uses_store = |state: &State| {
        let mut machines = state.machines_on(peer.id);
        let owns = |app: &str| app == name.as_str() || (!app.is_empty() && is_namespace_of(name.as_str(), app));
        machines.any(|machine| machine.tenant == *tenant && owns(&machine.spec.options.kv))
    };
    if peer.role == Role::Worker && !service.cluster.ledger().read(uses_store) {
        let message = format!("no machine on this worker uses key-value store {name} of tenant {tenant}");
        return Err(Refusal::new("denied", message).hint("send the request from a node that joined as a voter"));
    }
    if !has_replica(&service.cluster) {
        return Err(Refusal::new(NOT_READY, "this node is not a voter and holds no key-value stores"));
    }
    Ok(())
}

async fn read_local(service: &KvService, message: StoreRequestV1) -> Result<ReadResponseV1, Refusal> {
    let replica = service.replica.refresh().await?;
    // A node that is cut off finishes its syncs without peers, and has an outdated list of voters.
    let age_ms = staleness_ms(&service.cluster).max(replica.age.as_millis() as u64);
    let response = execute_local(service, &message.tenant, &message.name, message.request).await?;
    Ok(ReadResponseV1 { response, age_ms, is_partial: replica.is_partial })
}

/// Like [`execute`], and adds the age of the replica that responded.
async fn read(service: &KvService, message: StoreRequestV1) -> Result<ReadResponseV1, Refusal> {
    let (cluster, body, mut local_error) = (&service.cluster, wire::encode(&message), None);
    if has_replica(cluster) {
        match read_local(service, message).await {
            Err(refusal) if refusal.code == NOT_READY => local_error = Some(refusal),
            result => return result,
        }
    }
    let result: Result<ReadResponseV1, Refusal> = cluster.call_voters(STORE_READ, body.clone()).await;
    match result {
        Err(refusal) if refusal.code == "unreachable" => Err(local_error.unwrap_or(refusal)),
        // An older voter cannot state an age.
        Err(refusal) if refusal.code == "unknown-request" => {
            let response: KvResponseV1 = cluster.call_voters(STORE_REQUEST, body).await?;
            Ok(ReadResponseV1 { response, age_ms: staleness_ms(cluster), is_partial: true })
        }
        result => result,
    }
}

/// Executes a request on the local replica.
async fn execute_local(
    service: &KvService,
    tenant: &Name,
    name: &Name,
    request: KvRequestV1,
) -> Result<KvResponseV1, Refusal> {
    let store = service.cluster.ledger().read(|state| store_id(state, tenant, name.as_str()));
    let store = store.ok_or_else(|| Refusal::new("not-found", format!("tenant {tenant} not found")))?;
    service.replica.handle(&store, request).await
}

/// Executes a request on a tenant's store, using the local replica or a voter.
///
/// # Errors
/// Fails if the request is invalid or no replica is available.
pub(crate) async fn execute(
    service: &KvService,
    tenant: &Name,
    name: &Name,
    request: KvRequestV1,
) -> Result<KvResponseV1, Refusal> {
    let mut local_error = None;
    if has_replica(&service.cluster) {
        match execute_local(service, tenant, name, request.clone()).await {
            Err(refusal) if refusal.code == NOT_READY => local_error = Some(refusal),
            result => return result,
        }
    }
    let body = wire::encode(&StoreRequestV1 { tenant: tenant.clone(), name: name.clone(), request });
    let result = service.cluster.call_voters(STORE_REQUEST, body).await;
    // If no other node responds either, the local replica's error is more informative.
    result.map_err(|refusal| local_error.filter(|_| refusal.code == "unreachable").unwrap_or(refusal))
}
