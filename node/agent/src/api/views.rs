//! Builds API views from records and observations.

use std::time::Duration;

use fabric::human;
use fabric::ids::NodeId;
use fabric::model::{Desired, MachineRecord, MachineState, MachineStatus, Name, NodeRecord, NodeState, RaftRole};
use raft_store::ledger::LedgerStatus;
use raft_store::state::State;
use smartnode_api::backend::{MachineView, NodeView};
use smartnode_api::failure::Failure;
use smartnode_machines::volumes;
use smartnode_member::cluster::Cluster;
use smartnode_member::liveness::liveness;

/// Minimum length of a node id prefix.
const ID_DIGITS_MIN: usize = 6;
/// Maximum volumes listed as having their only copy on a node.
const LAST_COPIES_MAX: usize = 64;

/// Finds a node by name, id or unambiguous id prefix.
pub fn find_node(cluster: &Cluster, text: &str) -> Result<NodeRecord, Failure> {
    cluster.ledger.read(|state| {
        let named = text.parse::<Name>().ok().and_then(|name| state.node_by_name(&name));
        if let Some(record) = named {
            return Ok(record.clone());
        }
        if text.len() < ID_DIGITS_MIN || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(Failure::not_found("node", text));
        }
        let mut found = state.nodes.values().filter(|record| record.id.to_string().starts_with(text));
        match (found.next(), found.next()) {
            (Some(record), None) => Ok(record.clone()),
            (Some(_), Some(_)) => Err(Failure::invalid("node", text, "several nodes begin with this id")),
            _ => Err(Failure::not_found("node", text)),
        }
    })
}

/// A node's Raft role according to the ledger. The role that it gossiped may predate its death.
fn raft_role(node: NodeId, ledger: &LedgerStatus) -> RaftRole {
    match ledger {
        _ if ledger.leader == Some(node) => RaftRole::Leader,
        _ if ledger.voters.contains(&node) || ledger.witnesses.contains(&node) => RaftRole::Voter,
        _ if ledger.standbys.contains(&node) => RaftRole::Standby,
        _ => RaftRole::Spare,
    }
}

pub fn node(cluster: &Cluster, ledger: &LedgerStatus, record: NodeRecord) -> NodeView {
    let (liveness, liveness_since_ms) = liveness(cluster, record.id);
    let state = cluster.gossip_states().get(&record.id).map(|state| {
        let raft = if ledger.voters.is_empty() { state.raft } else { raft_role(record.id, ledger) };
        NodeState { raft, ..NodeState::clone(state) }
    });
    let (free, machines, last_copies) = cluster.ledger.read(|ledger| {
        let last_copies = ledger.last_copies_on(record.id).map(|volume| format!("{}/{}", volume.tenant, volume.name));
        let last_copies: Vec<String> = last_copies.take(LAST_COPIES_MAX).collect();
        (ledger.free_capacity(record.id), ledger.machines_on(record.id).count() as u32, last_copies)
    });
    let pressure = cluster.gossip.supplements().pressure(record.id);
    let host = cluster.gossip.supplements().host(record.id).cloned().unwrap_or_default();
    let is_witness = ledger.witnesses.contains(&record.id) || cluster.ledger.read(|state| state.is_witness(record.id));
    NodeView {
        dedicated_to: cluster.ledger.read(|state| state.dedicated_to(record.id).cloned()),
        removal_warning: cluster.ledger.read(|state| state.last_dedicated_warning(record.id)),
        record,
        liveness,
        liveness_since_ms,
        state,
        pressure,
        host,
        is_witness,
        free,
        machines,
        last_copies,
    }
}

fn name_of(state: &State, node: NodeId) -> Name {
    state.name_of(node).parse().expect("names are valid, and hexadecimal digits are a name")
}

/// The reference in a registry of a tenant's image, if it was pulled or imported.
pub fn image_reference(state: &State, tenant: &Name, image: &Name) -> Option<String> {
    let image = state.images.get(&(tenant.clone(), image.clone()))?;
    Some(image.source.reference.clone()).filter(|reference| !reference.is_empty())
}

/// A machine with the names of its nodes.
pub fn machine(cluster: &Cluster, mut record: MachineRecord, status: Option<MachineStatus>) -> MachineView {
    let now_ms = cluster.ledger.now_ms();
    let left_ms = record.not_before_ms.saturating_sub(now_ms);
    // Once the backoff has expired, the machine is either being retried or waiting for something else.
    if let Some(reason) = record.wait_reason.as_mut().filter(|_| record.failures > 0 && left_ms > 0) {
        let left = human::duration(Duration::from_millis(left_ms));
        reason.push_str(&format!("; attempt {} in {left}", record.failures + 1));
    }
    let (node, pinned, moving_to, image_reference, filling) = cluster.ledger.read(|state| {
        let placement = record.placement;
        (
            placement.map(|placement| name_of(state, placement.node)),
            record.spec.pinned.map(|node| name_of(state, node)),
            placement.and_then(|placement| placement.moving).map(|moving| name_of(state, moving.to)),
            image_reference(state, &record.tenant, &record.spec.image),
            volumes::filling_reason(state, &record),
        )
    });
    match record.desired {
        Desired::Deleted => record.wait_reason = node.as_ref().map(|node| format!("being deleted: waits for {node}")),
        Desired::Running if filling.is_some() => record.wait_reason = filling,
        _ => {}
    }
    let status = with_exit_status(&record, status);
    MachineView { record, node, pinned, moving_to, image_reference, status }
}

/// Applies the exit code from the ledger to a machine's status. The ledger has it even if the node is gone or received
/// the machine in a later move.
fn with_exit_status(record: &MachineRecord, status: Option<MachineStatus>) -> Option<MachineStatus> {
    let Some(code) = record.exit_code else { return status };
    let mut status = status.unwrap_or_else(|| MachineStatus {
        requested_restarts: record.restarts,
        ..MachineStatus::new(record.id, record.epoch, MachineState::Stopped)
    });
    if matches!(status.state, MachineState::Stopped | MachineState::Exited) {
        status.state = MachineState::Exited;
        status.exit_code = Some(code);
        status.reason.get_or_insert_with(|| format!("its program ended with {code}"));
    }
    Some(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_role_comes_from_ledger_status() {
        let node = |number: u8| NodeId([number; 32]);
        let ledger = LedgerStatus {
            witnesses: vec![],
            role: RaftRole::Leader,
            leader: Some(node(2)),
            term: 2,
            applied: 0,
            committed: 0,
            epoch: 0,
            voters: vec![node(1), node(2)],
            changing: false,
            standbys: vec![node(3)],
            unreachable: vec![node(1)],
            tolerance: None,
            tolerance_message: String::new(),
            staleness: None,
            halted: None,
        };
        let roles = [1, 2, 3, 4].map(|number| raft_role(node(number), &ledger));
        assert_eq!(roles, [RaftRole::Voter, RaftRole::Leader, RaftRole::Standby, RaftRole::Spare]);
    }
}
