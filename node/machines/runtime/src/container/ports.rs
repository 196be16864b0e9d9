//! Connects to the ports, network namespaces and sockets of containers.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use async_trait::async_trait;
use fabric::MachineId;
use fabric::model::PortKind;

use super::{ContainerRuntime, connections};
use crate::limits::CONTROL_TIMEOUT;
use crate::protocol::Request;
use crate::record::SOCKETS;
use crate::traits::MachineConnections;
use crate::{Duplex, RuntimeError};

#[async_trait]
impl MachineConnections for ContainerRuntime {
    async fn connect(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.connect_client(id, PortKind::Tcp, port, None).await
    }

    async fn connect_from_network(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.running_process(id).await?;
        let machine = self.dialer.find(id).await.map_err(|source| RuntimeError::Connect { id, port, source })?;
        machine.connect_from_network(port).await
    }

    async fn connect_ingress(
        &self,
        id: MachineId,
        port: u16,
        from_network: bool,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.running_process(id).await?;
        let machine = self.dialer.find(id).await.map_err(|source| RuntimeError::Connect { id, port, source })?;
        machine.connect_ingress(port, from_network).await
    }

    async fn connect_udp(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.connect_client(id, PortKind::Udp, port, None).await
    }

    async fn connect_client(
        &self,
        id: MachineId,
        kind: PortKind,
        port: u16,
        client: Option<SocketAddr>,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.running_process(id).await?;
        let machine = self.dialer.find(id).await.map_err(|source| RuntimeError::Connect { id, port, source })?;
        machine.connect(kind, port, client).await
    }

    async fn is_in_use(&self, id: MachineId) -> Option<bool> {
        // Unknown for a VM, whose connections are visible only to the guest kernel.
        let pid = self.shared.last_status(id).ok()?.line.pid.filter(|_| self.shared.vm_monitor(id).is_none())?;
        connections::has_open_clients(pid).ok()
    }

    async fn network_namespace(&self, id: MachineId) -> Option<OwnedFd> {
        self.call(id, Request::Network, "network", CONTROL_TIMEOUT).await.ok().flatten()
    }

    fn socket_dir(&self, id: MachineId) -> Option<PathBuf> {
        Some(self.shared.dir(id).join(SOCKETS)).filter(|dir| dir.is_dir())
    }
}
