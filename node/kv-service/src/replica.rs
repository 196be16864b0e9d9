//! Connects the local replica to the cluster, and builds the ids of tenants' stores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::model::Name;
use fabric::{NodeId, Refusal};
use raft_store::state::State;
use smartnode_cluster::{Cluster, DiskSpaceState};
use smartnode_kv::{Replica, ReplicaEnv, parse_store_id};
use tokio::sync::watch;

/// Gives the replica access to the cluster's time and membership, and to this node's disk state.
struct NodeEnvironment {
    cluster: Cluster,
    disk_space: watch::Receiver<DiskSpaceState>,
}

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
    fn has_disk_space(&self) -> bool {
        !self.disk_space.borrow().full
    }
    fn store_exists(&self, store: &str) -> bool {
        self.cluster.ledger().read(|state| tenant_exists(state, store))
    }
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

/// The ids of the stores that machines and services are configured to use.
pub(crate) fn declared_stores(state: &State) -> BTreeSet<String> {
    let machines = state.machines.values().map(|it| (&it.tenant, &it.spec.options.kv));
    let services = state.services.values().map(|it| (&it.tenant, &it.spec.machine.options.kv));
    let names = machines.chain(services).filter(|(_, name)| !name.is_empty());
    names.filter_map(|(tenant, name)| store_id(state, tenant, name)).collect()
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
