//! Stub runtime for hosts that cannot run machines: it lists none, and rejects starts with the reason. Also the network
//! stub for hosts without networks.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;
use fabric::model::MachineStatus;
use tokio::sync::{mpsc, watch};

use super::session::{Request, Session};
use super::traits::*;
use super::{
    AttachError, DualTimestamp, Duplex, Launch, Limits, LogLine, LogQuery, MachineNetworks, ObservedMachine,
    QuarantinedDisk, RuntimeError,
};

#[derive(Debug)]
pub struct NoMachines {
    reason: String,
    changed: watch::Sender<u64>,
}

impl NoMachines {
    /// `reason` is what the host lacks.
    pub fn new(reason: String) -> Self {
        NoMachines { reason, changed: watch::Sender::new(0) }
    }

    fn unsupported<T>(&self) -> Result<T, RuntimeError> {
        Err(RuntimeError::Unsupported(self.reason.clone()))
    }
}

#[async_trait]
impl MachineStates for NoMachines {
    async fn list(&self) -> Result<Vec<ObservedMachine>, RuntimeError> {
        Ok(Vec::new())
    }
    fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
    async fn status(&self, _: MachineId) -> Result<MachineStatus, RuntimeError> {
        // The machine's disk may still be on this host. Return an error, since "not found" would let the machine start
        // elsewhere without its disk.
        self.unsupported()
    }
    fn unsupported_reason(&self) -> Option<&str> {
        Some(&self.reason)
    }
}

#[async_trait]
impl MachineLifecycle for NoMachines {
    async fn prepare(&self, _: &Launch) -> Result<(), RuntimeError> {
        self.unsupported()
    }
    async fn start(&self, _: &Launch) -> Result<(), RuntimeError> {
        self.unsupported()
    }
    async fn stop(&self, id: MachineId, _: Duration) -> Result<(), RuntimeError> {
        Err(RuntimeError::NotFound(id))
    }
    async fn destroy(&self, _: MachineId) -> Result<(), RuntimeError> {
        Ok(())
    }
}

#[async_trait]
impl MachineLeases for NoMachines {
    async fn freeze(&self, id: MachineId) -> Result<(), RuntimeError> {
        Err(RuntimeError::NotFound(id))
    }
    async fn thaw(&self, id: MachineId) -> Result<(), RuntimeError> {
        Err(RuntimeError::NotFound(id))
    }
    async fn renew(&self, id: MachineId, _: Duration, _: bool) -> Result<(), RuntimeError> {
        Err(RuntimeError::NotFound(id))
    }
    async fn shorten_lease(&self, id: MachineId, _: Duration) -> Result<(), RuntimeError> {
        Err(RuntimeError::NotFound(id))
    }
    async fn fence(&self, id: MachineId) -> Result<bool, RuntimeError> {
        Err(RuntimeError::NotFound(id))
    }
}

#[async_trait]
impl MachineDisks for NoMachines {
    fn writable_layer(&self, _: MachineId) -> PathBuf {
        PathBuf::new()
    }
    async fn quarantine(&self, id: MachineId, _: DualTimestamp) -> Result<(), RuntimeError> {
        Err(RuntimeError::NotFound(id))
    }
    async fn quarantined_disks(&self) -> Result<Vec<QuarantinedDisk>, RuntimeError> {
        Ok(Vec::new())
    }
    async fn restore_disk(&self, _: &str, _: &Launch, _: DualTimestamp) -> Result<(), RuntimeError> {
        self.unsupported()
    }
    async fn delete_disk(&self, disk: &str) -> Result<(), RuntimeError> {
        Err(RuntimeError::NoDisk(disk.to_owned()))
    }
    async fn sweep(&self, _: DualTimestamp, _: Duration) -> Result<(), RuntimeError> {
        Ok(())
    }
}

#[async_trait]
impl MachineResources for NoMachines {
    async fn resize(&self, id: MachineId, _: Limits) -> Result<(), RuntimeError> {
        Err(RuntimeError::NotFound(id))
    }
}

#[async_trait]
impl MachineSessions for NoMachines {
    async fn open_session(&self, _: MachineId, _: &Request) -> Result<Session, RuntimeError> {
        self.unsupported()
    }
}

#[async_trait]
impl MachineTelemetry for NoMachines {
    async fn logs(&self, id: MachineId, _: LogQuery) -> Result<mpsc::Receiver<LogLine>, RuntimeError> {
        Err(RuntimeError::NotFound(id))
    }
}

#[async_trait]
impl MachineConnections for NoMachines {
    async fn connect(&self, _: MachineId, _: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.unsupported()
    }
}

impl LiveMigration for NoMachines {}

/// The network stub for a host without networks.
#[derive(Debug)]
pub struct NoNetworks;

#[async_trait]
impl MachineNetworks for NoNetworks {
    async fn attach(&self, _: MachineId, _: u64, _: OwnedFd) -> Result<(), AttachError> {
        Err("networking is unavailable on this host".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn status_is_unsupported_rather_than_not_found() {
        let status = NoMachines::new("no overlayfs".into()).status(MachineId([1; 16])).await;
        assert!(matches!(status, Err(RuntimeError::Unsupported(_))), "the machine would restart with an empty disk");
    }
}
