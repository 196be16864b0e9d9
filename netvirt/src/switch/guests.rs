//! The network cards of virtual machines. In the machine's namespace, a bridge joins each card with the interface that a container
//! would use. So the switch sees a guest like any machine, and the node has a way of its own to it, past the firewall.
//!
//! ```text
//! QEMU ---- tap0 --+-- br0 (GUEST_PEER) --+-- eth0 ---- veth ---- the switch
//! ```

use std::fmt::Write;

use fabric::model::{GUEST_PEER, GuestNic, Mac, Subnet};

use super::links::Links;
use super::{SwitchError, disable_default_ipv6, kernel_error, nft};
use crate::netns::Netns;
use crate::tap::Tap;

/// The hardware address of the bridges: the same on every node, since guests remember it.
const BRIDGE_MAC: Mac = Mac([0x02, b's', b'n', 0, 0, 1]);
/// That of `eth0`. With the guest's, the bridge would keep the guest's frames.
pub(super) const INTERFACE_MAC: Mac = Mac([0x02, b's', b'n', 0, 0, 2]);

/// Makes the devices of a guest's cards, which lead nowhere until the machine is attached. `owner` is QEMU's user on the host.
///
/// # Errors
/// See [`SwitchError`].
pub async fn create_nics(machine_ns: &Netns, nics: &[GuestNic], owner: u32) -> Result<(), SwitchError> {
    machine_ns.within(disable_default_ipv6).map_err(kernel_error("settings of the machine's network"))?;
    nft(machine_ns, &rules(nics)).await?;
    let inside = Links::connect(machine_ns)?;
    for (number, nic) in nics.iter().enumerate() {
        let (tap, bridge) = (format!("tap{number}"), format!("br{number}"));
        machine_ns
            .within(|| Tap::create_persistent(&tap, owner))
            .map_err(kernel_error("making a card of a virtual machine"))?;
        inside.create_bridge(&bridge, BRIDGE_MAC).await?;
        inside.set_promiscuous(&bridge).await?;
        inside.add_to_bridge(&tap, &bridge, nic.mtu, true).await?;
        inside.bring_up(&bridge, nic.mtu, [(GUEST_PEER.into(), 32)].into_iter()).await?;
        let guest: Vec<Subnet> = nic.v4().map(|address| Subnet::containing(address.ip, 32)).into_iter().collect();
        inside.set_routes(&bridge, &guest).await?;
    }
    Ok(())
}

/// The bridge for an interface, if the machine is a virtual one.
pub(super) async fn bridge_of(inside: &Links, interface: &str) -> Result<Option<String>, SwitchError> {
    let (tap, bridge) = (interface.replace("eth", "tap"), interface.replace("eth", "br"));
    // A container with NET_ADMIN may have devices of these names.
    let is_ours = inside.address(&bridge).await?.is_some_and(|address| address == BRIDGE_MAC.0);
    Ok((is_ours && inside.index(&tap).await?.is_some()).then_some(bridge))
}

/// The node talks to the guest alone. The guest sends its answers to its gateway, so the bridge takes a copy of every frame,
/// and these count as its own. Their address cannot be rewritten: the kernel forbids that in a user namespace.
fn rules(nics: &[GuestNic]) -> String {
    let mut echoes = String::new();
    for nic in nics {
        // The switch reflects frames, and a guest takes its own questions for those of a machine with the same address.
        let _ = writeln!(
            echoes,
            "iifname \"eth*\" ether saddr {} meta pkttype {{ broadcast, multicast }} drop",
            Mac(nic.mac)
        );
    }
    format!(
        "table bridge guest {{
chain before {{ type filter hook prerouting priority -300;
iifname \"tap*\" ip daddr {GUEST_PEER} meta pkttype set host
{echoes}}}
chain through {{ type filter hook forward priority -300;
iifname \"tap*\" ether type ip udp dport 67 drop
iifname \"tap*\" ip daddr {GUEST_PEER} drop
iifname \"tap*\" arp daddr ip {GUEST_PEER} drop
}}
chain taken {{ type filter hook input priority -300; iifname \"eth*\" drop; }}
chain sent {{ type filter hook output priority -300; oifname \"eth*\" drop; }}
}}
"
    )
}
