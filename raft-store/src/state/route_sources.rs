//! Decides from which address the ingress connects to the machines of a route.
//!
//! Before feature level 6 it was always 127.0.0.1, and servers may rely on that. The upgrade therefore records the
//! routes that each workload has. The list is outside the spec, so that the upgrade replaces no machine, and updates
//! and rollbacks keep it. Feature level 7 drops it, because it makes every client look local.

use std::collections::BTreeSet;

use fabric::model::{Domain, MachineRecord, MachineSpec, RouteSource};

use super::State;
use crate::limits::ROUTE_SOURCE_LEVEL;

fn route_addresses<'a>(specs: impl Iterator<Item = &'a MachineSpec>) -> Vec<String> {
    let routes = specs.flat_map(|spec| &spec.options.domains).filter_map(|text| Domain::parse(text));
    routes.map(|route| route.host_path()).collect::<BTreeSet<_>>().into_iter().collect()
}

impl State {
    /// Records the existing routes, if the cluster is about to reach [`ROUTE_SOURCE_LEVEL`].
    pub(super) fn record_loopback_routes(&mut self, new_level: u32) {
        if self.settings.feature_level >= ROUTE_SOURCE_LEVEL || new_level < ROUTE_SOURCE_LEVEL {
            return;
        }
        let standalone = self.machines_with_domains().map(|it| it.id).filter(|id| self.service_of(*id).is_none());
        for id in standalone.collect::<Vec<_>>() {
            self.change_machine(id, |machine| {
                machine.spec.options.history.loopback_routes = route_addresses(std::iter::once(&machine.spec));
            });
        }
        for (key, mut service) in self.services.clone() {
            let members = service.members.keys().filter_map(|id| self.machines.get(id)).map(|machine| &machine.spec);
            let templates = service.history.iter().map(|template| &template.machine).chain([&service.spec.machine]);
            let routes = route_addresses(members.chain(templates));
            if !routes.is_empty() {
                service.options.loopback_routes = routes;
                self.services.insert(key, service);
            }
        }
    }

    /// Deletes the lists, when the cluster reaches feature level 7.
    pub(super) fn drop_loopback_routes(&mut self) {
        let listing = self.machines.values().filter(|it| !it.spec.options.history.loopback_routes.is_empty());
        for id in listing.map(|machine| machine.id).collect::<Vec<_>>() {
            self.change_machine(id, |machine| machine.spec.options.history.loopback_routes.clear());
        }
        for (key, mut service) in self.services.clone() {
            if !service.options.loopback_routes.is_empty() {
                service.options.loopback_routes.clear();
                self.services.insert(key, service);
            }
        }
    }

    /// The source of one of a machine's routes.
    pub fn route_source(&self, machine: &MachineRecord, route: &Domain) -> RouteSource {
        RouteSource::in_options(&route.options)
            .unwrap_or_else(|| self.default_source(self.loopback_routes(machine), route))
    }

    /// Whether a route kept 127.0.0.1 in the upgrade, and names no source. `loopback_routes` is the list of its workload.
    pub fn is_legacy_loopback(&self, loopback_routes: &[String], route: &Domain) -> bool {
        self.settings.feature_level >= ROUTE_SOURCE_LEVEL
            && RouteSource::in_options(&route.options).is_none()
            && self.default_source(loopback_routes, route) == RouteSource::Loopback
    }

    pub(crate) fn loopback_routes<'a>(&'a self, machine: &'a MachineRecord) -> &'a [String] {
        match self.service_of(machine.id) {
            Some(service) => &service.options.loopback_routes,
            None => &machine.spec.options.history.loopback_routes,
        }
    }

    pub(crate) fn default_source(&self, loopback_routes: &[String], route: &Domain) -> RouteSource {
        let is_old = self.settings.feature_level < ROUTE_SOURCE_LEVEL || loopback_routes.contains(&route.host_path());
        if is_old && !self.has_safe_defaults() { RouteSource::Loopback } else { RouteSource::Network }
    }

    /// A spec's routes for the ingress table. From [`ROUTE_SOURCE_LEVEL`] on, each names its source.
    pub(crate) fn resolved_routes(&self, spec: &MachineSpec, loopback_routes: &[String]) -> Vec<Domain> {
        let resolve = |mut route: Domain| {
            if self.settings.feature_level >= ROUTE_SOURCE_LEVEL && RouteSource::in_options(&route.options).is_none() {
                let source = self.default_source(loopback_routes, &route).name();
                let separator = if route.options.is_empty() { "" } else { " " };
                route.options = format!("{}{separator}source={source}", route.options);
            }
            route
        };
        spec.options.domains.iter().filter_map(|text| Domain::parse(text)).map(resolve).collect()
    }
}
