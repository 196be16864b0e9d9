//! The parts of a node that carry traffic: the overlay, front doors, key-value stores.

use std::sync::Arc;

use fabric::seams::Entropy;
use smartnode_kv::Replica;
use smartnode_machines::hosting::Hosting;
use smartnode_member::cluster::Cluster;
pub use smartnode_member::starting::started;
use smartnode_outward::oidc::Oidc;

use crate::ingress::IngressStats;
use crate::overlay::driver::Overlay;

/// A running node's parts for traffic.
pub struct Context {
    /// Its membership.
    pub cluster: Cluster,
    /// Its own machines.
    pub hosting: Hosting,
    /// Joins machines of several nodes into networks.
    pub overlay: Overlay,
    /// Key-value stores of apps.
    pub kv: Replica,
    /// Rates and metrics of front doors.
    pub ingress: IngressStats,
    /// Asks the provider of logins for front doors.
    pub oidc: Oidc,
    /// For the secrets of logins.
    pub entropy: Arc<dyn Entropy>,
}

fabric::declare_send_sync!(Context);

/// These parts of a node that may be starting.
pub type Starting = smartnode_member::starting::Starting<Context>;
