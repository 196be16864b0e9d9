//! A network on the host's LAN. Machines have their own NICs there, so the node does no forwarding, filtering or name
//! resolution.

use std::os::fd::OwnedFd;

use async_trait::async_trait;
use fabric::MachineId;
use fabric::model::Vni;
use netvirt::directory::Network;
use netvirt::dns::DnsZone;
use netvirt::netns::Netns;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{EgressPolicy, LabelsByAddress, MachineFirewall, Port, Service, attach_to_lan};

use super::Switch;
use crate::error::NetworkError;

pub(crate) struct Lan(pub Network);

impl Bridge for Lan {
    fn deliver(&self, _: &[&[u8]]) {}
}

#[async_trait]
impl Switch for Lan {
    async fn attach(
        &self,
        port: &Port,
        namespace: OwnedFd,
        interface: &str,
        is_default: bool,
    ) -> Result<(), NetworkError> {
        let attached = attach_to_lan(&self.0, port, (&Netns::from(namespace), interface), is_default).await;
        attached.map_err(NetworkError::AttachToLan)
    }
    async fn detach(&self, _: MachineId) -> Result<(), NetworkError> {
        Ok(())
    }
    async fn detached_ports(&self, _: &[Port]) -> Result<Vec<Port>, NetworkError> {
        Ok(Vec::new())
    }
    async fn set_firewall(&self, _: &[MachineFirewall], _: &LabelsByAddress) -> Result<(), NetworkError> {
        Ok(())
    }
    async fn change_services(&self, _: &[Service], _: &[Service]) -> Result<(), NetworkError> {
        Ok(())
    }
    async fn set_services(&self, _: &[Service]) -> Result<(), NetworkError> {
        Ok(())
    }
    async fn set_egress(&self, _: &EgressPolicy) -> Result<(), NetworkError> {
        Ok(())
    }
    fn set_dns_zone(&self, _: DnsZone) {}
    async fn forward(&self, _: Plane, _: Vni) {}
    async fn drop_counts(&self) -> Vec<(String, u64)> {
        Vec::new()
    }
    async fn diagnose_egress(&self) -> Option<String> {
        None
    }
    async fn close(&self) -> Result<(), NetworkError> {
        Ok(())
    }
}
