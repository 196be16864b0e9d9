//! Detects clones while the node runs: serves the probe RPCs, and periodically has peers probe this node.

use std::time::Duration;

use fabric::{CallError, NewEvent, NodeId, Peer, Refusal, RpcRouter, Transport, wire};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    CloneDetector, DEPOSIT, IDENTIFY, IDENTIFY_TIMEOUT, Incarnation, PEERS_MAX, PROBE, ProbeResponseV1, ProbeResult,
    SignedIncarnationV1,
};
use crate::cluster::Cluster;
use crate::rpc;
use crate::starting::{Starting, require_started};

/// Number of peers queried in a check, unless the previous one has reached this node.
const PEERS_PER_CHECK: usize = 3;
/// Delay before the first check. A clone that started simultaneously is active by then.
const INITIAL_DELAY: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// A check costs two handshakes per peer, so a quiet node behind NAT checks less often, and through one peer.
const QUIET_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Check interval while this node is unreachable, and once after startup or a rejoin.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum pause between checks.
const COOLDOWN: Duration = Duration::from_millis(250);
/// Consecutive failed checks after which this node counts as unreachable.
const MISSES_MAX: u32 = 3;

impl CloneDetector {
    /// Registers the clone detection RPC handlers.
    pub fn register(&self, transport: &Transport, starting: &Starting<Cluster>) {
        let mut router = RpcRouter::default();
        let (detector, me) = (self.clone(), transport.id());
        router.on(IDENTIFY, move |peer, body| std::future::ready(detector.serve_identify(peer.id == me, &body)));
        router.on_with(PROBE, starting, serve_probe);
        let detector = self.clone();
        router.on(DEPOSIT, move |peer, body| std::future::ready(detector.serve_deposit(peer.id, &body)));
        transport.set_unpooled_router(router);
    }
}

/// Serves [`PROBE`]: sends [`IDENTIFY`] to the requester's last known address and returns the response.
async fn serve_probe(starting: Starting<Cluster>, peer: Peer, request: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let cluster = require_started(&starting)?;
    let requester: Incarnation = rpc::decode_message(&request)?;
    let number = cluster.membership().members().borrow().get(&peer.id).map_or(0, |member| member.incarnation);
    let (deposited, other) = cluster.clone_detector().record_contact(peer.id, &requester);
    let mut probe = ProbeResponseV1 { probed: false, response: deposited, membership_incarnation: number, other };
    if let Some(at) = cluster.transport().reachable_address(peer.id).filter(|_| probe.response.is_none()) {
        let response = cluster.transport().call_at(peer.id, at, IDENTIFY, &request, IDENTIFY_TIMEOUT).await;
        probe.probed = !matches!(response, Err(CallError::Refused(_)));
        probe.response = response.ok().and_then(|response| wire::decode::<SignedIncarnationV1>(&response).ok());
    }
    if let Some(other) =
        probe.response.as_ref().map(|response| response.responder).filter(|responder| !responder.is_same(&requester))
    {
        report_clone(&cluster, peer.id, &requester, &other);
    }
    Ok(wire::encode(&probe))
}

/// Reports once that two daemons have the same key.
fn report_clone(cluster: &Cluster, node: NodeId, one: &Incarnation, other: &Incarnation) {
    if !cluster.clone_detector().should_report(node) {
        return;
    }
    let (winner, loser) = if one.wins_over(other) { (one, other) } else { (other, one) };
    let message = format!(
        "two daemons are running as node {}; keeping the one at {} and stopping the one at {}",
        node.short(),
        winner.address,
        loser.address
    );
    tracing::warn!(node = %node.short(), at = %winner.address, copy = %loser.address, "detected a cloned node");
    let data = vec![("address".into(), winner.address.to_string()), ("copy".into(), loser.address.to_string())];
    cluster.events().record(NewEvent { kind: "node-cloned", subject: node.to_string(), message, data });
}

/// How peers see this node.
#[derive(Debug, Default, PartialEq, Eq)]
struct PeersView {
    other: Option<Incarnation>,
    /// Whether any peer reached this node. `None` if no probe was conclusive.
    reachable: Option<bool>,
    /// The highest membership incarnation number that a peer has for this node.
    incarnation: u64,
}

fn summarize(results: &[(ProbeResult, u64)]) -> PeersView {
    let mut view = PeersView::default();
    for (occupant, incarnation) in results {
        view.incarnation = view.incarnation.max(*incarnation);
        match occupant {
            ProbeResult::Unknown => {}
            ProbeResult::Unreachable => view.reachable = view.reachable.or(Some(false)),
            ProbeResult::Itself => view.reachable = Some(true),
            ProbeResult::Other(other) => view.other = Some(*other),
        }
    }
    view
}

/// Periodically has peers probe this node, until it stops or yields to another incarnation.
pub(crate) async fn watch(cluster: Cluster) {
    let detector = cluster.clone_detector().clone();
    let (mut rejoins, mut address_changes) = (cluster.membership().rejoins(), cluster.advertise().subscribe());
    let (mut delay, mut cursor, mut misses) = (INITIAL_DELAY, 0_usize, 0);
    let mut is_confirmed = false;
    let is_quiet = || cluster.gossip().quiet_nodes().own_anchor().is_some();
    loop {
        let fanout = tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => return,
            // A clone has won, so stop sending anything under this node's identity.
            _ = detector.wait_until_replaced() => return cluster.transport().close().await,
            changed = rejoins.changed() => if changed.is_err() { return } else { PEERS_MAX },
            changed = address_changes.changed() => if changed.is_err() { return } else { PEERS_PER_CHECK },
            () = sleep(delay) => match cursor {
                0 => PEERS_MAX,
                _ if is_confirmed || is_quiet() => 1,
                _ => PEERS_PER_CHECK,
            },
        };
        let mut members: Vec<_> = cluster.membership().active().into_iter().collect();
        // Probes are not relayed, so they would not reach peers behind NAT.
        let supplements = cluster.gossip().supplements();
        let is_public = |node| supplements.host(node).is_none_or(|host| host.nat.is_none());
        if members.iter().any(|(node, _)| *node != cluster.me() && is_public(*node)) {
            members.retain(|(node, _)| is_public(*node));
        }
        // After startup or a rejoin, start at the first peer, so that clones with the same address query the same
        // peers.
        let offset = usize::from(cluster.me().0[0]);
        let first = if fanout == PEERS_MAX { 0 } else { cursor.wrapping_add(offset) % members.len().max(1) };
        let targets = members.iter().cycle().skip(first).take(fanout.min(members.len()));
        let results = join_all(targets.map(|member| detector.probe_via(cluster.transport(), *member))).await;
        cursor = cursor.wrapping_add(fanout);
        let view = summarize(&results);
        is_confirmed = fanout != PEERS_MAX && view.reachable == Some(true) && view.other.is_none();
        if let Some(other) = view.other {
            detector.resolve_conflict(&other);
            // This request lets the other incarnation detect the conflict, too.
            detector.identify(cluster.transport(), other.address).await;
            if detector.winner().is_some() {
                continue;
            }
        }
        cluster.membership().supersede(view.incarnation).await;
        misses = match view.reachable {
            _ if cluster.advertise().nat().is_some() => 0,
            Some(false) => misses + 1,
            Some(true) => 0,
            None => misses,
        };
        if cluster.advertise().set_reachable(misses < MISSES_MAX) {
            log_reachability(&cluster, misses == 0);
        }
        let interval = if is_quiet() { QUIET_CHECK_INTERVAL } else { CHECK_INTERVAL };
        delay = if misses == 0 && fanout != PEERS_MAX { interval } else { RECHECK_INTERVAL };
        sleep(COOLDOWN).await;
    }
}

fn log_reachability(cluster: &Cluster, reachable: bool) {
    let address = cluster.advertise().current();
    if reachable {
        tracing::info!(%address, "this node is reachable from other nodes again");
    } else {
        tracing::warn!(
            %address,
            "this node is unreachable from other nodes; check that the UDP port is open and --advertise is correct"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_peer_that_reaches_this_node_is_enough() {
        let other = Incarnation { boot: 1, uptime_ns: 1, address: ([10, 0, 0, 1], 7420).into(), is_active: true };
        assert_eq!(summarize(&[]), PeersView::default());
        let results = [
            (ProbeResult::Unreachable, 3),
            (ProbeResult::Itself, 9),
            (ProbeResult::Unreachable, 4),
            (ProbeResult::Unknown, 0),
        ];
        assert_eq!(summarize(&results), PeersView { other: None, reachable: Some(true), incarnation: 9 });
        let results = [(ProbeResult::Unreachable, 3), (ProbeResult::Other(other), 8)];
        assert_eq!(summarize(&results), PeersView { other: Some(other), reachable: Some(false), incarnation: 8 });
    }
}
