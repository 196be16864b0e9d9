//! Returns the services of a failed version to their last good state, so that a project runs one version.

use std::collections::BTreeMap;

use fabric::model::{SecretRef, ServiceChange};
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{LifecycleAction, RolloutState, Service};
use smartnode_project::PROJECT_LABEL;

use crate::client::{DeployJob, ServiceWrite, to_json};
use crate::context::GoodTemplate;

/// Secret references by mount target.
type Secrets = BTreeMap<String, String>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Undo {
    pub service: String,
    /// `None` if the version has added the service. It is stopped, which keeps its data and logs.
    pub good: Option<GoodTemplate>,
    /// For a service that must not get an older image automatically, the command that does so.
    pub downgrade_command: Option<String>,
    pub scale: Option<Scale>,
    /// The secret references that the version has deployed, by target.
    #[serde(default)]
    pub secrets: Secrets,
}

/// The merge patch that restores a service's replica count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Scale {
    pub replicas: u32,
    /// `None` is written as `null`, which removes the checksum of the failed version.
    pub compose_sum: Option<u32>,
}

/// The merge patch that replaces some of a service's secrets.
#[derive(Serialize)]
struct SecretsPatch {
    machine: MachineSecrets,
}

#[derive(Serialize)]
struct MachineSecrets {
    secrets: Secrets,
}

enum Outcome {
    Done,
    Replacing,
    /// The service keeps its new image.
    Refused,
}

/// The secrets whose version a rollback has changed.
#[derive(Debug, Default, PartialEq, Eq)]
struct SecretChanges {
    /// Rotated after the deployment, so they are applied again.
    rotated: Secrets,
    /// The names of those that the deployment has set itself. They may be the cause of its failure.
    reverted: Vec<String>,
}

/// Compares the secrets that the version has `deployed`, those with which it has `failed`, and the `restored` ones.
fn compare_secrets(deployed: &Secrets, failed: &Secrets, restored: &Secrets) -> SecretChanges {
    let mut changes = SecretChanges::default();
    for target in restored.keys() {
        let Some(old) = secret_at(restored, target) else { continue };
        let Some(new) = secret_at(failed, target) else { continue };
        if old.name != new.name || old.version == new.version {
            continue;
        }
        let deployed_version = secret_at(deployed, target).and_then(|secret| secret.version);
        if deployed_version.is_some() && deployed_version < new.version {
            changes.rotated.insert(target.clone(), new.to_string());
        } else {
            changes.reverted.push(old.name.to_string());
        }
    }
    changes
}

fn secret_at(secrets: &Secrets, target: &str) -> Option<SecretRef> {
    SecretRef::parse(secrets.get(target)?)
}

fn update(patch: &impl Serialize) -> ServiceWrite {
    ServiceWrite::Update { spec: to_json(patch), pull: false, image_digest: None }
}

/// Whether an interrupted attempt at this request had already failed. Its services may look healthy by now.
pub(crate) fn has_started(job: &DeployJob<'_>, steps: &[Undo]) -> bool {
    steps.iter().any(|step| step.has_rolled_back(job) || step.has_stopped(job))
}

/// Reports each result as a note, since the request's error is the original failure. Returns whether all services
/// have returned. Safe to rerun.
pub(super) async fn revert(job: &DeployJob<'_>, steps: &[Undo]) -> bool {
    let mut results = Vec::new();
    // Start all rollbacks first: an old service may not become ready beside a failing dependency.
    for step in steps.iter().rev() {
        results.push((&step.service, step.start(job).await));
    }
    let mut is_complete = true;
    for (name, started) in results {
        let result = match started {
            Ok(Outcome::Done) => continue,
            Ok(Outcome::Refused) => {
                is_complete = false;
                continue;
            }
            Ok(Outcome::Replacing) => job.wait_ready(name).await,
            Err(failure) => Err(failure),
        };
        is_complete &= result.is_ok();
        job.note(match result {
            Ok(()) => format!("service {name} rolled back"),
            Err(failure) => format!("service {name} was not rolled back: {failure}"),
        });
    }
    is_complete
}

/// Names the changed services after an error that does not revert them, such as a timeout.
pub(crate) async fn report_kept(job: &DeployJob<'_>, steps: &[Undo]) {
    let names: Vec<&str> = steps.iter().map(|step| step.service.as_str()).collect();
    let Some(first) = steps.first() else { return };
    let advice = if has_earlier_version(job, &first.service).await == Some(false) {
        "no earlier version has worked, so correct the files and run `smartnode up --force-recreate`"
    } else {
        "to undo them, run `smartnode up --rollback`"
    };
    job.note(format!("the changes to {} stay; {advice}", names.join(", ")));
}

/// Whether the project of a service has a version to roll back to. `None` if its versions cannot be read.
async fn has_earlier_version(job: &DeployJob<'_>, service: &str) -> Option<bool> {
    let service: Service = job.inspect(service).await.ok()?;
    let project = service.spec.machine.labels.get(PROJECT_LABEL)?;
    let versions = job.context.project_versions(project).ok()?;
    Some(versions.iter().rev().skip(1).any(|version| version.succeeded))
}

impl Undo {
    fn has_rolled_back(&self, job: &DeployJob<'_>) -> bool {
        job.has_changed_service(&self.service, ServiceChange::RollBack(None))
    }

    fn has_stopped(&self, job: &DeployJob<'_>) -> bool {
        job.has_changed_service(&self.service, ServiceChange::Stop { force: false })
    }

    /// `failed` is the service before the rollback.
    async fn keep_rotated_secrets(&self, job: &DeployJob<'_>, failed: &Service) -> Result<()> {
        let name = &self.service;
        let restored: Service = job.inspect(name).await?;
        let changes = compare_secrets(&self.secrets, &failed.spec.machine.secrets, &restored.spec.machine.secrets);
        for secret in &changes.reverted {
            job.note(format!(
                "service {name} uses its earlier value of secret {secret} again; `smartnode service restart {name}` \
                 applies the current one"
            ));
        }
        if !changes.rotated.is_empty() {
            let patch = SecretsPatch { machine: MachineSecrets { secrets: changes.rotated } };
            job.write_service(name, &update(&patch), false).await?;
        }
        Ok(())
    }

    async fn start(&self, job: &DeployJob<'_>) -> Result<Outcome> {
        let name = &self.service;
        let Some(current) = job.find::<Service>(name).await? else { return Ok(Outcome::Done) };
        let Some(good) = &self.good else {
            job.switch_service(name, LifecycleAction::Stop, false).await?;
            job.note(format!("new service {name} stopped"));
            return Ok(Outcome::Done);
        };
        if let Some(command) = &self.downgrade_command
            && current.image_digest != good.image_digest
        {
            job.note(format!(
                "service {name} was not rolled back, because its new image may have changed its volumes; \
                 if the old image can read them, run `{command}`"
            ));
            return Ok(Outcome::Refused);
        }
        if current.template != good.number {
            job.roll_back_service(name, good.number).await?;
            self.keep_rotated_secrets(job, &current).await?;
        }
        if let Some(scale) = &self.scale
            && scale.replicas != current.spec.replicas
        {
            job.note(format!("service {name} scaled back to {}", scale.replicas));
            job.write_service(name, &update(scale), false).await?;
        }
        if current.template != good.number || self.has_rolled_back(job) {
            return Ok(if current.stopped { Outcome::Done } else { Outcome::Replacing });
        }
        if matches!(current.rollout.state, RolloutState::RollingBack | RolloutState::RolledBack) {
            job.note(format!("service {name} rolled back"));
        }
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn step_keeps_the_stored_format_of_release_0_6() {
        for scale in
            [json!({ "replicas": 2, "compose_sum": 7 }), json!({ "replicas": 0, "compose_sum": null }), json!(null)]
        {
            let stored = json!({
                "service": "shop-web", "good": { "number": 3, "image_digest": "ab" }, "downgrade_command": null,
                "scale": scale, "secrets": { "/run/secrets/key:ro": "key@2" },
            });
            let step: Undo = serde_json::from_value(stored.clone()).unwrap();
            assert_eq!(to_json(&step), stored);
        }
    }

    #[test]
    fn only_a_secret_rotated_after_the_deployment_is_applied_again() {
        let secrets = |reference: &str| Secrets::from([("/run/secrets/key:ro".to_owned(), reference.to_owned())]);
        let compare =
            |deployed: &str, failed: &str| compare_secrets(&secrets(deployed), &secrets(failed), &secrets("key@1"));
        assert_eq!(compare("key@1", "key@1"), SecretChanges::default());
        assert_eq!(compare("other@2", "other@3"), SecretChanges::default());
        assert_eq!(
            compare("key@2", "key@2"),
            SecretChanges { rotated: Secrets::new(), reverted: vec!["key".to_owned()] }
        );
        assert_eq!(compare("key@2", "key@3"), SecretChanges { rotated: secrets("key@3"), reverted: Vec::new() });
    }
}
