//! The scheduler's access to its cluster. The scale benchmark implements it for nodes that have only a ledger.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::{GossipStates, Members, NodeId, Refusal, Supplements};
use raft_store::command::{Command, Outcome};
use raft_store::ledger::Ledger;
use smartnode_cluster::{Cluster, OwnerState, owner_states};
use tokio::sync::watch;

#[async_trait]
pub trait ClusterView: Send + Sync {
    fn ledger(&self) -> &Ledger;
    fn members(&self) -> watch::Receiver<Arc<Members>>;
    fn gossiped(&self) -> (Arc<GossipStates>, Arc<Supplements>);
    fn owner_states(&self) -> BTreeMap<NodeId, OwnerState>;
    fn boottime(&self) -> Duration;
    /// Writes a command, and waits briefly until the local replica shows it.
    async fn submit(&self, command: Command) -> Result<Outcome, Refusal>;
    /// Completes when the node stops.
    async fn stopped(&self);
}

#[async_trait]
impl ClusterView for Cluster {
    fn ledger(&self) -> &Ledger {
        Cluster::ledger(self)
    }

    fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.membership().members()
    }

    fn gossiped(&self) -> (Arc<GossipStates>, Arc<Supplements>) {
        (self.gossip_states(), self.gossip().supplements())
    }

    fn owner_states(&self) -> BTreeMap<NodeId, OwnerState> {
        owner_states(self)
    }

    fn boottime(&self) -> Duration {
        self.clock().boottime()
    }

    async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        Cluster::submit(self, command).await
    }

    async fn stopped(&self) {
        self.shutdown().cancelled().await;
    }
}
