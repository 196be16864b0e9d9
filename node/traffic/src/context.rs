//! The node components that carry traffic: the overlay, ingress and key-value stores.

use std::sync::Arc;

use fabric::seams::Entropy;
use smartnode_kv::Replica;
use smartnode_machines::hosting::Hosting;
use smartnode_member::cluster::Cluster;
pub use smartnode_member::starting::started;
use smartnode_outward::oidc::Oidc;

use crate::ingress::IngressStats;
use crate::overlay::driver::Overlay;

/// The traffic components of a running node.
pub struct Context {
    pub cluster: Cluster,
    pub hosting: Hosting,
    /// Joins machines of several nodes into networks.
    pub overlay: Overlay,
    /// Key-value stores of apps.
    pub kv: Replica,
    /// Ingress request rates and metrics.
    pub ingress: IngressStats,
    /// Identity provider client for ingress logins.
    pub oidc: Oidc,
    /// Generates login secrets.
    pub entropy: Arc<dyn Entropy>,
}

fabric::declare_send_sync!(Context);

/// The [`Context`] of a node that may still be starting.
pub type Starting = smartnode_member::starting::Starting<Context>;
