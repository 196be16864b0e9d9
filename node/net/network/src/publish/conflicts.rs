//! Reports which nodes could not open a machine's published ports, for a client that is waiting for the machine. Every
//! node listens on every published port, so a conflict with another process can occur on any node.

use std::time::Duration;

use fabric::model::{MachineRecord, Role};
use fabric::{MachineId, NodeId, Peer, Refusal, Rpc, RpcKind, RpcRouter, records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::ClosedPorts;
use smartnode_cluster::{Starting, decode_message, require_started, require_voter};
use tokio::time::timeout;

use crate::handle::{Network, PortProgress};

/// Queries whether a node could open a machine's published ports.
const PORT_CONFLICT: RpcKind = 324;
/// How long a node waits for a busy port to become free before it reports a conflict.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(1_500);
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum peers to query.
const PEERS_MAX: usize = 64;
/// Maximum nodes named in the message.
const LISTED_NODES_MAX: usize = 3;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortConflictRequestV1 {
    pub machine: MachineId,
    /// Ledger index at which the machine got these ports.
    pub revision: u64,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PortConflictResponseV1 {
    /// Why the machine is unreachable through the responding node, or `None` if it is reachable.
    pub reason: Option<String>,
}

records!(PortConflictRequestV1 = (560, 1), PortConflictResponseV1 = (561, 1));

/// Serves [`PORT_CONFLICT`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Network>) {
    router.on_with(PORT_CONFLICT, starting, serve);
}

async fn serve(starting: Starting<Network>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let network = require_started(&starting)?;
    let reason = check_local(&network, decode_message(&body)?).await;
    Ok(wire::encode(&PortConflictResponseV1 { reason }))
}

/// Waits for the ports to settle, then returns why the machine is unreachable through this node, if it is.
async fn check_local(network: &Network, request: PortConflictRequestV1) -> Option<String> {
    let mut progress = network.port_progress.subscribe();
    let is_settled = |progress: &PortProgress| {
        progress.index >= request.revision && !progress.retrying_machines.contains(&request.machine)
    };
    let settling = async {
        let ledger = network.cluster.ledger();
        let _ = ledger.changed().wait_for(|index| *index >= request.revision).await;
        // The entry may have changed no port.
        if progress.borrow().index < request.revision {
            ledger.wake(raft_store::state::Topic::Ports);
        }
        let _ = progress.wait_for(is_settled).await;
    };
    let _timed_out = timeout(SETTLE_TIMEOUT, settling).await;
    network.port_errors.borrow().get(&request.machine).cloned()
}

/// Describes the nodes through which a machine is unreachable, with the reasons. `None` if it publishes no ports, or
/// all responding nodes have opened them.
pub(crate) async fn check_cluster(network: &Network, record: &MachineRecord) -> Option<ClosedPorts> {
    record.spec.ports().next()?;
    let cluster = &network.cluster;
    let request = PortConflictRequestV1 { machine: record.id, revision: record.revision };
    let owner = record.placement.map(|placement| placement.node);
    let mut others: Vec<NodeId> =
        cluster.membership().active().into_keys().filter(|node| *node != cluster.me()).collect();
    others.sort_by_key(|node| Some(*node) != owner);
    // If ports are bound to the addresses of different nodes, no single node can open all of them.
    let mut addresses = record.spec.ports().filter_map(|(_, port)| port.ip);
    let first_address = addresses.next();
    let is_conclusive = addresses.all(|address| Some(address) == first_address)
        && (first_address.is_none() || others.len() <= PEERS_MAX);
    others.truncate(PEERS_MAX);
    let calls = others.into_iter().map(|node| async move {
        let response = cluster.transport().call(node, PORT_CONFLICT, wire::encode(&request), RPC_TIMEOUT).await.ok()?;
        Some((node, decode_message::<PortConflictResponseV1>(&response).ok()?.reason))
    });
    let (own, others) = tokio::join!(check_local(network, request), join_all(calls));
    let reports: Vec<_> = [(cluster.me(), own)].into_iter().chain(others.into_iter().flatten()).collect();
    // Only the owner and voters are sure to have the machine's record. Other nodes may report no error simply because
    // they never tried to open its ports.
    let listens = |node: &NodeId| {
        Some(*node) == owner
            || cluster.ledger().read(|state| state.nodes.get(node).is_some_and(|node| node.role == Role::Voter))
    };
    let everywhere = is_conclusive && !reports.iter().any(|(node, reason)| reason.is_none() && listens(node));
    let named = if everywhere { 1 } else { LISTED_NODES_MAX };
    let reasons: Vec<String> = reports.into_iter().filter_map(|(_, reason)| reason).take(named).collect();
    (!reasons.is_empty()).then(|| ClosedPorts { reason: reasons.join("; "), everywhere })
}
