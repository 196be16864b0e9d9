//! Rejects ingress routes that conflict with a tenant's other routes, and limits their login exceptions.
//!
//! Only routes with options can conflict, and those need feature level 5, so these checks need no level of their own.

use std::collections::BTreeMap;

use fabric::model::{Desired, Domain, MachineSpec, Name, Redirect, RouteOptions, has_path_prefix, is_wildcard};
use fabric::{Code, Refusal, reason};

use super::State;
use crate::command::PolicyKind;

/// Longest chain of redirects.
const REDIRECTS_MAX: usize = 4;

/// The new spec of a service or a standalone machine.
#[derive(Clone, Copy)]
pub(super) struct RouteChange<'a> {
    pub tenant: &'a Name,
    pub name: &'a Name,
    pub spec: &'a MachineSpec,
}

fn routes_at<'a>(spec: &'a MachineSpec, host: &'a str) -> impl Iterator<Item = Domain> + 'a {
    let entries = spec.options.domains.iter().filter(move |text| text.starts_with(host));
    entries.filter_map(|text| Domain::parse(text)).filter(move |route| route.host == host)
}

fn redirect_of(route: &Domain) -> Option<Redirect> {
    RouteOptions::parse(&route.options).ok()?.redirect
}

impl State {
    /// A workload can join a route only with options that the route already has. Once on the route, it may change them,
    /// because the workloads that share a route can only be updated one at a time.
    pub(super) fn check_ingress_routes(&self, change: RouteChange<'_>) -> Result<(), Refusal> {
        for route in change.spec.options.domains.iter().filter_map(|text| Domain::parse(text)) {
            let mut users = self.tenant_routes(change.tenant, &route.host);
            users.retain(|(_, other)| other.path == route.path);
            let may_join = users.iter().any(|(name, other)| *name == change.name || other.options == route.options);
            if let Some((name, other)) = users.first().filter(|_| !may_join) {
                let example = Domain { port: route.port, ..other.clone() };
                return Err(Refusal::new(Code::Exists, reason!(RouteConflict, route.host_path(), name))
                    .field("domains", route.host_path())
                    .hint(reason!(MatchRoute, name, example)));
            }
            if self.redirects_forever(change, &route) {
                return Err(Refusal::new(Code::Invalid, reason!(RedirectLoop, route.host_path(), REDIRECTS_MAX))
                    .field("domains", route.host_path())
                    .hint(reason!(RedirectElsewhere)));
            }
        }
        Ok(())
    }

    /// Returns a function from a route's tenant, host and options to the options that take effect. A tenant cannot lift
    /// a login that was required in another tenant, so it cannot admit anonymous requests there either.
    pub(crate) fn login_exception_filter(&self) -> impl Fn(&Name, &str, String) -> String + '_ {
        fn parent(host: &str) -> &str {
            host.split_once('.').map_or("", |(_, parent)| parent)
        }
        let mut by_parent: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for login in self.policies_of(PolicyKind::IngressLogin) {
            by_parent.entry(parent(&login.key.name)).or_default().push(login);
        }
        move |tenant, host, text| {
            let is_imposed = !text.is_empty()
                && by_parent.get(parent(host)).into_iter().flatten().any(|login| {
                    let covers_all = self.has_safe_defaults() && is_wildcard(&login.key.name);
                    let overlaps = login.key.name == host || is_wildcard(host) || covers_all;
                    overlaps && login.key.tenant.as_ref() != Some(tenant) && self.login_applies(login, tenant)
                });
            if !is_imposed {
                return text;
            }
            let options = RouteOptions::parse(&text).unwrap_or_default();
            RouteOptions { preflight: false, open_paths: Vec::new(), ..options }.to_string()
        }
    }

    /// The routes of a tenant's services and standalone machines at one host, each with its workload's name.
    pub(super) fn tenant_routes(&self, tenant: &Name, host: &str) -> Vec<(&Name, Domain)> {
        let machines = self.machines_at(host).filter(|machine| {
            machine.tenant == *tenant && machine.desired != Desired::Deleted && self.service_of(machine.id).is_none()
        });
        let services = self.services_at(host).into_iter().filter(|service| service.tenant == *tenant);
        let services = services.map(|service| (&service.name, &service.spec.machine));
        let mut routes = Vec::new();
        for (name, spec) in machines.map(|machine| (&machine.name, &machine.spec)).chain(services) {
            routes.extend(routes_at(spec, host).map(|route| (name, route)));
        }
        routes
    }

    /// Follows a route's redirect through the tenant's routes, as they are after the change.
    fn redirects_forever(&self, change: RouteChange<'_>, start: &Domain) -> bool {
        let routes_after = |host: &str| {
            let mut routes = self.tenant_routes(change.tenant, host);
            routes.retain(|(name, _)| *name != change.name);
            routes.extend(routes_at(change.spec, host).map(|route| (change.name, route)));
            routes
        };
        let follow = |from: Redirect| {
            // Another port may belong to another server.
            from.port.is_none_or(|port| matches!(port, 80 | 443)).then_some(())?;
            let mut routes = routes_after(&from.host);
            if routes.is_empty() {
                routes = routes_after(&format!("*.{}", from.host.split_once('.')?.1));
            }
            let matching = routes.iter().filter(|(_, route)| has_path_prefix(&from.path, &route.path));
            let (_, route) = matching.max_by_key(|(_, route)| (route.path.len(), redirect_of(route).is_some()))?;
            let mut next = redirect_of(route)?;
            next.path.push_str(&from.path[route.path.len()..]);
            Some(next)
        };
        redirect_of(start).and_then(|first| (0..REDIRECTS_MAX).try_fold(first, |at, _| follow(at))).is_some()
    }
}
