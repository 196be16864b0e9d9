//! The ways into a network that its owner has asked for: routes from other networks, ports of VPN clients, and cards on a LAN.

use std::net::IpAddr;

use fabric::model::Subnet;

use super::links::Links;
use super::{
    BRIDGE, PORT_PREFIX, Port, Switch, SwitchError, disable_dad, guests, kernel_error, nft, rules, write_sysctl,
};
use crate::directory::Network;
use crate::netns::Netns;
use crate::tap::Tap;

/// A routed packet leaves by the bridge by which it came, so the kernel would tell its sender to go round the gateway.
const NO_REDIRECTS: &str = "table inet routes {
  chain output { type filter hook output priority filter; policy accept; }
}
flush table inet routes
add rule inet routes output icmp type redirect drop
add rule inet routes output icmpv6 type nd-redirect drop
";

impl Switch {
    /// Has the gateway route these subnets of other networks to the daemon, and no others.
    ///
    /// # Errors
    /// See [`SwitchError`]; another try completes it.
    pub async fn set_routes(&self, subnets: &[Subnet]) -> Result<(), SwitchError> {
        if !subnets.is_empty() {
            nft(&self.namespace, NO_REDIRECTS).await?;
        }
        self.links.set_routes(BRIDGE, subnets).await
    }

    /// Makes the port of a VPN client, with the rules of a machine's port. The caller reads and writes its frames.
    ///
    /// # Errors
    /// See [`SwitchError`].
    pub async fn add_vpn_port(&self, port: &Port) -> Result<Tap, SwitchError> {
        let name = port.name();
        nft(&self.namespace, &rules::port(&name, port)).await?;
        self.links.remove(&name).await?;
        let tap = self
            .namespace
            .within(|| Tap::open_plain(&name))
            .map_err(kernel_error("making the port of a VPN client"))?;
        self.links.add_to_bridge(&name, BRIDGE, self.network.mtu, false).await?;
        self.links.add_fdb_entry(&name, port.mac).await?;
        // Neighbour solicitations go to groups.
        self.links.receive_all_multicast(&name).await?;
        Ok(tap)
    }
}

/// Gives a machine the card `interface` on the LAN of a network. It ends with the machine's namespace.
///
/// # Errors
/// See [`SwitchError`]; another try completes it.
pub async fn attach_to_lan(
    network: &Network,
    port: &Port,
    (machine_ns, interface): (&Netns, &str),
    is_default: bool,
) -> Result<(), SwitchError> {
    let host = Netns::of_process(std::process::id()).map_err(kernel_error("opening this host's network namespace"))?;
    let (host_links, inside, temp_name) =
        (Links::connect(&host)?, Links::connect(machine_ns)?, port.name().replace(PORT_PREFIX, "e-"));
    if guests::bridge_of(&inside, interface).await?.is_some() {
        return Err(kernel_error("a card on a LAN")(std::io::Error::other("only containers get one")));
    }
    if inside.index(interface).await?.is_none() {
        if inside.index(&temp_name).await?.is_none() {
            let name = network.lan.clone().unwrap_or_default();
            let parent = host_links.index(&name).await?.ok_or(SwitchError::Missing { name })?;
            host_links.remove(&temp_name).await?;
            host_links.create_macvlan(parent, &temp_name, machine_ns).await?;
        }
        inside.rename(&temp_name, interface, port.mac).await?;
    }
    // The switches of the LAN learn at once where a machine has moved to.
    let configure =
        || disable_dad(interface).and_then(|()| write_sysctl(&format!("ipv4/conf/{interface}/arp_notify"), "1"));
    machine_ns.within(configure).map_err(kernel_error(format!("settings of {interface}")))?;
    let prefix = |ip: IpAddr| Some((ip, network.subnet_of(ip)?.prefix()));
    inside.bring_up(interface, network.mtu, port.addresses.iter().copied().filter_map(prefix)).await?;
    let gateways = network.subnets.iter().filter(|_| is_default).filter_map(|subnet| subnet.gateway());
    inside.add_default_routes(interface, gateways).await
}
