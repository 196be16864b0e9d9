//! Warns before `stop` about the volumes that would not fail over if the node never returned.

use std::time::Duration;

use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::Node;

use super::node::format_volumes;
use super::session::Session;

/// An unhealthy cluster must not prevent the stop.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

async fn own_node(session: &mut Session) -> Option<Node> {
    let status = session.client.call(ops::GetStatus::at()).await.ok()?;
    Some(session.client.call(ops::GetNode::at(&status.node)).await.ok()?.item)
}

pub(crate) async fn warn_of_blocked_failovers(session: &mut Session, absence: Duration) {
    let Ok(Some(node)) = tokio::time::timeout(LOOKUP_TIMEOUT, own_node(session)).await else { return };
    let exceeded = node.max_absence_ms.iter().filter(|(_, max_ms)| absence > Duration::from_millis(**max_ms));
    let names: Vec<String> = exceeded.map(|(name, _)| name.clone()).collect();
    let Some((tenant, first)) = names.first().and_then(|name| name.split_once('/')) else { return };
    let (node, volumes, absence) = (&node.name, format_volumes(&names), human::duration(absence));
    session.info(&format!(
        "warning: if {node} does not return, {volumes} may not fail over: machines can write for another {absence} \
         without a sync, which exceeds the maximum loss"
    ));
    session.info(&format!(
        "hint: to retire the host, run `smartnode node drain {node} --wait` while its daemon runs; to unblock a \
         failover, run `smartnode --tenant {tenant} volume accept-loss {first}`"
    ));
}
