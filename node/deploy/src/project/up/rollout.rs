//! Changes a project's services in order, and prepares the monitor and the rollback of that change.

use fabric::codes;
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{PlannedAction, PlannedChange, RolloutState};
use smartnode_compose::plan::{Service, WaitCondition};

use super::{ProjectState, Up};
use crate::client::{DeployJob, is_transient};
use crate::existing_service::ExistingService;
use crate::monitor::{self, Monitor, Undo, Watched};
use crate::project::services::ServiceReconciler;
use crate::project::steps::CHECKSUM_FIELD;
use crate::project::update_rules::{refuses_downgrade, rolls_back};

fn is_healthy(service: &ExistingService) -> bool {
    service.ready >= service.wanted && matches!(service.rollout.state, RolloutState::Done | RolloutState::Running)
}

impl Up {
    /// Records the state to which a failure returns. `unverified` is the running version if it has no result.
    pub(in crate::project) fn record_start(
        &mut self,
        job: &DeployJob<'_>,
        services: &[ExistingService],
        unverified: Option<u64>,
    ) {
        self.replaces_healthy = unverified.filter(|_| !services.is_empty() && services.iter().all(is_healthy));
        for ExistingService { name, spec, .. } in services {
            self.last_good.extend(job.context.last_good_template(name).map(|good| (name.clone(), good)));
            self.scales
                .insert(name.clone(), Value::from_iter(["replicas", CHECKSUM_FIELD].map(|it| (it, spec[it].clone()))));
        }
    }

    /// Keeps the starting state of the running deployment that this one supersedes, since its changes are unverified.
    pub(in crate::project) fn inherit(&mut self, earlier: Up, services: &[ExistingService]) {
        if earlier.scales.is_empty() {
            return;
        }
        let is_changed = |it: &&ExistingService| match earlier.last_good.get(&it.name) {
            Some(good) => good.number != it.template,
            None => !earlier.scales.contains_key(&it.name),
        };
        self.inherited = services.iter().filter(is_changed).map(|service| service.name.clone()).collect();
        (self.last_good, self.scales, self.superseded) = (earlier.last_good, earlier.scales, earlier.superseded);
    }

    /// Whether an interrupted attempt or a superseded deployment has changed the service.
    pub(super) fn has_changed(&self, reconciler: &ServiceReconciler<'_>, service: &Service) -> bool {
        reconciler.was_changed(service) || self.inherited.contains(&service.name)
    }

    pub(super) fn undo(&self, changed: &[&Service]) -> Vec<Undo> {
        let step = |service: &&Service| {
            let (good, scale) = (self.last_good.get(&service.name).cloned(), self.scales.get(&service.name).cloned());
            let is_added = scale.is_none() && !self.scales.is_empty();
            let downgrade_command = refuses_downgrade(service).then(|| "smartnode up --rollback".to_owned());
            (good.is_some() || is_added).then(|| Undo { service: service.name.clone(), good, downgrade_command, scale })
        };
        changed.iter().filter(|service| rolls_back(service) && !service.is_one_shot).filter_map(step).collect()
    }

    /// Leaves out unchanged services that were already failing, since they would block every release.
    pub(super) fn monitor(
        &self,
        reconciler: &ServiceReconciler<'_>,
        services: &[&Service],
        changed: &[&Service],
    ) -> Monitor {
        let watched = |service: &&Service| {
            let before =
                reconciler.existing_service(service).filter(|_| !reconciler.has_written("create-service", service));
            let is_changed = changed.iter().any(|it| it.name == service.name);
            let is_updated = is_changed && before.is_some_and(|it| !it.stopped);
            (is_changed || (changed.is_empty() && self.superseded.is_none()) || before.is_none_or(is_healthy))
                .then(|| Watched { name: service.name.clone(), is_updated, reverts: rolls_back(service) })
        };
        let (gated, exempt): (Vec<&Service>, Vec<&Service>) =
            services.iter().partition(|it| it.has_health_gate && !it.is_one_shot);
        let services = gated.iter().filter_map(watched).collect();
        let mut monitor =
            Monitor { stable_ms: self.options.stable_ms, services, undo: self.undo(changed), ..Monitor::default() };
        self.superseded.iter().for_each(|earlier| monitor.inherit(earlier));
        let is_kept = |name: &String| {
            reconciler.before.iter().any(|it| it.name == *name && !it.stopped)
                && exempt.iter().all(|it| it.name != *name)
        };
        monitor.services.retain(|watched| gated.iter().any(|it| it.name == watched.name) || is_kept(&watched.name));
        monitor
    }

    /// Changes the services in order, waits for them, and returns the changed ones. A failure reverts those.
    pub(super) async fn roll_out<'a>(
        &self,
        reconciler: &ServiceReconciler<'_>,
        state: &'a ProjectState,
        changes: Vec<PlannedChange>,
    ) -> Result<Vec<&'a Service>> {
        let services = self.deployed(&state.plan);
        let mut changed: Vec<&Service> =
            services.iter().copied().filter(|it| self.has_changed(reconciler, it)).collect();
        for (service, change) in services.iter().zip(changes) {
            for (key, until) in &service.after {
                if let Some(dependency) = services.iter().find(|service| service.key == *key) {
                    let result = reconciler.wait_for(dependency, *until, false).await;
                    self.revert_on_failure(&reconciler.job, &changed, dependency, result).await?;
                }
            }
            let is_new_change = (change.action != PlannedAction::Keep || self.recreates(service))
                && changed.iter().all(|it| it.name != service.name);
            let result = reconciler.apply(service, change.fields).await;
            self.revert_on_failure(&reconciler.job, &changed, service, result).await?;
            changed.extend(is_new_change.then_some(*service));
            reconciler.start_if_stopped(service).await?;
            match self.recreates(service) {
                true => reconciler.recreate(service).await?,
                false => {
                    reconciler
                        .restart_exited(service, &self.machines_to_rerun(&state.plan, service, &state.machines))
                        .await?
                }
            }
        }
        for service in &services {
            let until = match self.options.wait {
                _ if service.is_one_shot && service.replicas > 0 => WaitCondition::Completed,
                true => WaitCondition::Healthy,
                false => WaitCondition::Started,
            };
            let result = reconciler.wait_for(service, until, true).await;
            self.revert_on_failure(&reconciler.job, &changed, service, result).await?;
        }
        Ok(changed)
    }

    /// A timeout is not a failure here: that update continues in the background.
    async fn revert_on_failure(
        &self,
        job: &DeployJob<'_>,
        services: &[&Service],
        awaited: &Service,
        result: Result<()>,
    ) -> Result<()> {
        let Err(failure) = &result else { return result };
        let mut failed = Monitor { undo: self.undo(services), ..Monitor::default() };
        self.superseded.iter().for_each(|earlier| failed.inherit(earlier));
        let is_final = [codes::FAILED, codes::QUOTA].contains(&failure.refusal.code.as_str());
        if is_final && rolls_back(awaited) {
            monitor::revert(job, &failed.undo).await;
        } else if !is_transient(failure) {
            monitor::report_kept(job, &failed.undo);
        }
        result
    }
}
