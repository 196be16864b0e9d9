//! Admin API for recovering the ledger after a permanent loss of quorum.

use std::collections::BTreeSet;

use fabric::NodeId;
use fabric::model::Name;
use raft_store::command::Actor;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::Recovery;
use smartnode_cluster::Cluster;

/// Finds a node by name or id in the local ledger replica. If the replica is too old to list the node, looks up the id
/// in the membership list.
fn resolve_node(cluster: &Cluster, text: &str) -> Result<NodeId, Failure> {
    let matches_id = |node: &&NodeId| node.short() == text || node.to_string() == text;
    let found = cluster.ledger().read(|state| {
        let by_name = text.parse::<Name>().ok().and_then(|name| state.node_by_name(&name)).map(|node| node.id);
        by_name.or_else(|| state.nodes.keys().find(matches_id).copied())
    });
    let members = cluster.membership().members();
    let found = found.or_else(|| members.borrow().keys().find(matches_id).copied());
    found.ok_or_else(|| Failure::not_found("node", text))
}

/// Rebuilds the ledger from this node's replica without the `dead` nodes. A dry run only reports the state from which
/// the cluster would continue.
///
/// # Errors
/// Fails if a majority may still exist or another node must do the recovery.
pub(crate) async fn recover(
    cluster: &Cluster,
    actor: Actor,
    dead: &[String],
    dry_run: bool,
) -> Result<Recovery, Failure> {
    let dead_ids = dead.iter().map(|text| resolve_node(cluster, text)).collect::<Result<BTreeSet<_>, _>>()?;
    // Read the dead nodes' names now, since recovery removes them from the ledger.
    let dead: Vec<String> = dead_ids.iter().map(|node| cluster.node_name(*node)).collect();
    let impact = cluster.ledger().read(|state| state.removal_impact(&dead_ids));
    let mut loss = cluster.data_loss(&dead_ids).await;
    let plan = match dry_run {
        true => cluster.ledger().plan_recovery(dead_ids).await?,
        false => cluster.ledger().recover(actor, dead_ids).await?,
    };
    if !dry_run {
        cluster.report_data_loss(&dead.join(", "), &loss);
    }
    // Volumes have their own fields.
    let volumes = impact.lost_volumes.union(&impact.reverted_volumes);
    let volumes: Vec<String> = volumes.map(|name| format!("volume {name}")).collect();
    for items in [&mut loss.lost, &mut loss.possibly_lost] {
        items.retain(|item| !volumes.iter().any(|volume| item.ends_with(volume.as_str())));
    }
    Ok(Recovery {
        epoch: plan.epoch,
        last_index: plan.last_index,
        last_ms: plan.last_applied_ms,
        unsettled: plan.uncommitted,
        silent_ms: plan.leaderless_for.map(|silent| silent.as_millis() as u64),
        dead,
        lost_volumes: impact.lost_volumes.into_iter().collect(),
        reverted_volumes: impact.reverted_volumes.into_iter().collect(),
        other_data: loss,
        blocked_machines: impact.blocked_machines.into_iter().collect(),
        unleased_machines: impact.unleased_machines.into_iter().collect(),
        survivors: plan.survivors.into_iter().map(|node| cluster.node_name(node)).collect(),
    })
}
