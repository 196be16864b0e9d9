//! After a host's start, counts a routed machine as ready only once it has been seen running.
//!
//! Gossip lists only unready machines. One that has yet to start again, as while its site waits for its peer, would
//! otherwise look ready, and the health URL would succeed.

use std::collections::BTreeSet;

use fabric::MachineId;
use fabric::model::{MachineRecord, MachineState};
use raft_store::feed::IngressView;
use smartnode_agent::Agent;
use smartnode_cluster::Cluster;

fn placed_machines(view: &IngressView) -> BTreeSet<MachineId> {
    view.routes.iter().filter(|route| route.node.is_some()).map(|route| route.machine).collect()
}

/// The machines that had a route when this host started, and that have not been seen running since.
#[derive(Debug, Default)]
pub(crate) struct UnseenMachines(pub BTreeSet<MachineId>);

impl UnseenMachines {
    pub(crate) fn of(view: &IngressView) -> Self {
        UnseenMachines(placed_machines(view))
    }

    /// Removes the machines that run or have lost their route. A worker can query only its own.
    pub(crate) async fn refresh(&mut self, view: &IngressView, cluster: &Cluster, agent: &Agent) {
        if self.0.is_empty() {
            return;
        }
        let routed = &self.0 & &placed_machines(view);
        let mut records: Vec<MachineRecord> =
            cluster.ledger().read(|state| routed.iter().filter_map(|id| state.machines.get(id).cloned()).collect());
        self.0 = records.iter().map(|record| record.id).collect();
        let active = cluster.membership().active();
        records.retain(|it| it.placement.is_some_and(|at| at.node == cluster.me() || active.contains_key(&at.node)));
        let observed = agent.observe(&records).await;
        let is_up = |state: MachineState| matches!(state, MachineState::Running | MachineState::Frozen);
        self.0.retain(|id| !observed.statuses.get(id).is_some_and(|status| is_up(status.state)));
    }
}
