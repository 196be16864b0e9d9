//! Safe defaults of existing routes: passwords and logins require HTTPS, clients do not look local, and access rules
//! are inherited. All follow from the feature level, so no record is converted.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{Desired, Domain, MachineSpec, Name, RouteOptions, RouteSource, inherited_from, wildcard_of};
use fabric::server_names_in_pem;

use super::{State, UpgradeImpact};
use crate::feed::{IngressRoute, IngressView, LoginV1, route_options_text};
use crate::snapshot::CaKeys;

pub(super) fn impacts(state: &State) -> Vec<UpgradeImpact> {
    if !state.settings.extension.ingress_ports.keys().any(|node| state.nodes.contains_key(node)) {
        return Vec::new();
    }
    let mut impacts = plain_credentials(state);
    let mut specs: Vec<(&Name, &MachineSpec)> = Vec::new();
    for machine in state.machines_with_domains() {
        if machine.desired != Desired::Deleted && state.service_of(machine.id).is_none() {
            impacts.extend(local_clients(state, &machine.tenant, &machine.spec, state.loopback_routes(machine)));
            specs.push((&machine.tenant, &machine.spec));
        }
    }
    for service in state.services.values() {
        impacts.extend(local_clients(state, &service.tenant, &service.spec.machine, &service.options.loopback_routes));
        specs.push((&service.tenant, &service.spec.machine));
    }
    impacts.extend(inherited_rules(&specs));
    impacts.into_iter().collect()
}

/// The routes that are public now, below a route with access rules.
fn inherited_rules(specs: &[(&Name, &MachineSpec)]) -> Vec<UpgradeImpact> {
    let mut hosts = BTreeMap::<(Name, String), Vec<Domain>>::new();
    for &(tenant, spec) in specs {
        for route in spec.options.domains.iter().filter_map(|text| Domain::parse(text)) {
            hosts.entry((tenant.clone(), route.host.clone())).or_default().push(route);
        }
    }
    let mut impacts = Vec::new();
    for ((tenant, _), routes) in &hosts {
        for route in routes {
            let Some(source) = inherited_from(routes, route) else { continue };
            impacts.push(UpgradeImpact {
                resource: format!("route {tenant}/{}", route.host_path()),
                change: format!("the access rules of {} apply to it", source.host_path()),
                hint: format!("add open={} to the route in --domain or x-domains, if it must stay public", route.path),
            });
        }
    }
    impacts
}

/// The routes of a workload that connect from 127.0.0.1 only because they are older than 0.6. Apps keep that address.
fn local_clients(state: &State, tenant: &Name, spec: &MachineSpec, loopback_routes: &[String]) -> Vec<UpgradeImpact> {
    if spec.options.engine {
        return Vec::new();
    }
    let routes = spec.options.domains.iter().filter_map(|text| Domain::parse(text));
    let unstated = routes.filter(|route| RouteSource::in_options(&route.options).is_none());
    let local = unstated.filter(|route| state.default_source(loopback_routes, route) == RouteSource::Loopback);
    let impact = |route: Domain| UpgradeImpact {
        resource: format!("route {tenant}/{}", route.host_path()),
        change: "requests no longer arrive from 127.0.0.1".to_owned(),
        hint: "add source=loopback to the route in --domain or x-domains, if its server needs that address".to_owned(),
    };
    local.map(impact).collect()
}

/// The routes that accept credentials over plain HTTP now. A domain with a certificate already requires HTTPS.
fn plain_credentials(state: &State) -> BTreeSet<UpgradeImpact> {
    let view = IngressView::from_state(state, (0, 0), CaKeys::Without);
    let certified = certified_names(state);
    let has_certificate = |tenant: &Name, host: &str| {
        let mut names = wildcard_of(host).into_iter().chain([host.to_owned()]);
        names.any(|name| certified.contains(&(tenant.clone(), name)))
    };
    let mut impacts = BTreeSet::new();
    for (route, options) in view.routes.iter().zip(options_by_route(&view)) {
        if options.allow_http {
            continue;
        }
        let mut hosts = hosts_with_login(&view, route);
        if options.authenticates() {
            hosts.push(&route.host);
        }
        hosts.retain(|host| !has_certificate(&route.tenant, host));
        impacts.extend(hosts.into_iter().map(|host| https_impact(route, host)));
    }
    impacts
}

fn https_impact(route: &IngressRoute, host: &str) -> UpgradeImpact {
    let IngressRoute { tenant, path, .. } = route;
    UpgradeImpact {
        resource: format!("route {tenant}/{host}{path}"),
        change: "its password or login requires HTTPS, but the domain has no certificate".to_owned(),
        hint: format!(
            "smartnode --tenant {tenant} certificate add '{host}' --cert chain.pem --key key.pem \
             (or add allow-http to the route)"
        ),
    }
}

/// The names that each tenant has a certificate for, including wildcards.
fn certified_names(state: &State) -> BTreeSet<(Name, String)> {
    let mut certified = BTreeSet::new();
    for record in state.certificates.values() {
        let Some(certificate) = &record.certificate else { continue };
        let further = if record.is_uploaded { server_names_in_pem(&certificate.chain) } else { Vec::new() };
        let names = further.into_iter().chain([record.domain.clone()]);
        certified.extend(names.map(|name| (record.tenant.clone(), name)));
    }
    certified
}

fn options_by_route(view: &IngressView) -> Vec<RouteOptions> {
    let mut all = vec![RouteOptions::default(); view.routes.len()];
    for group in &view.options {
        let Ok(options) = RouteOptions::parse(route_options_text(&group.text)) else { continue };
        for at in &group.routes {
            all[*at as usize] = options.clone();
        }
    }
    all
}

/// The names with a login that the route serves. A wildcard serves those without a route of their own.
fn hosts_with_login<'a>(view: &'a IngressView, route: &IngressRoute) -> Vec<&'a str> {
    let is_served = |host: &str| {
        let is_below_wildcard = wildcard_of(host).is_some_and(|wildcard| wildcard == route.host);
        host == route.host || (is_below_wildcard && view.routes.iter().all(|other| other.host != host))
    };
    let logins = view.logins.iter().filter(|LoginV1(tenant, host)| *tenant == route.tenant && is_served(host));
    logins.map(|LoginV1(_, host)| host.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use fabric::model::{MachineOptions, MachineSpec};

    use crate::command::{CertificateCommand, Command, Policy, TenantPolicyCommand};
    use crate::state::tests::*;

    fn enable_ingress(world: &mut World) {
        let ports = TenantPolicyCommand::IngressPorts { node: node_id(1), ports: vec![80, 443] };
        world.ok(Command::TenantPolicy(Box::new(ports)));
    }

    #[test]
    fn route_from_before_level_6_loses_loopback_unless_it_states_it() {
        let with_routes = |routes: [&str; 2]| {
            let options = MachineOptions { domains: routes.map(String::from).into(), ..MachineOptions::default() };
            MachineSpec { options, ..spec(GIB) }
        };
        let mut world = World::at_level(5);
        enable_ingress(&mut world);
        world.run(1, with_routes(["old", "stated"]), 2);
        assert_eq!(super::impacts(&world.state).len(), 2);
        world.ok(Command::SetFeatureLevel { level: 6 });
        world.ok(update(1, with_routes(["old", "stated source=loopback"]), world.machine(1).revision));
        let listed: Vec<String> = super::impacts(&world.state).into_iter().map(|impact| impact.resource).collect();
        assert_eq!(listed, ["route default/old"]);

        world.ok(Command::SetFeatureLevel { level: 7 });
        let view = super::IngressView::from_state(&world.state, (1, 9), super::CaKeys::Without);
        let options: Vec<&str> = view.options.iter().map(|group| group.text.as_str()).collect();
        assert_eq!(options, ["source=network", "source=loopback"]);
    }

    #[test]
    fn routes_that_inherit_access_rules_are_listed() {
        let mut world = World::at_level(6);
        enable_ingress(&mut world);
        let domains =
            ["h allow=10.0.0.0/8", "h/api", "h/public open=/public", "h/public/files"].map(String::from).into();
        world.create(1, MachineSpec { options: MachineOptions { domains, ..MachineOptions::default() }, ..spec(GIB) });
        let listed: Vec<String> = super::impacts(&world.state).into_iter().map(|impact| impact.resource).collect();
        assert_eq!(listed, ["route default/h/api"]);
    }

    #[test]
    fn only_routes_that_take_credentials_over_plain_http_are_listed() {
        let mut world = World::at_level(6);
        let password = format!("basic-auth=ann:$2b$04${}", "a".repeat(53));
        let domains = vec![
            "public.example rate=1/s".to_owned(),
            format!("public.example/admin {password}"),
            format!("lan.example {password} allow-http"),
            format!("a.secure.example {password}"),
            "forward.example forward-auth=http://public.example/check".to_owned(),
            "login.example".to_owned(),
            "login.example/crl allow-http".to_owned(),
            "*.wild.example".to_owned(),
        ];
        world.create(1, MachineSpec { options: MachineOptions { domains, ..MachineOptions::default() }, ..spec(GIB) });
        for host in ["login.example", "a.wild.example", "unrouted.example"] {
            world.ok(put_policy("default", host, Policy::IngressLogin));
        }
        let upload = CertificateCommand::Upload(Box::new(certificate(1)));
        world.ok(certificate_command("default", "*.secure.example", upload));
        assert!(super::impacts(&world.state).is_empty(), "no node has an ingress");

        enable_ingress(&mut world);
        let listed: Vec<String> = super::impacts(&world.state).into_iter().map(|impact| impact.resource).collect();
        let expected = ["a.wild.example", "forward.example", "login.example", "public.example/admin"];
        assert_eq!(listed, expected.map(|route| format!("route default/{route}")));
    }
}
