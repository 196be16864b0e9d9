//! Returns the services of a failed deployment to their last good templates, so that the project runs one version.

use std::collections::BTreeMap;

use smartnode_api_types::backend::Result;
use smartnode_compose::plan::Service;

use super::steps::ExistingService;
use super::update_rules::{refuses_downgrade, rolls_back};
use crate::client::DeployJob;
use crate::context::GoodTemplate;

/// Whether an interrupted attempt at this deployment had already failed. Its services may look healthy by now.
pub(super) fn has_started(job: &DeployJob<'_>, services: &[&Service]) -> bool {
    services.iter().any(|service| job.context.has_written("roll-back-service", &service.name))
}

/// Reports each result as a note, since the deployment's error is the original failure. Safe to rerun.
pub(super) async fn revert(job: &DeployJob<'_>, services: &[&Service], last_good: &BTreeMap<String, GoodTemplate>) {
    for service in services.iter().rev().filter(|service| rolls_back(service) && !service.is_one_shot) {
        if let Some(good) = last_good.get(&service.name)
            && let Err(failure) = revert_service(job, service, good).await
        {
            job.note(format!("failed to roll back service {}: {failure}", service.name));
        }
    }
}

async fn revert_service(job: &DeployJob<'_>, service: &Service, good: &GoodTemplate) -> Result<()> {
    let name = &service.name;
    let current: ExistingService = job.inspect(name).await?;
    if refuses_downgrade(service) && current.image_digest != good.image_digest {
        job.note(format!(
            "service {name} was not rolled back, because its new image may have changed its volumes; \
             if the old image can read them, run `smartnode up --rollback`"
        ));
    } else if current.template != good.number {
        job.roll_back_service(name, good.number).await?;
        job.wait_ready(name).await?;
        job.note(format!("service {name} rolled back"));
    }
    Ok(())
}
