//! Records whether an app's port and network were requested. The ledger and the nodes act on these labels.

use fabric::model::{AUTOMATIC_NETWORK_LABEL, AUTOMATIC_PORT_LABEL, Domain, RouteOptions};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use smartnode_api_types::types::{APP_AUTOMATIC_PORT, AppSettings, MachineSpec};

use super::service::Service;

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

/// Offers to keep the port only if no access rule of the `routes` forbids that.
fn closing_note(port: u16, routes: &[String]) -> String {
    let has_rule = |route: Domain| RouteOptions::parse(&route.options).is_ok_and(|it| it.access_rule().is_some());
    if routes.iter().filter_map(|text| Domain::parse(text)).any(has_rule) {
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
