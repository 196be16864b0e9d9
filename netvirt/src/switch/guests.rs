//! Virtual machine NICs. In the machine's namespace, a bridge connects each guest NIC to the interface that a container
//! would use. The switch therefore treats a guest like any other machine. The bridge also has a link-local address,
//! from which the node reaches the guest without passing the firewall.
//!
//! ```text
//! QEMU ---- tap0 ---- br0 ---- eth0 ---- veth ---- the switch
//! ```

use std::fmt::Write;

use fabric::model::{GUEST_FACING_IP, GuestNic, Mac, Subnet};

use super::links::Links;
use super::{SwitchError, disable_default_ipv6, kernel_error, nft};
use crate::netns::Netns;
use crate::tap::Tap;

/// The bridge's MAC. It is the same on every node, because a guest keeps it in its ARP cache across migrations.
const BRIDGE_MAC: Mac = Mac([0x02, b's', b'n', 0, 0, 1]);
/// The MAC of `eth0`. It must differ from the guest's, or the bridge would consume the guest's frames.
pub(super) const INTERFACE_MAC: Mac = Mac([0x02, b's', b'n', 0, 0, 2]);

/// Creates the devices for a guest's NICs, unconnected until the machine is attached. `owner` is QEMU's host uid.
pub async fn create_nics(machine_ns: &Netns, nics: &[GuestNic], owner: u32) -> Result<(), SwitchError> {
    machine_ns.within(disable_default_ipv6).map_err(kernel_error("configure the machine's network"))?;
    nft(machine_ns, &rules(nics)).await?;
    let inside = Links::connect(machine_ns)?;
    for (number, nic) in nics.iter().enumerate() {
        let (tap, bridge) = (format!("tap{number}"), format!("br{number}"));
        machine_ns
            .within(|| Tap::create_persistent(&tap, owner))
            .map_err(kernel_error("create a virtual machine NIC"))?;
        inside.create_bridge(&bridge, BRIDGE_MAC).await?;
        inside.set_promiscuous(&bridge).await?;
        inside.add_to_bridge(&tap, &bridge, nic.mtu, true).await?;
        inside.bring_up(&bridge, nic.mtu, [(GUEST_FACING_IP.into(), 32)].into_iter()).await?;
        let guest: Vec<Subnet> = nic.v4().map(|address| Subnet::containing(address.ip, 32)).into_iter().collect();
        inside.set_routes(&bridge, &guest).await?;
    }
    Ok(())
}

/// The bridge that `interface` must join if the machine is a VM; `None` for a container.
pub(super) async fn bridge_of(inside: &Links, interface: &str) -> Result<Option<String>, SwitchError> {
    let (tap, bridge) = (interface.replace("eth", "tap"), interface.replace("eth", "br"));
    // Check the bridge's MAC too, since a container with NET_ADMIN can create devices with these names.
    let is_ours = inside.mac_address(&bridge).await?.is_some_and(|address| address == BRIDGE_MAC.0);
    Ok((is_ours && inside.index(&tap).await?.is_some()).then_some(bridge))
}

/// Generates rules that keep traffic between the node and the guest off the switch.
///
/// The guest addresses its replies to the gateway's MAC, not the bridge's, and the kernel forbids rewriting MACs in a
/// user namespace. The bridge is therefore promiscuous, and these rules mark such replies for local delivery.
fn rules(nics: &[GuestNic]) -> String {
    let mut reflection_rules = String::new();
    let mut dhcp_rules = String::new();
    for (number, nic) in nics.iter().enumerate() {
        // The monitor is the only DHCP server of a NIC with assigned addresses.
        if !nic.addresses.is_empty() {
            let _ = writeln!(dhcp_rules, "iifname \"tap{number}\" ether type ip udp dport 67 drop");
        }
        // Drop the guest's own broadcasts, which the switch sends back in hairpin mode. The guest would mistake its own
        // probes for an address conflict.
        let _ = writeln!(
            reflection_rules,
            "iifname \"eth*\" ether saddr {} meta pkttype {{ broadcast, multicast }} drop",
            Mac(nic.mac)
        );
    }
    format!(
        "table bridge guest {{
chain before {{ type filter hook prerouting priority -300;
iifname \"tap*\" ip daddr {GUEST_FACING_IP} meta pkttype set host
{reflection_rules}}}
chain through {{ type filter hook forward priority -300;
{dhcp_rules}iifname \"tap*\" ip daddr {GUEST_FACING_IP} drop
iifname \"tap*\" arp daddr ip {GUEST_FACING_IP} drop
}}
chain taken {{ type filter hook input priority -300; iifname \"eth*\" drop; }}
chain sent {{ type filter hook output priority -300; oifname \"eth*\" drop; }}
}}
"
    )
}
