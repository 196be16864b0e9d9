//! Hides the disks and volumes of a deleted tenant from a new tenant with the same name.

use std::collections::BTreeSet;

use fabric::NodeId;
use fabric::model::Name;
use futures_util::future::join_all;

use crate::agent::Agent;
use crate::data_age;

/// A disk or volume data that remains on a node after its machine or volume was deleted from the ledger.
pub struct Orphan {
    pub node: NodeId,
    pub id: String,
    pub tenant: Name,
}

impl Agent {
    /// The ids of orphans that may belong to an earlier tenant of the same name: they predate the current tenant, or
    /// their age is unknown.
    pub async fn foreign_orphans(&self, orphans: Vec<Orphan>) -> BTreeSet<String> {
        let nodes: BTreeSet<NodeId> = orphans.iter().map(|orphan| orphan.node).collect();
        let requests = nodes.into_iter().map(|node| self.foreign_on_node(node, &orphans));
        join_all(requests).await.into_iter().flatten().collect()
    }

    async fn foreign_on_node(&self, node: NodeId, orphans: &[Orphan]) -> Vec<String> {
        let ages_ms = data_age::fetch(self, node).await.unwrap_or_default().ages_ms;
        let now_ms = self.cluster.ledger().now_ms();
        let is_own = |orphan: &Orphan| {
            let (_, age_ms) = ages_ms.iter().find(|(id, _)| *id == orphan.id)?;
            self.cluster.ledger().read(|state| {
                let tenant = state.tenants.get(&orphan.tenant)?;
                Some(state.time_of(tenant.created_ms) <= now_ms.saturating_sub(*age_ms))
            })
        };
        let foreign = orphans.iter().filter(|orphan| orphan.node == node && is_own(orphan) != Some(true));
        foreign.map(|orphan| orphan.id.clone()).collect()
    }
}
