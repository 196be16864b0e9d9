//! Record-level differences between states, which keep a spare's copy current. A spare cannot replay the log instead:
//! commands contain private keys, and some need the CA key to be applied.

use std::sync::Arc;

use fabric::records;
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, Vector};
use rkyv::{Archive, Deserialize, Serialize};

use super::{Metering, SettingsExtension, State};

/// The part of a delta that its records do not express.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeltaSummaryV1 {
    /// The new lengths of the queues, which drop their oldest records.
    audit_len: u64,
    idempotency_len: u64,
    undelivered_len: u64,
    /// Whether these large values have changed. If not, they are omitted.
    has_settings_extension: bool,
    has_acme_orders: bool,
}

records!(DeltaSummaryV1 = (841, 1));

/// Neither state has an index.
#[derive(Debug)]
pub(crate) struct StateDelta {
    pub(crate) summary: DeltaSummaryV1,
    pub(crate) removed: State,
    /// New and changed records.
    pub(crate) added: State,
}

/// Calls `$action!` with each table whose records are inserted directly.
macro_rules! plain_tables {
    ($action:ident) => {
        $action!(cas, nodes, absences, placement_revisions, tombstones, former_nodes, tokens, tenants, images);
        $action!(networks, services, certificates, acme_accounts, secrets, secret_keys, alerts, members, api_tokens);
        $action!(volume_origins, tenant_policies, domains, policies, image_variants);
        $action!(metering.lines, metering.last_batches, metering.payers);
    };
}

fn diff_table<K: Ord + Clone, V: Clone + PartialEq>(
    old: &OrdMap<K, V>,
    new: &OrdMap<K, V>,
    removed: &mut OrdMap<K, V>,
    added: &mut OrdMap<K, V>,
) {
    for item in old.diff(new) {
        let (side, key, record) = match item {
            DiffItem::Remove(key, record) => (&mut *removed, key, record),
            DiffItem::Add(key, record) | DiffItem::Update { new: (key, record), .. } => (&mut *added, key, record),
        };
        side.insert(key.clone(), record.clone());
    }
}

fn patch_table<K: Ord + Clone, V: Clone>(table: &mut OrdMap<K, V>, removed: &OrdMap<K, V>, added: &OrdMap<K, V>) {
    for key in removed.keys() {
        table.remove(key);
    }
    for (key, record) in added {
        table.insert(key.clone(), record.clone());
    }
}

/// The records that were appended to a queue, which is ordered by log index.
fn appended<T>(old: &Vector<Arc<T>>, new: &Vector<Arc<T>>, index: fn(&T) -> u64) -> Vector<Arc<T>> {
    let last = old.back().map(|record| index(record));
    let mut first = new.len();
    while first > 0 && Some(index(&new[first - 1])) > last {
        first -= 1;
    }
    (first..new.len()).map(|at| new[at].clone()).collect()
}

fn patch_queue<T>(queue: &mut Vector<Arc<T>>, added: &Vector<Arc<T>>, len: u64) {
    added.iter().for_each(|record| queue.push_back(record.clone()));
    while queue.len() as u64 > len {
        queue.pop_front();
    }
}

impl StateDelta {
    /// Takes time proportional to the change if the states share their unchanged records.
    pub(crate) fn between(old: &State, new: &State) -> Self {
        // No `..`, so that a new field does not compile until this file handles it.
        #[rustfmt::skip]
        let State {
            cas: _, nodes: _, absences: _, placement_revisions: _, tombstones: _, former_nodes: _, tokens: _,
            tenants: _, images: _, networks: _, services: _, certificates: _, acme_accounts: _, secrets: _,
            secret_keys: _, alerts: _, members: _, api_tokens: _, volume_origins: _, tenant_policies: _, domains: _,
            policies: _, machines: _, volumes: _, deployments: _, idempotency: _, index: _, image_variants: _,
            metering: Metering { lines: _, last_batches: _, payers: _, undelivered, acme_orders },
            settings, audit, idempotency_order,
        } = new;
        let summary = DeltaSummaryV1 {
            audit_len: audit.len() as u64,
            idempotency_len: idempotency_order.len() as u64,
            undelivered_len: undelivered.len() as u64,
            has_settings_extension: settings.extension != old.settings.extension,
            has_acme_orders: *acme_orders != old.metering.acme_orders,
        };
        let mut removed = State::default();
        let mut added = State {
            settings: settings.clone(),
            audit: appended(&old.audit, audit, |entry| entry.index),
            idempotency_order: appended(&old.idempotency_order, idempotency_order, |record| record.index),
            ..State::default()
        };
        added.metering.undelivered = appended(&old.metering.undelivered, undelivered, |closed| closed.index);
        if !summary.has_settings_extension {
            added.settings.extension = SettingsExtension::default();
        }
        if summary.has_acme_orders {
            added.metering.acme_orders = acme_orders.clone();
        }
        macro_rules! diff {
            ($($($field:tt).+),+) => {$(
                diff_table(&old.$($field).+, &new.$($field).+, &mut removed.$($field).+, &mut added.$($field).+);
            )+};
        }
        plain_tables!(diff);
        diff!(machines.0, volumes, deployments);
        StateDelta { summary, removed, added }
    }
}

impl State {
    /// Applies a delta that starts at this state, and updates the index.
    pub(crate) fn with_delta(&self, delta: &StateDelta) -> State {
        let StateDelta { summary, removed, added } = delta;
        let mut state = self.clone();
        // Usage is charged along the tenant tree, so release it before the tree changes.
        for side in [removed, added] {
            side.machines.keys().for_each(|id| drop(state.unlink_machine(*id)));
            side.volumes.keys().for_each(|id| state.drop_volume(*id));
            side.deployments.keys().for_each(|key| state.remove_deployment(key));
            state.unindex_plain_records(side);
        }
        macro_rules! patch {
            ($($($field:tt).+),+) => {$(
                patch_table(&mut state.$($field).+, &removed.$($field).+, &added.$($field).+);
            )+};
        }
        plain_tables!(patch);
        state.index_plain_records(added);
        added.machines.values().for_each(|machine| state.insert_machine(machine.clone()));
        added.deployments.values().for_each(|record| state.put_deployment(record.clone()));
        for volume in added.volumes.values() {
            // `put_volume` takes the revision from the settings.
            state.settings.index = volume.revision;
            state.put_volume(volume.clone());
        }
        let previous = std::mem::replace(&mut state.settings, added.settings.clone());
        if !summary.has_settings_extension {
            state.settings.extension = previous.extension;
        }
        if summary.has_acme_orders {
            state.metering.acme_orders = added.metering.acme_orders.clone();
        }
        patch_queue(&mut state.audit, &added.audit, summary.audit_len);
        patch_queue(&mut state.metering.undelivered, &added.metering.undelivered, summary.undelivered_len);
        added.idempotency_records().for_each(|record| state.push_idempotency_record(record.clone()));
        while state.idempotency_order.len() as u64 > summary.idempotency_len {
            if let Some(oldest) = state.idempotency_order.pop_front() {
                state.idempotency.remove(&oldest.key);
            }
        }
        state.update_tallies(self);
        if state.has_moved_tallies(self, delta) {
            state.rebuild_index();
        }
        state
    }

    /// Whether the delta recreates a tenant under another parent, or creates or deletes a tenant whose name has
    /// leftover records. `update_tallies` handles only one such step at a time.
    fn has_moved_tallies(&self, old: &State, delta: &StateDelta) -> bool {
        delta.removed.tenants.keys().any(|name| self.index.tallies.contains_key(name))
            || delta.added.tenants.values().any(|tenant| match old.tenants.get(&tenant.name) {
                Some(before) => before.parent != tenant.parent,
                None => old.index.tallies.contains_key(&tenant.name),
            })
    }

    /// Removes the index entries of this state's records that have a key in `keys`.
    fn unindex_plain_records(&mut self, keys: &State) {
        let index = &mut self.index;
        for node in keys.nodes.keys().filter_map(|id| self.nodes.get(id)) {
            index.node_names.remove(&node.name);
        }
        for parent in keys.tenants.keys().filter_map(|name| self.tenants.get(name)?.parent.as_ref()) {
            if let Some(count) = index.children.remove(parent).filter(|count| *count > 1) {
                index.children.insert(parent.clone(), count - 1);
            }
        }
        for network in keys.networks.keys().filter_map(|vni| self.networks.get(vni)) {
            let Some(names) = index.network_names.get_mut(&network.tenant) else { continue };
            names.remove(&network.name);
            if names.is_empty() {
                index.network_names.remove(&network.tenant);
            }
        }
        for service in keys.services.keys().filter_map(|key| self.services.get(key)) {
            service.members.keys().for_each(|id| drop(index.machine_services.remove(id)));
            index.index_domains(service, false);
            index.index_addresses(service, false);
        }
    }

    fn index_plain_records(&mut self, added: &State) {
        let index = &mut self.index;
        for node in added.nodes.values() {
            index.node_names.insert(node.name.clone(), node.id);
        }
        for parent in added.tenants.values().filter_map(|tenant| tenant.parent.clone()) {
            *index.children.entry(parent).or_default() += 1;
        }
        for network in added.networks.values() {
            index.network_names.entry(network.tenant.clone()).or_default().insert(network.name.clone(), network.vni);
        }
        for (key, service) in added.services.iter() {
            service.members.keys().for_each(|id| drop(index.machine_services.insert(*id, key.clone())));
            index.index_domains(service, true);
            index.index_addresses(service, true);
        }
    }
}
