//! Keeps access rules in force when a client restores an earlier spec. Pure.

use fabric::model::{self, CurrentAccess};

use crate::types::{Protocol, Publish};

fn tcp_port(port: &Publish) -> Option<model::Publish> {
    if port.protocol == Protocol::Udp {
        return None;
    }
    let ip = port.ip.as_ref().and_then(|text| text.parse().ok());
    Some(model::Publish { ip, host_port: port.host_port, machine_port: port.machine_port })
}

/// The routes and ports of a current spec, without logins.
pub fn current_access(routes: &[String], ports: &[Publish]) -> CurrentAccess {
    CurrentAccess {
        routes: routes.to_vec(),
        ports: ports.iter().filter_map(tcp_port).collect(),
        ..CurrentAccess::default()
    }
}

/// Gives the `routes` of an earlier spec the `current` access rules, and removes the `ports` that would bypass them. A
/// spec that loses a port and has no route gets the current routes.
pub fn keep_access_rules(routes: &mut Vec<String>, ports: &mut Vec<Publish>, current: &CurrentAccess) {
    let restored = current.restore_routes(routes);
    let port_count = ports.len();
    ports.retain(|port| tcp_port(port).is_none_or(|port| !current.closes_port(&restored, &port)));
    let loses_address = restored.is_empty() && ports.len() < port_count;
    *routes = if loses_address { current.routes.clone() } else { restored };
}
