//! A network on the host's LAN. Machines have their own NICs there, so the node provides no routing, firewall or name
//! resolution.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use async_trait::async_trait;
use fabric::MachineId;
use fabric::model::Vni;
use netvirt::dns::DnsZone;
use netvirt::netns::Netns;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{DhcpLease, EgressPolicy, LabelsByAddress, LanSwitch, MachineFirewall, Port, Service};

use super::Switch;
use crate::error::NetworkError;

pub(crate) struct Lan {
    pub switch: Arc<LanSwitch>,
}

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
        let attached = self.switch.attach(port, &Netns::from(namespace), interface, is_default).await;
        attached.map_err(NetworkError::AttachToLan)
    }
    async fn prepare_attach(&self, port: &Port, namespace: OwnedFd, interface: &str) -> Result<(), NetworkError> {
        self.switch.prepare_attach(port, &Netns::from(namespace), interface).await.map_err(NetworkError::AttachToLan)
    }
    async fn check_lan(&self) -> Result<(), NetworkError> {
        self.switch.check_interface().await.map_err(NetworkError::AttachToLan)
    }
    fn dhcp_lease(&self, machine: MachineId) -> Option<DhcpLease> {
        self.switch.lease(machine)
    }
    fn set_dhcp_lease(&self, machine: MachineId, lease: Option<DhcpLease>) -> Result<(), NetworkError> {
        Ok(self.switch.set_lease(machine, lease)?)
    }
    async fn detach(&self, machine: MachineId) -> Result<(), NetworkError> {
        Ok(self.switch.detach(machine).await?)
    }
    async fn detached_ports(&self, ports: &[Port]) -> Result<Vec<Port>, NetworkError> {
        Ok(self.switch.broken_ports(ports).await?)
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
        let counts = self.switch.drop_counts().await.unwrap_or_default();
        counts.into_iter().map(|(reason, count)| (reason.name().to_owned(), count)).collect()
    }
    async fn diagnose_egress(&self) -> Option<String> {
        self.switch.check_interface().await.err().map(|error| error.to_string())
    }
    async fn close(&self) -> Result<(), NetworkError> {
        Ok(self.switch.close().await?)
    }
}
