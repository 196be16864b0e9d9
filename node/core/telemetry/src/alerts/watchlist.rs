//! Follows the ledger's changes to find the few records that can have an alert. The cost of an evaluation then depends
//! on the number of changes and problems, not on the number of machines.

use std::collections::BTreeSet;

use fabric::model::{MachineRecord, Name, VolumeRecord};
use fabric::{NodeId, VolumeId};
use raft_store::state::{State, changed_records};

use super::{
    Observed, certificates, constraints, dedication, images, machines, placement, projects, services, tenants, volumes,
};
use crate::state::watchlist::Watchlist;

/// Jobs, backups and certificates also become late without a change. Those that will within this time are listed in
/// advance.
const HORIZON_MS: u64 = 3_600_000;
/// Cluster time may step back this far without invalidating the lists.
const CLOCK_SLACK_MS: u64 = 10_000;

/// The records to check again.
#[derive(Default)]
struct Pending {
    services: BTreeSet<(Name, Name)>,
    nodes: BTreeSet<NodeId>,
    volumes: BTreeSet<VolumeId>,
    has_all_volumes: bool,
    /// Whether the nodes that a tenant may use can differ.
    has_pools: bool,
}

impl Watchlist {
    /// Brings the lists up to date. Returns the number of machines, services and volumes that it checked.
    pub(crate) fn update(&mut self, state: &State, now_ms: u64) -> usize {
        let is_comparable = |old: &State| {
            // No service counts as crowded on a single node.
            (old.nodes.len() > 1) == (state.nodes.len() > 1)
                && old.settings.feature_level == state.settings.feature_level
        };
        let old = self.basis.take().filter(is_comparable).unwrap_or_else(|| {
            *self = Watchlist::default();
            State::default()
        });
        let (mut pending, mut checked) = (Pending::default(), 0);
        let has_expired = !self.valid_ms.contains(&now_ms);
        if has_expired {
            self.valid_ms = now_ms.saturating_sub(CLOCK_SLACK_MS)..now_ms.saturating_add(HORIZON_MS);
            let timed = state.services.iter().filter(|(_, service)| services::depends_on_time(service));
            pending.services.extend(timed.map(|(key, _)| key.clone()));
        }
        for (before, after) in state.machines.changes_since(&old.machines) {
            self.check_machine(state, before, after, &mut pending);
            checked += 1;
        }
        pending.has_pools = old.nodes != state.nodes || old.settings.extension != state.settings.extension;
        if pending.has_pools && !old.machines.is_empty() {
            for node in state.nodes_with_machines() {
                if !state.meets_same_constraints(&old, node) {
                    state.machines_on(node).for_each(|it| self.check_machine(state, None, Some(it), &mut pending));
                    checked += state.machine_count_on(node);
                }
            }
        }
        for service in changed_records(&old.services, &state.services).filter_map(|(before, after)| before.or(after)) {
            pending.services.insert((service.tenant.clone(), service.name.clone()));
        }
        for (before, after) in changed_records(&old.deployments, &state.deployments) {
            if let Some(record) = before {
                self.projects.remove(&record.key);
            }
            self.projects.extend(after.filter(|it| projects::alert(it).is_some()).map(|it| it.key.clone()));
        }
        checked += pending.services.len();
        for key in std::mem::take(&mut pending.services) {
            let is_listed = state.services.get(&key).is_some_and(|service| {
                services::may_alert(service, &self.valid_ms) || placement::is_crowded(state, service)
            });
            let _ = if is_listed { self.services.insert(key) } else { self.services.remove(&key) };
        }
        if has_expired || pending.has_pools || checked > 0 || old.settings.index != state.settings.index {
            pending.has_all_volumes = has_expired;
            self.check_others(state, &old, &mut pending);
            checked += self.check_volumes(state, pending);
        }
        self.basis = Some(state.baseline());
        checked
    }

    fn check_machine(
        &mut self,
        state: &State,
        before: Option<&MachineRecord>,
        after: Option<&MachineRecord>,
        pending: &mut Pending,
    ) {
        for machine in before.into_iter().chain(after) {
            self.machines.remove(&machine.id);
            pending.services.extend(state.service_of(machine.id).map(|it| (it.tenant.clone(), it.name.clone())));
            pending.nodes.extend(machine.placement.map(|placement| placement.node));
            pending.volumes.extend(mounted_ids(state, machine));
        }
        let listed =
            after.filter(|it| machines::may_alert(state, it) || constraints::machine_alert(state, it).is_some());
        self.machines.extend(listed.map(|machine| machine.id));
    }

    fn check_others(&mut self, state: &State, old: &State, pending: &mut Pending) {
        if pending.has_pools || old.nodes.is_empty() || old.tenant_policies != state.tenant_policies {
            self.tenants = dedication::tenants_without_nodes(state);
            pending.nodes.extend(state.nodes.keys().chain(&self.nodes).copied());
            pending.has_all_volumes = true;
        }
        // An older image's architecture can be recorded while its machines already have volume copies.
        for (_, after) in changed_records(&old.image_variants, &state.image_variants) {
            let Some(variants) = after else { continue };
            let users = state.machines_of(&variants.tenant).filter(|machine| machine.image == variants.image);
            pending.volumes.extend(users.flat_map(|user| mounted_ids(state, user)));
        }
        for (before, after) in changed_records(&old.volumes, &state.volumes) {
            for volume in before.into_iter().chain(after) {
                pending.nodes.extend(volume.copies.iter().map(|copy| copy.node));
                pending.nodes.extend(volume.primary.map(|primary| primary.node));
                pending.volumes.insert(volume.id);
                // A deleted volume no longer links the other volumes of its machines.
                pending.volumes.extend(state.users_of(volume).into_iter().flat_map(|user| mounted_ids(state, user)));
            }
        }
        for node in std::mem::take(&mut pending.nodes) {
            let is_listed = state.has_pools() && state.describe_misplaced(node).is_some();
            let _ = if is_listed { self.nodes.insert(node) } else { self.nodes.remove(&node) };
        }
        self.certificates = certificates::at_risk(state, self.valid_ms.end);
        self.ports = tenants::revoked_ports(state);
        self.images = images::with_failed_pulls(state);
        self.domains = state.domains.values().filter(|it| it.lapsed_ms.is_some()).map(|it| it.host.clone()).collect();
    }

    /// Returns the number of volumes that it checked.
    fn check_volumes(&mut self, state: &State, mut pending: Pending) -> usize {
        if pending.has_all_volumes {
            pending.volumes.extend(state.volumes.keys());
        } else {
            add_group_volumes(state, &mut pending.volumes);
        }
        for id in &pending.volumes {
            let is_listed = state.volumes.get(id).is_some_and(|it| volume_may_alert(state, it, self.valid_ms.end));
            let _ = if is_listed { self.volumes.insert(*id) } else { self.volumes.remove(id) };
        }
        pending.volumes.len()
    }
}

fn mounted_ids<'a>(state: &'a State, machine: &'a MachineRecord) -> impl Iterator<Item = VolumeId> + 'a {
    state.mounts_of(machine).map(|(_, volume)| volume.id)
}

/// Adds all volumes that machines link to these, since the volumes of a placement group affect each other's alerts.
fn add_group_volumes(state: &State, ids: &mut BTreeSet<VolumeId>) {
    let mut unvisited: Vec<VolumeId> = ids.iter().copied().collect();
    while let Some(id) = unvisited.pop() {
        let users = state.volumes.get(&id).into_iter().flat_map(|volume| state.users_of(volume));
        unvisited.extend(users.flat_map(|user| mounted_ids(state, user)).filter(|other| ids.insert(*other)));
    }
}

fn volume_may_alert(state: &State, volume: &VolumeRecord, until_ms: u64) -> bool {
    !volumes::alerts(state, &[volume], &Observed::default(), until_ms).is_empty()
        || !placement::volume_alerts(state, &[volume]).is_empty()
        || constraints::volume_alert(state, volume).is_some()
}
