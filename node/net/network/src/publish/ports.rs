//! The host's side of published ports, which the simulator replaces.

use fabric::model::PortKind;
use netvirt::proxy::ProxyError;
use smartnode_port_proxy::{ListenerV1, PortTable, ProtocolV1, ProxyHandle, Section, encode_table};

use super::ListenAddr;

/// Opens published ports on this host. They stay open when the daemon exits.
pub trait Ports: Send + Sync {
    /// Opens a host port, unless it is open.
    ///
    /// # Errors
    /// Fails if another process uses the port or this node lacks permission.
    fn open(&self, addr: ListenAddr) -> Result<(), ProxyError>;

    /// Sets the machines behind each port, and closes the ports that are not in the table.
    fn set_table(&self, table: PortTable);

    /// Whether ports are served with the table of an earlier daemon.
    fn has_inherited_table(&self) -> bool;
}

pub(super) fn to_listener((kind, address): ListenAddr) -> ListenerV1 {
    ListenerV1 { protocol: if kind == PortKind::Udp { ProtocolV1::Udp } else { ProtocolV1::Tcp }, address }
}

impl Ports for ProxyHandle {
    fn open(&self, addr: ListenAddr) -> Result<(), ProxyError> {
        ProxyHandle::open(self, to_listener(addr))
    }

    fn set_table(&self, table: PortTable) {
        self.retain(Section::Ports, &|listener| table.binary_search_by_key(listener, |(key, _)| *key).is_ok());
        ProxyHandle::set_table(self, Section::Ports, encode_table(&table));
    }

    fn has_inherited_table(&self) -> bool {
        ProxyHandle::has_inherited_table(self, Section::Ports)
    }
}
