//! Gives the health gate to the Compose services that were last changed before version 0.6.
//!
//! A service that opts out has the same record, and only the project's file tells them apart. The state machine does
//! not parse that file. If it mentions the option, all its services stay unchanged until `up` next updates them.

use std::io::Read;

use fabric::model::{HealthCheck, Name, ServiceRecord};
use flate2::read::DeflateDecoder;

use super::{State, UpgradeImpact};
use crate::command::{DeploymentKey, DeploymentKind};
use crate::state::ProjectVersion;

const PROJECT_LABEL: &str = "project";
/// The label with the checksum that `up` gives to its services.
const COMPOSE_LABEL: &str = "compose";
const GATE_OPTION: &str = "x-health-gate";
const UNPACKED_BYTES_MAX: u64 = 64 << 20;

// The times with which version 0.7 plans a gated update. They are repeated here, since this conversion may not change.
const DEFAULT_PERIOD_MS: u64 = 30_000;
const DEFAULT_RETRIES: u64 = 3;
const START_MS: u64 = 60_000;
const READY_WITHIN_MS_MAX: u64 = 24 * 3_600_000;

/// A version starts with deflated JSON. One that is unreadable may have the option.
fn may_opt_out(version: &ProjectVersion) -> bool {
    let mut text = String::new();
    let unpacked = DeflateDecoder::new(&version.spec[..]).take(UNPACKED_BYTES_MAX).read_to_string(&mut text);
    unpacked.is_err() || text.contains(GATE_OPTION)
}

fn gets_gate(state: &State, service: &ServiceRecord) -> bool {
    let labels = &service.spec.machine.labels;
    if !service.spec.options.ignores_health || !labels.contains_key(COMPOSE_LABEL) {
        return false;
    }
    let Some(project) = labels.get(PROJECT_LABEL) else { return false };
    let key = DeploymentKey { tenant: service.tenant.clone(), kind: DeploymentKind::Project, name: project.clone() };
    let Some(record) = state.deployments.get(&key) else { return false };
    // The service can be from the last version that succeeded, or from any later one.
    let first = record.versions.iter().rposition(|version| version.succeeded).unwrap_or(0);
    !record.versions.is_empty() && !record.versions[first..].iter().any(may_opt_out)
}

/// The time after which a new machine has passed or failed its check.
fn ready_within_ms(check: &HealthCheck) -> u64 {
    let or_default = |value: u64, default: u64| if value == 0 { default } else { value };
    let interval_ms = or_default(check.interval_ms, DEFAULT_PERIOD_MS);
    let attempt_ms = interval_ms.saturating_add(or_default(check.timeout_ms, DEFAULT_PERIOD_MS));
    let retries_ms = attempt_ms.saturating_mul(or_default(check.retries, DEFAULT_RETRIES));
    check.start_period_ms.saturating_add(retries_ms).saturating_add(START_MS).min(READY_WITHIN_MS_MAX)
}

pub(super) fn impacts(state: &State) -> Vec<UpgradeImpact> {
    let impact = |service: &ServiceRecord| UpgradeImpact {
        resource: format!("service {}/{}", service.tenant, service.name),
        change: "a failing health check fails its updates and restarts".to_owned(),
        hint: format!("if its check never passes, add `{GATE_OPTION}: false` to the service, and run `smartnode up`"),
    };
    state.services.values().filter(|service| gets_gate(state, service)).map(impact).collect()
}

/// The policy is no part of the template, so no machine is replaced.
pub(super) fn convert(state: &mut State) {
    let affected = state.services.iter().filter(|(_, service)| gets_gate(state, service));
    let keys: Vec<(Name, Name)> = affected.map(|(key, _)| key.clone()).collect();
    let revision = state.revision();
    for key in keys {
        let Some(service) = state.services.get_mut(&key) else { continue };
        let needed_ms = ready_within_ms(&service.spec.machine.options.health);
        service.spec.update.ready_within_ms = service.spec.update.ready_within_ms.max(needed_ms);
        service.spec.options.ignores_health = false;
        service.revision = revision;
    }
}
