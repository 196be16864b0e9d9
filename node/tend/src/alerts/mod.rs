//! Problems: where the state that nodes observe differs from the desired one in the ledger. `status`, `doctor`, events,
//! metrics and alarms show the same list.
//!
//! [`unwell`] is pure, and judges everything by these two states; each kind of resource has a file of its own. Each
//! node judges its own machines, volumes and host ([`own`]), and gossips which of them have problems, so that other
//! nodes ask only about those: in a healthy cluster no node asks anything ([`look`]). The leader reports beginnings and
//! ends as events ([`news`]), and notes them in the ledger, so that the next leader does not report them again.
//!
//! A mute keeps the leader from reporting a problem, and hides it from no list. Absent: problems of this host that no other node could know. `doctor` finds those.

mod certificates;
mod cluster;
pub mod collector;
mod dedication;
pub mod local;
mod machines;
pub mod notifier;
mod placement;
pub mod policies;
mod services;
mod tenants;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::ids::{MachineId, NodeId, VolumeId};
use fabric::model::{MachineStatus, Name, NodeCondition, NodeState};
use raft_store::command::AlertKey;
use raft_store::state::State;
use smartnode_api::backend::Liveness;
use smartnode_api::types::{self, AlertKind};

/// A problem of a resource or of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alert {
    /// Kind of the resource.
    pub kind: AlertKind,
    /// Tenant of the resource; none if it belongs to the cluster.
    pub tenant: Option<Name>,
    /// Name of the resource.
    pub name: String,
    /// Stable code of the problem, in kebab-case.
    pub code: &'static str,
    /// The problem in words.
    pub reason: String,
    /// Since when, Unix milliseconds, where that is known.
    pub since_ms: Option<u64>,
    /// The next command to type, or what else helps.
    pub hint: String,
}

impl Alert {
    /// Identifies the problem in the ledger.
    pub fn key(&self) -> AlertKey {
        let (kind, code) = (self.kind.as_str().to_owned(), self.code.to_owned());
        AlertKey { tenant: self.tenant.clone(), kind, name: self.name.clone(), code }
    }

    /// As the API shows it.
    pub fn into_api(self) -> types::Alert {
        let name = match &self.tenant {
            Some(tenant) => format!("{tenant}/{}", self.name),
            None => self.name,
        };
        let Alert { kind, code, reason, since_ms, hint, .. } = self;
        types::Alert { kind, name, reason, code: code.to_owned(), since_ms, next: hint }
    }
}

/// A node as this one sees it.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// Liveness by membership.
    pub liveness: Liveness,
    /// Since when it has this liveness, Unix milliseconds.
    pub since_ms: u64,
    /// The last state that it has gossiped.
    pub gossiped: Option<Arc<NodeState>>,
    /// Problems that it reports of itself.
    pub condition: NodeCondition,
}

/// The voters, as this node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quorum {
    /// Live voters that may be lost before writes stop; none when they have stopped.
    pub tolerance: Option<u32>,
    /// The same in words, with a remedy.
    pub message: String,
    /// Number of voters that this cluster should have.
    pub wanted: usize,
    /// Number of voters that are alive.
    pub alive: usize,
    /// Time without a leader, if it is too long, milliseconds.
    pub cut_off_ms: Option<u64>,
}

/// Observations of all nodes, as far as this one has received them.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// Admitted nodes.
    pub nodes: BTreeMap<NodeId, NodeView>,
    /// Status of machines whose nodes were asked.
    pub machines: BTreeMap<MachineId, MachineStatus>,
    /// Problems of volumes and their copies, as reported by the volumes' homes.
    pub volumes: BTreeMap<VolumeId, String>,
    /// None on a worker, which does not know all nodes.
    pub quorum: Option<Quorum>,
}

impl Observed {
    /// Whether a node is dead.
    fn is_down(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|view| matches!(view.liveness, Liveness::Down | Liveness::Unknown))
    }
}

/// Everything that is not well.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AlertReport {
    /// The most urgent kind first, and by name within it.
    pub alerts: Vec<Alert>,
    /// Number of machines of each tenant that should run and are not well. Machines of services count one by one,
    /// though each service has one entry in `troubles`.
    pub machines: BTreeMap<Name, u32>,
}

/// Judges everything: `wished` against `observed`, at a time of the cluster.
pub fn evaluate(state: &State, observed: &Observed, now_ms: u64) -> AlertReport {
    let mut faults = machines::faults(state, observed, now_ms);
    let mut machines = BTreeMap::new();
    for record in faults.keys().filter_map(|id| state.machines.get(id)) {
        *machines.entry(record.tenant.clone()).or_default() += 1;
    }
    let mut alerts = cluster::quorum(observed);
    alerts.extend(cluster::nodes(state, observed, now_ms));
    alerts.extend(cluster::backups(state, now_ms));
    // A problem of a service covers its machines: their faults are taken out of `faults`.
    let services = services::alerts(state, &mut faults, now_ms);
    alerts.extend(machines::alerts(state, faults));
    alerts.extend(services);
    alerts.extend(volumes::alerts(state, observed, now_ms));
    alerts.extend(dedication::alerts(state));
    alerts.extend(placement::alerts(state));
    alerts.extend(certificates::alerts(state, now_ms));
    alerts.extend(tenants::alerts(state));
    alerts.extend(policies::alerts(state, now_ms));
    let rank = |kind| AlertKind::ALL.iter().position(|other| *other == kind);
    alerts.sort_by(|a, b| (rank(a.kind), &a.tenant, &a.name, a.code).cmp(&(rank(b.kind), &b.tenant, &b.name, b.code)));
    AlertReport { alerts, machines }
}

/// A command line about a resource of a tenant.
fn command(tenant: &Name, args: &str) -> String {
    format!("smartnode --tenant {tenant} {args}")
}

#[cfg(test)]
mod tests;
