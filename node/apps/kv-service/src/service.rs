//! Routes store requests to the local replica or to a voter.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::model::{Name, Role};
use fabric::{Code, Peer, Refusal, RpcKind, RpcRouter, StreamRequest, StreamRouter, records, wire};
use raft_store::policies::kv_durability;
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_agent::Agent;
use smartnode_api_types::backend::{Archive as Upload, Read, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::freshness::note_partial;
use smartnode_api_types::types::{KvDurability, KvSettings};
use smartnode_cluster::{Cluster, Requests, Starting, decode_message, require_started, staleness_ms};
use smartnode_kv::limits::{SMALL_VALUE_BYTES_MAX, VALUE_BYTES_MAX};
use smartnode_kv::request::{KvRequestV1, KvResponseV1, bytes_to_reserve};
use smartnode_kv::{Account, Purpose, Replica, Reservation, attach_value, detach_value, require_voter};
use smartnode_runtime::traits::MachineConnections;

use crate::replica::{REPLICA_STREAM, ReplicaCallV1, new_replica, store_id, sum_by_tenant, uses_store};
use crate::streams;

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

/// Like `STORE_REQUEST`, but for reads that report their age.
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

impl ReadResponseV1 {
    fn value_mut(&mut self) -> Option<&mut Vec<u8>> {
        if let KvResponseV1::Value(Some(value)) = &mut self.response { Some(&mut value.bytes) } else { None }
    }
}

/// Reads or writes a large value on a voter. The message is the value to write, and the response is a
/// [`ReadResponseV1`] with its value attached.
const STORE_STREAM: RpcKind = 1416;

/// Header of `STORE_STREAM`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LargeRequestV1 {
    /// Without its value.
    pub message: StoreRequestV1,
    pub wants_age: bool,
    /// The sender's reservation.
    pub value_bytes_max: u32,
}

records!(LargeRequestV1 = (1415, 1));

/// The responses that the caller of a request can receive.
#[derive(Clone, Copy)]
struct Scope {
    wants_age: bool,
    /// The size of the largest value.
    bytes_max: usize,
}

impl Scope {
    const SMALL: Scope = Scope { wants_age: false, bytes_max: SMALL_VALUE_BYTES_MAX };
}

/// Serves the key-value stores to machines, API clients and other nodes.
pub struct KvService {
    pub(crate) cluster: Cluster,
    requests: Requests,
    pub(crate) runtime: Arc<dyn MachineConnections>,
    pub(crate) replica: Replica,
}

impl KvService {
    pub fn new(requests: Requests, agent: &Agent, runtime: Arc<dyn MachineConnections>) -> Arc<Self> {
        let cluster = requests.cluster().clone();
        let replica = new_replica(&cluster, agent.watch_disk_space());
        Arc::new(KvService { cluster, requests, runtime, replica })
    }

    /// The id of a store in this node's replica. Only on a voter.
    pub fn store_of(&self, tenant: &Name, name: &Name) -> Result<String, Refusal> {
        if !has_replica(&self.cluster) {
            return Err(Refusal::new(Code::NotReady, "this node is not a voter and holds no key-value stores"));
        }
        local_id(self, tenant, name)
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
    pub async fn serve_site(
        &self,
        tenant: &Name,
        name: &Name,
        kind: RpcKind,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, Refusal> {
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

impl KvService {
    /// The tenant's share of this node's memory for large values.
    pub fn kv_account(&self, tenant: &Name) -> Account {
        self.replica.account(Purpose::Request, tenant.as_str())
    }

    /// Reads or writes a key-value store of a tenant.
    pub async fn kv_request(&self, tenant: &Name, name: &Name, request: KvRequestV1) -> Result<KvResponseV1, Failure> {
        self.kv_request_within((tenant, name), request, &self.kv_account(tenant).reservation()).await
    }

    /// Like [`Self::kv_request`], and extends the caller's reservation to the value.
    pub async fn kv_request_within(
        &self,
        (tenant, name): (&Name, &Name),
        request: KvRequestV1,
        reservation: &Reservation,
    ) -> Result<KvResponseV1, Failure> {
        Ok(execute(self, (tenant, name), request, reservation).await?)
    }

    /// Reads a store. Also returns the age of the data in milliseconds, and notes if it may be partial.
    pub async fn kv_read(
        &self,
        (tenant, name): (&Name, &Name),
        request: KvRequestV1,
        reservation: &Reservation,
    ) -> Result<(KvResponseV1, u64), Failure> {
        let message = StoreRequestV1 { tenant: tenant.clone(), name: name.clone(), request };
        let result = read(self, message, true, reservation).await?;
        if result.is_partial {
            note_partial();
        }
        Ok((result.response, result.age_ms))
    }

    /// Sets all keys of an import or none, and returns their number.
    pub async fn kv_import(
        &self,
        (tenant, name): (&Name, &Name),
        input: Upload,
        is_dry_run: bool,
    ) -> Result<u64, Failure> {
        if !self.cluster.ledger().is_in_raft_group() {
            return Err(Failure::denied("this node holds no key-value stores, so it cannot import keys")
                .hint("run the command on a voter (see `smartnode status`)"));
        }
        Ok(self.replica.import(&local_id(self, tenant, name)?, input, is_dry_run).await?)
    }

    pub async fn kv_settings(&self, read: &Read, tenant: &Name, name: &Name) -> Result<KvSettings, Failure> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let is_local = self.cluster.ledger().read(|state| state.allows_local_kv_writes(tenant, name));
        Ok(KvSettings { durability: if is_local { KvDurability::Local } else { KvDurability::Replicated } })
    }

    pub async fn set_kv_settings(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        new: KvSettings,
    ) -> Result<(), Failure> {
        self.requests.check_tenant(tenant)?;
        let is_local = new.durability == KvDurability::Local;
        match self.requests.set_policy(write, kv_durability::allow_local_writes(tenant, name, is_local)).await {
            // The store already has the default.
            Err(failure) if !is_local && failure.refusal.code == Code::NotFound => Ok(()),
            result => result,
        }
    }

    /// The names of the nodes with a replica that this node cannot reach. They may have writes that a read lacks.
    pub fn unreachable_replicas(&self) -> Vec<String> {
        let status = self.cluster.ledger().status();
        let replicas = status.unreachable.iter().filter(|node| status.voters.contains(node));
        replicas.map(|node| self.cluster.node_name(*node)).collect()
    }
}

/// Registers the replication and store RPCs.
pub fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<KvService>) {
    let service = starting.clone();
    smartnode_kv::register(router, move || Ok(require_started(&service)?.replica.clone()));
    router.on_with(STORE_REQUEST, starting, serve);
    router.on_with(STORE_READ, starting, serve_read);
    streams.on_with(STORE_STREAM, starting, serve_large);
    streams.on_with(REPLICA_STREAM, starting, serve_replica);
}

fn has_replica(cluster: &Cluster) -> bool {
    cluster.ledger().status().voters.contains(&cluster.me())
}

async fn serve(starting: Starting<KvService>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let (service, message) = (require_started(&starting)?, decode_message(&body)?);
    check_request(&service, peer, &message)?;
    Ok(wire::encode(&execute_local(&service, message, Scope::SMALL).await?.response))
}

async fn serve_read(starting: Starting<KvService>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let (service, message) = (require_started(&starting)?, decode_message(&body)?);
    check_request(&service, peer, &message)?;
    Ok(wire::encode(&execute_local(&service, message, Scope { wants_age: true, ..Scope::SMALL }).await?))
}

async fn serve_large(starting: Starting<KvService>, request: StreamRequest) {
    let prepared = require_started(&starting).and_then(|service| {
        let header: LargeRequestV1 = decode_message(&request.header)?;
        check_request(&service, request.peer, &header.message).map(|()| (service, header))
    });
    let (service, LargeRequestV1 { mut message, wants_age, value_bytes_max }) = match prepared {
        Ok(prepared) => prepared,
        Err(refusal) => return request.refuse(refusal).await,
    };
    let reservation = service.kv_account(&message.tenant).reserve(value_bytes_max as usize).await;
    let scope = Scope { wants_age, bytes_max: reservation.bytes_max() };
    let handle = |received: Vec<u8>| async move {
        if let KvRequestV1::Put { value, .. } = &mut message.request {
            *value = received;
        }
        let mut result = execute_local(&service, message, scope).await?;
        let value = result.value_mut().map(std::mem::take).unwrap_or_default();
        Ok(attach_value(value, &result))
    };
    streams::serve(request, reservation, handle).await;
}

async fn serve_replica(starting: Starting<KvService>, request: StreamRequest) {
    let prepared = require_voter(request.peer)
        .and_then(|()| Ok((require_started(&starting)?, decode_message::<ReplicaCallV1>(&request.header)?)));
    let (service, ReplicaCallV1 { kind, bytes }) = match prepared {
        Ok(prepared) => prepared,
        Err(refusal) => return request.refuse(refusal).await,
    };
    // A small message requests a value. The sender has already charged the tenant.
    let bytes = if bytes as usize > SMALL_VALUE_BYTES_MAX { bytes as usize } else { VALUE_BYTES_MAX };
    let reservation = service.replica.account(Purpose::Replication, "").reserve(bytes).await;
    streams::serve(request, reservation, |message| service.replica.serve_large(kind, message)).await;
}

/// Fails unless the peer may use the store and this node has a replica.
fn check_request(service: &KvService, peer: Peer, message: &StoreRequestV1) -> Result<(), Refusal> {
    let StoreRequestV1 { tenant, name, .. } = message;
    let is_used = |state: &State| {
        state.machines_on(peer.id).any(|machine| machine.tenant == *tenant && uses_store(&machine.spec.options, name))
    };
    if peer.role == Role::Worker && !service.cluster.ledger().read(is_used) {
        let message = format!("no machine on this worker uses key-value store {name} of tenant {tenant}");
        return Err(Refusal::new(Code::Denied, message).hint("send the request from a node that joined as a voter"));
    }
    if !has_replica(&service.cluster) {
        return Err(Refusal::new(Code::NotReady, "this node is not a voter and holds no key-value stores"));
    }
    Ok(())
}

fn local_id(service: &KvService, tenant: &Name, name: &Name) -> Result<String, Refusal> {
    let store = service.cluster.ledger().read(|state| store_id(state, tenant, name.as_str()));
    store.ok_or_else(|| Refusal::new(Code::NotFound, format!("tenant {tenant} not found")))
}

/// Executes a request on the local replica.
async fn execute_local(service: &KvService, message: StoreRequestV1, scope: Scope) -> Result<ReadResponseV1, Refusal> {
    let (mut age_ms, mut is_partial) = (0, false);
    if scope.wants_age {
        let replica = service.replica.refresh().await?;
        // A node that is cut off finishes its syncs without peers, and has an outdated list of voters.
        (age_ms, is_partial) = (staleness_ms(&service.cluster).max(replica.age.as_millis() as u64), replica.is_partial);
    }
    let store = local_id(service, &message.tenant, &message.name)?;
    let response = service.replica.handle_up_to(&store, message.request, scope.bytes_max).await?;
    Ok(ReadResponseV1 { response, age_ms, is_partial })
}

/// Sends a request without a large value to another voter.
async fn call_small(cluster: &Cluster, message: StoreRequestV1, wants_age: bool) -> Result<ReadResponseV1, Refusal> {
    let body = wire::encode(&message);
    if wants_age {
        return cluster.call_voters(STORE_READ, body).await;
    }
    let response: KvResponseV1 = cluster.call_voters(STORE_REQUEST, body).await?;
    Ok(ReadResponseV1 { response, age_ms: 0, is_partial: true })
}

/// Sends a request that reads or writes a large value to another voter.
async fn call_large(cluster: &Cluster, mut message: StoreRequestV1, scope: Scope) -> Result<ReadResponseV1, Refusal> {
    let value = match &mut message.request {
        KvRequestV1::Put { value, .. } => std::mem::take(value),
        _ => Vec::new(),
    };
    let header = LargeRequestV1 { message, wants_age: scope.wants_age, value_bytes_max: scope.bytes_max as u32 };
    let (alive, mut voters) = (cluster.membership().active(), cluster.ledger().status().voters);
    voters.retain(|voter| *voter != cluster.me());
    voters.sort_by_key(|voter| !alive.contains_key(voter));
    let mut cause = String::new();
    for voter in voters {
        match streams::call(cluster, (voter, STORE_STREAM), &header, &value).await {
            Err(refusal) if refusal.code == Code::NotReady => cause = format!(": {}", refusal.message),
            response => {
                let (value, mut result) = detach_value::<ReadResponseV1>(response?)?;
                if let Some(bytes) = result.value_mut() {
                    *bytes = value;
                }
                return Ok(result);
            }
        }
    }
    Err(Refusal::new(Code::Unreachable, format!("no voter is available{cause}"))
        .hint("check the voters with `smartnode status`, then try again"))
}

/// Executes a request on the local replica, or else on another voter.
async fn route(service: &KvService, message: StoreRequestV1, scope: Scope) -> Result<ReadResponseV1, Refusal> {
    let (cluster, mut local_error) = (&service.cluster, None);
    if has_replica(cluster) {
        // Keeping a copy for another voter would double the memory of a large value.
        if message.request.value_bytes() > SMALL_VALUE_BYTES_MAX && service.replica.is_usable() {
            return execute_local(service, message, scope).await;
        }
        match execute_local(service, message.clone(), scope).await {
            Err(refusal) if refusal.code == Code::NotReady => local_error = Some(refusal),
            result => return result,
        }
    }
    let result = match scope.bytes_max > SMALL_VALUE_BYTES_MAX {
        true => Box::pin(call_large(cluster, message, scope)).await,
        false => call_small(cluster, message, scope.wants_age).await,
    };
    // If no other node responds either, the local replica's error is more informative.
    result.map_err(|refusal| local_error.filter(|_| refusal.code == Code::Unreachable).unwrap_or(refusal))
}

/// Repeats a read that finds a large value, once the reservation covers it.
async fn read(
    service: &KvService,
    message: StoreRequestV1,
    wants_age: bool,
    reservation: &Reservation,
) -> Result<ReadResponseV1, Refusal> {
    message.request.check(0)?;
    let mut is_first = true;
    loop {
        let bytes_max = reservation.bytes_max();
        let result = route(service, message.clone(), Scope { wants_age, bytes_max }).await;
        let needed = result.as_ref().err().and_then(bytes_to_reserve).filter(|_| bytes_max < VALUE_BYTES_MAX);
        let Some(bytes) = needed else { return result };
        // A value that has grown since the first attempt may grow again.
        reservation.ensure(if std::mem::take(&mut is_first) { bytes } else { VALUE_BYTES_MAX }).await;
    }
}

/// Executes a request on a tenant's store, and extends the reservation to its value.
///
/// # Errors
/// Fails if the request is invalid or no replica is available.
pub(crate) async fn execute(
    service: &KvService,
    (tenant, name): (&Name, &Name),
    request: KvRequestV1,
    reservation: &Reservation,
) -> Result<KvResponseV1, Refusal> {
    let message = StoreRequestV1 { tenant: tenant.clone(), name: name.clone(), request };
    if let KvRequestV1::Get { .. } = message.request {
        return Ok(read(service, message, false, reservation).await?.response);
    }
    // An oversized request must not reach the encoder.
    message.request.check(0)?;
    reservation.ensure(message.request.value_bytes()).await;
    Ok(route(service, message, Scope { bytes_max: reservation.bytes_max(), ..Scope::SMALL }).await?.response)
}
