//! Published ports of simulated hosts. Nothing listens, but the order of the daemon's calls is checked.

use netvirt::proxy::ProxyError;
use parking_lot::Mutex;
use smartnode_network::{ListenAddr, PortTable, Ports};

/// The table of a host's proxy process.
#[derive(Debug, Default)]
pub struct FakePorts(Mutex<PortTable>);

impl Ports for FakePorts {
    fn open(&self, (_, address): ListenAddr) -> Result<(), ProxyError> {
        assert!(self.0.lock().iter().any(|(listener, _)| listener.address == address), "{address} has no route");
        Ok(())
    }

    fn set_table(&self, table: PortTable) {
        assert!(table.is_sorted_by(|a, b| a.0 < b.0), "the proxy needs a sorted table without duplicates");
        *self.0.lock() = table;
    }

    fn has_inherited_table(&self) -> bool {
        false
    }
}
