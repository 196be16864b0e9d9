//! Records a project version when one of its services is updated or rolled back directly.

use fabric::Code;
use fabric::model::{ServiceRecord, ServiceSpec};
use raft_store::command::{DeploymentKey, DeploymentKind};
use raft_store::state::{MONITOR_KIND, State};
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::limits::DEPLOY_TIMEOUT;
use smartnode_api_types::types::{Service, ServiceView};
use smartnode_project::{COMPOSED_LABEL, PROJECT_LABEL};

use crate::api::ATTEMPTS_MAX;
use crate::client::to_json;
use crate::deployer::Deployer;
use crate::executor::should_replan;
use crate::project::{apply_file_rules, prepare_manual_version, view};

fn project_of(service: &ServiceRecord) -> Option<&String> {
    let labels = &service.spec.machine.labels;
    labels.get(PROJECT_LABEL).filter(|_| labels.contains_key(COMPOSED_LABEL))
}

fn project_key(service: &ServiceRecord) -> Option<DeploymentKey> {
    let name = project_of(service)?.clone();
    Some(DeploymentKey { tenant: service.tenant.clone(), kind: DeploymentKind::Project, name })
}

pub(crate) fn check_previous_template(state: &State, service: &ServiceRecord) -> Result<()> {
    let newer = service.history.last().filter(|previous| previous.number > service.template);
    let Some((previous, key)) = newer.zip(project_key(service)) else { return Ok(()) };
    if state.deployments.get(&key).and_then(|record| view::restored_version(record)).is_none() {
        return Ok(());
    }
    let (project, name, number) = (&key.name, &service.name, previous.number);
    Err(Failure::new(Code::Conflict, format!("the previous template of service {name} was rolled back")).hint(format!(
        "choose a version from `smartnode projects {project}` for `up --rollback=N`, or deploy it anyway with --to {number}"
    )))
}

impl Deployer {
    /// A standby receives its specs and versions from the primary.
    fn is_standby(&self, service: &ServiceRecord) -> bool {
        self.cluster.ledger().read(|state| state.unit_of_service(service).is_some_and(|it| state.is_unit_standby(&it)))
    }

    pub(crate) fn complete_manual_change(&self, before: &ServiceRecord, spec: &mut ServiceSpec, pull: bool) {
        let Some(key) = project_key(before).filter(|_| !self.is_standby(before)) else { return };
        let has_new_image = (pull || spec.machine.image != before.spec.machine.image)
            && self.requests.image_digest(&before.tenant, &spec.machine.image) != before.image;
        let record = self.cluster.ledger().read(|state| state.deployments.get(&key).cloned());
        if let Some(record) = record.filter(|_| has_new_image || spec.machine != before.spec.machine) {
            apply_file_rules(&record, before, spec, has_new_image);
        }
    }

    pub(crate) async fn record_manual_change(
        &self,
        write: &Write,
        before: &ServiceView,
        after: &ServiceView,
    ) -> Result<()> {
        let is_manual =
            write.caller.fence.is_none() && !write.dry_run && before.record.template != after.record.template;
        let Some(key) = project_key(&before.record).filter(|_| is_manual && !self.is_standby(&before.record)) else {
            return Ok(());
        };
        let [old, new] = [before, after].map(|view| to_json(&Service::from(view.clone()).spec.machine));
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        let read = |state: &State| {
            let record = state.deployments.get(&key)?;
            let services = state.services_of(&key.tenant).filter(|service| project_of(service) == Some(&key.name));
            // A new request would cancel a running deployment halfway. A token that is limited to some services must
            // not take over the monitor of others.
            let is_idle =
                record.running().is_none_or(|request| request.kind == MONITOR_KIND && write.caller.services.is_empty());
            is_idle.then(|| (record.clone(), services.cloned().collect::<Vec<_>>()))
        };
        let reference = |it: &ServiceRecord| {
            self.cluster
                .ledger()
                .read(|state| smartnode_images::image_reference(state, &it.tenant, &it.spec.machine.image))
        };
        let mut tries = 1;
        loop {
            self.requests.prepare_read(&Read { caller: write.caller.clone(), linearizable: true }).await?;
            let Some((record, services)) = self.cluster.ledger().read(read) else { return Ok(()) };
            let Some(prepared) = prepare_manual_version(&record, &before.record, (&old, &new), &services, reference)
            else {
                return Ok(());
            };
            match self.start_deployment(&write, (key.clone(), Some(&record)), prepared, DEPLOY_TIMEOUT).await {
                Err(failure) if tries < ATTEMPTS_MAX && should_replan(&write, &failure) => tries += 1,
                started => return started.map(drop),
            }
        }
    }
}
