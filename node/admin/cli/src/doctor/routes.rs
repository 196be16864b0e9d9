//! The `doctor` check for ingress routes that make every client look local.

use smartnode_api_types::types::Domain;

use super::Finding;

/// One warning for each of a tenant's routes that connects from 127.0.0.1 without having asked for it.
pub(super) fn check_sources(tenant: &str, domains: &[Domain]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for Domain { domain, routes, .. } in domains {
        findings.extend(routes.iter().filter(|route| route.legacy_loopback).map(|route| {
            let (path, kind, name) = (&route.path, &route.kind, &route.name);
            let message =
                format!("{domain}{path} reaches {kind} {tenant}/{name} from 127.0.0.1, so clients look local");
            let next = "add source=network to the route in --domain or x-domains, or source=loopback to keep this";
            Finding::warning("routes", message, next)
        }));
    }
    findings
}
