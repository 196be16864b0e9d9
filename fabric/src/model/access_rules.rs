//! Keeps access rules in force when a workload returns to an earlier spec or gives up a route. Pure.
//!
//! Routes are entries of a spec's `domains`. An access rule is an allow list, a password or forward authentication.

use std::collections::BTreeSet;

use super::{
    AUTOMATIC_PORT_LABEL, Domain, MachineSpec, PortKind, Publish, RouteOptions, has_path_prefix, host_matches,
};

fn parse(entries: &[String]) -> Vec<Domain> {
    entries.iter().filter_map(|text| Domain::parse(text)).collect()
}

/// `None` for a redirect, which reaches no machine.
fn forwarding_options(route: &Domain) -> Option<RouteOptions> {
    RouteOptions::parse(&route.options).ok().filter(|options| options.redirect.is_none())
}

fn is_protected(route: &Domain) -> bool {
    forwarding_options(route).is_some_and(|options| options.access_rule().is_some())
}

fn is_public(route: &Domain) -> bool {
    forwarding_options(route).is_some_and(|options| options.access_rule().is_none())
}

fn has_same_address(one: &Domain, other: &Domain) -> bool {
    one.host == other.host && one.path == other.path
}

/// The route that the ingress selects. A host with its own routes does not use those of a wildcard.
pub fn select_route<'a>(routes: &'a [Domain], host: &str, path: &str) -> Option<&'a Domain> {
    let is_exact = routes.iter().any(|it| it.host == host);
    let at_host = routes.iter().filter(|it| if is_exact { it.host == host } else { host_matches(&it.host, host) });
    at_host.filter(|it| has_path_prefix(path, &it.path)).max_by_key(|it| it.path.len())
}

/// Whether a route, out of `routes`, requires HTTPS for its password or for the login of its domain. Applies from
/// feature level 7 on.
pub fn credentials_need_https(routes: &[Domain], route: &Domain, has_login: bool) -> bool {
    let options = |route: &Domain| RouteOptions::parse(&route.options).unwrap_or_default();
    let authenticates = options(inherited_from(routes, route).unwrap_or(route)).authenticates();
    (has_login || authenticates) && !options(route).allow_http
}

/// The enclosing route, out of `routes`, whose access rules apply to `route` because it has none and is not open.
pub fn inherited_from<'a>(routes: &'a [Domain], route: &Domain) -> Option<&'a Domain> {
    let options = |route: &Domain| RouteOptions::parse(&route.options).unwrap_or_default();
    let has_rule = |route: &Domain| options(route).access_rule().is_some();
    let enclosing = routes.iter().filter(|it| it.host == route.host && has_path_prefix(&route.path, &it.path));
    let deciding = enclosing.filter(|it| has_rule(it) || options(it).is_open_at(&it.path));
    let nearest = deciding.max_by_key(|it| (it.path.len(), has_rule(it)))?;
    (nearest.path != route.path && has_rule(nearest)).then_some(nearest)
}

/// Replaces the rules of a route at `path`, and their exemptions, with the `current` ones. If there are none, the route
/// keeps its own.
fn with_current_rules(restored: &RouteOptions, current: &RouteOptions, path: &str) -> RouteOptions {
    let mut options = restored.clone();
    if current.access_rule().is_some() {
        options.inherit_access(current);
        let open = current.open_paths.iter().filter(|open| has_path_prefix(open, path));
        options.open_paths = open.cloned().collect();
        options.preflight = current.preflight;
        options.allow_http = current.allow_http;
    } else if restored.access_rule().is_none() {
        // The domain may have a login, so an exemption that was removed does not return.
        options.inherit_access(current);
    }
    options
}

/// The routes of an earlier spec, with the access rules that are in force now.
fn restored_routes(earlier_entries: &[String], current_entries: &[String]) -> Vec<String> {
    let earlier = parse(earlier_entries);
    let current = parse(current_entries);
    let changed_entry = |text: &str| {
        let route = Domain::parse(text)?;
        let old = forwarding_options(&route)?;
        let source = forwarding_options(select_route(&current, &route.host, &route.path)?)?;
        let new = with_current_rules(&old, &source, &route.path);
        (new != old).then(|| Domain { options: new.to_string(), ..route }.to_string())
    };
    // The port and the other options come from the wider route, since the earlier image serves that one.
    let added_entry = |route: &Domain| {
        let wider = select_route(&earlier, &route.host, &route.path).filter(|it| !has_same_address(it, route))?;
        let source = forwarding_options(route)?;
        let mut options = with_current_rules(&forwarding_options(wider)?, &source, &route.path);
        options.strip_prefix &= source.strip_prefix;
        options.no_slash_redirect &= options.strip_prefix;
        Some(Domain { port: wider.port, options: options.to_string(), ..route.clone() }.to_string())
    };
    let mut entries: Vec<String> =
        earlier_entries.iter().map(|text| changed_entry(text).unwrap_or_else(|| text.clone())).collect();
    entries.extend(current.iter().filter(|route| is_protected(route)).filter_map(added_entry));
    entries
}

fn is_loopback(port: &Publish) -> bool {
    port.ip.is_some_and(|ip| ip.to_canonical().is_loopback())
}

/// The addresses and rules of a workload that is about to return to an earlier spec.
#[derive(Debug, Clone, Default)]
pub struct CurrentAccess {
    pub routes: Vec<String>,
    /// The published TCP ports.
    pub ports: Vec<Publish>,
    /// The hosts, of current and earlier routes, that require a login.
    pub logins: BTreeSet<String>,
}

impl CurrentAccess {
    /// Whether one of `routes` needs a login, or has an access rule of its own or from an enclosing route.
    fn restricts(&self, routes: &[Domain], route: &Domain) -> bool {
        is_protected(route)
            || (is_public(route) && (self.logins.contains(&route.host) || inherited_from(routes, route).is_some()))
    }

    /// Whether clients reach the workload only through access rules or logins.
    fn is_private(&self) -> bool {
        let mut routes = parse(&self.routes);
        routes.retain(|route| forwarding_options(route).is_some());
        !routes.is_empty() && routes.iter().all(|it| self.restricts(&routes, it)) && self.ports.iter().all(is_loopback)
    }

    /// The routes of an earlier spec, with the current access rules. A private workload keeps its current routes in
    /// place of public ones.
    pub fn restore_routes(&self, earlier: &[String]) -> Vec<String> {
        let entries = restored_routes(earlier, &self.routes);
        let restored = parse(&entries);
        let public = restored.iter().find(|route| is_public(route) && !self.restricts(&restored, route));
        let Some(public) = public else { return entries };
        if !self.is_private() {
            return entries;
        }
        let mut routes: Vec<Domain> = restored.iter().filter(|it| self.restricts(&restored, it)).cloned().collect();
        for mut route in parse(&self.routes) {
            // The earlier image may listen on another port.
            if forwarding_options(&route).is_some() && restored.iter().all(|it| it.port != route.port) {
                route.port = public.port;
            }
            if !routes.iter().any(|it| has_same_address(it, &route)) {
                routes.push(route);
            }
        }
        routes.iter().map(Domain::to_string).collect()
    }

    /// Whether a TCP port of an earlier spec would bypass a rule of the current or the `restored` routes. A port that
    /// already bypasses these rules, as one can below feature level 7, stays open. A private workload opens no port.
    pub fn closes_port(&self, restored: &[String], port: &Publish) -> bool {
        if is_loopback(port) {
            return false;
        }
        if self.is_private() {
            return true;
        }
        let current = self.bypassed_routes(&self.routes, port);
        let restored = self.bypassed_routes(restored, port);
        if self.ports.contains(port) {
            return restored.iter().any(|route| current.iter().all(|known| !has_same_address(known, route)));
        }
        !current.is_empty() || !restored.is_empty()
    }

    fn bypassed_routes(&self, entries: &[String], port: &Publish) -> Vec<Domain> {
        let mut routes = parse(entries);
        routes.retain(|route| route.port.is_none_or(|routed| routed == port.machine_port));
        routes.retain(|route| is_protected(route) || (is_public(route) && self.logins.contains(&route.host)));
        routes
    }
}

impl MachineSpec {
    /// The spec's routes and ports, without logins.
    pub fn current_access(&self) -> CurrentAccess {
        let ports = self.ports().filter(|(kind, _)| *kind != PortKind::Udp).map(|(_, port)| port).collect();
        CurrentAccess { routes: self.options.domains.clone(), ports, logins: BTreeSet::new() }
    }

    /// Gives an earlier spec the `current` access rules, and closes the ports that would bypass them. An automatic port
    /// that has closed stays closed. A spec that loses a port and has no route gets the current routes.
    pub fn keep_access_rules(&mut self, current: &CurrentAccess) {
        let port_count = self.ports().count();
        if self.is_automatic(AUTOMATIC_PORT_LABEL) && current.ports.is_empty() {
            self.labels.remove(AUTOMATIC_PORT_LABEL);
            self.publish.clear();
        }
        let routes = current.restore_routes(&self.options.domains);
        let stays_open = |port: &Publish| !current.closes_port(&routes, port);
        self.publish.retain(stays_open);
        self.options.publish_proxy.retain(stays_open);
        self.options.no_dnat_tcp.retain(stays_open);
        let loses_address = routes.is_empty() && self.ports().count() < port_count;
        self.options.domains = if loses_address { current.routes.clone() } else { routes };
    }
}

/// The routes that have an access rule.
pub fn protected_routes(entries: &[String]) -> Vec<Domain> {
    let mut routes = parse(entries);
    routes.retain(is_protected);
    routes
}

/// The route without an access rule that gets the requests of `dropped` or inherited its rules, if it belongs to another
/// workload. `own` has the routes that the workload of `dropped` keeps, and `others` those of the tenant's other workloads.
pub fn public_successor(dropped: &Domain, own: &[String], others: &[Domain]) -> Option<Domain> {
    let own = parse(own);
    let all = [&own[..], others].concat();
    if !own.iter().any(|route| has_same_address(route, dropped)) {
        let before = [&all[..], std::slice::from_ref(dropped)].concat();
        let loses_rules =
            |route: &&Domain| inherited_from(&before, route).is_some() && inherited_from(&all, route).is_none();
        if let Some(heir) = others.iter().filter(|route| is_public(route)).find(loses_rules) {
            return Some(heir.clone());
        }
    }
    let selected = select_route(&all, &dropped.host, &dropped.path)?;
    let is_own = own.iter().any(|route| has_same_address(route, selected));
    // The rules of all workloads on a route apply.
    let is_open = others.iter().filter(|route| has_same_address(route, selected)).all(is_public);
    (!is_own && is_open).then(|| selected.clone())
}

/// Orders workloads so that each is deleted after those whose public routes would take over its protected paths.
pub fn deletion_order<T>(workloads: impl IntoIterator<Item = T>, routes_of: impl Fn(&T) -> Vec<String>) -> Vec<T> {
    let mut remaining: Vec<T> = workloads.into_iter().collect();
    let mut routes: Vec<Vec<String>> = remaining.iter().map(routes_of).collect();
    let mut ordered = Vec::new();
    while !remaining.is_empty() {
        let is_safe = |at: &usize| {
            protected_routes(&routes[*at]).iter().all(|dropped| {
                let others = routes.iter().enumerate().filter(|(other, _)| other != at);
                let others: Vec<Domain> = others.flat_map(|(_, entries)| parse(entries)).collect();
                public_successor(dropped, &[], &others).is_none()
            })
        };
        // Without a safe order, the ledger refuses the deletion and names the route.
        let next = (0..routes.len()).find(is_safe).unwrap_or(0);
        routes.remove(next);
        ordered.push(remaining.remove(next));
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn restored(earlier: &[&str], current: &[&str]) -> Vec<String> {
        restored_routes(&entries(earlier), &entries(current))
    }

    #[test]
    fn rollback_keeps_added_and_changed_rules() {
        let current = ["h=90 allow=10.0.0.0/8"];
        assert_eq!(restored(&["h=80 sticky"], &current), ["h=80 sticky allow=10.0.0.0/8"]);
        assert_eq!(restored(&["h allow=192.0.2.0/24"], &current), ["h allow=10.0.0.0/8"]);
        assert_eq!(restored(&["h/api"], &current), ["h/api allow=10.0.0.0/8"]);
        assert_eq!(restored(&["a.h.test"], &["*.h.test allow=10.0.0.0/8"]), ["a.h.test allow=10.0.0.0/8"]);
        assert_eq!(restored(&["other", "h redirect=other"], &current), ["other", "h redirect=other"]);
    }

    #[test]
    fn rollback_keeps_a_protected_path_below_a_restored_route() {
        let current = ["h=90", "h/admin=90 allow=10.0.0.0/8", "h/public=90", "new allow=10.0.0.0/8"];
        assert_eq!(restored(&["h=80"], &current), ["h=80", "h/admin=80 allow=10.0.0.0/8"]);
        assert_eq!(restored(&current, &current), current);
    }

    #[test]
    fn rollback_restores_a_removed_rule_but_no_removed_exemption() {
        assert_eq!(restored(&["h allow=10.0.0.0/8"], &["h"]), ["h allow=10.0.0.0/8"]);
        assert_eq!(restored(&["h open=/hooks"], &["h"]), ["h"]);
        assert_eq!(restored(&["h"], &["h open=/hooks"]), ["h"]);
    }

    #[test]
    fn rollback_closes_only_the_ports_that_bypass_a_kept_rule() {
        let port = |machine_port: u16| Publish { ip: None, host_port: 81, machine_port };
        let routes = entries(&["h=80 allow=10.0.0.0/8"]);
        let mut current = CurrentAccess { routes: routes.clone(), ports: vec![port(25)], ..CurrentAccess::default() };
        assert!(current.closes_port(&routes, &port(80)) && !current.closes_port(&routes, &port(22)));
        assert!(current.closes_port(&[], &port(80)));
        current.ports.push(port(80));
        assert!(!current.closes_port(&routes, &port(80)));
        assert!(current.closes_port(&entries(&["other=80 allow=10.0.0.0/8"]), &port(80)));
    }

    #[test]
    fn rollback_of_a_private_workload_opens_no_route_or_port() {
        let port = Publish { ip: None, host_port: 81, machine_port: 22 };
        let earlier = entries(&["old=80"]);
        let routes = entries(&["new=90 allow=10.0.0.0/8", "new/api=90", "members=80"]);
        let mut current = CurrentAccess { routes, ..CurrentAccess::default() };
        assert_eq!(current.restore_routes(&earlier), earlier);
        current.logins.insert("members".to_owned());
        assert_eq!(current.restore_routes(&earlier), ["new=80 allow=10.0.0.0/8", "new/api=80", "members=80"]);
        assert_eq!(current.restore_routes(&entries(&["old allow=10.0.0.0/8"])), ["old allow=10.0.0.0/8"]);
        assert!(current.closes_port(&[], &port));
        current.ports.push(port);
        assert_eq!(current.restore_routes(&earlier), earlier);
    }

    #[test]
    fn route_is_deleted_before_the_one_whose_rules_it_inherits() {
        let web = entries(&["h allow=10.0.0.0/8"]);
        let api = entries(&["h/api"]);
        let open = entries(&["h/api open=/api"]);
        assert_eq!(deletion_order([web.clone(), api.clone()], Vec::clone), [api, web.clone()]);
        assert_eq!(deletion_order([web.clone(), open.clone()], Vec::clone), [web, open]);
    }

    #[test]
    fn public_routes_are_deleted_before_the_protected_paths_below_them() {
        let admin = entries(&["status", "h/admin allow=10.0.0.0/8"]);
        let web = entries(&["h", "h/metrics allow=10.0.0.0/8"]);
        let ordered = deletion_order([admin.clone(), Vec::new(), web.clone()], Vec::clone);
        assert_eq!(ordered, [Vec::new(), web, admin]);
    }

    #[test]
    fn credentials_require_https_unless_the_route_allows_http() {
        let routes = ["a forward-auth=http://b.example/check", "a/api", "c allow-http", "d"];
        let routes = routes.map(|text| Domain::parse(text).unwrap());
        let required =
            |has_login: bool| routes.each_ref().map(|route| credentials_need_https(&routes, route, has_login));
        assert_eq!(required(false), [true, true, false, false]);
        assert_eq!(required(true), [true, true, false, true]);
    }
}
