//! Generates cloud-init's NoCloud seed files. They are written as JSON, which is valid YAML and quotes user input
//! safely. No IO.

use fabric::model::{GuestNic, Mac};
use serde_json::{Map, Value, json};

use crate::plan::Plan;

/// Above the defaults of DHCP clients, so that the first NIC keeps the default route.
const SECONDARY_ROUTE_METRIC: u32 = 2_000;

pub(crate) fn files(plan: &Plan) -> [(&'static str, String); 3] {
    let meta = json!({ "instance-id": plan.id, "local-hostname": plan.name, "public-keys": plan.ssh_keys });
    let nics = plan
        .hardware
        .cards
        .iter()
        .enumerate()
        .map(|(number, entry)| (format!("eth{number}"), nic_config(entry, number)));
    let network = json!({ "version": 2, "ethernets": nics.collect::<Map<_, _>>() });
    let user = if plan.cloud_init.is_empty() { "#cloud-config\n{}\n" } else { &plan.cloud_init };
    [("meta-data", meta.to_string()), ("network-config", network.to_string()), ("user-data", user.to_owned())]
}

/// Builds a NIC's cloud-init network config. The guest reads it only at first boot, so IPv4 uses DHCP to pick up later
/// changes.
fn nic_config(nic: &GuestNic, number: usize) -> Value {
    let uses_lan_dhcp = nic.addresses.is_empty();
    let mut config = json!({
        "match": { "macaddress": Mac(nic.mac).to_string() },
        "set-name": format!("eth{number}"),
        "mtu": nic.mtu,
        "dhcp4": nic.v4().is_some() || uses_lan_dhcp,
    });
    if uses_lan_dhcp {
        // The default identifier is not the MAC address, by which routers reserve addresses.
        config["dhcp-identifier"] = json!("mac");
        if number > 0 {
            config["dhcp4-overrides"] = json!({ "route-metric": SECONDARY_ROUTE_METRIC });
        }
    }
    if let Some(address) = nic.addresses.iter().find(|address| address.ip.is_ipv6()) {
        config["addresses"] = json!([format!("{}/{}", address.ip, address.prefix)]);
        if let Some(gateway) = address.gateway {
            config["gateway6"] = json!(gateway);
            config["nameservers"] = json!({ "addresses": [gateway] });
        }
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::sample;

    #[test]
    fn nic_without_addresses_uses_dhcp_and_leaves_the_default_route_to_the_first() {
        let nic = GuestNic { mac: [2; 6], mtu: 1_500, addresses: Vec::new() };
        let [first, second] = [0, 1].map(|number| nic_config(&nic, number));
        assert_eq!([&first["dhcp4"], &first["dhcp4-overrides"]], [&json!(true), &Value::Null]);
        assert_eq!(second["dhcp4-overrides"]["route-metric"], SECONDARY_ROUTE_METRIC);
    }

    #[test]
    fn seed_has_verbatim_keys_and_both_addresses() {
        let [meta, network, _] = files(&sample()).map(|(_, text)| serde_json::from_str(&text).unwrap_or(Value::Null));
        assert_eq!(meta["public-keys"], json!(sample().ssh_keys));
        let eth0 = &network["ethernets"]["eth0"];
        assert_eq!([&eth0["dhcp4"], &eth0["addresses"]], [&json!(true), &json!(["fd00::5/64"])]);
    }
}
