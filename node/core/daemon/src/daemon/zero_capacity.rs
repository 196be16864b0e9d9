//! The host of a node whose container runtime failed to start.

use fabric::model::{Capacity, Pressure, Subnet};
use smartnode_cluster::{Host, ThisHost, Usage};
use smartnode_data_io::space::DiskSpace;

/// Wraps a host that cannot run machines and reports zero capacity, so that nothing is scheduled on it.
#[derive(Debug)]
pub(super) struct ZeroCapacityHost(pub(super) ThisHost);

impl Host for ZeroCapacityHost {
    fn architecture(&self) -> Option<String> {
        self.0.architecture()
    }
    fn total(&self) -> Capacity {
        Capacity::default()
    }
    fn usage(&self) -> Usage {
        self.0.usage()
    }
    fn pressure(&self) -> Option<Pressure> {
        self.0.pressure()
    }
    fn disk(&self) -> Option<DiskSpace> {
        self.0.disk()
    }
    fn subnets(&self) -> Vec<Subnet> {
        self.0.subnets()
    }
    fn missing_sync_volume_feature(&self) -> Option<&'static str> {
        self.0.missing_sync_volume_feature()
    }
    fn has_reserve(&self) -> bool {
        self.0.has_reserve()
    }
    fn set_reserve(&self, bytes: u64) -> std::io::Result<()> {
        self.0.set_reserve(bytes)
    }
}
