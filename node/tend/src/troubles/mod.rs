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
mod dedication;
pub mod look;
mod machines;
pub mod news;
pub mod own;
mod placement;
pub mod policies;
mod services;
mod tenants;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::ids::{MachineId, NodeId, VolumeId};
use fabric::model::{Ailing, MachineStatus, Name, NodeState};
use raft_store::command::TroubleKey;
use raft_store::state::State;
use smartnode_api::backend::Liveness;
use smartnode_api::types::{self, TroubleKind};

/// A problem of a resource or of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    /// Kind of the resource.
    pub kind: TroubleKind,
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
    pub next: String,
}

impl Trouble {
    /// Identifies the problem in the ledger.
    pub fn key(&self) -> TroubleKey {
        let (kind, code) = (self.kind.word().to_owned(), self.code.to_owned());
        TroubleKey { tenant: self.tenant.clone(), kind, name: self.name.clone(), code }
    }

    /// As the API shows it.
    pub fn shown(self) -> types::Trouble {
        let name = match &self.tenant {
            Some(tenant) => format!("{tenant}/{}", self.name),
            None => self.name,
        };
        let Trouble { kind, code, reason, since_ms, next, .. } = self;
        types::Trouble { kind, name, reason, code: code.to_owned(), since_ms, next }
    }
}

/// A node as this one sees it.
#[derive(Debug, Clone)]
pub struct NodeSeen {
    /// Liveness by membership.
    pub liveness: Liveness,
    /// Since when it has this liveness, Unix milliseconds.
    pub since_ms: u64,
    /// The last state that it has gossiped.
    pub said: Option<Arc<NodeState>>,
    /// Problems that it reports of itself.
    pub ailing: Ailing,
}

/// The voters, as this node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quorum {
    /// Live voters that may be lost before writes stop; none when they have stopped.
    pub tolerance: Option<u32>,
    /// The same in words, with a remedy.
    pub words: String,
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
    pub nodes: BTreeMap<NodeId, NodeSeen>,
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
        self.nodes.get(&node).is_some_and(|seen| matches!(seen.liveness, Liveness::Down | Liveness::Unknown))
    }
}

/// Everything that is not well.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unwell {
    /// The most urgent kind first, and by name within it.
    pub troubles: Vec<Trouble>,
    /// Number of machines of each tenant that should run and are not well. Machines of services count one by one,
    /// though each service has one entry in `troubles`.
    pub machines: BTreeMap<Name, u32>,
}

/// Judges everything: `wished` against `observed`, at a time of the cluster.
pub fn unwell(wished: &State, observed: &Observed, now_ms: u64) -> Unwell {
    let mut faults = machines::faults(wished, observed, now_ms);
    let mut machines = BTreeMap::new();
    for record in faults.keys().filter_map(|id| wished.machines.get(id)) {
        *machines.entry(record.tenant.clone()).or_default() += 1;
    }
    let mut troubles = cluster::quorum(observed);
    troubles.extend(cluster::nodes(wished, observed, now_ms));
    troubles.extend(cluster::backups(wished, now_ms));
    // A problem of a service covers its machines: their faults are taken out of `faults`.
    let services = services::troubles(wished, &mut faults, now_ms);
    troubles.extend(machines::troubles(wished, faults));
    troubles.extend(services);
    troubles.extend(volumes::troubles(wished, observed, now_ms));
    troubles.extend(dedication::troubles(wished));
    troubles.extend(placement::troubles(wished));
    troubles.extend(certificates::troubles(wished, now_ms));
    troubles.extend(tenants::troubles(wished));
    troubles.extend(policies::troubles(wished, now_ms));
    let rank = |kind| TroubleKind::ALL.iter().position(|other| *other == kind);
    troubles
        .sort_by(|a, b| (rank(a.kind), &a.tenant, &a.name, a.code).cmp(&(rank(b.kind), &b.tenant, &b.name, b.code)));
    Unwell { troubles, machines }
}

/// A command line about a resource of a tenant.
fn command(tenant: &Name, words: &str) -> String {
    format!("smartnode --tenant {tenant} {words}")
}

#[cfg(test)]
mod tests;
