//! Adds the health gate to the spec with which a service's machine starts. Pure.

use std::collections::BTreeSet;

use fabric::model::{Domain, ImageConfig, MachineSpec, NODE_SOCKETS_DIR, PortKind, RouteOptions};
use smartnode_api_types::types::{APP_RESPONSES_VARIABLE, is_app_command};

use crate::ports::pick_web_port;

/// File name of the socket for an app's response counts, in [`NODE_SOCKETS_DIR`].
pub(super) const RESPONSES_SOCKET: &str = "responses.sock";

pub(crate) fn adapt_spec(spec: &mut MachineSpec, image: &ImageConfig) {
    if reports_responses(spec) {
        spec.env.extend([(APP_RESPONSES_VARIABLE.to_owned(), format!("{NODE_SOCKETS_DIR}/{RESPONSES_SOCKET}"))]);
    }
    // An owner who disables the health check also disables the port check.
    let has_check = !spec.options.health.test.is_empty() || matches!(image.health.probe(), Ok(Some(_)));
    if spec.service().is_some() && !has_check {
        spec.options.health.port_groups = port_groups(spec, image);
    }
}

/// Whether the machine runs an app whose clients can bypass the ingress.
pub(super) fn reports_responses(spec: &MachineSpec) -> bool {
    spec.service().is_some() && is_app_command(&spec.command) && !spec.publish.is_empty()
}

/// Every routed port must be open. Without routes, any published port suffices, since files often publish ports that
/// are used only at times, such as a debugger's.
fn port_groups(spec: &MachineSpec, image: &ImageConfig) -> Vec<Vec<u16>> {
    let is_forwarded = |route: &Domain| !RouteOptions::parse(&route.options).is_ok_and(|it| it.redirect.is_some());
    let routes = spec.options.domains.iter().filter_map(|text| Domain::parse(text)).filter(is_forwarded);
    let routed: BTreeSet<u16> =
        routes.map(|route| route.port.unwrap_or_else(|| pick_web_port(&image.exposed_ports))).collect();
    let published: BTreeSet<u16> =
        spec.ports().filter(|(kind, _)| *kind != PortKind::Udp).map(|(_, port)| port.machine_port).collect();
    if routed.is_empty() && !published.is_empty() {
        return vec![published.into_iter().collect()];
    }
    routed.into_iter().map(|port| vec![port]).collect()
}

#[cfg(test)]
mod tests {
    use fabric::model::{Publish, SERVICE_LABEL};
    use smartnode_cluster::fixtures;

    use super::*;

    fn publish(host_port: u16, machine_port: u16) -> Publish {
        Publish { ip: None, host_port, machine_port }
    }

    fn replica(routes: &[&str], published: &[u16]) -> MachineSpec {
        let mut spec = fixtures::machine(1, None).spec;
        spec.labels.insert(SERVICE_LABEL.to_owned(), "web".to_owned());
        spec.options.domains = routes.iter().map(|route| (*route).to_owned()).collect();
        spec.publish = published.iter().map(|port| publish(10_000 + port, *port)).collect();
        spec
    }

    fn checked_ports(mut spec: MachineSpec, image_check: &[&str]) -> Vec<Vec<u16>> {
        let mut image = ImageConfig { exposed_ports: vec!["3000/tcp".to_owned()], ..ImageConfig::default() };
        image.health.test = image_check.iter().map(|word| (*word).to_owned()).collect();
        adapt_spec(&mut spec, &image);
        spec.options.health.port_groups
    }

    #[test]
    fn all_routed_ports_or_one_published_port_must_be_open() {
        assert_eq!(checked_ports(replica(&["a.example", "b.example=81"], &[9229]), &[]), [[81], [3000]]);
        assert_eq!(checked_ports(replica(&[], &[443, 80]), &["NONE"]), [[80, 443]]);
        assert!(checked_ports(replica(&[], &[]), &[]).is_empty());
    }

    #[test]
    fn redirects_and_udp_ports_are_not_checked() {
        let mut spec = replica(&["www.a.example redirect=https://a.example"], &[]);
        spec.options.publish_udp = vec![publish(53, 53)];
        assert!(checked_ports(spec, &[]).is_empty());
    }

    #[test]
    fn only_replicas_without_a_health_check_get_a_port_check() {
        assert!(checked_ports(replica(&[], &[80]), &["CMD", "/check"]).is_empty());
        let mut disabled = replica(&[], &[80]);
        disabled.options.health.test = vec!["NONE".to_owned()];
        assert!(checked_ports(disabled, &[]).is_empty());
        let mut lone = replica(&[], &[80]);
        lone.labels.clear();
        assert!(checked_ports(lone, &[]).is_empty());
    }
}
