//! Connects a machine to the host with a veth pair that carries only its published ports.
//!
//! Neither end has an address, so software that discovers its own addresses is unaffected. A local route makes the
//! machine accept the link's address, and a routing rule returns packets from that address through the link. The pair
//! disappears with the machine's namespace.

use std::io;
use std::net::{IpAddr, SocketAddr};

use fabric::NodeId;
use fabric::model::PortKind;
use libc::NETLINK_SOCK_DIAG;
use nix::net::if_::if_nametoindex;

use super::link_rules::{self, INTERFACE, LINK_MARK};
use super::sockets;
use super::table::{Listen, PortLink};
use crate::netns::Netns;
use crate::switch::host_names::{MTU, PORT_LINK_TAG, port_link_addresses, veth_prefix};
use crate::switch::links::{Links, Route};
use crate::switch::netlink::Netlink;
use crate::switch::{
    BRIDGE_NF_FAMILIES, SwitchError, host_namespace, kernel_error, nft, read_sysctl, set_ipv6_conf, write_sysctl,
};

/// The machine's routing table for replies.
const REPLY_TABLE: u32 = 7375;

impl PortLink {
    pub fn exists(&self) -> bool {
        if_nametoindex(self.name.as_str()).is_ok()
    }
}

/// The network namespace of a running machine. Dropping this leaves the link in place.
#[derive(Debug)]
pub struct MachinePorts {
    namespace: Netns,
    diag: Netlink,
    /// The host's end of the link.
    name: String,
    /// The guest's address, if the machine is a VM.
    guest: Option<IpAddr>,
    link: Option<PortLink>,
    /// The script that was last applied in the namespace.
    rules: String,
}

impl MachinePorts {
    pub fn open(node: NodeId, namespace: Netns, guest: Option<IpAddr>) -> Result<Self, SwitchError> {
        let open = || Ok((Netlink::open(NETLINK_SOCK_DIAG)?, nix::sys::stat::fstat(&namespace)?.st_ino));
        let (diag, inode) = namespace.within(open).map_err(kernel_error("open the machine's network namespace"))?;
        // The kernel numbers live namespaces densely, so the name is unique and the next daemon finds it again.
        let name = format!("{}{PORT_LINK_TAG}{:05x}", veth_prefix(node), inode & 0xf_ffff);
        Ok(MachinePorts { namespace, diag, name, guest, link: None, rules: String::new() })
    }

    /// The link, once [`MachinePorts::connect`] has succeeded.
    pub fn link(&self) -> Option<&PortLink> {
        self.link.as_ref()
    }

    /// Whether the host has the link's interface, which an earlier daemon may have created.
    pub fn has_interface(&self) -> bool {
        if_nametoindex(self.name.as_str()).is_ok()
    }

    /// Calls `visit` with each address on which a container accepts clients.
    pub fn listeners(&self, kind: PortKind, visit: &mut dyn FnMut(SocketAddr)) -> Result<(), SwitchError> {
        sockets::listeners(&self.diag, kind, visit).map_err(kernel_error("list the machine's sockets"))
    }

    /// Aborts this node's connections to a guest that has left without closing them.
    pub fn abort_connections(&self) -> Result<(), SwitchError> {
        sockets::abort_connections(&self.diag).map_err(kernel_error("abort connections to a virtual machine"))
    }

    /// Creates or adopts the link, and forwards its traffic to the `translated` sockets of a container. Open
    /// connections are unaffected. Safe to retry after an error.
    pub async fn connect(&mut self, translated: &[Listen]) -> Result<(), SwitchError> {
        if self.link.is_none() || !self.has_interface() {
            self.link = None;
            self.link = Some(self.create_link().await?);
        }
        let rules = match (self.guest, &self.link) {
            (Some(guest), _) => link_rules::guest(guest),
            (None, Some(link)) => link_rules::container(&link.addresses, translated),
            (None, None) => return Ok(()),
        };
        if rules != self.rules {
            nft(&self.namespace, &rules).await?;
            self.rules = rules;
        }
        Ok(())
    }

    async fn create_link(&self) -> Result<PortLink, SwitchError> {
        let (name, host_ns) = (&self.name, host_namespace()?);
        let (host, inside) = (Links::connect(&host_ns)?, Links::connect(&self.namespace)?);
        if inside.index(INTERFACE).await?.is_none() {
            host.remove(name).await?;
            host.create_point_to_point(name, INTERFACE, &self.namespace).await?;
        }
        let configure_host = || configure_interface(name);
        let configure_machine = || self.configure_namespace().and_then(|()| configure_interface(INTERFACE));
        let host_has_v6 = host_ns.within(configure_host).map_err(kernel_error("configure a port link"))?;
        let machine_has_v6 = self.namespace.within(configure_machine).map_err(kernel_error("configure a port link"))?;
        let mut addresses = port_link_addresses(host.require_index(name).await?).to_vec();
        addresses.retain(|ip| ip.is_ipv4() || (host_has_v6 && machine_has_v6 && self.guest.is_none()));
        host.set_up(name, MTU).await?;
        inside.set_up(INTERFACE, MTU).await?;
        for &address in &addresses {
            if self.guest.is_some() {
                inside.add_route(INTERFACE, address, Route::Default { table: libc::RT_TABLE_MAIN.into() }).await?;
            } else {
                inside.add_route(INTERFACE, address, Route::Local).await?;
                inside.add_route(INTERFACE, address, Route::Default { table: REPLY_TABLE }).await?;
                inside.add_reply_rules(address, LINK_MARK, REPLY_TABLE).await?;
            }
            host.add_route(name, address, Route::Peer).await?;
        }
        Ok(PortLink { name: name.clone(), addresses })
    }

    fn configure_namespace(&self) -> io::Result<()> {
        if self.guest.is_none() {
            write_sysctl(&format!("ipv4/conf/{INTERFACE}/src_valid_mark"), "1")?;
            // An FTP server binds to the link's address. Only IPv4 accepts a local route for that.
            fabric::ignore_not_found(write_sysctl("ipv6/ip_nonlocal_bind", "1"))?;
            return Ok(());
        }
        // Keep the guest's bridged traffic out of conntrack.
        for family in BRIDGE_NF_FAMILIES {
            fabric::ignore_not_found(write_sysctl(&format!("bridge/bridge-nf-call-{family}"), "0"))?;
        }
        write_sysctl("ipv4/ip_forward", "1")
    }
}

/// Disables IPv6 autoconfiguration. Returns whether the interface supports IPv6.
fn configure_interface(name: &str) -> io::Result<bool> {
    set_ipv6_conf(name, "accept_ra", "0")?;
    set_ipv6_conf(name, "addr_gen_mode", "1")?;
    Ok(read_sysctl(&format!("ipv6/conf/{name}/disable_ipv6")).is_ok_and(|disabled| disabled == "0"))
}
