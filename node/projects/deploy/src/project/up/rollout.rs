//! Changes a project's services in order, and prepares the monitor and the rollback of that change.

use std::collections::BTreeSet;

use fabric::Code;
use fabric::model::SERVICE_LABEL;
use raft_store::state::DeploymentRecord;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{MachineState, PlannedAction, PlannedChange, RolloutState};
use smartnode_compose::plan::{Service, WaitCondition, plan_services};
use smartnode_project::mount_source;

use super::{ProjectState, Up, adapt_plan, label_selector};
use crate::client::{DeployJob, is_transient};
use crate::context::GoodTemplate;
use crate::existing_service::ExistingService;
use crate::monitor::{self, Monitor, Scale, Undo, Watched};
use crate::project::services::ServiceReconciler;
use crate::project::spec::{ProjectSpec, compose_error, load};
use crate::project::steps::CHECKSUM_FIELD;
use crate::project::update_rules::{detect_one_shots, refuses_downgrade, rolls_back};
use crate::project::view::{last_deployed, unverified_version};

fn is_healthy(service: &ExistingService) -> bool {
    service.ready >= service.wanted && matches!(service.rollout.state, RolloutState::Done | RolloutState::Running)
}

fn is_unschedulable(service: &ExistingService) -> bool {
    let machines = || service.current_machines();
    machines().all(|machine| machine.state == MachineState::Pending)
        && (service.waiting.is_some() || machines().any(|machine| machine.reason.is_some()))
}

fn scale_of(service: &ExistingService) -> Scale {
    let number = |field: &str| service.spec[field].as_u64().and_then(|number| u32::try_from(number).ok());
    Scale { replicas: number("replicas").unwrap_or(service.wanted), compose_sum: number(CHECKSUM_FIELD) }
}

impl Up {
    /// Records the state to which a failure returns.
    pub(in crate::project) fn record_start(
        &mut self,
        job: &DeployJob<'_>,
        services: &[ExistingService],
        record: Option<&DeploymentRecord>,
    ) {
        self.is_locked = record.is_some_and(DeploymentRecord::is_locked);
        let unverified = record.and_then(unverified_version);
        self.replaces_healthy = unverified.filter(|_| !services.is_empty() && services.iter().all(is_healthy));
        self.previous = record.and_then(last_deployed).map(|version| version.number);
        let last = record.and_then(|record| record.requests.last()).filter(|last| last.version > 0);
        if last.and_then(|last| last.failure()).is_some_and(|it| it.code == Code::Timeout)
            && self.previous.take().is_some()
        {
            let note = "the last deployment timed out; if this one fails, run `smartnode up --rollback` to undo both";
            self.notes.push(note.to_owned());
        }
        let has_succeeded = record.and_then(|it| it.versions.last()).is_some_and(|last| last.succeeded);
        for service @ ExistingService { name, template, image_digest, .. } in services {
            // A version can succeed before the rollouts of its services have ended.
            let mut good = job.context.last_good_template(name);
            let ready = service.current_machines().filter(|machine| machine.ready).count();
            if (has_succeeded || good.is_none()) && is_healthy(service) && ready >= service.wanted.max(1) as usize {
                good = Some(GoodTemplate { number: *template, image_digest: image_digest.clone() });
            }
            self.last_good.extend(good.map(|good| (name.clone(), good)));
            self.scales.insert(name.clone(), scale_of(service));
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
            let good = self.last_good.get(&service.name).cloned();
            let scale = self.scales.get(&service.name).copied();
            let is_added = scale.is_none() && !self.scales.is_empty();
            let downgrade_command = refuses_downgrade(service).then(|| "smartnode up --rollback".to_owned());
            (good.is_some() || is_added).then(|| Undo {
                service: service.name.clone(),
                good,
                downgrade_command,
                scale,
                secrets: service.machine.secrets.clone(),
            })
        };
        changed.iter().filter(|service| rolls_back(service) && !service.is_one_shot).filter_map(step).collect()
    }

    /// The monitor that reverts `changed`, and the pending version that this deployment has superseded.
    pub(super) fn rollback(&self, changed: &[&Service]) -> Monitor {
        let mut rollback = Monitor { undo: self.undo(changed), previous: self.previous, ..Monitor::default() };
        self.superseded.iter().for_each(|earlier| rollback.inherit(earlier));
        rollback
    }

    /// Always ends with an error, since a successful request would mark its version as working.
    pub(crate) async fn revert_cancelled(&self, job: &DeployJob<'_>, name: &str, spec: &ProjectSpec) -> Result<()> {
        let loaded = load(&spec.source, name)?;
        let mut plan = plan_services(&loaded.bundle, &loaded.project, &self.options.services).map_err(compose_error)?;
        detect_one_shots(&mut plan.services, &job.list(Some(&label_selector(name))).await?);
        adapt_plan(&mut plan, &Default::default(), &spec.secrets);
        self.rollback(&self.deployed(&plan)).revert(job).await;
        Err(Failure::new(Code::Cancelled, "the deployment was cancelled"))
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
            let good_template = self.last_good.get(&service.name).map(|good| good.number);
            (is_changed || (changed.is_empty() && self.superseded.is_none()) || before.is_none_or(is_healthy)).then(
                || Watched { name: service.name.clone(), is_updated, reverts: rolls_back(service), good_template },
            )
        };
        let (gated, exempt): (Vec<&Service>, Vec<&Service>) =
            services.iter().partition(|it| it.has_health_gate && !it.is_one_shot);
        let services = gated.iter().filter_map(watched).collect();
        let mut monitor = Monitor {
            stable_ms: self.options.stable_ms,
            previous: self.previous,
            services,
            undo: self.undo(changed),
            ..Monitor::default()
        };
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

    /// Names the services that got new files while their machines kept running. `up` does not restart those, since
    /// that would interrupt a database whose directory is mounted.
    pub(super) async fn report_not_restarted(&self, job: &DeployJob<'_>, state: &ProjectState) {
        for name in self.running_with_new_files(state) {
            let Some(before) = state.before.iter().find(|it| it.name == name) else { continue };
            if job.inspect::<ExistingService>(&name).await.is_ok_and(|it| it.template == before.template) {
                job.note(format!(
                    "service {name} has the new files, but still runs the program that it started with; to restart \
                     it, run `smartnode service restart {name}`"
                ));
            }
        }
    }

    /// The services that had a running machine with a volume into which this deployment copies files.
    fn running_with_new_files(&self, state: &ProjectState) -> BTreeSet<String> {
        let is_changed = |folder: &String| self.folders.get(folder).is_some_and(|it| it.is_update);
        let mut names = BTreeSet::new();
        for volume in state.plan.volumes.iter().filter(|it| it.filled_from.as_ref().is_some_and(is_changed)) {
            for machine in state.machines.iter().filter(|it| it.status.state == MachineState::Running) {
                if machine.spec.volumes.iter().any(|mount| mount_source(mount) == volume.name) {
                    names.extend(machine.spec.labels.get(SERVICE_LABEL).cloned());
                }
            }
        }
        names
    }

    /// After a timeout, an update that has a machine on a node continues in the background.
    async fn revert_on_failure(
        &self,
        job: &DeployJob<'_>,
        services: &[&Service],
        awaited: &Service,
        result: Result<()>,
    ) -> Result<()> {
        let Err(failure) = &result else { return result };
        let is_final = match failure.refusal.code {
            Code::Timeout => job.inspect(&awaited.name).await.is_ok_and(|service| is_unschedulable(&service)),
            Code::Failed | Code::Quota => true,
            _ => false,
        };
        if self.restored.is_some() && !services.is_empty() {
            let names = Vec::from_iter(services.iter().map(|service| service.name.as_str())).join(", ");
            job.note(format!("the rollback is incomplete, and {names} may run different versions; see `smartnode ps`"));
        } else if is_final && rolls_back(awaited) {
            self.rollback(services).revert(job).await;
        } else if !is_transient(failure) {
            monitor::report_kept(job, &self.rollback(services).undo).await;
        }
        result
    }
}
