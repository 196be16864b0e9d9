//! Warnings about valid route changes that are probably mistakes. Pure.
//!
//! `entries` are those of a spec's `domains`.

use fabric::model::{Domain as Route, RouteOptions, select_route as select};

use crate::types::Domain;

fn parse(entries: &[String]) -> Vec<Route> {
    entries.iter().filter_map(|text| Route::parse(text)).collect()
}

fn options(route: &Route) -> RouteOptions {
    RouteOptions::parse(&route.options).unwrap_or_default()
}

/// Names the access rules of `old` that `new` lacks, if any.
fn missing_rules(old: &Route, new: &Route) -> Option<String> {
    let (mut removed, remaining) = (options(old).protections(), options(new).protections());
    removed.retain(|name| !remaining.contains(name));
    (!removed.is_empty()).then(|| removed.join(", "))
}

/// Describes each route that a workload still serves after an update, but with fewer access rules, and each protected
/// route that it replaces with an unprotected one.
pub fn removed_rules(old_entries: &[String], new_entries: &[String]) -> Vec<String> {
    let (old_routes, new_routes) = (parse(old_entries), parse(new_entries));
    let mut added = parse(new_entries);
    added.retain(|new| options(new).redirect.is_none());
    // A route that serves an old route's path is that route's successor.
    let successors: Vec<_> = old_routes.iter().filter_map(|old| select(&new_routes, &old.host, &old.path)).collect();
    added.retain(|new| successors.iter().all(|it| it.host_path() != new.host_path()));
    let describe = |old: &Route| {
        if let Some(new) = select(&new_routes, &old.host, &old.path) {
            return Some(format!("route {} is no longer protected by {}", old.host_path(), missing_rules(old, new)?));
        }
        // An added route with the same kinds of rules is probably the replacement.
        let new = added.first().filter(|_| added.iter().all(|new| missing_rules(old, new).is_some()))?;
        let names = missing_rules(old, new)?;
        Some(format!("route {} replaces {}, but is not protected by {names}", new.host_path(), old.host_path()))
    };
    old_routes.iter().filter_map(describe).collect()
}

/// Describes each protected route of a workload that gives up its routes for a published port.
pub fn replaced_by_port(old_entries: &[String], port: u16) -> Vec<String> {
    let describe = |old: &Route| {
        let rule = options(old).access_rule()?;
        Some(format!("port {port} replaces route {}, but is not protected by its {rule}", old.host_path()))
    };
    parse(old_entries).iter().filter_map(describe).collect()
}

/// The protected routes whose paths a workload no longer serves after an update.
pub fn dropped_routes(old_entries: &[String], new_entries: &[String]) -> Vec<Route> {
    let (mut routes, new_routes) = (parse(old_entries), parse(new_entries));
    routes.retain(|old| !options(old).protections().is_empty() && select(&new_routes, &old.host, &old.path).is_none());
    routes
}

/// Describes each of the [`dropped_routes`] whose requests now go to a route with fewer access rules.
pub fn exposed_paths(dropped: &[Route], domains: &[Domain]) -> Vec<String> {
    let all = parse(&entries_of(domains));
    let describe = |old: &Route| {
        let new = select(&all, &old.host, &old.path)?;
        let names = missing_rules(old, new)?;
        Some(format!("{} now goes to route {}, which is not protected by {names}", old.host_path(), new.host_path()))
    };
    dropped.iter().filter_map(describe).collect()
}

/// Whether [`missing_auth_routes`] has anything to check.
pub fn has_forward_auth(entries: &[String]) -> bool {
    parse(entries).iter().any(|route| options(route).forward_auth.is_some())
}

/// The routes of these domains as entries, without their ports.
pub fn entries_of(domains: &[Domain]) -> Vec<String> {
    let routes = domains.iter().flat_map(|it| it.routes.iter().map(move |route| (&it.domain, route)));
    routes.map(|(host, route)| format!("{host}{} {}", route.path, route.options).trim_end().to_owned()).collect()
}

/// Describes each entry whose `forward-auth` URL matches neither an entry nor one of the tenant's `domains`.
pub fn missing_auth_routes(entries: &[String], domains: &[Domain]) -> Vec<String> {
    let mut all = parse(&entries_of(domains));
    all.extend(parse(entries));
    let describe = |route: &Route| {
        let url = options(route).forward_auth?;
        let (host, path) = (&url.host, url.path.split('?').next().unwrap_or_default());
        let problem = format!("{} returns 503: forward-auth target {host}{path} has no route", route.host_path());
        select(&all, host, path).is_none().then_some(problem)
    };
    let mut problems: Vec<String> = parse(entries).iter().filter_map(describe).collect();
    problems.dedup();
    problems
}

/// Describes the routes that lose their default source when the selected services are deleted.
pub fn lost_sources(domains: &[Domain], is_deleted: impl Fn(&str) -> bool) -> Vec<String> {
    let mut warnings = Vec::new();
    for Domain { domain, routes, .. } in domains {
        for route in routes.iter().filter(|it| it.legacy_loopback && it.kind == "service" && is_deleted(&it.name)) {
            warnings.push(format!(
                "route {domain}{} will no longer connect from 127.0.0.1 when it is created again; \
                 add source=loopback to keep that address",
                route.path
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn domain(host: &str, path: &str, is_legacy: bool) -> Domain {
        let route =
            json!({ "path": path, "kind": "service", "name": host, "options": "", "legacy_loopback": is_legacy });
        serde_json::from_value(json!({ "domain": host, "machines": [], "routes": [route] })).unwrap()
    }

    #[test]
    fn removed_rules_are_reported_only_for_paths_that_are_still_served() {
        let old = ["a rate=1/s", "a/admin allow=::1/128", "b rate=1/s", "x.c.test rate=1/s"].map(String::from);
        assert_eq!(
            removed_rules(&old, &["a rate=2/s", "*.c.test"].map(String::from)),
            ["route a/admin is no longer protected by allow", "route x.c.test is no longer protected by rate"]
        );
        assert!(removed_rules(&old, &[]).is_empty());
    }

    #[test]
    fn unprotected_replacements_are_reported() {
        let old = ["h/a allow=::1/128", "kept"].map(String::from);
        let warnings = |new: [&str; 2]| removed_rules(&old, &new.map(String::from));
        assert_eq!(warnings(["kept", "h/b"]), ["route h/b replaces h/a, but is not protected by allow"]);
        assert!(warnings(["z", "z/a allow=::1/128"]).is_empty());
        assert!(removed_rules(&old, &old[1..]).is_empty());
    }

    #[test]
    fn port_that_replaces_a_protected_route_is_reported() {
        let warnings = replaced_by_port(&["h allow=::1/128", "public"].map(String::from), 9007);
        assert_eq!(warnings, ["port 9007 replaces route h, but is not protected by its allow list"]);
    }

    #[test]
    fn paths_that_fall_through_to_another_workload_are_reported() {
        let old = ["h/a allow=::1/128", "h/public", "gone rate=1/s"].map(String::from);
        assert!(dropped_routes(&old, &old).is_empty());
        assert_eq!(
            exposed_paths(&dropped_routes(&old, &[]), &[domain("h", "", false)]),
            ["h/a now goes to route h, which is not protected by allow"]
        );
    }

    #[test]
    fn forward_auth_must_match_the_route_that_the_ingress_selects() {
        let domains = [domain("*.c.test", "", false), domain("x.c.test", "/auth", false)];
        for (url, count) in [("a/b", 0), ("y.c.test/b", 0), ("x.c.test/auth?d", 0), ("x.c.test/b", 1), ("typo/b", 1)] {
            assert_eq!(missing_auth_routes(&[format!("a forward-auth=http://{url}")], &domains).len(), count, "{url}");
        }
    }

    #[test]
    fn only_deleted_legacy_routes_lose_their_source() {
        let domains = [domain("old", "/a", true), domain("new", "", false), domain("kept", "", true)];
        let warnings = lost_sources(&domains, |service| service != "kept");
        assert!(warnings.len() == 1 && warnings[0].starts_with("route old/a will"), "{warnings:?}");
    }
}
