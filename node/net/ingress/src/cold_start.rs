//! After a host's start, counts a routed machine as ready only once it has been seen running.
//!
//! Gossip lists only unready machines. One that has yet to start again, as while its site waits for its peer, would
//! otherwise look ready, and the health URL would succeed. The first views come from a ledger that is still replaying
//! its log, so every machine is checked until a current view names those that existed at the start.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{MachineRecord, MachineState, Role};
use fabric::{MachineId, NodeId};
use raft_store::feed::{IngressRoute, IngressView};
use raft_store::ledger::Ledger;
use smartnode_agent::Agent;
use smartnode_cluster::Cluster;
use tokio::time::sleep;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Waits for a view that includes every acknowledged write.
pub(crate) async fn current_view(ledger: &Ledger) -> IngressView {
    let mut attempt = 0;
    loop {
        if let Some(view) = ledger.current_ingress_view(attempt).await {
            return view;
        }
        attempt += 1;
        sleep(RETRY_DELAY).await;
    }
}

/// The machines that had a route when this host started, and that have not been seen running since.
#[derive(Debug, Default)]
pub(crate) struct UnseenMachines {
    /// The machines of the first current view. `None` stands for all machines.
    initial: Option<BTreeSet<MachineId>>,
    seen: BTreeSet<MachineId>,
    /// The view that `routed` was computed from.
    view: Option<Arc<IngressView>>,
    /// The unseen machines that have a node.
    pub routed: BTreeSet<MachineId>,
}

impl UnseenMachines {
    /// Stops checking machines that are not in these current routes.
    pub(crate) fn limit_to(&mut self, routes: &[IngressRoute]) {
        (self.initial, self.view) = (Some(routes.iter().map(|route| route.machine).collect()), None);
    }

    fn select(&mut self, routes: &[IngressRoute], can_query: impl Fn(NodeId) -> bool) {
        let placed = routes.iter().filter(|route| route.node.is_some_and(&can_query)).map(|route| route.machine);
        let is_unseen =
            |id: &MachineId| !self.seen.contains(id) && self.initial.as_ref().is_none_or(|it| it.contains(id));
        self.routed = placed.filter(is_unseen).collect();
    }

    fn mark_seen(&mut self, id: MachineId) {
        self.routed.remove(&id);
        self.seen.insert(id);
    }

    /// Asks the owners about the unseen machines of this view. A worker can query only itself.
    pub(crate) async fn refresh(&mut self, view: &Arc<IngressView>, cluster: &Cluster, agent: &Agent) {
        if self.view.replace(view.clone()).is_none_or(|previous| !Arc::ptr_eq(&previous, view)) {
            let (me, is_worker) = (cluster.me(), cluster.role() == Role::Worker);
            self.select(&view.routes, |node| node == me || !is_worker);
        }
        if self.routed.is_empty() {
            return;
        }
        let mut records: Vec<MachineRecord> = cluster
            .ledger()
            .read(|state| self.routed.iter().filter_map(|id| state.machines.get(id).cloned()).collect());
        let active = cluster.membership().active();
        records.retain(|it| it.placement.is_some_and(|at| at.node == cluster.me() || active.contains_key(&at.node)));
        for (id, status) in agent.observe(&records).await.statuses {
            if matches!(status.state, MachineState::Running | MachineState::Frozen) {
                self.mark_seen(id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Routes from pairs of a machine and its node.
    fn routes(pairs: &[(u8, Option<u8>)]) -> Vec<IngressRoute> {
        let route = |(machine, node): &(u8, Option<u8>)| IngressRoute {
            host: "shop.example".into(),
            path: String::new(),
            port: None,
            tenant: "acme".parse().unwrap(),
            machine: MachineId([*machine; 16]),
            node: node.map(|node| NodeId([node; 32])),
            share: [0, 100],
        };
        pairs.iter().map(route).collect()
    }

    fn select(unseen: &mut UnseenMachines, pairs: &[(u8, Option<u8>)]) -> Vec<u8> {
        unseen.select(&routes(pairs), |node| node != NodeId([9; 32]));
        unseen.routed.iter().map(|id| id.0[0]).collect()
    }

    #[test]
    fn a_machine_that_the_first_view_lacks_is_unseen_until_it_runs() {
        let mut unseen = UnseenMachines::default();
        assert!(select(&mut unseen, &[(1, None)]).is_empty());
        assert_eq!(select(&mut unseen, &[(1, Some(1)), (2, Some(1))]), [1, 2]);
        unseen.mark_seen(MachineId([1; 16]));
        assert_eq!(select(&mut unseen, &[(1, Some(1)), (2, Some(1))]), [2]);
    }

    #[test]
    fn machines_of_the_current_view_stay_unseen_while_the_local_view_lags() {
        let mut unseen = UnseenMachines::default();
        unseen.limit_to(&routes(&[(1, Some(1)), (2, None)]));
        assert!(select(&mut unseen, &[]).is_empty());
        assert_eq!(select(&mut unseen, &[(1, Some(1)), (2, Some(2)), (3, Some(1))]), [1, 2], "3 is newer");
    }

    #[test]
    fn a_machine_whose_node_cannot_be_queried_is_left_to_gossip() {
        assert_eq!(select(&mut UnseenMachines::default(), &[(1, Some(9)), (2, Some(1))]), [2]);
    }
}
