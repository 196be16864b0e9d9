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
    /// Waits until the networks on this host match the ledger as of this index, but only for a short time.
    async fn wait_synced(&self, revision: u64);
}

/// A running node's parts for machines.
pub struct Context {
    /// Its membership.
    pub cluster: Cluster,
    /// The host: its runtime, images, volumes and disk space.
    pub hosting: Hosting,
    /// Its right to run exclusive machines.
    pub lease: Lease,
    /// Locks on machines that an action or a move works on.
    pub locks: MachineLocks,
    /// Notes about moves, on disk.
    pub markers: MoveMarkers,
    /// Joins machines of several nodes into networks.
    pub networks: Arc<dyn Networks>,
    /// Long-running operations that clients follow.
    pub operations: Arc<Operations>,
    /// Clock, entropy, disk.
    pub seams: Seams,
    /// Set once this node has left its cluster: whether its data is deleted when the daemon ends.
    pub purge_on_exit: OnceLock<bool>,
}

fabric::declare_send_sync!(Context);

/// These parts of a node that may still be starting.
pub type Starting = smartnode_member::starting::Starting<Context>;
