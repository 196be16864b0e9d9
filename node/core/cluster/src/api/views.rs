//! Finds nodes and builds their API views.

use fabric::NodeId;
use fabric::model::{Name, NodeRecord, NodeState, RaftRole};
use raft_store::ledger::LedgerStatus;
use smartnode_api_types::backend::NodeView;
use smartnode_api_types::failure::Failure;

use crate::cluster::Cluster;
use crate::liveness::{displayed_liveness, liveness};
use crate::volume_holders::volume_holders;

/// Minimum length of a node id prefix.
const ID_DIGITS_MIN: usize = 6;
/// Maximum volumes listed as having their only copy on a node.
const LAST_COPIES_MAX: usize = 64;
/// Maximum volumes listed with their longest planned downtime.
const ABSENCE_LIMITS_MAX: usize = 64;

/// Finds a node by name, id or unambiguous id prefix.
pub fn find_node(cluster: &Cluster, text: &str) -> Result<NodeRecord, Failure> {
    cluster.ledger().read(|state| {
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
            (Some(_), Some(_)) => Err(Failure::invalid("node", text, "an id prefix that matches only one node")),
            _ => Err(Failure::not_found("node", text)),
        }
    })
}

/// A node's Raft role according to the ledger. Gossip is not used, because a dead node's gossiped role is stale.
fn raft_role(node: NodeId, ledger: &LedgerStatus) -> RaftRole {
    match ledger {
        _ if ledger.leader == Some(node) => RaftRole::Leader,
        _ if ledger.voters.contains(&node) || ledger.witnesses.contains(&node) => RaftRole::Voter,
        _ if ledger.standbys.contains(&node) => RaftRole::Standby,
        _ => RaftRole::Spare,
    }
}

fn removal_warning(cluster: &Cluster, node: NodeId) -> Option<String> {
    // A node that is reachable stops its machines when it is removed.
    let is_reachable = liveness(cluster, node).0 == smartnode_api_types::backend::Liveness::Alive;
    cluster.ledger().read(|state| {
        let unleased = if is_reachable { None } else { state.unleased_warning(node) };
        unleased.into_iter().chain(state.last_dedicated_warning(node)).reduce(|all, next| format!("{all}; {next}"))
    })
}

fn absence_limits_ms(cluster: &Cluster, node: NodeId) -> Vec<(String, u64)> {
    let mut limits: Vec<(String, u64)> = cluster.ledger().read(|state| {
        state.absence_limits_ms(node).map(|(volume, ms)| (format!("{}/{}", volume.tenant, volume.name), ms)).collect()
    });
    limits.sort_by_key(|(_, ms)| *ms);
    limits.truncate(ABSENCE_LIMITS_MAX);
    limits
}

pub fn node_view(cluster: &Cluster, ledger: &LedgerStatus, record: NodeRecord) -> NodeView {
    let (liveness, liveness_since_ms) = displayed_liveness(cluster, record.id);
    let state = cluster.gossip_states().get(&record.id).map(|state| {
        let raft = if ledger.voters.is_empty() { state.raft_role } else { raft_role(record.id, ledger) };
        NodeState { raft_role: raft, ..NodeState::clone(state) }
    });
    let role = cluster.role();
    let (free, machines, last_copies) = cluster.ledger().read(|ledger| {
        let volumes = ledger.last_copies_on(record.id).filter(|volume| {
            volume_holders(ledger, volume, role).difference(&ledger.partial_holders(volume)).count() == 1
        });
        let last_copies = volumes.map(|volume| format!("{}/{}", volume.tenant, volume.name));
        let last_copies: Vec<String> = last_copies.take(LAST_COPIES_MAX).collect();
        (ledger.free_capacity(record.id), ledger.machine_count_on(record.id) as u32, last_copies)
    });
    let pressure = cluster.gossip().supplements().pressure(record.id);
    let host = cluster.gossip().supplements().host(record.id).cloned().unwrap_or_default();
    let is_witness =
        ledger.witnesses.contains(&record.id) || cluster.ledger().read(|state| state.is_witness(record.id));
    NodeView {
        architecture: cluster.ledger().read(|state| state.architecture_of(record.id).map(str::to_owned)),
        unapproved: match role {
            fabric::model::Role::Voter => cluster.ledger().read(|state| state.unapproved_settings(&record)),
            _ => Vec::new(),
        },
        ingress_ports: cluster
            .ledger()
            .read(|state| state.settings.extension.ingress_ports.get(&record.id).cloned())
            .unwrap_or_default(),
        changing_role: cluster.ledger().read(|state| state.pending_role(record.id).is_some()),
        dedicated_to: cluster.ledger().read(|state| state.dedicated_to(record.id).cloned()),
        removal_warning: removal_warning(cluster, record.id),
        max_absence_ms: absence_limits_ms(cluster, record.id),
        record,
        liveness,
        liveness_since_ms,
        state,
        pressure,
        host,
        is_witness,
        free,
        machine_count: machines,
        last_copies,
    }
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
            is_reconfiguring: false,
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
