//! Admin API handlers for services and jobs. `deploy` serves updates and rollbacks, which may change a project.

use std::sync::{Arc, Weak};

use fabric::Code;
use fabric::model::ServiceChange;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    CreateMachine, CreateService, ItemResponse, JobRun, List, Machine, MachineState, Restart, RolloutState, Service,
    check_host_name, describe_progress, is_one_off_name,
};

use crate::handle::ServiceController;

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<ServiceController>) -> Vec<Route> {
    vec![
        bind_method(ops::ListServices, handle, ServiceController::handle_list_services),
        bind_method(ops::CreateService, handle, ServiceController::handle_create_service),
        bind_method(ops::GetService, handle, ServiceController::handle_get_service),
        bind_method(ops::GetServiceLogs, handle, ServiceController::handle_get_service_logs),
        bind_method(ops::CreateOneOff, handle, ServiceController::handle_create_one_off),
        bind_method(ops::RestartService, handle, ServiceController::handle_restart_service),
        bind_method(ops::StopService, handle, ServiceController::handle_stop_service),
        bind_method(ops::StartService, handle, ServiceController::handle_start_service),
        bind_method(ops::ResumeService, handle, ServiceController::handle_resume_service),
        bind_method(ops::RotateServiceToken, handle, ServiceController::handle_rotate_service_token),
        bind_method(ops::RunService, handle, ServiceController::handle_run_service),
        bind_method(ops::DeleteService, handle, ServiceController::handle_delete_service),
    ]
}

impl ServiceController {
    async fn handle_list_services(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<Service>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let page = self.list_services(&read, &tenant, &query).await?;
        Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
    }

    async fn handle_create_service(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(service): JsonBody<CreateService>,
    ) -> Result<WithEtag<Service>> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        let pinned = self.requests.resolve_node(&write.caller, service.spec.machine.node.as_ref()).await?;
        let (name, spec) = service.into_model(pinned)?;
        check_host_name(&name)?;
        check_privileges(&write.caller, &Default::default(), &spec.machine.options)?;
        let view = self.create_service(&write, &tenant, &name, spec).await?;
        Ok(WithEtag::created(write.dry_run, view.record.revision, view.into()))
    }

    async fn handle_get_service(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetService>,
        path: ResourcePath,
    ) -> Result<WithEtag<ItemResponse<Service>>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "service", &path)?;
        let wait: Option<String> = params.get(ops::WaitOptions::WAIT, "ready or stopped")?;
        if let Some(other) = wait.as_ref().filter(|wait| *wait != "ready" && *wait != "stopped") {
            return Err(Failure::invalid("wait", other, "ready or stopped"));
        }
        let mut waiter = api.waiter(params.wait_timeout()?);
        loop {
            let one = self.service(&read, &tenant, &name).await?;
            let revision = one.item.record.revision;
            let response = ItemResponse::<Service>::from_one(one);
            let pending = match wait.as_deref() {
                Some("stopped") => pending_stop(&response.item)?,
                Some(_) => pending_reason(&response.item)?,
                None => None,
            };
            if wait.as_deref() == Some("ready") && pending.is_none() {
                self.agent.check_service_ports(&read, &tenant, &response.item).await?;
            } else if wait.as_deref() == Some("ready") {
                self.agent.check_service_requirements(&read, &tenant, &response.item).await?;
            }
            match pending {
                None => return Ok(WithEtag::ok(revision, response)),
                Some(reason) => waiter.wait(&reason).await?,
            }
        }
    }

    async fn handle_get_service_logs(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetServiceLogs>,
        path: ResourcePath,
    ) -> Result<Response> {
        let (tenant, name) = api.authorize_resource(&read.caller, "service", &path)?;
        self.service(&read, &tenant, &name).await?;
        self.agent.logs_by_label(&api, &read, &params, &path, fabric::model::SERVICE_LABEL).await
    }

    /// Open to deployers, who could run the same spec by updating and scaling the service.
    async fn handle_create_one_off(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(machine): JsonBody<CreateMachine>,
    ) -> Result<WithEtag<Machine>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
        let read = Read { caller: write.caller.clone(), linearizable: false };
        let service = self.service(&read, &tenant, &name).await?.item;
        let template = &service.record.spec.machine.options;
        // Only operators may change the code of a privileged service.
        check_privileges(&write.caller, &Default::default(), template)?;
        if !is_one_off_name(&machine.name) {
            return Err(Failure::invalid("name", &machine.name, "one-off- and 12 hexadecimal digits"));
        }
        let spec = &machine.spec;
        let is_server = spec.restart != Restart::Never || !spec.publish.is_empty() || !spec.domains.is_empty();
        if is_server || spec.kind.is_default() == template.is_vm() {
            let message =
                "a one-off machine may not restart, publish ports or domains, or differ from its service's kind";
            return Err(Failure::denied(message).hint("omit those options, or use a token with the member role"));
        }
        self.agent.create_requested_machine(&write, &tenant, machine).await
    }

    async fn change_service_at(
        &self,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        change: ServiceChange,
    ) -> Result<WithEtag<Service>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
        let view = self.change_service(&write, &tenant, &name, change).await?;
        Ok(WithEtag::ok(view.record.revision, view.into()))
    }

    async fn handle_restart_service(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::RestartService>,
        path: ResourcePath,
    ) -> Result<WithEtag<Service>> {
        let update_secrets = !params.flag(ops::RestartServiceQuery::KEEP_SECRETS, false)?;
        let change = match params.flag(ops::RestartServiceQuery::RECREATE, false)? {
            true => ServiceChange::Restart { update_secrets },
            false => ServiceChange::RestartInPlace { update_secrets },
        };
        self.change_service_at(api, write, path, change).await
    }

    async fn handle_stop_service(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::StopService>,
        path: ResourcePath,
    ) -> Result<WithEtag<Service>> {
        let change = ServiceChange::Stop { force: params.flag(ops::StopServiceQuery::FORCE, false)? };
        self.change_service_at(api, write, path, change).await
    }

    async fn handle_start_service(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Service>> {
        self.change_service_at(api, write, path, ServiceChange::Start).await
    }

    async fn handle_resume_service(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Service>> {
        self.change_service_at(api, write, path, ServiceChange::Resume).await
    }

    async fn handle_rotate_service_token(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Service>> {
        self.change_service_at(api, write, path, ServiceChange::RotateToken).await
    }

    async fn handle_run_service(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Service>> {
        self.change_service_at(api, write, path, ServiceChange::Run).await
    }

    async fn handle_delete_service(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<StatusCode> {
        let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
        self.delete_service(&write, &tenant, &name).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}

/// Why a service has not finished stopping, or `None` if it has.
fn pending_stop(Service { name, machines, stopped, .. }: &Service) -> Result<Option<String>> {
    use MachineState::{Exited, Failed, Pending, Stopped, Unknown};
    if !stopped {
        return Err(Failure::new(Code::Conflict, format!("service {name} is not being stopped"))
            .hint(format!("smartnode service stop {name}")));
    }
    let down = machines.iter().filter(|it| matches!(it.state, Exited | Failed | Pending | Stopped)).count();
    let unknown = machines.iter().find(|it| it.state == Unknown).map(|it| format!("; no status from {}", it.name));
    let total = machines.len();
    Ok((down < total).then(|| format!("{name}: {down}/{total} stopped{}", unknown.unwrap_or_default())))
}

/// Why a service has not reached its desired state yet, or `None` if it has.
///
/// # Errors
/// `conflict` if it will not reach that state without intervention.
fn pending_reason(service: &Service) -> Result<Option<String>> {
    let Service { name, rollout, ready, wanted, waiting, .. } = service;
    let hint = format!("smartnode service inspect {name}");
    let conflict = |message: String| Err(Failure::new(Code::Conflict, message).hint(hint.clone()));
    if service.stopped {
        return Err(Failure::new(Code::Conflict, format!("service {name} is stopped"))
            .hint(format!("smartnode service start {name}")));
    }
    if service.spec.job.is_some() {
        return match service.runs.last() {
            Some(run) if run.ended_ms.is_none() => Ok(Some(format!("run {} of {name} is in progress", run.number))),
            Some(JobRun { number, failure: Some(failure), .. }) => {
                conflict(format!("run {number} of {name} failed: {failure}"))
            }
            None if service.spec.job.as_ref().is_some_and(|job| job.schedule.is_none()) => {
                Ok(Some(format!("{name} is about to start")))
            }
            _ => Ok(None),
        };
    }
    let reason = rollout.reason.as_deref().unwrap_or("new machines did not become ready");
    let progress = describe_progress(name, service.template, *wanted, &service.machines, waiting.as_deref());
    match rollout.state {
        RolloutState::Paused => conflict(format!("the update of {name} is paused: {reason}")),
        RolloutState::RolledBack => conflict(format!("the update of {name} was rolled back: {reason}")),
        RolloutState::RollingBack => Ok(Some(format!("{name} is rolling back: {reason}"))),
        RolloutState::Done if ready >= wanted => Ok(None),
        RolloutState::Done | RolloutState::Running => Ok(Some(progress)),
    }
}

#[cfg(test)]
mod tests {
    use fabric::{Digest, model};
    use serde_json::json;
    use smartnode_api_types::failure::Class;
    use smartnode_api_types::types::{Job, ServiceView};

    use super::*;

    #[test]
    fn pending_reason_reports_rollout_and_job_state() {
        let machine = model::MachineSpec::new("http".parse().unwrap());
        let spec = model::ServiceSpec { replicas: 0, ..model::ServiceSpec::new(machine) };
        let key = ("acme".parse().unwrap(), "web".parse().unwrap());
        let record = model::ServiceRecord::new(key, spec, Digest::of(b"image"), 1);
        let mut service = Service::from(ServiceView {
            record,
            node_names: Default::default(),
            desired_count: 0,
            machines: vec![],
            addresses: Default::default(),
            metric: None,
            image_reference: None,
        });
        assert!(pending_reason(&service).unwrap().is_some(), "not reconciled yet");
        service.wanted = 5;
        assert!(pending_reason(&service).unwrap().unwrap().contains("web: 0/5 ready"));
        let machine = json!({"name": "web-1", "state": "running", "ready": true, "template": service.template + 1});
        (service.machines, service.ready, service.wanted) = (vec![serde_json::from_value(machine).unwrap()], 4, 3);
        assert_eq!(pending_reason(&service).unwrap().unwrap(), "web: 0/3 replaced");
        (service.machines, service.ready, service.wanted) = (vec![], 0, 0);
        service.rollout.state = RolloutState::Done;
        assert_eq!(pending_reason(&service).unwrap(), None);
        (service.rollout.state, service.rollout.reason) = (RolloutState::RolledBack, Some("web-4: no luck".into()));
        let failure = pending_reason(&service).unwrap_err();
        assert!(failure.class == Class::Conflict && failure.refusal.message.ends_with("rolled back: web-4: no luck"));
        service.spec.job = Some(Job::default());
        assert!(pending_reason(&service).unwrap().unwrap().contains("about to start"));
        service.runs = vec![JobRun {
            number: 1,
            due_ms: 1,
            started_ms: 1,
            tries: 1,
            ended_ms: Some(2),
            failure: None,
            last_lines: vec![],
        }];
        assert_eq!(pending_reason(&service).unwrap(), None);
    }
}
