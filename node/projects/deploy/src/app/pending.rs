//! Monitors a new version of an app, and returns to the last good one if it fails.
//!
//! The rollback writes a new template instead of restoring the old one, since it must keep the current secrets
//! and access rules.

use std::collections::BTreeSet;

use fabric::Code;
use fabric::model::{AUTOMATIC_PORT_LABEL, CurrentAccess};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use serde::{Deserialize, Serialize};
use smartnode_api_types::access_rules::{current_access, keep_access_rules};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{APP_LABEL, Machine, MachineSpec, RolloutState, Scaling};

use super::rollout::{ScalingPatch, ServicePatch, is_rollout_started, machine_patch, patch_service};
use super::service::{Service, find_app, image_name, require_app};
use super::{database, previews, schedules};
use crate::client::DeployJob;
use crate::monitor::{Monitor, Watched, interrupted_failure};
use crate::route_changes::login_hosts;

/// Precedes all templates and has no responses, so a first version fails only if nearly all its requests do.
const NO_TEMPLATE: u64 = 0;

/// A version that has not succeeded yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Pending {
    version: u32,
    stable_ms: Option<u64>,
    /// `None` for an app's first version.
    good: Option<GoodVersion>,
}

/// The state to which a failure returns.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct GoodVersion {
    number: u32,
    /// The service's template that ran this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    template: Option<u64>,
    machine: MachineSpec,
    replicas: u32,
    scaling: Option<Scaling>,
    schedules: Vec<String>,
}

impl Pending {
    /// `earlier` is the pending version that this one replaces.
    pub(super) async fn new(
        job: &DeployJob<'_>,
        name: &str,
        version: u32,
        stable_ms: Option<u64>,
        earlier: Option<Pending>,
    ) -> Result<Self> {
        let mut good = earlier.and_then(|earlier| earlier.good);
        if good.is_none()
            && let Some(app) = find_app(job, name).await?
        {
            let (number, schedules) = (app.version(), schedules::list(job, &app).await?);
            let (machine, scaling) = (app.spec.machine, app.spec.scaling);
            good = Some(GoodVersion {
                number,
                template: Some(app.template),
                machine,
                replicas: app.wanted.max(1),
                scaling,
                schedules,
            });
        }
        Ok(Pending { version, stable_ms, good })
    }

    pub(super) fn good_version(&self) -> Option<u32> {
        self.good.as_ref().map(|good| good.number)
    }

    /// Makes a rollback keep schedules that were set after the deployment.
    pub(super) fn keep_schedules(&mut self, schedules: &[String]) {
        if let Some(good) = &mut self.good {
            good.schedules = schedules.to_vec();
        }
    }

    fn monitor(&self, name: &str) -> Monitor {
        Monitor {
            subject: format!("version {} of app {name}", self.version),
            stable_ms: self.stable_ms,
            services: vec![Watched {
                name: name.to_owned(),
                is_updated: self.good.is_some(),
                reverts: false,
                good_template: self.good.as_ref().map_or(Some(NO_TEMPLATE), |good| good.template),
            }],
            ..Monitor::default()
        }
    }

    /// Reports that the result is pending. Returns `false` if the app no longer runs this version.
    pub(super) async fn postpone(&self, job: &DeployJob<'_>, name: &str) -> Result<bool> {
        if require_app(job, name).await?.version() != self.version {
            return Ok(false);
        }
        self.monitor(name).report_pending(job);
        Ok(true)
    }

    /// Waits for the result. Safe to rerun after an interruption.
    pub(super) async fn run(&self, job: &DeployJob<'_>, name: &str) -> Result<()> {
        let was_reverting =
            is_rollout_started(job, name) && Some(require_app(job, name).await?.version()) == self.good_version();
        let result = if was_reverting { Err(interrupted_failure()) } else { self.monitor(name).run(job).await };
        let was_restored =
            |app: Service| app.rollout.state == RolloutState::RolledBack && app.version() == self.version;
        if result.is_err() && find_app(job, name).await?.is_some_and(was_restored) {
            return Err(Failure::new(Code::Cancelled, "a later update of the app's service failed"));
        }
        if result.as_ref().is_err_and(|failure| failure.refusal.code == Code::Failed)
            && let Some(good) = &self.good
            && let Err(failure) = self.revert(job, name, good).await
        {
            job.note(format!("app {name} was not rolled back: {failure}"));
        }
        result
    }

    async fn revert(&self, job: &DeployJob<'_>, name: &str, good: &GoodVersion) -> Result<()> {
        let (app, number) = (require_app(job, name).await?, good.number);
        if database::has_volume(&app) {
            job.note(format!(
                "app {name} was not rolled back, because the new version may have changed its database; \
                 if version {number} can read it, run `smartnode app rollback {name} --to {number}`"
            ));
            return Ok(());
        }
        if app.version() != number {
            good.restore(job, &app).await?;
        }
        // Recreate the jobs, since their runs would keep the failed image in use. A deployer can only update them.
        if job.context.check_permission("delete", "service").is_ok() {
            schedules::replace(job, name, &[]).await?;
        }
        schedules::replace(job, name, &good.schedules).await?;
        job.wait_ready(name).await?;
        previews::reset_traffic(job, name).await?;
        job.note(format!("app {name} rolled back to version {number}"));
        if let Err(failure) = self.delete_image(job, name).await {
            job.note(format!("failed to delete version {} of app {name}: {failure}", self.version));
        }
        Ok(())
    }

    /// Keeps the failed version from becoming a rollback target.
    async fn delete_image(&self, job: &DeployJob<'_>, name: &str) -> Result<()> {
        let image = image_name(name, self.version);
        for machine in job.list::<Machine>(Some(&format!("{APP_LABEL}={name}"))).await? {
            if machine.spec.image == image {
                job.wait_gone(&machine.name).await?;
            }
        }
        job.context.delete_image(&image).await
    }
}

/// Replaces the ports and domains of `machine` with the `current` ones.
fn keep_addresses(machine: &mut MachineSpec, current: &MachineSpec) {
    machine.publish.clone_from(&current.publish);
    machine.domains.clone_from(&current.domains);
    machine.labels.remove(AUTOMATIC_PORT_LABEL);
    if let Some(value) = current.labels.get(AUTOMATIC_PORT_LABEL) {
        machine.labels.insert(AUTOMATIC_PORT_LABEL.to_owned(), value.clone());
    }
}

/// Keeps `machine` from bypassing a `current` access rule or login, and from reopening an automatic port.
fn keep_protection(machine: &mut MachineSpec, current: &MachineSpec, logins: BTreeSet<String>) {
    let had_automatic_port = machine.labels.get(AUTOMATIC_PORT_LABEL).is_some_and(|value| value == "true");
    if had_automatic_port && current.publish.is_empty() {
        keep_addresses(machine, current);
    } else {
        let access = CurrentAccess { logins, ..current_access(&current.domains, &current.publish) };
        keep_access_rules(&mut machine.domains, &mut machine.publish, &access);
    }
}

impl GoodVersion {
    /// Starts the rolling update to this version.
    async fn restore(&self, job: &DeployJob<'_>, app: &Service) -> Result<()> {
        let name = &app.name;
        let current = &app.spec.machine;
        let mut machine = MachineSpec { secrets: current.secrets.clone(), ..self.machine.clone() };
        let keeps_addresses = machine.publish == current.publish && machine.domains == current.domains;
        if keeps_addresses || job.context.feature_level() < SAFE_DEFAULTS_LEVEL {
            return patch_service(job, name, self.patch(current, &machine)).await;
        }
        let logins = login_hosts(job).await?;
        keep_protection(&mut machine, current, logins);
        match patch_service(job, name, self.patch(current, &machine)).await {
            // An earlier address may be taken by now, or lack a login. The code must return all the same.
            Err(failure) if matches!(failure.class, Class::Conflict | Class::Denied) => {
                keep_addresses(&mut machine, current);
                patch_service(job, name, self.patch(current, &machine)).await?;
                job.note(format!("app {name} keeps its current port and domains: {failure}"));
                Ok(())
            }
            result => result,
        }
    }

    fn patch(&self, current: &MachineSpec, machine: &MachineSpec) -> ServicePatch {
        let scaling =
            self.scaling.as_ref().map(|it| ScalingPatch { min: it.min, max: it.max, cpu_percent: it.cpu_percent });
        ServicePatch { replicas: Some(self.replicas), scaling: Some(scaling), ..machine_patch(current, machine) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(mut fields: Value) -> MachineSpec {
        fields["image"] = json!("app-shop-1");
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn rollback_keeps_the_domain_instead_of_an_automatic_port_or_one_that_bypasses_a_login() {
        let publish = json!([{ "host_port": 8080, "machine_port": 8080 }]);
        let automatic = spec(json!({ "publish": publish, "labels": { AUTOMATIC_PORT_LABEL: "true" } }));
        let requested = spec(json!({ "publish": publish }));
        let current = spec(json!({ "domains": ["a.test=8080"] }));
        let restored = |earlier: &MachineSpec, login: &str| {
            let mut machine = earlier.clone();
            keep_protection(&mut machine, &current, BTreeSet::from([login.to_owned()]));
            machine
        };
        assert_eq!(restored(&automatic, "other.test"), current);
        assert_eq!(restored(&requested, "a.test"), current);
        assert_eq!(restored(&requested, "other.test"), requested);
    }
}
