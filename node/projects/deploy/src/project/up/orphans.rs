//! Removes the services that are no longer in the file. The old version needs them until the new one has succeeded.

use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{LifecycleAction, Machine};
use smartnode_compose::plan::Plan;
use smartnode_project::mount_source;

use super::{ProjectState, Up, label_selector};
use crate::client::DeployJob;
use crate::existing_service::ExistingService;
use crate::project::claims;
use crate::project::down::delete_services;
use crate::project::services::ServiceReconciler;

/// The ports, volumes and static addresses of a machine spec.
fn exclusive_resources(machine: &Value) -> Vec<(&'static str, String)> {
    let items = |field: &str| machine[field].as_array().into_iter().flatten();
    let addresses = items("networks").filter_map(|it| it["addresses"].as_array()).flatten();
    (items("publish").map(|port| ("port", port["host_port"].to_string())))
        .chain(items("volumes").filter_map(|mount| Some(("volume", mount_source(mount.as_str()?).to_owned()))))
        .chain(addresses.map(|address| ("address", address.to_string())))
        .collect()
}

impl Up {
    /// The note for a service that stays.
    pub(super) fn orphan_note(&self, name: &str) -> String {
        if self.restored.is_some() {
            format!("service {name} is not part of that version; delete it with `smartnode service delete {name}`")
        } else {
            format!("service {name} is no longer in the compose file; delete it with `smartnode up --remove-orphans`")
        }
    }

    /// Returns the orphans that stay until the version has succeeded.
    pub(super) async fn delete_conflicting_orphans(
        &self,
        reconciler: &ServiceReconciler<'_>,
        state: &ProjectState,
    ) -> Result<Vec<ExistingService>> {
        let job = &reconciler.job;
        let (conflicting, retained) = self.split_orphans(reconciler, state);
        delete_services(job, &conflicting).await?;
        if !conflicting.is_empty() {
            job.note("if this version fails, `smartnode up --rollback --remove-orphans` restores the deleted services");
        }
        Ok(retained)
    }

    /// Splits the services to delete into those whose resources or quota the new version needs, and the rest.
    pub(super) fn split_orphans(
        &self,
        reconciler: &ServiceReconciler<'_>,
        ProjectState { plan, orphans, .. }: &ProjectState,
    ) -> (Vec<ExistingService>, Vec<ExistingService>) {
        if !self.options.remove_orphans {
            return Default::default();
        }
        let machines = plan.services.iter().filter_map(|service| serde_json::to_value(&service.machine).ok());
        let needed: Vec<_> = machines.flat_map(|machine| exclusive_resources(&machine)).collect();
        let needs_quota = reconciler.limit_note(&plan.services, &[]).is_some();
        orphans.iter().cloned().partition(|orphan| {
            needs_quota || exclusive_resources(&orphan.spec["machine"]).iter().any(|it| needed.contains(it))
        })
    }

    /// In a rollback of the whole project, stops the services that later versions have added.
    pub(super) async fn stop_later_services(&self, job: &DeployJob<'_>, state: &ProjectState) -> Result<()> {
        let Some(target) =
            self.restored.as_ref().and_then(|it| it.restores).filter(|_| self.options.services.is_empty())
        else {
            return Ok(());
        };
        let later = || state.history.0.iter().filter(|it| it.number > target).filter_map(|it| it.resolved.as_ref());
        for ExistingService { name, .. } in
            state.orphans.iter().filter(|it| !it.stopped && !self.options.remove_orphans)
        {
            if later().any(|version| version.images.contains_key(name)) {
                job.switch_service(name, LifecycleAction::Stop, false).await?;
                job.note(format!("service {name} stopped"));
            }
        }
        Ok(())
    }

    /// Deletes `orphans`, and releases the claims on volumes that the project no longer uses.
    pub(super) async fn remove_unused(
        &self,
        job: &DeployJob<'_>,
        plan: &Plan,
        orphans: &[ExistingService],
    ) -> Result<()> {
        delete_services(job, orphans).await?;
        if self.options.services.is_empty() && self.options.left_out.is_empty() {
            let machines: Vec<Machine> = job.list(Some(&label_selector(&plan.project))).await?;
            claims::release_unused(job, plan, &machines).await?;
        }
        Ok(())
    }
}
