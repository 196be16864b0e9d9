//! Restricts a token that is limited to an app's service.
//!
//! A deployment also reads other apps and writes previews and jobs, so it runs without the token's limit. These checks
//! take its place: like an update of a service, the deployment may not change how the app reaches shared resources.

use fabric::model::normalize_route;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{AppChange, AppSettings, MachineSpec};

use super::database;
use super::service::{find_app, with_app_port};
use crate::client::DeployJob;

/// Fails if the caller is limited to specific services. `action` completes "may not".
pub(crate) fn forbid(job: &DeployJob<'_>, action: &str) -> Result<()> {
    if !job.context.is_service_scoped() {
        return Ok(());
    }
    Err(Failure::denied(format!("the token is limited to specific services and may not {action}"))
        .hint("deploy this change once with a token that was created without --service"))
}

/// The first shared setting that differs from the current one. CI jobs often repeat unchanged flags.
fn changed_setting(settings: &AppSettings, current: &MachineSpec) -> Option<&'static str> {
    let routes = |texts: &[String]| Vec::from_iter(texts.iter().map(|it| normalize_route(&with_app_port(it)).ok()));
    let ports = Vec::from_iter(current.publish.iter().map(|port| port.host_port));
    let is_set = |name: &str, has_value: bool| has_value || settings.clears(name);
    let changes = [
        ("port", is_set("port", settings.port.is_some()) && ports != settings.port.as_slice()),
        (
            "domains",
            is_set("domains", !settings.domains.is_empty()) && routes(&settings.domains) != routes(&current.domains),
        ),
        ("networks", is_set("networks", !settings.networks.is_empty()) && settings.networks != current.networks),
    ];
    changes.into_iter().find_map(|(name, is_changed)| is_changed.then_some(name))
}

/// Checks the settings of a deployment. Its bindings are checked when the version is planned.
pub(crate) async fn check(job: &DeployJob<'_>, name: &str, change: &AppChange) -> Result<()> {
    let AppChange::Deploy(request) = change else { return Ok(()) };
    if !job.context.is_service_scoped() {
        return Ok(());
    }
    // The role already rules out a new app, and another replication mode.
    let Some(app) = find_app(job, name).await? else { return Ok(()) };
    if request.settings.db && !database::has_volume(&app) {
        return forbid(job, "add a volume");
    }
    match changed_setting(&request.settings, &app.spec.machine) {
        Some(setting) => forbid(job, &format!("change the app's {setting}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn unchanged_settings_may_be_repeated() {
        let machine = json!({
            "image": "app-shop-1", "domains": ["shop.example=8080"],
            "publish": [{ "host_port": 8081, "machine_port": 8080 }],
        });
        let machine: MachineSpec = serde_json::from_value(machine).unwrap();
        let changed = |settings: Value| changed_setting(&serde_json::from_value(settings).unwrap(), &machine);
        assert_eq!(changed(json!({ "env": { "A": "1" } })), None);
        assert_eq!(changed(json!({ "port": 8081, "domains": ["shop.example"], "clear": ["networks"] })), None);
        for (settings, expected) in [
            (json!({ "port": 8082 }), "port"),
            (json!({ "clear": ["port"] }), "port"),
            (json!({ "domains": ["bank.example"] }), "domains"),
            (json!({ "clear": ["domains"] }), "domains"),
            (json!({ "networks": [{ "network": "backend" }] }), "networks"),
        ] {
            assert_eq!(changed(settings), Some(expected));
        }
    }
}
