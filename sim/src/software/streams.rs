//! The first host opens streams to the second one, as its ingress would.

use std::time::Duration;

use fabric::{ConnectionClass, MachineId};
use smartnode_daemon::Node;

use crate::actor::{Boot, HostId};
use crate::software::roster::Roster;

/// The workload runs in scenarios that expect a counter with this prefix.
pub const COUNTER_PREFIX: &str = "port-stream-";
const INTERVAL: Duration = Duration::from_millis(500);

/// Counts the streams by path.
pub async fn run(boot: &Boot, node: &Node, roster: &Roster) {
    if boot.host != HostId(1) {
        return;
    }
    let mut was_relayed = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(peer) = roster.node(HostId(2)) else { continue };
        let has_responded = node.agent().probe_machine(peer, MachineId::default()).await.is_ok();
        if !has_responded || node.agent().watch_unreachable_nodes().borrow().contains(&peer) {
            continue;
        }
        let connections = node.cluster().transport().peers();
        let is_direct = connections
            .iter()
            .any(|open| (open.peer.id, open.class, open.relay) == (peer, ConnectionClass::Published, None));
        let path = match (is_direct, was_relayed) {
            (false, _) => "relayed",
            (true, false) => "direct",
            (true, true) => "direct-again",
        };
        was_relayed |= !is_direct;
        roster.record_coverage(&format!("{COUNTER_PREFIX}{path}"));
    }
}
