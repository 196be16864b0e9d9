//! Finds the nodes that have not applied a ledger entry, such as the revocation of a token.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::Role;
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::Liveness;

use crate::cluster::Cluster;
use crate::liveness::liveness;
use crate::rpc::{decode_message, require_voter};
use crate::starting::{Starting, require_started};

/// Succeeds, with an empty response, once the node's reads include an entry.
pub(crate) const CONFIRM_APPLIED: RpcKind = 1121;
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ConfirmAppliedV1 {
    /// The cluster epoch. An index from before a quorum recovery may name another entry.
    pub epoch: u64,
    pub index: u64,
}

records!(ConfirmAppliedV1 = (1106, 1));

/// Serves [`CONFIRM_APPLIED`].
pub(crate) async fn serve(starting: Starting<Cluster>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let (cluster, entry) = (require_started(&starting)?, decode_message::<ConfirmAppliedV1>(&body)?);
    if !cluster.has_applied(&entry).await {
        return Err(Refusal::new(Code::NotReady, "this node has not applied the ledger entry yet"));
    }
    Ok(Vec::new())
}

impl Cluster {
    /// The nodes with a full ledger that do not confirm within two seconds that they have applied `index`, with their
    /// names. `among` limits the request to some nodes. Nodes before 0.6 cannot confirm.
    pub async fn unconfirmed_nodes(&self, index: u64, among: Option<&[NodeId]>) -> BTreeMap<NodeId, String> {
        let (epoch, nodes) = self.ledger().read(|state| {
            let nodes = state.nodes.values().filter(|node| node.role == Role::Voter);
            let nodes = nodes.filter(|node| among.is_none_or(|among| among.contains(&node.id)));
            (state.settings.epoch, nodes.map(|node| (node.id, node.name.to_string())).collect::<Vec<_>>())
        });
        let (entry, mut requests) = (ConfirmAppliedV1 { epoch, index }, Vec::new());
        for (node, _) in &nodes {
            requests.push(self.confirms(*node, &entry));
        }
        let results = join_all(requests).await;
        nodes.into_iter().zip(results).filter(|(_, confirmed)| !*confirmed).map(|(node, _)| node).collect()
    }

    async fn confirms(&self, node: NodeId, entry: &ConfirmAppliedV1) -> bool {
        if node == self.me() {
            return self.has_applied(entry).await;
        }
        liveness(self, node).0 != Liveness::Down
            && self.call(node, CONFIRM_APPLIED, wire::encode(entry), TIMEOUT).await.is_ok()
    }

    async fn has_applied(&self, entry: &ConfirmAppliedV1) -> bool {
        let applied = tokio::time::timeout(TIMEOUT, self.ledger().wait_applied(entry.index)).await;
        matches!(applied, Ok(Ok(()))) && self.ledger().read(|state| state.settings.epoch >= entry.epoch)
    }
}
