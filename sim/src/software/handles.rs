//! The components of a running node that operators use and invariants inspect.

use std::sync::Arc;

use smartnode_cluster::{Cluster, Operations};
use smartnode_daemon::Node;
use smartnode_migration::Migrator;
use smartnode_network::Network;

#[derive(Clone)]
pub(crate) struct NodeHandles {
    pub cluster: Cluster,
    pub operations: Arc<Operations>,
    pub migrator: Arc<Migrator>,
    pub network: Arc<Network>,
}

impl NodeHandles {
    pub(crate) fn of(node: &Node) -> Self {
        NodeHandles {
            cluster: node.cluster().clone(),
            operations: node.requests().operations().clone(),
            migrator: node.migrator().clone(),
            network: node.network().clone(),
        }
    }
}
