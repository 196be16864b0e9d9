//! Reports the nodes that may still accept revoked tokens.
//!
//! Each node checks tokens against its own ledger replica, and rejects all of them once that is older than
//! [`REPLICA_AGE_MAX`]. A node that lacks a revocation therefore accepts the token for at most that long. VPN gateways
//! have no such limit.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::NodeId;
use raft_store::command::{Command, Outcome, PolicyKey};
use raft_store::state::{FormerNodeRecord, State};
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::freshness::{PendingRevocation, note_revocation};
use smartnode_cluster::{Cluster, Requests};

use crate::authentication::REPLICA_AGE_MAX;

/// A node closes open streams only after its next check of their tokens, which first tries to reach the leader.
const STREAM_CLOSE_DELAY: Duration = Duration::from_secs(10);
/// How long a node that is cut off may still accept a token.
const ACCEPTED_MS_MAX: u64 = (REPLICA_AGE_MAX.as_millis() + STREAM_CLOSE_DELAY.as_millis()) as u64;

/// The gateways of each VPN client.
pub(crate) type VpnGateways = BTreeMap<PolicyKey, Vec<NodeId>>;

pub(crate) fn vpn_gateways(cluster: &Cluster) -> VpnGateways {
    cluster.ledger().read(|state| state.vpn_clients().map(|it| (it.key.clone(), it.value.gateways.clone())).collect())
}

/// Whether one of the `unconfirmed` nodes is a gateway of a client that was deleted.
fn may_serve_deleted_client(before: &VpnGateways, after: &VpnGateways, unconfirmed: &BTreeMap<NodeId, String>) -> bool {
    let deleted = before.iter().filter(|(key, _)| !after.contains_key(*key));
    deleted.flat_map(|(_, gateways)| gateways).any(|node| unconfirmed.contains_key(node))
}

/// The removed nodes whose replicas may still be recent enough to accept tokens. They cannot confirm, and the ledger
/// retains neither their roles nor whether they were cut off. A node that removed itself was connected.
fn recently_removed(state: &State, now_ms: u64) -> BTreeMap<NodeId, String> {
    let removed_itself = |former: &FormerNodeRecord| {
        let mut removals = state.audit.iter().filter(|entry| entry.verb == "remove-node");
        removals.any(|entry| entry.node == former.node && state.time_of(entry.at_ms) == former.removed_ms)
    };
    let recent = state.former_nodes.values().filter(|it| now_ms.saturating_sub(it.removed_ms) < ACCEPTED_MS_MAX);
    recent.filter(|it| !removed_itself(it)).map(|it| (it.node, it.name.to_string())).collect()
}

/// Requests confirmation of the committed entry `index` from every node that checks tokens. `before` has the VPN
/// clients from before the revocation.
pub(crate) async fn confirm(cluster: &Cluster, index: u64, before: &VpnGateways) -> Option<PendingRevocation> {
    let now_ms = cluster.ledger().now_ms();
    let mut nodes = cluster.unconfirmed_nodes(index, None).await;
    nodes.extend(cluster.ledger().read(|state| recently_removed(state, now_ms)));
    let has_deadline = !may_serve_deleted_client(before, &vpn_gateways(cluster), &nodes);
    PendingRevocation::new(nodes.into_values().collect(), has_deadline.then_some(now_ms + ACCEPTED_MS_MAX))
}

/// Reports in the response which nodes lack the committed entry `index`, which revokes a service token.
pub async fn report_token_revocation(cluster: &Cluster, index: u64) {
    note_revocation(confirm(cluster, index, &VpnGateways::new()).await);
}

/// Writes a command that ends or reduces the access of tokens. The response names the nodes that lack it.
pub(crate) async fn write_and_confirm(requests: &Requests, write: &Write, command: Command) -> Result<Outcome> {
    let before = vpn_gateways(requests.cluster());
    let applied = requests.write_with_index(write, command).await?;
    if !write.dry_run {
        note_revocation(confirm(requests.cluster(), applied.index, &before).await);
    }
    Ok(applied.outcome)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft_store::command::PolicyKind;
    use raft_store::state::AuditEntry;

    use super::*;

    #[test]
    fn removed_node_is_listed_until_its_replica_expires_unless_it_left() {
        let (mut state, node) = (State::default(), NodeId([1; 32]));
        state.former_nodes.insert(node, FormerNodeRecord { node, name: "n1".parse().unwrap(), removed_ms: 5 });
        assert_eq!(recently_removed(&state, ACCEPTED_MS_MAX + 4), BTreeMap::from([(node, "n1".to_owned())]));
        assert!(recently_removed(&state, ACCEPTED_MS_MAX + 5).is_empty());
        state.audit.push_back(Arc::new(AuditEntry {
            index: 1,
            at_ms: 5,
            node,
            subject: "root".into(),
            verb: "remove-node".into(),
            tenant: None,
            target: "n1".into(),
            result: "ok".into(),
            prev: fabric::Digest::default(),
        }));
        assert!(recently_removed(&state, 5).is_empty());
    }

    #[test]
    fn only_a_gateway_of_a_deleted_client_removes_the_deadline() {
        let client = |name: &str, node: u8| (PolicyKey::new(PolicyKind::Client, None, name), vec![NodeId([node; 32])]);
        let before = VpnGateways::from([client("deleted", 1), client("other", 2)]);
        let after = VpnGateways::from([client("other", 2)]);
        let check = |node: u8| may_serve_deleted_client(&before, &after, &[(NodeId([node; 32]), String::new())].into());
        assert_eq!([1, 2, 3].map(check), [true, false, false]);
    }
}
