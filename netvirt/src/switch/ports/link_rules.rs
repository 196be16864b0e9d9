//! Generates the rules for a port link inside a machine's network namespace. No IO.

use std::net::IpAddr;

use fabric::model::GUEST_FACING_IP;

use super::script::{PORT, Script, VERSIONS, Version, port_key};
use super::table::Listen;

/// The machine's end of the link.
pub(super) const INTERFACE: &str = "pub0";
/// The fwmark that routes translated replies to the link.
pub(super) const LINK_MARK: u32 = 0x7370;
/// The fwmark of the proxy's sockets, which the runtime sets.
const PROXY_MARK: u32 = 0x736e;
const TABLE: &str = "smartnode-ports";

/// Rules for a container. `translated` lists the sockets that cannot use the link's `addresses`: those bound to a
/// network address, and all UDP sockets, whose replies come from the address of the default route. Without such
/// sockets, the machine needs no conntrack.
pub(super) fn container(addresses: &[IpAddr], translated: &[Listen]) -> String {
    let mut script = Script::new(TABLE);
    script.command("flush table", "");
    // The host enforces this too, except after its rules have been flushed.
    script.base_chain("only_replies", "filter hook postrouting priority 0");
    script.rule(&format!("oifname != {INTERFACE} accept"));
    script.rule("tcp flags & (ack | rst) != 0 accept");
    if !translated.is_empty() {
        script.rule("meta l4proto udp ct direction reply accept");
    }
    script.rule("drop");
    if translated.is_empty() {
        return script.text;
    }
    script.base_chain("arrives", "nat hook prerouting priority -100");
    for version @ Version { ip, v } in VERSIONS {
        let sockets = translated.iter().filter(|(_, address)| Version::of(address.ip()) == version);
        let mut entries = sockets.map(|socket| format!("{} : {}", port_key(*socket), socket.1.ip()));
        let before = format!("iifname {INTERFACE} meta nfproto ipv{v} dnat {ip} to {PORT} map");
        script.rule_with_set(&before, &mut entries, "");
    }
    script.base_chain("replies", "route hook output priority -140");
    // The proxy also connects to the link's address.
    script.rule(&format!("meta l4proto tcp meta mark {PROXY_MARK} accept"));
    for address in addresses {
        let ip = Version::of(*address).ip;
        script.rule(&format!("ct direction reply ct original {ip} daddr {address} meta mark set {LINK_MARK}"));
    }
    // A UDP client can switch between the link and the proxy. Replies follow its latest datagram.
    script.base_chain("from_proxy", "filter hook output priority -300");
    for Version { ip, v } in VERSIONS {
        let options = "size 65535; flags dynamic, timeout; timeout 130s;";
        script
            .command("add set", &format!("proxied{v} {{ type ipv{v}_addr . inet_service . inet_service; {options} }}"));
        script.rule(&format!(
            "meta mark {PROXY_MARK} update @proxied{v} {{ {ip} saddr . udp sport . udp dport }} notrack accept"
        ));
        script.rule(&format!("{ip} daddr . udp dport . udp sport @proxied{v} notrack"));
    }
    script.base_chain("from_link", "filter hook prerouting priority -300");
    script.rule(&format!("iifname != {INTERFACE} accept"));
    // The reverse path filter needs the mark.
    script.rule(&format!("meta mark set {LINK_MARK}"));
    for Version { ip, v } in VERSIONS {
        script.rule(&format!("delete @proxied{v} {{ {ip} saddr . udp sport . udp dport }}"));
    }
    script.text
}

/// Rules for a VM. The guest sees the same source address as through the proxy, so its replies bypass its network.
pub(super) fn guest(address: IpAddr) -> String {
    let mut script = Script::new(TABLE);
    script.base_chain("arrives", "nat hook prerouting priority -100");
    script.rule(&format!("iifname {INTERFACE} dnat ip to {address}"));
    script.base_chain("to_guest", "nat hook postrouting priority 100");
    script.rule(&format!("ct status dnat snat ip to {GUEST_FACING_IP}"));
    script.base_chain("only_replies", "filter hook postrouting priority 0");
    script.rule("ct status dnat accept");
    script.rule(&format!("oifname {INTERFACE} drop"));
    script.base_chain("only_published", "filter hook forward priority 0");
    script.rule("ct status dnat accept");
    script.rule("drop");
    script.text
}
