//! Volumes, site standbys and retained data under the last-copy rule.

use std::collections::BTreeSet;

use async_trait::async_trait;
use fabric::ids::NodeId;
use fabric::model::Role;
use fabric::rpc::Refusal;
use raft_store::codes;
use raft_store::state::State;
use smartnode_cluster::{DataStore, Departure, Handover, LastCopy};

use crate::evacuation::Selection;
use crate::handover::retained;
use crate::manager::VolumeManager;

/// A worker has no records of other nodes, so it cannot tell whether their copies count.
fn last_copies(state: &State, nodes: &BTreeSet<NodeId>, role: Role) -> Vec<LastCopy> {
    let mut found = BTreeSet::new();
    for volume in nodes.iter().flat_map(|node| state.volumes_on(*node)) {
        let kind = if volume.options.is_standby() { "standby volume" } else { "volume" };
        let description = format!("{kind} {}/{}", volume.tenant, volume.name);
        let holders = state.nodes_with_good_copy(volume);
        let loses_primary = volume.primary.is_some_and(|primary| nodes.contains(&primary.node));
        if holders.is_disjoint(nodes) || (role != Role::Voter && !loses_primary) {
            continue;
        }
        if holders.is_subset(nodes) {
            found.insert(LastCopy { description, is_certain: role == Role::Voter || volume.copies.is_empty() });
        } else if loses_primary && volume.snapshot_of.is_none() {
            found.insert(LastCopy::possible(format!("recent writes to {description}")));
        }
    }
    found.into_iter().collect()
}

/// Moves the volumes of a node that is removed without a drain.
async fn hand_over_volumes(manager: &VolumeManager, is_final: bool) -> Result<(), Refusal> {
    let (cluster, departing) = (&manager.cluster, BTreeSet::from([manager.cluster.me()]));
    let remaining = || cluster.ledger().read(|state| last_copies(state, &departing, cluster.role()));
    if !is_final && !remaining().is_empty() {
        let progress = manager.requests.operations().begin("drain", None, cluster.name().as_str())?;
        let failed = manager.shared().evacuate(cluster.me(), Selection::All, &progress).await?;
        progress.finish(failed.into_iter().next().map_or(Ok(()), |(_, refusal)| Err(refusal)));
    }
    let Some(first) = remaining().into_iter().next() else { return Ok(()) };
    let verb = if first.is_certain { "has" } else { "may have" };
    Err(Refusal::new(codes::LAST_COPY, format!("the node {verb} the only copy of {}", first.description))
        .hint(format!("smartnode node drain {} --wait", cluster.name())))
}

#[async_trait]
impl DataStore for VolumeManager {
    fn name(&self) -> &'static str {
        "volumes"
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let mut found = self.cluster.ledger().read(|state| last_copies(state, nodes, self.cluster.role()));
        found.extend(retained::last_copies(self, nodes).await);
        Ok(found)
    }

    /// A demoted node keeps its volumes.
    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        let volumes = match handover.departure {
            Departure::Removal => hand_over_volumes(self, handover.is_final).await,
            Departure::Drain | Departure::Demotion => Ok(()),
        };
        volumes.and(retained::hand_over(self, handover.departure).await)
    }
}
