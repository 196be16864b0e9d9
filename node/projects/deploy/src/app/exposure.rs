//! Records whether an app's port and network were requested. The ledger and the nodes act on these labels.
//!
//! While an upgrade is held, the ledger accepts a port beside an access rule, so deployments check that themselves.

use std::net::IpAddr;

use fabric::Code;
use fabric::model::{AUTOMATIC_NETWORK_LABEL, AUTOMATIC_PORT_LABEL, Domain, RouteOptions};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_AUTOMATIC_PORT, APP_PORT, AppSettings, MachineSpec, Publish};

use super::previews;
use super::service::Service;
use crate::client::DeployJob;

/// Removes the request for no automatic port, which older nodes do not know, and returns whether there was one.
pub(super) fn take_port_refusal(settings: &mut AppSettings) -> bool {
    let refuses = settings.clears(APP_AUTOMATIC_PORT);
    settings.clear.retain(|setting| setting != APP_AUTOMATIC_PORT);
    refuses
}

fn automatic_port(machine: &MachineSpec) -> Option<u16> {
    let is_automatic = machine.labels.get(AUTOMATIC_PORT_LABEL).is_some_and(|value| value == "true");
    if is_automatic { machine.publish.first().map(|port| port.host_port) } else { None }
}

/// Clears the port of an app that gets a domain or `refuses` an automatic port. Returns a note if a port closes.
pub(super) fn clear_automatic_port(
    settings: &mut AppSettings,
    before: Option<&Service>,
    refuses: bool,
    feature_level: u32,
) -> Option<String> {
    let is_unwanted = refuses || !settings.domains.is_empty();
    if feature_level < SAFE_DEFAULTS_LEVEL || !is_unwanted || settings.port.is_some() || settings.clears("port") {
        return None;
    }
    let closing = match before {
        Some(app) => Some(automatic_port(&app.spec.machine)?),
        None => None,
    };
    settings.clear.push("port".to_owned());
    closing.map(|port| closing_note(port, &settings.domains))
}

/// Whether a route to the app's own port has an access rule.
fn has_access_rule(routes: &[String]) -> bool {
    routes.iter().filter_map(|text| Domain::parse(text)).any(|route| {
        route.port.is_none_or(|port| port == APP_PORT)
            && RouteOptions::parse(&route.options).is_ok_and(|options| options.access_rule().is_some())
    })
}

/// The first port at which other hosts reach the app without the ingress.
fn open_port(machine: &MachineSpec) -> Option<u16> {
    let is_loopback = |port: &Publish| {
        let address = port.ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok());
        address.is_some_and(|address| address.to_canonical().is_loopback())
    };
    machine.publish.iter().find(|port| port.machine_port == APP_PORT && !is_loopback(port)).map(|port| port.host_port)
}

/// Refuses settings after which the app, or one of its previews at `preview_port`, would bypass a new access rule.
/// Returns a warning instead if the app bypasses its rules already, so that it can still be deployed.
fn check_bypass(
    name: &str,
    settings: &AppSettings,
    before: Option<&Service>,
    preview_port: Option<u16>,
) -> Result<Option<String>> {
    let port_before = before.and_then(|app| open_port(&app.spec.machine));
    let had_rule = before.is_some_and(|app| has_access_rule(&app.spec.machine.domains));
    let keeps_routes = settings.domains.is_empty() && !settings.clears("domains");
    let has_rule = if keeps_routes { had_rule } else { has_access_rule(&settings.domains) };
    if !has_rule {
        return Ok(None);
    }
    let kept_port = if settings.clears("port") { None } else { port_before };
    let own_port = settings.port.or(kept_port);
    let Some(port) = own_port.or(preview_port) else { return Ok(None) };
    let remedy = match own_port {
        Some(_) => "deploy with --port none".to_owned(),
        None => format!("stop the previews with `smartnode app traffic {name} VERSION=100`"),
    };
    let opens_port = own_port.is_some() && own_port != port_before;
    if had_rule && !opens_port {
        return Ok(Some(format!(
            "warning: port {port} bypasses the access rules of app {name}; to close it, {remedy}"
        )));
    }
    Err(Failure::new(Code::InUse, format!("port {port} would bypass the access rules of app {name}")).hint(remedy))
}

/// Applies [`check_bypass`] below [`SAFE_DEFAULTS_LEVEL`].
pub(super) async fn check_while_held(
    job: &DeployJob<'_>,
    name: &str,
    settings: &AppSettings,
    before: Option<&Service>,
) -> Result<Option<String>> {
    if job.context.feature_level() >= SAFE_DEFAULTS_LEVEL {
        return Ok(None);
    }
    let mut preview_port = None;
    if let Some(app) = before
        && (has_access_rule(&settings.domains) || has_access_rule(&app.spec.machine.domains))
    {
        let running = previews::list_services(job, name).await?;
        preview_port = running.iter().find_map(|(_, preview)| open_port(&preview.spec.machine));
    }
    check_bypass(name, settings, before, preview_port)
}

/// Offers to keep the port only if no access rule of the `routes` forbids that.
fn closing_note(port: u16, routes: &[String]) -> String {
    if has_access_rule(routes) {
        return format!("closing port {port}, which would bypass the app's access rules");
    }
    format!("closing port {port}, which was assigned automatically; an app without a login keeps it with --port {port}")
}

/// The labels that a request for a port or network sets, or with `None` removes. Below [`SAFE_DEFAULTS_LEVEL`], they
/// exempt the app from the conversion of its defaults.
pub(super) fn requested_labels(settings: &AppSettings, feature_level: u32) -> Vec<(&'static str, Option<String>)> {
    let value = (feature_level < SAFE_DEFAULTS_LEVEL).then(|| false.to_string());
    let mut labels = Vec::new();
    if settings.port.is_some() {
        labels.push((AUTOMATIC_PORT_LABEL, value.clone()));
    }
    if !settings.networks.is_empty() {
        labels.push((AUTOMATIC_NETWORK_LABEL, value));
    }
    labels
}

/// Marks the port or the network of a new app as one that nobody requested.
pub(super) fn mark_automatic(machine: &mut MachineSpec, label: &str, feature_level: u32) {
    if feature_level >= SAFE_DEFAULTS_LEVEL {
        machine.labels.insert(label.to_owned(), true.to_string());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn app(labels: Value) -> Service {
        let publish = json!([{ "host_port": 8080, "machine_port": 8080 }]);
        let machine = json!({ "image": "app-shop-1", "labels": labels, "publish": publish });
        let app = json!({
            "name": "shop", "spec": { "machine": machine }, "template": 1, "rollout": { "state": "done", "since_ms": 1 },
            "wanted": 1, "ready": 1, "created_ms": 1,
        });
        serde_json::from_value(app).unwrap()
    }

    fn cleared(settings: Value, before: Option<&Service>, feature_level: u32) -> Vec<String> {
        let mut settings: AppSettings = serde_json::from_value(settings).unwrap();
        let refuses = take_port_refusal(&mut settings);
        clear_automatic_port(&mut settings, before, refuses, feature_level);
        settings.clear
    }

    #[test]
    fn port_of_a_protected_app_is_not_offered() {
        assert!(closing_note(8080, &["a.example".to_owned()]).contains("--port 8080"));
        assert!(!closing_note(8080, &["a.example allow=10.0.0.0/8".to_owned()]).contains("--port"));
    }

    const PROTECTED: &str = "a.example forward-auth=http://b.example/check";

    fn check(settings: Value, before: Option<&Service>, preview_port: Option<u16>) -> Result<Option<String>> {
        check_bypass("shop", &serde_json::from_value(settings).unwrap(), before, preview_port)
    }

    #[test]
    fn new_access_rule_is_refused_beside_an_open_port() {
        let public = app(json!({}));
        let refused = check(json!({ "domains": [PROTECTED] }), Some(&public), None).unwrap_err();
        assert_eq!(refused.refusal.message, "port 8080 would bypass the access rules of app shop");
        assert!(check(json!({ "domains": [PROTECTED], "port": 9000 }), None, None).is_err());

        let closing = json!({ "domains": [PROTECTED], "clear": ["port"] });
        assert!(check(closing.clone(), Some(&public), Some(8081)).is_err(), "a preview has a port");
        assert_eq!(check(closing, Some(&public), None).unwrap(), None);
        assert_eq!(check(json!({ "domains": [PROTECTED] }), None, None).unwrap(), None);
        assert_eq!(check(json!({ "domains": ["a.example"] }), Some(&public), None).unwrap(), None);
    }

    #[test]
    fn existing_bypass_is_deployed_with_a_warning() {
        let mut bypassed = app(json!({}));
        bypassed.spec.machine.domains = vec![PROTECTED.to_owned()];
        let warning = check(json!({}), Some(&bypassed), None).unwrap().unwrap();
        assert!(warning.starts_with("warning: port 8080 bypasses"), "{warning}");
        assert!(check(json!({ "port": 9000 }), Some(&bypassed), None).is_err());
        assert_eq!(check(json!({ "clear": ["domains"] }), Some(&bypassed), None).unwrap(), None);
    }

    #[test]
    fn only_an_automatic_port_is_cleared() {
        let automatic = app(json!({ AUTOMATIC_PORT_LABEL: "true" }));
        let requested = app(json!({}));
        for settings in [json!({ "clear": ["automatic_port"] }), json!({ "domains": ["a.example"] })] {
            assert_eq!(cleared(settings.clone(), None, SAFE_DEFAULTS_LEVEL), ["port"]);
            assert_eq!(cleared(settings.clone(), Some(&automatic), SAFE_DEFAULTS_LEVEL), ["port"]);
            assert!(cleared(settings.clone(), Some(&requested), SAFE_DEFAULTS_LEVEL).is_empty());
            assert!(cleared(settings, None, SAFE_DEFAULTS_LEVEL - 1).is_empty());
        }
        for settings in [json!({}), json!({ "port": 8080, "domains": ["a.example"] })] {
            assert!(cleared(settings, Some(&automatic), SAFE_DEFAULTS_LEVEL).is_empty());
        }
    }
}
