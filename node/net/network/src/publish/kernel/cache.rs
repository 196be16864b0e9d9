//! Reuses a plan until its inputs change. Local sockets must be polled, but a plan visits every published machine.

use std::sync::Arc;

use fabric::{MachineId, NodeId};
use netvirt::switch::PortTable;
use raft_store::feed::FeedView;
use smartnode_cluster::Health;

use super::plan::{Backend, Facts, KernelTarget, NodeAddress, plan};
use crate::publish::{ListenAddr, port_routes};

/// Everything besides the view that a plan depends on. See [`Facts`].
#[derive(Default, PartialEq, Eq)]
pub(super) struct Inputs {
    pub open: Vec<ListenAddr>,
    pub proxied: Vec<ListenAddr>,
    pub backends: Vec<Backend>,
    pub addresses: Vec<NodeAddress>,
    pub health: Health,
    pub ready_here: Vec<MachineId>,
    pub has_input_firewall: bool,
}

#[derive(Default)]
pub(super) struct PlanCache {
    view: Arc<FeedView>,
    /// The ports in `view`, sorted.
    published: Vec<ListenAddr>,
    /// `None` if `planned` is outdated.
    inputs: Option<Inputs>,
    pub planned: (PortTable, Vec<KernelTarget>),
}

impl PlanCache {
    pub(super) fn set_view(&mut self, view: &Arc<FeedView>) {
        let before = std::mem::replace(&mut self.view, view.clone());
        if !Arc::ptr_eq(&before, view)
            && (before.published_ports != view.published_ports
                || before.port_owners != view.port_owners
                || before.ingress_listeners != view.ingress_listeners)
        {
            self.published = port_routes(&view.published_ports).keys().copied().collect();
            self.inputs = None;
        }
    }

    pub(super) fn is_published(&self, listen: &ListenAddr) -> bool {
        self.published.binary_search(listen).is_ok()
    }

    /// Returns whether a new plan was needed.
    pub(super) fn update(&mut self, me: NodeId, inputs: Inputs) -> bool {
        if self.inputs.as_ref() == Some(&inputs) {
            return false;
        }
        let Inputs { open, proxied, backends, addresses, health, ready_here, has_input_firewall } =
            &*self.inputs.insert(inputs);
        let is_ready = |node: NodeId, machine: MachineId| {
            if node == me { ready_here.contains(&machine) } else { !health.is_unready(node, machine) }
        };
        let (view, has_input_firewall) = (&*self.view, *has_input_firewall);
        self.planned =
            plan(&Facts { me, view, open, proxied, backends, addresses, is_ready: &is_ready, has_input_firewall });
        true
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{PortKind, Publish};
    use raft_store::feed::PublishedPort;

    use super::*;

    #[test]
    fn polling_plans_again_only_after_a_change() {
        let (me, machine, kind) = (NodeId([1; 32]), MachineId([1; 16]), PortKind::Tcp);
        let listen: ListenAddr = (kind, "[::]:8080".parse().unwrap());
        let mut cache = PlanCache::default();
        let mut poll = |index: u64, host_port: u16, ready: &[MachineId]| {
            let port = Publish { ip: None, host_port, machine_port: 80 };
            let published_ports = vec![PublishedPort { port, machine, node: Some(me), kind }];
            cache.set_view(&Arc::new(FeedView { at: (1, index), published_ports, ..FeedView::default() }));
            assert_eq!(cache.is_published(&listen), host_port == 8080);
            let backends = vec![Backend { machine, kind, address: ([240, 0, 0, 4], 80).into() }];
            let inputs = Inputs { open: vec![listen], backends, ready_here: ready.to_vec(), ..Inputs::default() };
            (cache.update(me, inputs), cache.planned.1.len())
        };
        assert_eq!(poll(1, 8080, &[]), (true, 0));
        assert_eq!(poll(1, 8080, &[machine]), (true, 1));
        assert_eq!(poll(2, 8080, &[machine]), (false, 1));
        assert_eq!(poll(3, 9090, &[machine]), (true, 0));
    }
}
