//! Invariant I9, for projects: a deployment writes each service at most once, and never after it has finished. Every
//! deployment finishes, and a successful one leaves all services at the deployed version. A version succeeds
//! exactly if its monitor does.
//!
//! Source: docs/guides/compose.md. Only deployments write to the project's services, so the audit log shows what each
//! one did.

use std::collections::BTreeSet;

use fabric::model::RolloutState;
use raft_store::audit_text::AuditResult;
use raft_store::state::{AuditEntry, DeploymentRecord, MONITOR_KIND, State};

/// Name of the deployed project.
pub const PROJECT: &str = "shop";
/// The environment variable that differs between versions of the project.
pub const VERSION_VAR: &str = "TURN";

/// Writes that a deployment performs at most once per service.
const ONCE_ONLY_VERBS: [&str; 3] = ["create-service", "update-service", "delete-service"];

fn in_project(service: &str) -> bool {
    service.rsplit('/').next().is_some_and(|name| name.starts_with(&format!("{PROJECT}-")))
}

/// Reports the first write that a deployment repeated, or that belongs to no deployment.
fn check_writes<'a>(audit: impl Iterator<Item = &'a AuditEntry>) -> Option<String> {
    let mut written = None::<BTreeSet<&str>>;
    for AuditEntry { index, verb, target, .. } in audit.filter(|entry| AuditResult::parse(&entry.result).is_ok()) {
        match (verb.as_str(), &mut written) {
            ("begin-order", _) => written = Some(BTreeSet::new()),
            ("end-order" | "fail-order" | "cancel-order", _) => written = None,
            _ if !ONCE_ONLY_VERBS.contains(&verb.as_str()) || !in_project(target) => {}
            (_, None) => return Some(format!("I9: entry {index} ({verb} {target}) belongs to no deployment")),
            (_, Some(services)) => {
                if !services.insert(target) {
                    return Some(format!("I9: entry {index} ({verb} {target}) repeats a write of the same deployment"));
                }
            }
        }
    }
    None
}

fn check_versions(record: &DeploymentRecord) -> Option<String> {
    let wrong = record.versions.iter().find(|version| {
        let mut results =
            record.requests_of(version.number).filter(|it| it.kind == MONITOR_KIND).flat_map(|it| &it.result);
        version.succeeded != results.any(|result| result.error.is_none())
    })?;
    Some(format!("I9: the result of version {} differs from that of its monitor", wrong.number))
}

/// Returns all violations after the fault-free phase.
pub fn check(state: &State) -> Vec<String> {
    let mut violations: Vec<String> = check_writes(state.audit.iter().map(|entry| &**entry)).into_iter().collect();
    violations.extend(state.deployments.values().filter_map(|record| check_versions(record)));
    let last = state.deployments.values().find_map(|record| record.requests.last());
    let services: Vec<_> = state.services.values().filter(|service| in_project(service.name.as_str())).collect();
    match last.map(|deployment| (deployment, &deployment.result)) {
        Some((deployment, None)) => violations.push(format!("I9: deployment {} did not finish", deployment.id.short())),
        Some((deployment, Some(ending))) if ending.error.is_none() => {
            let deployed = services.iter().filter(|service| service.rollout.state != RolloutState::RolledBack);
            let versions: BTreeSet<_> = deployed.map(|service| &service.spec.machine.env).collect();
            if versions.len() > 1 || services.len() != if deployment.is_removal { 0 } else { 2 } {
                violations.push(format!(
                    "I9: deployment {} succeeded but left {} services with versions {versions:?}",
                    deployment.id.short(),
                    services.len()
                ));
            }
        }
        _ => {}
    }
    violations
}

#[cfg(test)]
mod tests {
    use fabric::Digest;

    use super::*;
    use crate::invariants::fixtures::node;

    fn violation(verbs: &[&str]) -> Option<String> {
        let entry = |(index, verb): (u64, &&str)| AuditEntry {
            index,
            at_ms: 0,
            node: node(1),
            subject: String::new(),
            verb: (*verb).to_owned(),
            tenant: None,
            target: "served/shop-web".to_owned(),
            result: "ok".to_owned(),
            prev: Digest([0; 32]),
        };
        check_writes((0..).zip(verbs).map(entry).collect::<Vec<_>>().iter())
    }

    #[test]
    fn repeated_or_late_write_is_reported() {
        assert_eq!(violation(&["begin-order", "create-service", "begin-order", "update-service", "end-order"]), None);
        let repeated = violation(&["begin-order", "update-service", "claim-order", "update-service"]);
        assert!(repeated.unwrap().contains("entry 3 (update-service served/shop-web) repeats"));
        assert!(
            violation(&["begin-order", "fail-order", "update-service"]).unwrap().contains("belongs to no deployment")
        );
    }
}
