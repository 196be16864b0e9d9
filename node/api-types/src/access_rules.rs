//! Keeps access rules in force when a client restores an earlier spec. Pure.

use std::net::IpAddr;

use fabric::model::RestoredRoutes;

use crate::types::{Protocol, Publish};

/// Gives the `routes` of an earlier spec the access rules of the `current` routes, and removes the `ports` that would
/// bypass them.
pub fn keep_access_rules(routes: &mut Vec<String>, ports: &mut Vec<Publish>, current: &[String]) {
    let restored = RestoredRoutes::new(routes, current);
    ports.retain(|port| {
        let ip = port.ip.as_ref().and_then(|text| text.parse::<IpAddr>().ok());
        port.protocol == Protocol::Udp
            || ip.is_some_and(|ip| ip.to_canonical().is_loopback())
            || !restored.closes_port(port.machine_port)
    });
    *routes = restored.entries;
}
