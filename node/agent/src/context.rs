//! The parts of a node that run machines. The reconciler, moves and volumes get all of them ([`Context`]); other code
//! gets only the parts that it uses.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use fabric::seams::Seams;
use smartnode_member::cluster::Cluster;
pub use smartnode_member::starting::started;

use crate::hosting::Hosting;
use crate::lease::Lease;
use crate::migration::marker::MoveMarkers;
use crate::operations::Operations;
use crate::reconcile::locks::MachineLocks;

/// The networks of machines, as far as starting a machine depends on them.
#[async_trait]
pub trait Networks: Send + Sync {
    /// Waits briefly until this host's networks match the ledger at `revision`.
    async fn wait_synced(&self, revision: u64);
}

/// The machine-related components of a running node.
pub struct Context {
    pub cluster: Cluster,
    pub hosting: Hosting,
    /// The node's right to run exclusive machines.
    pub lease: Lease,
    /// Locks on machines with an action or move in progress.
    pub locks: MachineLocks,
    /// On-disk markers of moves.
    pub markers: MoveMarkers,
    /// Joins machines of several nodes into networks.
    pub networks: Arc<dyn Networks>,
    /// Long-running operations that clients follow.
    pub operations: Arc<Operations>,
    /// Clock, entropy, disk.
    pub seams: Seams,
    /// Set once this node has left its cluster. True if its data is to be deleted when the daemon exits.
    pub purge_on_exit: OnceLock<bool>,
}

fabric::declare_send_sync!(Context);

/// A [`Context`] that may not be initialized yet.
pub type Starting = smartnode_member::starting::Starting<Context>;
