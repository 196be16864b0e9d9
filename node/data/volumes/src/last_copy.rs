//! Volumes, site standbys and retained data under the last-copy rule.

use std::collections::BTreeSet;

use async_trait::async_trait;
use fabric::{Code, NodeId, Refusal};
use futures_util::future::join;
use smartnode_cluster::{DataStore, Departure, Handover, LastCopy};

use crate::evacuation::Selection;
use crate::final_sync;
use crate::handover::retained;
use crate::manager::VolumeManager;

mod holders;

/// Moves the volumes of a node that is removed without a drain.
async fn hand_over_volumes(manager: &VolumeManager, is_final: bool) -> Result<(), Refusal> {
    let (cluster, departing) = (&manager.cluster, BTreeSet::from([manager.cluster.me()]));
    let remaining = || holders::last_copies(cluster, &departing);
    if !is_final && !remaining().await.is_empty() {
        let progress = manager.requests.operations().begin("drain", None, cluster.name().as_str())?;
        let failed = manager.shared().evacuate(cluster.me(), Selection::All, &progress).await?;
        progress.finish(failed.into_iter().next().map_or(Ok(()), |(_, refusal)| Err(refusal)));
    }
    let Some(first) = remaining().await.into_iter().next() else { return Ok(()) };
    let verb = if first.is_certain { "has" } else { "may have" };
    Err(Refusal::new(Code::LastCopy, format!("the node {verb} the only copy of {}", first.description))
        .hint(format!("smartnode node drain {} --wait", cluster.name())))
}

#[async_trait]
impl DataStore for VolumeManager {
    fn name(&self) -> &'static str {
        "volumes"
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let (volumes, retained) =
            join(holders::last_copies(&self.cluster, nodes), retained::last_copies(self, nodes)).await;
        Ok([volumes, retained].concat())
    }

    async fn check_removal(&self, node: NodeId) -> Result<(), Refusal> {
        let stranded = match holders::find_stranded(&self.cluster, node).await {
            None => retained::find_stranded(self, node).await,
            found => found,
        };
        let Some(description) = stranded else { return Ok(()) };
        let name = self.cluster.node_name(node);
        let message = format!("node {name} has the only copy of {description}, and no other node can store it");
        Err(Refusal::new(Code::LastCopy, message)
            .hint("start, uncordon or add a node, or add --force to discard the data"))
    }

    /// A demoted node keeps its volumes.
    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        let work = async {
            let volumes = match handover.departure {
                Departure::Removal => hand_over_volumes(self, handover.is_final).await,
                Departure::Drain | Departure::Demotion => Ok(()),
            };
            volumes.and(retained::hand_over(self, handover.departure).await)
        };
        join(work, final_sync::before_removal(self, handover)).await.0
    }
}
