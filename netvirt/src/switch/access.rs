//! Opt-in access to a network: routes from other networks, VPN client ports, and LAN interfaces.

use std::net::IpAddr;

use fabric::model::Subnet;

use super::links::Links;
use super::{BRIDGE, PORT_PREFIX, Port, Switch, SwitchError, disable_dad, kernel_error, nft, write_sysctl};
use crate::directory::Network;
use crate::netns::Netns;
use crate::tap::Tap;

/// Drops ICMP redirects. A routed packet leaves through the bridge it arrived on, so the kernel would otherwise tell
/// the sender to bypass the gateway.
const NO_REDIRECTS: &str = "table inet routes {
  chain output { type filter hook output priority filter; policy accept; }
}
flush table inet routes
add rule inet routes output icmp type redirect drop
add rule inet routes output icmpv6 type nd-redirect drop
";

impl Switch {
    /// Replaces the gateway's routes to other networks, so that packets for `subnets` are passed to the daemon. Safe to
    /// retry after an error.
    pub async fn set_routes(&self, subnets: &[Subnet]) -> Result<(), SwitchError> {
        if !subnets.is_empty() {
            nft(&self.namespace, NO_REDIRECTS).await?;
        }
        self.links.set_routes(BRIDGE, subnets).await
    }

    /// Creates a VPN client's port with the same rules as a machine's port. The caller reads and writes its frames.
    pub async fn add_vpn_port(&self, port: &Port) -> Result<Tap, SwitchError> {
        let name = port.name();
        self.install_rules(port)?;
        self.links.remove(&name).await?;
        let tap = self.namespace.within(|| Tap::open_plain(&name)).map_err(kernel_error("create a VPN client port"))?;
        self.links.add_to_bridge(&name, BRIDGE, self.network.mtu, false).await?;
        self.links.add_fdb_entry(&name, port.mac).await?;
        // Neighbour solicitations are multicast.
        self.links.receive_all_multicast(&name).await?;
        Ok(tap)
    }
}

/// Attaches a container to the host LAN of `network` by creating the macvlan `interface` in its namespace. The interface
/// disappears with that namespace. Safe to retry after an error.
pub(super) async fn attach_to_lan(
    host_links: &Links,
    network: &Network,
    port: &Port,
    (machine_ns, interface): (&Netns, &str),
    is_default: bool,
) -> Result<(), SwitchError> {
    let (inside, temp_name) = (Links::connect(machine_ns)?, port.name().replace(PORT_PREFIX, "e-"));
    if inside.index(interface).await?.is_none() {
        if inside.index(&temp_name).await?.is_none() {
            host_links
                .create_macvlan(network.lan_interface.as_deref().unwrap_or_default(), &temp_name, machine_ns)
                .await?;
        }
        inside.rename(&temp_name, interface, port.mac).await?;
    }
    // `arp_notify` sends a gratuitous ARP, so that the LAN's switches immediately learn the location of a migrated
    // machine.
    let configure =
        || disable_dad(interface).and_then(|()| write_sysctl(&format!("ipv4/conf/{interface}/arp_notify"), "1"));
    machine_ns.within(configure).map_err(kernel_error(format!("configure interface {interface}")))?;
    let prefix = |ip: IpAddr| Some((ip, network.subnet_of(ip)?.prefix()));
    inside.bring_up(interface, network.mtu, port.addresses.iter().copied().filter_map(prefix)).await?;
    let gateways = network.subnets.iter().filter(|_| is_default).filter_map(|subnet| subnet.gateway());
    inside.add_default_routes(interface, gateways).await
}
