//! Mirrors the key-value stores of workloads from their primary to their standby.

use std::collections::BTreeSet;

use fabric::model::{Desired, MachineSpec, Name};
use fabric::{BoxFuture, Code, Refusal, RpcKind};
use raft_store::command::{Ownership, Phase};
use raft_store::policies::sites::deployment_key;
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_kv::OwnWrites;

use super::definition::workload_specs;
use super::record::SharedUnit;
use crate::grant::Granted;
use crate::groups::record::Group;
use crate::handle::Sites;
use crate::protocol::Request;

/// The apps whose stores a workload uses, except those that `--shared-kv` merges between sites.
fn mirrored_stores(state: &State, tenant: &Name, spec: &MachineSpec) -> BTreeSet<Name> {
    let mut homes = spec.options.kv_homes();
    homes.retain(|home| {
        state.site_deployment(&deployment_key(tenant, "app", home.as_str())).is_none_or(|it| !it.value.shares_kv)
    });
    homes
}

fn group_stores(state: &State, group: &Group) -> BTreeSet<Name> {
    let tenant = group.tenant();
    let specs = group.record.machines.iter().filter_map(|name| match state.service(tenant, name) {
        Some(service) => Some(&service.spec.machine),
        None => state.machine_by_name(tenant, name).map(|machine| &machine.spec),
    });
    specs.flat_map(|spec| mirrored_stores(state, tenant, spec)).collect()
}

pub(super) fn unit_stores(state: &State, shared: &SharedUnit) -> BTreeSet<Name> {
    let specs = workload_specs(state, &shared.unit).into_iter();
    specs.flat_map(|(_, spec)| mirrored_stores(state, shared.tenant(), spec)).collect()
}

/// Checks that only standbys of the sending site use a store, and that the sender is their current primary.
fn check_standby_store(state: &State, granted: &Granted, store: &Name, generation: u64) -> Result<()> {
    let tenant = granted.tenant();
    let services = state.services_of(tenant).map(|it| (&it.name, &it.spec.machine, state.standby_unit_of(it)));
    let machines = state.machines_of(tenant).filter(|it| it.desired != Desired::Deleted);
    let standalone = machines.filter(|it| state.service_of(it.id).is_none()).map(|it| (&it.name, &it.spec, None));
    let mut is_current = false;
    for (name, _, unit) in services.chain(standalone).filter(|(_, spec, _)| spec.options.kv_homes().contains(store)) {
        let group = state.site_group_containing(tenant, name).map(|it| (&it.value.site, it.value.ownership));
        match group.or(unit.map(|unit| (&unit.site, unit.ownership))) {
            Some((site, own)) if site.as_str() == granted.site() && !own.phase.is_owner() => {
                is_current |= (own.phase, own.generation) == (Phase::Standby, generation);
            }
            _ => {
                return Err(Failure::new(Code::InUse, format!("key-value store {store} is in use by {name}"))
                    .hint(format!("move or delete {name}")));
            }
        }
    }
    let stale = || Failure::new(Code::StaleEpoch, format!("no standby of this primary uses key-value store {store}"));
    is_current.then_some(()).ok_or_else(stale)
}

fn sent_key(tenant: &Name, store: &Name) -> String {
    format!("sites/{tenant}/kv/{store}")
}

/// When this cluster was restored, or 0 if the last complete mirror had its present lineage.
fn unmirrored_restore_ms(state: &State, mirrored_lineage: &[u8]) -> u64 {
    let is_new = state.backup_lineage().is_some_and(|lineage| lineage.as_bytes() != mirrored_lineage);
    // A restore admits one node, and removes all others.
    state.nodes.values().map(|node| node.admitted_ms).min().filter(|_| is_new).unwrap_or(0)
}

impl Sites {
    pub(crate) fn check_mirror(&self, granted: &Granted, store: &Name, generation: u64) -> Result<()> {
        self.read(|state| check_standby_store(state, granted, store, generation))
    }

    async fn mirror_store(&self, site: &str, (tenant, store): (&Name, &Name), own: Ownership) -> Result<()> {
        let generation = own.generation;
        let (sites, id) = (self.to_arc(), self.parts.kv.store_of(tenant, store)?);
        let mirrored = self.stored_entry(&sent_key(tenant, store)).await.map(|entry| entry.value).unwrap_or_default();
        let (restored_ms, lineage) =
            self.read(|state| (unmirrored_restore_ms(state, &mirrored), state.backup_lineage().unwrap_or_default()));
        let call = |kind: RpcKind, body: Vec<u8>| -> BoxFuture<std::result::Result<Vec<u8>, Refusal>> {
            let (sites, site) = (sites.clone(), site.to_owned());
            let request =
                Request::Mirror { tenant: tenant.clone(), store: store.clone(), generation, kind, restored_ms };
            Box::pin(
                async move { sites.call_kv(&site, &request, kind, &body).await.map_err(|failure| *failure.refusal) },
            )
        };
        let (replica, start_ms) = (self.parts.kv.replica(), self.cluster.now_ms());
        if own.phase == Phase::Stopping {
            replica.catch_up(&id).await?;
        }
        replica.mirror_to_site(&id, &call).await?;
        self.store_entry(sent_key(tenant, store), start_ms, lineage.into_bytes());
        Ok(())
    }

    pub(crate) async fn mirror_group_stores(&self, group: &Group) -> Result<()> {
        for store in self.read(|state| group_stores(state, group)) {
            self.mirror_store(group.site(), (group.tenant(), &store), group.record.ownership).await?;
        }
        Ok(())
    }

    /// Mirrors the stores that none of the unit's parts mirrors.
    pub(super) async fn mirror_unit_stores(&self, shared: &SharedUnit) -> Result<()> {
        let stores = self.read(|state| {
            let covered: BTreeSet<Name> = shared.parts(state).iter().flat_map(|it| group_stores(state, it)).collect();
            &unit_stores(state, shared) - &covered
        });
        for store in stores {
            self.mirror_store(shared.site(), (shared.tenant(), &store), shared.record.ownership).await?;
        }
        Ok(())
    }

    /// Serves the message that follows [`Request::Mirror`].
    pub(crate) async fn serve_mirror(
        &self,
        (tenant, store): (&Name, &Name),
        (kind, peer_restored_ms): (RpcKind, u64),
        body: Vec<u8>,
    ) -> Result<Vec<u8>> {
        let sent_ms = self.stored_entry(&sent_key(tenant, store)).await.map_or(0, |entry| entry.version);
        let own =
            OwnWrites { nodes: self.read(|state| state.nodes.keys().copied().collect()), sent_ms, peer_restored_ms };
        Ok(self.parts.kv.replica().serve_mirror(&self.parts.kv.store_of(tenant, store)?, &own, kind, body).await?)
    }

    /// The stores at this site with values that a mirror has replaced. Empty on a node without a replica.
    pub(super) fn retained_stores(&self, tenant: &Name, stores: BTreeSet<Name>) -> Vec<String> {
        let ids = stores.into_iter().filter_map(|store| self.parts.kv.store_of(tenant, &store).ok());
        ids.flat_map(|id| self.parts.kv.replica().retained_stores(&id).unwrap_or_default()).collect()
    }

    /// Records that a promotion reports a retained store. Returns `false` if an earlier one reported the same values.
    pub(super) async fn mark_retained_reported(&self, tenant: &Name, store: &str) -> bool {
        let id = store.parse::<Name>().ok().and_then(|name| self.parts.kv.store_of(tenant, &name).ok());
        let Some(checksum) = id.and_then(|id| self.parts.kv.replica().content_checksum(&id)) else { return true };
        let (key, value) = (format!("sites/{tenant}/kv-reported/{store}"), checksum.to_le_bytes().to_vec());
        let is_new = self.stored_entry(&key).await.is_none_or(|entry| entry.value != value);
        if is_new {
            self.store_entry(key, self.cluster.ledger().stamp_ms(), value);
        }
        is_new
    }

    pub(super) fn retained_group_stores(&self, group: &Group) -> Vec<String> {
        self.retained_stores(group.tenant(), self.read(|state| group_stores(state, group)))
    }
}
