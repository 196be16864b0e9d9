//! Compares this host's wall clock with those of other nodes.

use std::time::Duration;

use fabric::{NodeId, PeerContact, Refusal, Rpc, RpcKind, records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::rpc;
use crate::starting::{Starting, require_started};

/// Requests a node's wall clock time.
pub(crate) const CLOCK: RpcKind = 340;
/// Number of peers to query. The median of three tolerates one wrong clock.
const PEERS_MAX: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ClockResponseV1 {
    /// Unix milliseconds.
    pub wall_ms: u64,
}

records!(ClockResponseV1 = (395, 1));

/// Serves [`CLOCK`].
pub(crate) async fn serve(starting: Starting<Cluster>) -> Result<Vec<u8>, Refusal> {
    let wall_ms = require_started(&starting)?.now_ms();
    Ok(wire::encode(&ClockResponseV1 { wall_ms }))
}

/// How far this host's clock is ahead of its peers', in milliseconds. `None` if no peer responds.
pub async fn clock_ahead_ms(cluster: &Cluster) -> Option<i64> {
    // Skip peers that would cost a node behind NAT a new connection.
    let quiet = cluster.gossip().quiet_nodes();
    let is_near = |node: &NodeId| *node != cluster.me() && !matches!(quiet.contact(*node), PeerContact::Via(_));
    let others = cluster.membership().active().into_keys().filter(is_near);
    let offsets = join_all(others.take(PEERS_MAX).map(|node| measure_offset(cluster, node))).await;
    median(offsets.into_iter().flatten().collect())
}

async fn measure_offset(cluster: &Cluster, node: NodeId) -> Option<i64> {
    let before = cluster.now_ms();
    let response = cluster.transport().call(node, CLOCK, Vec::new(), TIMEOUT).await.ok()?;
    // Assume that the peer read its clock halfway through the round trip.
    let ours = before.midpoint(cluster.now_ms());
    let theirs: ClockResponseV1 = rpc::decode_message(&response).ok()?;
    Some(ours as i64 - theirs.wall_ms as i64)
}

fn median(mut ahead: Vec<i64>) -> Option<i64> {
    ahead.sort();
    // With an even count, pick the middle value closer to zero: if this host agrees with half of its peers, together
    // they form a majority.
    let (upper, lower) = (*ahead.get(ahead.len() / 2)?, ahead[(ahead.len() - 1) / 2]);
    Some(std::cmp::min_by_key(lower, upper, |ms| ms.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_among_three_does_not_count() {
        assert_eq!(median(vec![3_600_000, 4, -2]), Some(4));
        assert_eq!([median(vec![3_600_000, 4]), median(vec![-3_600_000, 4])], [Some(4); 2]);
        assert_eq!(median(vec![]), None);
    }
}
