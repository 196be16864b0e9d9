//! Connects the package to the node: RPC handlers, background tasks and the agent's view of networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use async_trait::async_trait;
use fabric::model::{Desired, MachineRecord, Subnet};
use fabric::{BoxFuture, Code, MachineId, Peer, Refusal, RpcRouter, StreamRouter, wire};
use smartnode_agent::NetworkHooks;
use smartnode_api_types::backend::ClosedPorts;
use smartnode_cluster::{
    AddressCache, NETWORK_RPC, NetworkRequestV1, Starting, decode_message, require_started, require_voter,
};

use crate::handle::Network;
use crate::publish::ports::Ports;
use crate::publish::{self, conflicts};
use crate::{dhcp_leases, vpn};

/// Registers the RPCs that other nodes call.
pub fn register(router: &mut RpcRouter, _streams: &mut StreamRouter, starting: &Starting<Network>) {
    conflicts::register(router, starting);
    dhcp_leases::register(router, starting);
    router.on_with(NETWORK_RPC, starting, serve_report);
}

/// Reports this node's view of a network. Workers must not see the networks of other nodes.
async fn serve_report(starting: Starting<Network>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let network = require_started(&starting)?;
    let request: NetworkRequestV1 = decode_message(&body)?;
    Ok(wire::encode(&network.overlay.status_report(request.vni).await))
}

impl Network {
    /// The background tasks. Machines cannot publish the daemon's `reserved_ports`.
    pub fn tasks(self: &Arc<Self>, ports: Arc<dyn Ports>, reserved_ports: BTreeSet<u16>) -> Vec<BoxFuture<()>> {
        let mut tasks: Vec<BoxFuture<()>> =
            vec![self.overlay_task(), Box::pin(publish::driver::run(self.clone(), ports, reserved_ports))];
        // Simulated hosts have no sockets for VPN clients, and no nftables.
        if self.cluster.seams().disk.instance_id().is_some() {
            tasks.push(Box::pin(vpn::run(self.cluster.clone(), self.overlay.clone())));
            tasks.push(Box::pin(publish::kernel::driver::run(self.clone())));
            tasks.push(Box::pin(self.clone().guard_rules()));
        }
        tasks
    }

    async fn guard_rules(self: Arc<Self>) {
        self.cluster.shutdown().run_until_cancelled(self.overlay.switches().guard_rules()).await;
        self.cluster.shutdown().cancelled().await;
    }

    /// Reconciles this node's overlay networks with the ledger.
    fn overlay_task(&self) -> BoxFuture<()> {
        let (cluster, host) = (self.cluster.clone(), self.host.clone());
        let mut cache = AddressCache::default();
        let nodes = move || cluster.node_addresses_with(cache.get(cluster.clock().boottime(), || host.addresses()));
        Box::pin(self.overlay.clone().run(self.cluster.clone(), self.runtime.clone(), nodes))
    }
}

#[async_trait]
impl NetworkHooks for Network {
    async fn wait_synced(&self, revision: u64) {
        self.overlay.wait_for_index(revision).await;
    }

    async fn default_router(&self, subnet: Subnet) -> Option<IpAddr> {
        self.overlay.switches().default_router(subnet).await
    }

    async fn check_lans(&self, machine: MachineId) -> Result<(), Refusal> {
        let interfaces = self.cluster.ledger().read(|state| {
            state.machines.get(&machine).filter(|it| it.desired == Desired::Running).map(|it| it.interfaces.clone())
        });
        for interface in interfaces.unwrap_or_default() {
            let Ok(lan) = self.overlay.lan(interface.vni) else { continue };
            lan.check_lan()
                .await
                .map_err(|error| Refusal::new(Code::NoNode, format!("node {}: {error}", self.cluster.name())))?;
        }
        Ok(())
    }

    fn dhcp_addresses(&self, machine: MachineId) -> Vec<(u32, Ipv4Addr)> {
        self.overlay.dhcp_addresses(machine)
    }

    async fn fetch_dhcp_leases(&self, record: &MachineRecord) -> Result<(), Refusal> {
        dhcp_leases::fetch(self, record).await
    }

    fn port_errors(&self) -> BTreeMap<MachineId, String> {
        Network::port_errors(self)
    }

    async fn closed_ports(&self, record: &MachineRecord) -> Option<ClosedPorts> {
        conflicts::check_cluster(self, record).await
    }
}
