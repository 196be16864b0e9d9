//! Reports the nodes that may still accept revoked tokens.
//!
//! Each node checks tokens against its own ledger replica, and rejects all of them once that is older than
//! [`REPLICA_AGE_MAX`]. A node that lacks a revocation therefore accepts the token for at most that long. VPN gateways
//! have no such limit.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::NodeId;
use raft_store::command::{Command, Outcome, PolicyKey};
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::freshness::{PendingRevocation, note_revocation};
use smartnode_cluster::{Cluster, Requests};

use crate::authentication::REPLICA_AGE_MAX;

/// A node closes open streams only after its next check of their tokens, which first tries to reach the leader.
const STREAM_CLOSE_DELAY: Duration = Duration::from_secs(10);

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

/// Requests confirmation of the committed entry `index` from every node that checks tokens. `before` has the VPN
/// clients from before the revocation.
pub(crate) async fn confirm(cluster: &Cluster, index: u64, before: &VpnGateways) -> Option<PendingRevocation> {
    let until_ms = cluster.ledger().now_ms() + (REPLICA_AGE_MAX + STREAM_CLOSE_DELAY).as_millis() as u64;
    let nodes = cluster.unconfirmed_nodes(index, None).await;
    let has_deadline = !may_serve_deleted_client(before, &vpn_gateways(cluster), &nodes);
    PendingRevocation::new(nodes.into_values().collect(), has_deadline.then_some(until_ms))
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
    use raft_store::command::PolicyKind;

    use super::*;

    #[test]
    fn only_a_gateway_of_a_deleted_client_removes_the_deadline() {
        let client = |name: &str, node: u8| (PolicyKey::new(PolicyKind::Client, None, name), vec![NodeId([node; 32])]);
        let before = VpnGateways::from([client("deleted", 1), client("other", 2)]);
        let after = VpnGateways::from([client("other", 2)]);
        let check = |node: u8| may_serve_deleted_client(&before, &after, &[(NodeId([node; 32]), String::new())].into());
        assert_eq!([1, 2, 3].map(check), [true, false, false]);
    }
}
