//! Monitors a new version of an app, and returns to the last good one if it fails.
//!
//! The rollback writes a new template instead of restoring the old one, since it must keep the current secrets
//! and access rules.

use fabric::codes;
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use serde::{Deserialize, Serialize};
use smartnode_api_types::access_rules::keep_access_rules;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_LABEL, Machine, MachineSpec, RolloutState, Scaling};

use super::rollout::{ScalingPatch, ServicePatch, is_rollout_started, machine_patch, patch_service};
use super::service::{Service, find_app, image_name, require_app};
use super::{database, previews, schedules};
use crate::client::DeployJob;
use crate::monitor::{Monitor, Watched, interrupted_failure};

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
        Ok(require_app(job, name).await?.version() == self.version && self.monitor(name).postpone(job).is_some())
    }

    /// Waits for the result. Safe to rerun after an interruption.
    pub(super) async fn run(&self, job: &DeployJob<'_>, name: &str) -> Result<()> {
        let was_reverting =
            is_rollout_started(job, name) && Some(require_app(job, name).await?.version()) == self.good_version();
        let result = if was_reverting { Err(interrupted_failure()) } else { self.monitor(name).run(job).await };
        let was_restored =
            |app: Service| app.rollout.state == RolloutState::RolledBack && app.version() == self.version;
        if result.is_err() && find_app(job, name).await?.is_some_and(was_restored) {
            return Err(Failure::new(codes::CANCELLED, "a later update of the app's service failed"));
        }
        if result.as_ref().is_err_and(|failure| failure.refusal.code == codes::FAILED)
            && let Some(good) = &self.good
            && let Err(failure) = self.revert(job, name, good).await
        {
            job.note(format!("failed to complete the rollback of app {name}: {failure}"));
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
            patch_service(job, name, good.patch(&app, job.context.feature_level())).await?;
        }
        // Recreate the jobs, since their runs would keep the failed image in use. A deployer can only update them.
        if job.context.check_permission("delete", "service").is_ok() {
            schedules::replace(job, name, &[]).await?;
        }
        schedules::replace(job, name, &good.schedules).await?;
        job.wait_ready(name).await?;
        previews::reset_traffic(job, name).await?;
        job.note(format!("app {name} rolled back to version {number}"));

        // Delete the image, so that it cannot become a rollback target.
        let image = image_name(name, self.version);
        for machine in job.list::<Machine>(Some(&format!("{APP_LABEL}={name}"))).await? {
            if machine.spec.image == image {
                job.wait_gone(&machine.name).await?;
            }
        }
        job.context.delete_image(&image).await
    }
}

impl GoodVersion {
    fn patch(&self, app: &Service, feature_level: u32) -> ServicePatch {
        let mut machine = MachineSpec { secrets: app.spec.machine.secrets.clone(), ..self.machine.clone() };
        if feature_level >= SAFE_DEFAULTS_LEVEL {
            keep_access_rules(&mut machine.domains, &mut machine.publish, &app.spec.machine.domains);
        }
        let scaling =
            self.scaling.as_ref().map(|it| ScalingPatch { min: it.min, max: it.max, cpu_percent: it.cpu_percent });
        ServicePatch {
            replicas: Some(self.replicas),
            scaling: Some(scaling),
            ..machine_patch(&app.spec.machine, &machine)
        }
    }
}
