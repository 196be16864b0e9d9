use serde_json::json;

use super::*;

#[test]
fn tcp_and_udp_ports_share_one_list() {
    let tcp = json!({ "host_port": 53, "machine_port": 53 });
    let udp = json!({ "host_port": 53, "machine_port": 53, "protocol": "udp" });
    let request = json!({ "name": "dns", "spec": { "image": "dns", "publish": [udp, tcp] } });
    let request: CreateMachine = serde_json::from_value(request).unwrap();
    let spec = request.into_model(None).unwrap().spec;
    assert_eq!(spec.ports().map(|(kind, _)| kind).collect::<Vec<_>>(), [PortKind::Tcp, PortKind::Udp]);
    assert_eq!(json!(spec_from_model(spec, None).publish), json!([tcp, udp]));
}

#[test]
fn no_dnat_applies_to_one_port_and_needs_level_6() {
    let tcp = json!({ "host_port": 53, "machine_port": 53 });
    let udp = json!({ "host_port": 53, "machine_port": 53, "protocol": "udp", "no_dnat": true });
    let request = json!({ "name": "dns", "spec": { "image": "dns", "publish": [tcp, udp] } });
    let spec = serde_json::from_value::<CreateMachine>(request).unwrap().into_model(None).unwrap().spec;
    assert_eq!(spec.options.needs_level(), 6);
    assert_eq!(json!(spec_from_model(spec, None).publish), json!([tcp, udp]));
}
