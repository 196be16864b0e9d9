//! Returns the services of a failed version to their last good state, so that a project runs one version.

use std::collections::BTreeMap;

use fabric::model::SecretRef;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{LifecycleAction, RolloutState};
use smartnode_project::PROJECT_LABEL;

use crate::client::{DeployJob, ServiceWrite};
use crate::context::GoodTemplate;
use crate::existing_service::ExistingService;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Undo {
    pub service: String,
    /// `None` if the version has added the service. It is stopped, which keeps its data and logs.
    pub good: Option<GoodTemplate>,
    /// For a service that must not get an older image automatically, the command that does so.
    pub downgrade_command: Option<String>,
    /// The patch that restores the replica count.
    pub scale: Option<Value>,
    /// The secret references that the version has deployed, by target.
    #[serde(default)]
    pub secrets: BTreeMap<String, String>,
}

#[derive(PartialEq, Eq)]
enum Outcome {
    Done,
    Replacing,
    /// The service keeps its new image.
    Refused,
}

/// Whether an interrupted attempt at this request had already failed. Its services may look healthy by now.
pub(crate) fn has_started(job: &DeployJob<'_>, steps: &[Undo]) -> bool {
    let is_written = |verb| steps.iter().any(|step| job.context.has_written(verb, &step.service));
    is_written("roll-back-service") || is_written("stop-service")
}

/// Reports each result as a note, since the request's error is the original failure. Returns whether all services
/// have returned. Safe to rerun.
pub(super) async fn revert(job: &DeployJob<'_>, steps: &[Undo]) -> bool {
    let (mut results, mut is_complete) = (Vec::new(), true);
    // Start all rollbacks first: an old service may not become ready beside a failing dependency.
    for step in steps.iter().rev() {
        results.push((&step.service, step.start(job).await));
    }
    for (name, started) in results {
        let result = match started {
            Ok(outcome @ (Outcome::Done | Outcome::Refused)) => {
                is_complete &= outcome == Outcome::Done;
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
    let service: ExistingService = job.inspect(service).await.ok()?;
    let project = service.spec["machine"]["labels"][PROJECT_LABEL].as_str()?;
    let versions = job.context.project_versions(project).ok()?;
    Some(versions.iter().rev().skip(1).any(|version| version.succeeded))
}

impl Undo {
    /// Applies again the secrets that were rotated after the deployment. Those that it has set itself may be the cause
    /// of its failure. `failed` is the service before the rollback.
    async fn keep_rotated_secrets(&self, job: &DeployJob<'_>, failed: &ExistingService) -> Result<()> {
        let (name, mut rotated) = (&self.service, Map::new());
        let restored: ExistingService = job.inspect(name).await?;
        for (target, old) in restored.spec["machine"]["secrets"].as_object().into_iter().flatten() {
            let text = &failed.spec["machine"]["secrets"][target];
            let [Some(old), Some(new)] = [old, text].map(|it| SecretRef::parse(it.as_str()?)) else { continue };
            if old.name != new.name || old.version == new.version {
                continue;
            }
            let deployed = self.secrets.get(target).and_then(|it| SecretRef::parse(it)?.version);
            if deployed.is_some() && deployed < new.version {
                rotated.insert(target.clone(), text.clone());
            } else {
                job.note(format!(
                    "service {name} uses its earlier value of secret {} again; `smartnode service restart {name}` \
                     applies the current one",
                    old.name
                ));
            }
        }
        if !rotated.is_empty() {
            let spec = json!({ "machine": { "secrets": rotated } });
            job.write_service(name, &ServiceWrite::Update { spec, pull: false, image_digest: None }, false).await?;
        }
        Ok(())
    }

    async fn start(&self, job: &DeployJob<'_>) -> Result<Outcome> {
        let name = &self.service;
        let Some(current) = job.find::<ExistingService>(name).await? else { return Ok(Outcome::Done) };
        let Some(good) = &self.good else {
            job.switch_service(name, LifecycleAction::Stop, false).await?;
            job.note(format!("new service {name} stopped"));
            return Ok(Outcome::Done);
        };
        if let Some(command) = self.downgrade_command.as_ref().filter(|_| current.image_digest != good.image_digest) {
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
        if let Some(spec) = self.scale.clone().filter(|scale| scale["replicas"] != current.spec["replicas"]) {
            job.note(format!("service {name} scaled back to {}", spec["replicas"]));
            job.write_service(name, &ServiceWrite::Update { spec, pull: false, image_digest: None }, false).await?;
        }
        if current.template != good.number || job.context.has_written("roll-back-service", name) {
            return Ok(if current.stopped { Outcome::Done } else { Outcome::Replacing });
        }
        if matches!(current.rollout.state, RolloutState::RollingBack | RolloutState::RolledBack) {
            job.note(format!("service {name} rolled back"));
        }
        Ok(Outcome::Done)
    }
}
