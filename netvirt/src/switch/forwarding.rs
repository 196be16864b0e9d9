//! The `smartnode-closed` tables, which keep a host from becoming a router when a node enables IP forwarding.

use std::collections::BTreeMap;

use serde_json::Value;

use super::host_firewall::run;
use super::host_names::VETH_PREFIX;

/// Bridge name prefixes of Docker, podman, CNI, libvirt, LXC, LXD and Incus. They are exempt from smartnode's
/// forwarding restrictions, because these tools may start later and also need forwarding.
pub(super) const FOREIGN_BRIDGES: [&str; 9] =
    ["docker", "br-", "podman", "cni", "nerdctl", "virbr", "lxcbr", "lxdbr", "incusbr"];

/// Rules that restrict forwarding to smartnode networks, [`FOREIGN_BRIDGES`], DNAT traffic and the `allowed` interface
/// patterns. Packets within a host bridge pass too: they are not routed, but `br_netfilter` sends them through this hook.
pub(super) fn restriction_rules(table: &str, allowed: &[String]) -> String {
    let both_directions = |pattern: &str| match pattern {
        "*" => "accept\n".to_owned(),
        _ => format!("iifname \"{pattern}\" accept\noifname \"{pattern}\" accept\n"),
    };
    let mut accepted = both_directions(&format!("{VETH_PREFIX}*"));
    accepted.extend(allowed.iter().map(|pattern| both_directions(pattern)));
    accepted.extend(FOREIGN_BRIDGES.map(|prefix| format!("iifname \"{prefix}*\" accept\n")));
    format!(
        "table {table} {{
set dropped {{ type ifname; size 64; flags dynamic, timeout; timeout 10m; }}
chain forward {{ type filter hook forward priority filter; policy accept; }}
}}
flush chain {table} forward
table {table} {{ chain forward {{
{accepted}ct state established,related accept
ct status dnat accept
meta iifkind \"bridge\" meta oifkind \"bridge\" accept
ct state new update @dropped {{ iifname counter }}
drop
}}; }}
"
    )
}

/// The interfaces whose packets the tables have dropped in the last ten minutes, with the number of packets. Blocking.
pub fn blocked_interfaces() -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for family in ["ip", "ip6"] {
        let listing = run("nft", &["--json", "list", "set", family, "smartnode-closed", "dropped"]);
        let listing: Value = serde_json::from_str(&listing.unwrap_or_default()).unwrap_or_default();
        let sets = listing["nftables"].as_array().into_iter().flatten();
        for element in sets.filter_map(|item| item["set"]["elem"].as_array()).flatten().map(|it| &it["elem"]) {
            if let (Some(name), Some(packets)) = (element["val"].as_str(), element["counter"]["packets"].as_u64()) {
                *counts.entry(name.to_owned()).or_default() += packets;
            }
        }
    }
    counts
}
