//! Alerts: differences between the state that nodes observe and the desired state in the ledger. `status`, `doctor`,
//! events, metrics and sinks all show the same list.
//!
//! [`evaluate`] is a pure function of these two states, with one file per resource kind. Each node checks its own
//! machines, volumes and host ([`local`]) and gossips the ids of unhealthy ones. Other nodes request details only for
//! those ids, so a healthy cluster sends no RPCs ([`collector`]). The list is computed on request, so it needs no
//! leader and is never stale. Host problems that no other node could detect are left to `doctor`.
//!
//! One node publishes an event when an alert fires or resolves ([`notifier`]). Evaluation skips the records that are
//! neither reported by a node nor on the [`watchlist`].
//!
//! A mute suppresses notifications but does not hide the alert from lists. An alert muted by an operator is not
//! recorded, and fires when the mute expires. An alert muted by a tenant is recorded, but skips that tenant's sinks.

mod audit_trail;
mod certificates;
pub(crate) mod cluster;
pub(crate) mod collector;
mod constraints;
mod dedication;
mod failover;
mod git_sources;
pub(crate) mod identity;
mod images;
pub(crate) mod local;
mod machines;
pub(crate) mod notifier;
mod placement;
pub(crate) mod policies;
mod projects;
mod protection;
mod routes;
mod services;
mod sites;
mod tenants;
mod transitions;
mod volumes;
mod watchlist;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use fabric::model::{
    MachineRecord, MachineStatus, Name, NodeCondition, NodeState, RolloutState, ServiceRecord, VolumeRecord,
};
use fabric::{MachineId, NodeId, VolumeId};
use raft_store::command::AlertKey;
use raft_store::state::State;
use smartnode_api_types::backend::Liveness;
use smartnode_api_types::types::{self, AlertIdentity, AlertKind, WriteLimit};

use crate::outbox::View;
use crate::outbox::alerts::ReportedAlerts;
use crate::state::route_history::FailingRouteV1;
use crate::state::watchlist::Watchlist;

/// A problem of a resource or of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Alert {
    pub kind: AlertKind,
    /// Tenant of the resource; none if it belongs to the cluster.
    pub tenant: Option<Name>,
    pub name: String,
    /// Stable code in kebab-case.
    pub code: &'static str,
    pub reason: String,
    /// Start time in Unix milliseconds, if known.
    pub since_ms: Option<u64>,
    /// Suggested command or other remedy.
    pub hint: String,
}

impl Alert {
    /// An alert for a tenant's resource, without a start time. `command` is suggested in the hint.
    fn in_tenant(
        kind: AlertKind,
        tenant: &Name,
        name: String,
        code: &'static str,
        reason: String,
        command: &str,
    ) -> Self {
        let hint = tenant_command(tenant, command);
        Alert { kind, tenant: Some(tenant.clone()), name, code, reason, since_ms: None, hint }
    }

    fn for_machine(machine: &MachineRecord, code: &'static str, reason: String, command: &str) -> Self {
        Self::in_tenant(AlertKind::Machine, &machine.tenant, machine.name.to_string(), code, reason, command)
    }

    fn for_service(service: &ServiceRecord, code: &'static str, reason: String, command: &str) -> Self {
        Self::in_tenant(AlertKind::Service, &service.tenant, service.name.to_string(), code, reason, command)
    }

    fn for_volume(volume: &VolumeRecord, code: &'static str, reason: String, command: &str) -> Self {
        Self::in_tenant(AlertKind::Volume, &volume.tenant, volume.name.to_string(), code, reason, command)
    }

    /// Identifies the alert while it lasts.
    pub(crate) fn key(&self) -> AlertKey {
        let (kind, code) = (self.kind.as_str().to_owned(), self.code.to_owned());
        AlertKey { tenant: self.tenant.clone(), kind, name: self.name.clone(), code }
    }

    /// Whether the alert can be acknowledged. Only past failures can, such as lost writes or a failed release.
    pub(crate) fn can_acknowledge(&self, state: &State) -> bool {
        let service = || state.service(self.tenant.as_ref()?, &self.name.parse().ok()?);
        let is_rolled_back = || service().is_some_and(|it| it.rollout.state == RolloutState::RolledBack);
        matches!(self.code, "failed" | projects::RELEASE_FAILED | failover::WRITES_LOST | sites::STANDBY_RETAINED)
            || self.code == protection::DRILL_FAILED
            || (self.code == "update" && is_rolled_back())
    }

    /// Converts the alert to its API form. `reader` is the requesting tenant, or `None` for an operator.
    pub(crate) fn into_api(self, state: &State, reader: Option<&Name>) -> types::Alert {
        let (key, can_acknowledge) = (self.key(), self.can_acknowledge(state));
        let needs_operator = matches!(self.code, "no-usable-copy" | "no-dedicated-node" | "isolation-ended");
        let next = if needs_operator && reader.is_some() { "contact an operator".to_owned() } else { self.hint };
        types::Alert { can_acknowledge, next, ..api_alert(&key, self.reason, self.since_ms) }
    }
}

pub(crate) fn api_alert(key: &AlertKey, reason: String, since_ms: Option<u64>) -> types::Alert {
    let kind = AlertKind::ALL.into_iter().find(|kind| kind.as_str() == key.kind).unwrap_or(AlertKind::Other);
    let (name, next) = (identity::qualified_name(key), String::new());
    let AlertIdentity { key, code, severity, labels, .. } = identity::identity(key, 0);
    types::Alert {
        key,
        severity: Some(severity),
        labels,
        can_acknowledge: false,
        kind,
        name,
        reason,
        code,
        since_ms,
        next,
    }
}

/// The local view of a node.
#[derive(Debug, Clone)]
pub(crate) struct NodeView {
    pub liveness: Liveness,
    /// When the liveness last changed, in Unix milliseconds.
    pub since_ms: u64,
    pub gossiped: Option<Arc<NodeState>>,
    /// Problems that the node reports about itself.
    pub condition: NodeCondition,
    /// The public address of a node behind NAT.
    pub nat_address: Option<IpAddr>,
}

/// The voters, as this node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Quorum {
    /// How many more voters can fail without stopping writes; `None` if writes have already stopped.
    pub tolerance: Option<u32>,
    /// Describes `tolerance`, with a remedy.
    pub message: String,
    /// Number of voters that this cluster should have.
    pub wanted: usize,
    /// Number of voters that are alive.
    pub alive: usize,
    /// Time without a leader. `None` until it exceeds the partition timeout.
    pub leaderless_ms: Option<u64>,
}

/// The cluster's observed state, as far as this node has received it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observed {
    /// Admitted nodes.
    pub nodes: BTreeMap<NodeId, NodeView>,
    /// Statuses of the machines that were polled.
    pub machines: BTreeMap<MachineId, MachineStatus>,
    /// Problems with volumes and their copies, as reported by the primaries.
    pub volumes: BTreeMap<VolumeId, String>,
    /// Volumes whose copies are too old for an automatic failover.
    pub volumes_at_risk: BTreeMap<VolumeId, String>,
    /// Volumes whose writers are being slowed.
    pub write_limits: BTreeMap<VolumeId, WriteLimit>,
    /// Standby volumes whose newer data a sync has overwritten, each with the id and time of its retention.
    pub retained_checkpoints: BTreeMap<VolumeId, (VolumeId, u64)>,
    pub failing_routes: Vec<FailingRouteV1>,
    /// `None` on a worker, which lacks the records of other nodes.
    pub quorum: Option<Quorum>,
    /// Live nodes that did not return the requested statuses.
    pub unresponsive: BTreeSet<NodeId>,
    /// The alerts that sinks have been notified of, including those recorded in the ledger.
    pub reported: ReportedAlerts,
    pub outbox: Arc<View>,
    /// Set for notifications from a minority, which cannot tell whether the machines beyond its reach are running.
    pub is_partitioned: bool,
}

impl Observed {
    fn is_down(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|view| matches!(view.liveness, Liveness::Down | Liveness::Unknown))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AlertReport {
    /// Sorted by severity, kind and name.
    pub alerts: Vec<Alert>,
    /// Unhealthy machines per tenant. A service's machines count individually, although the service has one entry in
    /// `alerts`.
    pub machines: BTreeMap<Name, u32>,
}

/// Compares desired with observed state at the cluster time `now_ms`. `watchlist` must be up to date.
pub(crate) fn evaluate(state: &State, watchlist: &Watchlist, observed: &Observed, now_ms: u64) -> AlertReport {
    let mut faults = machines::find_faults(state, &watchlist.machines, observed, now_ms);
    let affected = faults.keys().filter_map(|id| state.service_of(*id)).map(|it| (it.tenant.clone(), it.name.clone()));
    let service_keys: BTreeSet<_> = affected.chain(watchlist.services.iter().cloned()).collect();
    let services: Vec<_> = service_keys.iter().filter_map(|key| state.services.get(key)).collect();
    let volume_ids: BTreeSet<_> = watchlist
        .volumes
        .iter()
        .chain(observed.volumes.keys())
        .chain(observed.volumes_at_risk.keys())
        .chain(observed.write_limits.keys())
        .copied()
        .collect();
    let volumes: Vec<_> = volume_ids.iter().filter_map(|id| state.volumes.get(id)).collect();
    let mut machines = BTreeMap::new();
    for record in faults.keys().filter_map(|id| state.machines.get(id)) {
        *machines.entry(record.tenant.clone()).or_default() += 1;
    }
    let mut alerts = cluster::quorum_alerts(observed);
    alerts.extend(cluster::all_node_alerts(state, observed, now_ms));
    alerts.extend(cluster::backup_alert(state, now_ms));
    // A service's alert covers its machines, so their entries are removed from `faults`.
    alerts.extend(services::alerts(state, &services, &mut faults, observed, now_ms));
    alerts.extend(watchlist.projects.iter().filter_map(|key| projects::alert(state.deployments.get(key)?)));
    alerts.extend(git_sources::alerts(state));
    alerts.extend(machines::alerts(state, faults));
    alerts.extend(machines::lost_log_alerts(state, observed));
    alerts.extend(volumes::alerts(state, &volumes, observed, now_ms));
    alerts.extend(dedication::alerts(state, watchlist));
    alerts.extend(placement::volume_alerts(state, &volumes));
    alerts.extend(placement::service_alerts(state, &services, observed, now_ms));
    if observed.quorum.is_some() {
        alerts.extend(constraints::alerts(state, watchlist));
    }
    alerts.extend(certificates::alerts(state, &watchlist.certificates, now_ms));
    alerts.extend(certificates::exposed_key_alerts(state));
    alerts.extend(routes::alerts(state, &observed.failing_routes));
    alerts.extend(tenants::alerts(state, watchlist));
    alerts.extend(images::alerts(state, watchlist));
    alerts.extend(protection::alerts(state));
    alerts.extend(sites::alerts(state, now_ms));
    alerts.extend(sites::retention_alerts(state, observed));
    alerts.extend(policies::alerts(state, &observed.outbox.statuses, now_ms));
    alerts.retain(|alert| !(alert.can_acknowledge(state) && policies::is_acknowledged(state, alert, now_ms)));
    let rank = |it: &Alert| (identity::severity(it.code), AlertKind::ALL.iter().position(|kind| *kind == it.kind));
    alerts.sort_by(|a, b| (rank(a), &a.tenant, &a.name, a.code).cmp(&(rank(b), &b.tenant, &b.name, b.code)));
    AlertReport { alerts, machines }
}

/// Formats a `smartnode` command line for a tenant.
fn tenant_command(tenant: &Name, args: &str) -> String {
    format!("smartnode --tenant {tenant} {args}")
}

#[cfg(test)]
mod tests;
