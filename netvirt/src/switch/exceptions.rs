//! The ways into a network that its owner has asked for: routes from other networks, ports of VPN clients, and cards on a LAN.

use std::net::IpAddr;

use fabric::model::Subnet;

use super::links::Links;
use super::{BRIDGE, PORT, Port, Switch, SwitchError, guests, kernel, nft, no_probing, rules, setting};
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
    pub async fn route(&self, subnets: &[Subnet]) -> Result<(), SwitchError> {
        if !subnets.is_empty() {
            nft(&self.namespace, NO_REDIRECTS).await?;
        }
        self.links.route_on(BRIDGE, subnets).await
    }

    /// Makes the port of a VPN client, with the rules of a machine's port. The caller reads and writes its frames.
    ///
    /// # Errors
    /// See [`SwitchError`].
    pub async fn admit(&self, port: &Port) -> Result<Tap, SwitchError> {
        let name = port.name();
        nft(&self.namespace, &rules::port(&name, port)).await?;
        self.links.remove(&name).await?;
        let tap =
            self.namespace.within(|| Tap::open_plain(&name)).map_err(kernel("making the port of a VPN client"))?;
        self.links.plug(&name, BRIDGE, self.network.mtu, false).await?;
        self.links.place(&name, port.mac).await?;
        // Neighbour solicitations go to groups.
        self.links.hear_all(&name).await?;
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
    (of_machine, interface): (&Netns, &str),
    is_default: bool,
) -> Result<(), SwitchError> {
    let host = Netns::of_process(std::process::id()).map_err(kernel("opening this host's network namespace"))?;
    let (outside, inside, end) = (Links::inside(&host)?, Links::inside(of_machine)?, port.name().replace(PORT, "e-"));
    if guests::bridge_of(&inside, interface).await?.is_some() {
        return Err(kernel("a card on a LAN")(std::io::Error::other("only containers get one")));
    }
    if inside.index(interface).await?.is_none() {
        if inside.index(&end).await?.is_none() {
            let name = network.lan.clone().unwrap_or_default();
            let parent = outside.index(&name).await?.ok_or(SwitchError::Missing { name })?;
            outside.remove(&end).await?;
            outside.make_card(parent, &end, of_machine).await?;
        }
        inside.rename(&end, interface, port.mac).await?;
    }
    // The switches of the LAN learn at once where a machine has moved to.
    let announced = || no_probing(interface).and_then(|()| setting(&format!("ipv4/conf/{interface}/arp_notify"), "1"));
    of_machine.within(announced).map_err(kernel(format!("settings of {interface}")))?;
    let prefix = |ip: IpAddr| Some((ip, network.subnet_of(ip)?.prefix()));
    inside.bring_up(interface, network.mtu, port.addresses.iter().copied().filter_map(prefix)).await?;
    let gateways = network.subnets.iter().filter(|_| is_default).filter_map(|subnet| subnet.gateway());
    inside.route_by(interface, gateways).await
}
