//! Reports the age of quarantined disks and retained volumes.
//!
//! Both identify their tenant only by name, and a name can be reused after the tenant is deleted. Data that is older
//! than the current tenant belongs to an earlier one. The time of quarantine cannot be used for this, since a node that
//! was down may quarantine data after the name was reused. Ages are sent instead of timestamps, so that a wrong host
//! clock does not matter.

use fabric::limits::CALL_TIMEOUT;
use fabric::{NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, decode_message, require_started, require_voter};

use crate::agent::Agent;

/// Requests [`DataAgesV1`] from a node.
pub(crate) const DATA_AGES: RpcKind = 394;

/// The response to `DATA_AGES`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct DataAgesV1 {
    /// For each quarantined disk and retained volume: its id, and the milliseconds since it was created on the node.
    pub ages_ms: Vec<(String, u64)>,
}

records!(DataAgesV1 = (635, 1));

/// Serves [`DATA_AGES`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Agent>) {
    router.on_with(DATA_AGES, starting, |starting, peer, _| serve(starting, peer));
}

async fn serve(starting: Starting<Agent>, peer: Peer) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let agent = require_started(&starting)?;
    Ok(wire::encode(&local_ages(&agent).await?))
}

async fn local_ages(agent: &Agent) -> Result<DataAgesV1, Refusal> {
    let disks = agent.runtime.quarantined_disks().await?;
    let volumes = agent.volume_store.list_retained().await?;
    let disks = disks.into_iter().map(|disk| (disk.id, disk.created_host_ms));
    let volumes = volumes.into_iter().map(|content| (content.retention.id.short(), content.created_host_ms));
    let now_ms = agent.cluster.now_ms();
    let ages = disks.chain(volumes).map(|(id, created_ms)| (id, now_ms.saturating_sub(created_ms)));
    Ok(DataAgesV1 { ages_ms: ages.collect() })
}

/// Fetches the ages from a node.
///
/// # Errors
/// If the node does not respond, or cannot read its disk.
pub(crate) async fn fetch(agent: &Agent, node: NodeId) -> Result<DataAgesV1, Refusal> {
    if node == agent.cluster.me() {
        return local_ages(agent).await;
    }
    decode_message(&agent.cluster.call(node, DATA_AGES, Vec::new(), CALL_TIMEOUT).await?)
}
