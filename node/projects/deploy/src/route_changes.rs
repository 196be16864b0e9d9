//! The routes that a deployment changes, and warnings about them. A failed lookup omits the warning.

use std::collections::BTreeSet;

use fabric::model::CurrentAccess;
use serde::Deserialize;
use serde_json::{Value, json};
use smartnode_api_types::access_rules::{current_access, keep_access_rules};
use smartnode_api_types::backend::Result;
use smartnode_api_types::route_warnings;
use smartnode_api_types::types::Publish;

use crate::client::DeployJob;

/// The `domains` of a machine spec.
pub(crate) fn routes_of(machine: &Value) -> Vec<String> {
    machine["domains"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The tenant's hosts that require a login.
pub(crate) async fn login_hosts(job: &DeployJob<'_>) -> Result<BTreeSet<String>> {
    Ok(job.domains().await?.into_iter().filter(|it| it.login).map(|it| it.domain).collect())
}

/// Gives a machine spec that a rollback restores the access rules of the `current` one.
pub(crate) fn keep_current_rules(restored: &mut Value, current: &Value, logins: &BTreeSet<String>) {
    let mut routes = routes_of(restored);
    let mut ports = Vec::<Publish>::deserialize(&restored["publish"]).unwrap_or_default();
    let port_count = ports.len();
    let current_ports = Vec::<Publish>::deserialize(&current["publish"]).unwrap_or_default();
    let access = CurrentAccess { logins: logins.clone(), ..current_access(&routes_of(current), &current_ports) };
    keep_access_rules(&mut routes, &mut ports, &access);
    if !routes.is_empty() {
        restored["domains"] = json!(routes);
    }
    if ports.len() < port_count {
        restored["publish"] = json!(ports);
    }
}

fn as_notes(warnings: Vec<String>) -> impl Iterator<Item = String> {
    warnings.into_iter().map(|warning| format!("warning: {warning}"))
}

pub(crate) async fn warn_removed_rules(job: &DeployJob<'_>, old: &[String], new: &[String]) {
    as_notes(route_warnings::removed_rules(old, new)).for_each(|note| job.note(note));
    let dropped = route_warnings::dropped_routes(old, new);
    if !dropped.is_empty()
        && let Ok(domains) = job.domains().await
    {
        as_notes(route_warnings::exposed_paths(&dropped, &domains)).for_each(|note| job.note(note));
    }
}

pub(crate) fn warn_replaced_by_port(job: &DeployJob<'_>, old: &[String], port: u16) {
    as_notes(route_warnings::replaced_by_port(old, port)).for_each(|note| job.note(note));
}

pub(crate) async fn warn_missing_auth(job: &DeployJob<'_>, routes: Vec<String>) {
    if route_warnings::has_forward_auth(&routes)
        && let Ok(domains) = job.domains().await
    {
        as_notes(route_warnings::missing_auth_routes(&routes, &domains)).for_each(|note| job.note(note));
    }
}

/// Notes for the routes that will have another source address if these services are deleted and created again.
pub(crate) async fn lost_source_notes(job: &DeployJob<'_>, services: Vec<String>) -> Vec<String> {
    let domains = job.domains().await.unwrap_or_default();
    as_notes(route_warnings::lost_sources(&domains, |name| services.iter().any(|it| it == name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_spec_gets_the_current_rules_and_loses_the_port_that_bypasses_them() {
        let ssh = json!({ "host_port": 2222, "machine_port": 22 });
        let mut restored = json!({ "domains": ["h=80"], "publish": [{ "host_port": 81, "machine_port": 80 }, ssh] });
        keep_current_rules(
            &mut restored,
            &json!({ "domains": ["h=80 allow=10.0.0.0/8"], "publish": [ssh] }),
            &BTreeSet::new(),
        );
        assert_eq!(restored, json!({ "domains": ["h=80 allow=10.0.0.0/8"], "publish": [ssh] }));
    }

    #[test]
    fn restored_spec_keeps_the_domain_with_a_login_instead_of_its_port() {
        let mut restored = json!({ "publish": [{ "host_port": 9004, "machine_port": 80 }] });
        keep_current_rules(&mut restored, &json!({ "domains": ["h=80"] }), &BTreeSet::from(["h".to_owned()]));
        assert_eq!(restored, json!({ "domains": ["h=80"], "publish": [] }));
    }
}
