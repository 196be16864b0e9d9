//! Connects the local replica to the cluster, and builds the ids of tenants' stores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{KvLink, MachineOptions, Name};
use fabric::{NodeId, Refusal, RpcKind, records};
use raft_store::ledger::RaftGroup;
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Cluster, DiskSpaceState};
use smartnode_kv::namespace::{is_namespace_of, store_name};
use smartnode_kv::{Replica, ReplicaEnv, parse_store_id};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::streams;

/// How long a write that has no second replica waits for the quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Carries a message between replicas that may exceed a frame.
pub(crate) const REPLICA_STREAM: RpcKind = 1415;

/// Header of `REPLICA_STREAM`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaCallV1 {
    pub kind: RpcKind,
    /// The size of the message.
    pub bytes: u32,
}

records!(ReplicaCallV1 = (1414, 1));

/// Gives the replica access to the cluster's time and membership, and to this node's disk state.
struct NodeEnvironment {
    cluster: Cluster,
    disk_space: watch::Receiver<DiskSpaceState>,
}

#[async_trait]
impl ReplicaEnv for NodeEnvironment {
    fn node(&self) -> NodeId {
        self.cluster.me()
    }
    fn now_ms(&self) -> u64 {
        self.cluster.ledger().now_ms()
    }

    fn confirmed_ms(&self) -> u64 {
        self.cluster.ledger().confirmed_time().as_millis() as u64
    }
    fn replica_nodes(&self) -> Vec<NodeId> {
        self.cluster.ledger().raft_group().voters
    }
    fn standby_nodes(&self) -> Vec<NodeId> {
        self.cluster.ledger().raft_group().standbys
    }
    fn check_unsealed(&self) -> Result<(), Refusal> {
        self.cluster.data_stores().check_unsealed()
    }
    fn is_alive(&self, node: NodeId) -> bool {
        // Just after startup the membership view is incomplete, so assume that every node is alive.
        !self.cluster.has_settled() || self.cluster.membership().active().contains_key(&node)
    }
    fn allows_local_writes(&self, store: &str) -> bool {
        let Some((tenant, name)) = parse_store_id(store) else { return false };
        self.cluster.ledger().read(|state| state.allows_local_kv_writes(&tenant, &name))
    }
    async fn leads_without_peers(&self) -> bool {
        let ledger = self.cluster.ledger();
        let has_majority = || is_majority_with_witnesses(&ledger.raft_group(), self.node());
        let is_leader = || ledger.status().leader == Some(self.node());
        if !has_majority() || !is_leader() {
            return false;
        }
        let is_confirmed = matches!(timeout(QUORUM_TIMEOUT, ledger.linearizable()).await, Ok(Ok(())));
        is_confirmed && has_majority() && is_leader()
    }
    fn has_disk_space(&self) -> bool {
        !self.disk_space.borrow().full
    }
    fn store_exists(&self, store: &str) -> bool {
        self.cluster.ledger().read(|state| tenant_exists(state, store))
    }
    fn root_tenant(&self, tenant: &str) -> String {
        let Ok(name) = tenant.parse() else { return tenant.to_owned() };
        self.cluster.ledger().read(|state| state.root_tenant(&name)).into()
    }
    async fn call_large(&self, node: NodeId, kind: RpcKind, message: &[u8]) -> Result<Vec<u8>, Refusal> {
        let header = ReplicaCallV1 { kind, bytes: message.len() as u32 };
        streams::call(&self.cluster, (node, REPLICA_STREAM), &header, message).await
    }
}

/// Whether `me` and the witnesses are a quorum. Any other quorum proves that a second replica is up.
fn is_majority_with_witnesses(group: &RaftGroup, me: NodeId) -> bool {
    let without_peers = 1 + group.witnesses.len();
    group.voters.contains(&me) && 2 * without_peers > group.voters.len() + group.witnesses.len()
}

/// This node's replica. Its file is created at the first request.
pub(crate) fn new_replica(cluster: &Cluster, disk_space: watch::Receiver<DiskSpaceState>) -> Replica {
    let env = NodeEnvironment { cluster: cluster.clone(), disk_space };
    Replica::new(Arc::new(env), Arc::new(cluster.transport().clone()), cluster.seams().disk.clone())
}

/// Builds the id under which replicas hold a store. The id includes the tenant's creation time, so that a new tenant
/// cannot see the stores of a deleted tenant with the same name.
pub(crate) fn store_id(state: &State, tenant: &Name, name: &str) -> Option<String> {
    state.tenants.get(tenant).map(|tenant| format!("{}.{}/{name}", tenant.name, tenant.created_ms))
}

fn linked_stores(options: &MachineOptions) -> impl Iterator<Item = Name> + '_ {
    KvLink::all(&options.kv_links).filter_map(|link| store_name(&link.home, &link.binding).ok())
}

/// Whether a machine with these options can reach a store of its tenant.
pub(crate) fn uses_store(options: &MachineOptions, store: &Name) -> bool {
    let app = options.kv.as_str();
    app == store.as_str()
        || (!app.is_empty() && is_namespace_of(store.as_str(), app))
        || linked_stores(options).any(|linked| linked == *store)
}

/// The ids of the stores that machines and services are configured to use.
pub(crate) fn declared_stores(state: &State) -> BTreeSet<String> {
    let machines = state.machines.values().map(|it| (&it.tenant, &it.spec.options));
    let services = state.services.values().map(|it| (&it.tenant, &it.spec.machine.options));
    let mut ids = BTreeSet::new();
    for (tenant, options) in machines.chain(services) {
        let names = linked_stores(options).chain(options.kv.parse().ok());
        ids.extend(names.filter_map(|name| store_id(state, tenant, name.as_str())));
    }
    ids
}

/// Whether the store's tenant still exists.
fn tenant_exists(state: &State, store: &str) -> bool {
    let name = parse_store_id(store);
    name.is_some_and(|(tenant, name)| store_id(state, &tenant, name.as_str()).as_deref() == Some(store))
}

/// Sums the sizes of stores by tenant, without the stores of deleted tenants.
pub(crate) fn sum_by_tenant(state: &State, stores: &[(String, u64)]) -> BTreeMap<Name, u64> {
    let mut sums = BTreeMap::new();
    for (store, bytes) in stores.iter().filter(|(store, bytes)| *bytes > 0 && tenant_exists(state, store)) {
        if let Some((tenant, _)) = parse_store_id(store) {
            *sums.entry(tenant).or_default() += bytes;
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use fabric::model::{Quota, TenantRecord};

    use super::*;

    #[test]
    fn a_link_grants_only_the_linked_store() {
        let kv_links = [("USERS".to_owned(), "api/ACCOUNTS".to_owned())].into();
        let options = MachineOptions { kv: "cron".to_owned(), kv_links, ..MachineOptions::default() };
        let is_used =
            |(app, binding): (&str, &str)| uses_store(&options, &store_name(&app.parse().unwrap(), binding).unwrap());
        assert_eq!([("cron", "KV"), ("cron", "ANY"), ("api", "ACCOUNTS")].map(is_used), [true; 3]);
        assert_eq!([("api", "KV"), ("api", "USERS"), ("blog", "ACCOUNTS")].map(is_used), [false; 3]);
    }

    #[test]
    fn only_witnesses_can_complete_the_quorum_of_a_lone_replica() {
        let nodes = |ids: &[u8]| ids.iter().map(|id| NodeId([*id; 32])).collect();
        let is_majority = |voters: &[u8], witnesses: &[u8]| {
            let group = RaftGroup { voters: nodes(voters), standbys: nodes(&[8]), witnesses: nodes(witnesses) };
            is_majority_with_witnesses(&group, NodeId([1; 32]))
        };
        assert!(is_majority(&[1], &[]) && is_majority(&[1, 2], &[9]));
        assert!(!is_majority(&[1, 2], &[]) && !is_majority(&[1, 2, 3], &[]) && !is_majority(&[1, 2, 3, 4], &[9]));
        assert!(!is_majority(&[2], &[]));
    }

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
        let store = store_id(&state, &"acme".parse().unwrap(), "shop").unwrap();
        assert!(store == "acme.5/shop" && tenant_exists(&state, &store));
        state.tenants.insert("acme".parse().unwrap(), tenant(6));
        assert!(!tenant_exists(&state, &store));
        let stores = [(store, 1), ("acme.6/shop".to_owned(), 2), ("acme.6/blog".to_owned(), 4)];
        assert_eq!(sum_by_tenant(&state, &stores), [("acme".parse().unwrap(), 6)].into());
        assert!(["", "acme", "acme/shop", "other.6/shop"].iter().all(|wrong| !tenant_exists(&state, wrong)));
    }
}
