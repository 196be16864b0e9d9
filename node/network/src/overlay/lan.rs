//! A network on the host's LAN. Machines have their own NICs there, so the node does no forwarding, filtering or name
//! resolution.

use std::os::fd::OwnedFd;

use async_trait::async_trait;
use fabric::human::with_causes;
use fabric::ids::MachineId;
use fabric::model::Vni;
use netvirt::directory::Network;
use netvirt::dns::DnsZone;
use netvirt::netns::Netns;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{EgressPolicy, LabelsByAddress, MachineFirewall, Port, Service, attach_to_lan};

use super::Switch;

pub(super) struct Lan(pub(super) Network);

impl Bridge for Lan {
    fn deliver(&self, _: &[&[u8]]) {}
}

#[async_trait]
impl Switch for Lan {
    async fn attach(&self, port: &Port, namespace: OwnedFd, interface: &str, is_default: bool) -> Result<(), String> {
        let attached = attach_to_lan(&self.0, port, (&Netns::from(namespace), interface), is_default).await;
        attached.map_err(|error| format!("this host cannot put it on the LAN: {}", with_causes(&error)))
    }
    async fn detach(&self, _: MachineId) -> Result<(), String> {
        Ok(())
    }
    async fn detached_ports(&self, _: &[Port]) -> Result<Vec<Port>, String> {
        Ok(Vec::new())
    }
    async fn set_firewall(&self, _: &[MachineFirewall], _: &LabelsByAddress) -> Result<(), String> {
        Ok(())
    }
    async fn set_services(&self, _: &[Service]) -> Result<(), String> {
        Ok(())
    }
    async fn set_egress(&self, _: &EgressPolicy) -> Result<(), String> {
        Ok(())
    }
    fn set_names(&self, _: DnsZone) {}
    async fn forward(&self, _: Plane, _: Vni) {}
    async fn dropped(&self) -> Vec<(String, u64)> {
        Vec::new()
    }
    async fn egress_obstacle(&self) -> Option<String> {
        None
    }
    async fn close(&self) -> Result<(), String> {
        Ok(())
    }
}
