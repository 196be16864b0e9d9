//! Suggests `x-domains` for services that declare their routes for Traefik or Coolify.

use std::collections::BTreeSet;

use crate::error::{Diagnostic, Level};
use crate::yaml::Node;

const SUGGESTIONS_MAX: usize = 8;
/// Stands in for a host name that the file does not contain.
const EXAMPLE_HOST: &str = "example.org";

/// A warning with the `x-domains` line that matches the service's labels or variables.
pub(super) fn suggest(service: &Node, key_path: &str) -> Option<Diagnostic> {
    let sources = [("Traefik labels", traefik_routes(service)), ("SERVICE_FQDN variables", coolify_routes(service))];
    let (source, found) = sources.into_iter().find(|(_, found)| !found.is_empty())?;
    let mut routes: Vec<&str> = found.iter().map(|(_, route)| route.as_str()).collect();
    routes.sort_unstable();
    routes.dedup();
    let middlewares = traefik_middlewares(service).join(", ");
    // A line to paste would publish the service without the authentication that a middleware may provide.
    let message = if middlewares.is_empty() {
        format!("{source} create no ingress route; add `x-domains: {routes:?}`")
    } else {
        format!(
            "{source} create no ingress route; add one to x-domains, with route options such as basic-auth, allow or \
             forward-auth in place of these middlewares: {middlewares}"
        )
    };
    Some(Diagnostic::at(Level::Warning, &found[0].0.location, key_path, message))
}

fn format_route(host: &str, path: &str, port: Option<u16>) -> String {
    let host = if host.is_empty() { EXAMPLE_HOST } else { host };
    let port = port.map(|port| format!("={port}")).unwrap_or_default();
    format!("{host}{}{port}", path.trim_end_matches('/'))
}

/// The arguments of the first `matcher` in a Traefik rule, unless it is negated.
fn matcher_arguments<'a>(rule: &'a str, matcher: &str) -> Vec<&'a str> {
    let found = rule.split_once(matcher).filter(|(before, _)| !before.ends_with('!'));
    let Some((list, _)) = found.and_then(|(_, rest)| rest.split_once(')')) else { return Vec::new() };
    list.split(',').take(SUGGESTIONS_MAX).map(|argument| argument.trim_matches([' ', '`', '"'])).collect()
}

fn all_labels(service: &Node) -> Vec<(&String, &Node)> {
    let deploy = service.get("deploy").into_iter().flat_map(|deploy| deploy.entries("labels"));
    service.entries("labels").chain(deploy).collect()
}

/// The middlewares that the service's routers use, and those that it defines, which Coolify applies by itself.
fn traefik_middlewares(service: &Node) -> Vec<&str> {
    let mut names = BTreeSet::new();
    for (key, node) in all_labels(service) {
        if let Some(definition) = key.strip_prefix("traefik.http.middlewares.") {
            names.extend(definition.split('.').next());
        } else if key.starts_with("traefik.http.routers.") && key.ends_with(".middlewares") {
            names.extend(node.text().unwrap_or_default().split(',').take(SUGGESTIONS_MAX).map(str::trim));
        }
    }
    names.into_iter().filter(|name| !name.is_empty()).take(SUGGESTIONS_MAX).collect()
}

fn traefik_routes(service: &Node) -> Vec<(&Node, String)> {
    let labels = all_labels(service);
    let mut routes = Vec::new();
    if find_label(&labels, "traefik.enable", "") == Some("false") {
        return routes;
    }
    let rules = labels.iter().filter(|(key, _)| key.starts_with("traefik.http.routers.") && key.ends_with(".rule"));
    for &(key, node) in rules.take(SUGGESTIONS_MAX) {
        let backend = find_label(&labels, key.trim_end_matches("rule"), ".service").map(|name| format!("{name}."));
        let prefix = format!("traefik.http.services.{}", backend.unwrap_or_default());
        let port = find_label(&labels, &prefix, ".server.port").and_then(|port| port.parse::<u16>().ok());
        for rule in node.text().unwrap_or_default().split("||").take(SUGGESTIONS_MAX) {
            let path = matcher_arguments(rule, "PathPrefix(").first().copied().unwrap_or_default();
            let hosts = matcher_arguments(rule, "Host(").into_iter().take(SUGGESTIONS_MAX - routes.len());
            routes.extend(hosts.map(|host| (node, format_route(host, path, port))));
        }
    }
    routes
}

fn find_label<'a>(labels: &[(&String, &'a Node)], prefix: &str, suffix: &str) -> Option<&'a str> {
    labels.iter().find(|(key, _)| key.starts_with(prefix) && key.ends_with(suffix))?.1.text()
}

/// Reads `SERVICE_FQDN_NAME[_PORT]`, whose optional value is a path, a host name or a URL.
fn coolify_routes(service: &Node) -> Vec<(&Node, String)> {
    let variables = service.entries("environment").filter(|(name, _)| name.starts_with("SERVICE_FQDN_"));
    let routes = variables.take(SUGGESTIONS_MAX).map(|(name, node)| {
        let port = name.rsplit_once('_').and_then(|(_, port)| port.parse::<u16>().ok());
        let value = node.text().unwrap_or_default().trim_start_matches("https://").trim_start_matches("http://");
        let (host, path) = value.split_at(value.find('/').unwrap_or(value.len()));
        (node, format_route(host.split(':').next().unwrap_or_default(), path, port))
    });
    routes.collect()
}
