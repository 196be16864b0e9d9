//! Generates cloud-init's NoCloud seed files. They are written as JSON, which is valid YAML and quotes user input
//! safely. No IO.

use fabric::model::{GuestNic, Mac};
use serde_json::{Map, Value, json};

use crate::plan::Plan;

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
    let mut config = json!({
        "match": { "macaddress": Mac(nic.mac).to_string() },
        "set-name": format!("eth{number}"),
        "mtu": nic.mtu,
        "dhcp4": nic.v4().is_some(),
    });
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
    fn seed_has_verbatim_keys_and_both_addresses() {
        let [meta, network, _] = files(&sample()).map(|(_, text)| serde_json::from_str(&text).unwrap_or(Value::Null));
        assert_eq!(meta["public-keys"], json!(sample().ssh_keys));
        let eth0 = &network["ethernets"]["eth0"];
        assert_eq!([&eth0["dhcp4"], &eth0["addresses"]], [&json!(true), &json!(["fd00::5/64"])]);
    }
}
