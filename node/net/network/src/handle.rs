//! [`Network`], the entry point of this package.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use fabric::MachineId;
use fabric::model::PortKind;
use smartnode_cluster::{Cluster, Host, Requests};
use smartnode_runtime::traits::MachineConnections;
use smartnode_tenancy::Tenancy;
use tokio::sync::{mpsc, watch};

use crate::overlay::driver::Overlay;
use crate::overlay::guests::GuestConnection;
use crate::publish::kernel::KernelTarget;

/// Progress of this node in opening published ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PortProgress {
    /// The ledger index up to which published ports have been reconciled.
    pub index: u64,
    /// Machines with a port that is still being retried, because another socket of this daemon may not have released it
    /// yet, or because the kernel does not count its connections yet.
    pub retrying_machines: BTreeSet<MachineId>,
}

/// The arguments of [`Network::new`].
pub struct NetworkParts {
    pub requests: Requests,
    pub tenancy: Arc<Tenancy>,
    pub host: Arc<dyn Host>,
    pub runtime: Arc<dyn MachineConnections>,
    /// Created before the node starts, because the runtime and the transport need it.
    pub overlay: Overlay,
    /// Whether the kernel may forward published ports.
    pub uses_dnat: bool,
}

/// The overlay networks, published ports and VPN gateway of a node.
pub struct Network {
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) runtime: Arc<dyn MachineConnections>,
    pub(crate) overlay: Overlay,
    pub(crate) uses_dnat: bool,
    pub(crate) port_errors: watch::Sender<BTreeMap<MachineId, String>>,
    /// The published ports that are bound, or are about to be. Valid once `port_progress` has an index.
    pub(crate) open_ports: watch::Sender<Vec<(PortKind, SocketAddr)>>,
    /// The open ports that the last pass over the kernel's rules covered. `None` before the first pass.
    pub(crate) counted_ports: watch::Sender<Option<Vec<(PortKind, SocketAddr)>>>,
    pub(crate) port_progress: watch::Sender<PortProgress>,
    pub(crate) kernel_targets: watch::Sender<Vec<KernelTarget>>,
}

impl Network {
    pub fn new(NetworkParts { requests, tenancy, host, runtime, overlay, uses_dnat }: NetworkParts) -> Arc<Self> {
        let cluster = requests.cluster().clone();
        let (port_errors, port_progress) = (watch::Sender::default(), watch::Sender::default());
        let kernel_targets = watch::Sender::default();
        Arc::new(Network {
            kernel_targets,
            cluster,
            requests,
            tenancy,
            host,
            runtime,
            overlay,
            uses_dnat,
            port_errors,
            open_ports: watch::Sender::default(),
            counted_ports: watch::Sender::default(),
            port_progress,
        })
    }

    /// Connections from machines to this node. Only the first call returns the receiver.
    pub fn take_guest_connections(&self) -> Option<mpsc::Receiver<GuestConnection>> {
        self.overlay.guests().take_receiver()
    }

    /// Machines whose published ports could not be opened on this node, with the reason.
    pub fn port_errors(&self) -> BTreeMap<MachineId, String> {
        self.port_errors.borrow().clone()
    }
}
