//! Decides whether a machine cannot start until an operator changes a host, so that waiting for it is pointless.

use std::task::Poll;

use fabric::model::{Desired, Hypervisor, MachineRecord};
use fabric::{MissingRequirement, NodeId};

use crate::agent::Agent;

/// The number of nodes that the scheduler may try.
const ATTEMPTS_MAX: usize = 3;
/// A node also gossips no hypervisor during its KVM test, which ends within this time after its start.
const KVM_TEST_MS: u64 = 120_000;

/// Whether the last start failed for a missing requirement, and no other node is likely to meet it.
pub(super) fn failed_for_requirement(record: &MachineRecord, node_count: impl FnOnce() -> usize) -> bool {
    let is_bound = record.spec.pinned.is_some() || record.placement.is_some_and(|placement| placement.confirmed);
    record.failures > 0
        && record.wait_reason.as_deref().is_some_and(MissingRequirement::is_stored_in)
        && (is_bound || record.failures as usize >= node_count().min(ATTEMPTS_MAX))
}

/// Whether the machine is an unscheduled VM, and every node that could take it is known to lack QEMU or a feature.
pub(super) fn lacks_hypervisor(agent: &Agent, record: &MachineRecord) -> bool {
    if !record.spec.options.is_vm() || record.placement.is_some() || record.desired != Desired::Running {
        return false;
    }
    let nodes: Vec<NodeId> = agent.cluster.ledger().read(|state| {
        let is_eligible = |node: &NodeId| !state.is_witness(*node) && record.spec.pinned.is_none_or(|it| it == *node);
        state.nodes.keys().copied().filter(is_eligible).collect()
    });
    nodes.into_iter().all(|node| match hypervisor_of(agent, node) {
        Poll::Ready(found) => record.spec.options.unmet_requirement(found.as_ref()).is_some(),
        Poll::Pending => false,
    })
}

fn hypervisor_of(agent: &Agent, node: NodeId) -> Poll<Option<Hypervisor>> {
    let cluster = &agent.cluster;
    if node == cluster.me() {
        return agent.host.hypervisor();
    }
    let now_ms = cluster.clock().wall().as_millis() as u64;
    let since_ms = cluster.membership().members().borrow().get(&node).filter(|it| it.is_active()).map(|it| it.since_ms);
    let is_tested = since_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) > KVM_TEST_MS);
    let gossiped = cluster.gossip().supplements().host(node).map(|host| host.hypervisor.clone());
    gossiped.filter(|found| found.is_some() || is_tested).map_or(Poll::Pending, Poll::Ready)
}

#[cfg(test)]
mod tests {
    use smartnode_cluster::fixtures;

    use super::*;

    #[test]
    fn other_nodes_are_tried_unless_the_machine_is_pinned() {
        let mut record = fixtures::machine(1, None);
        (record.failures, record.wait_reason) = (1, Some("install nftables".into()));
        assert!(!failed_for_requirement(&record, || 1));
        record.wait_reason = Some(MissingRequirement("nftables".into()).reason().encode(6, 512));
        assert!(failed_for_requirement(&record, || 1) && !failed_for_requirement(&record, || 2));
        record.spec.pinned = Some(NodeId([1; 32]));
        assert!(failed_for_requirement(&record, || 9));
        (record.failures, record.spec.pinned) = (3, None);
        assert!(failed_for_requirement(&record, || 9));
    }
}
