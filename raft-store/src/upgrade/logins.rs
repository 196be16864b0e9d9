//! Safe defaults of existing logins: they cover every name below a wildcard, and requests from linked sites.

use std::collections::BTreeSet;

use fabric::model::{Name, RouteOptions, wildcard_of};

use super::{State, UpgradeImpact};
use crate::feed::{IngressRoute, IngressView, LoginV1, REGISTRY_MACHINE, route_options_text};
use crate::snapshot::CaKeys;

pub(super) fn impacts(state: &State) -> Vec<UpgradeImpact> {
    if state.domain_logins().next().is_none() {
        return Vec::new();
    }
    let view = IngressView::from_state(state, (0, 0), CaKeys::Without);
    let open = open_routes(&view);
    let mut impacts = BTreeSet::new();
    for (route, at) in view.routes.iter().zip(0..) {
        if route.machine != REGISTRY_MACHINE && !open.contains(&at) {
            impacts.extend(wildcard_impact(state, route));
        }
    }
    for LoginV1(tenant, host) in &view.logins {
        impacts.extend(sites_with_grant(state, tenant).into_iter().map(|site| UpgradeImpact {
            resource: format!("domain {tenant}/{host}"),
            change: format!("site {site} can forward requests to it only with version 0.7 and a login of its own"),
            hint: format!("smartnode --site {site} --tenant {tenant} ingress update '{host}' --login members"),
        }));
    }
    impacts.into_iter().collect()
}

/// The positions of the routes that exempt all their requests from a login.
fn open_routes(view: &IngressView) -> BTreeSet<u32> {
    let mut open = BTreeSet::new();
    for group in &view.options {
        let options = RouteOptions::parse(route_options_text(&group.text)).unwrap_or_default();
        open.extend(group.routes.iter().filter(|at| options.open_paths.contains(&view.routes[**at as usize].path)));
    }
    open
}

fn wildcard_impact(state: &State, route: &IngressRoute) -> Option<UpgradeImpact> {
    let IngressRoute { tenant, host, path, .. } = route;
    let wildcard = wildcard_of(host)?;
    if state.exact_login(tenant, host).is_some() || state.exact_login(tenant, &wildcard).is_none() {
        return None;
    }
    let open_path = if path.is_empty() { "/" } else { path.as_str() };
    Some(UpgradeImpact {
        resource: format!("route {tenant}/{host}{path}"),
        change: format!("requires the login of {wildcard}"),
        hint: format!("to keep the route public, add the option open={open_path} to it"),
    })
}

/// Only the other site knows whether it forwards a domain, so each site that may do so counts.
fn sites_with_grant<'a>(state: &'a State, tenant: &Name) -> Vec<&'a str> {
    let linked = state.site_links().filter(|(_, link)| link.cluster.is_some());
    let granted = linked.filter(|(_, link)| link.grant.tenants.iter().any(|root| state.is_within(tenant, root)));
    granted.map(|(site, _)| site).collect()
}
