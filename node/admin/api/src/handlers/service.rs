//! Services and jobs.

use fabric::Code;
use fabric::model::{self, ServiceChange, ServiceSpecUpdate};

use super::*;
use crate::backends::Backends;
use crate::extract::invalid_json;
use crate::types::*;
use crate::waiting::{Waiter, check_service_ports};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListServices, list),
        bind(ops::CreateService, create),
        bind(ops::GetService, inspect),
        bind(ops::UpdateService, update),
        bind(ops::RollBackService, roll_back),
        bind(ops::ResumeService, resume),
        bind(ops::RotateServiceToken, rotate_token),
        bind(ops::RunService, run),
        bind(ops::RestartService, restart),
        bind(ops::StopService, stop),
        bind(ops::StartService, start),
        bind(ops::DeleteService, delete),
    ]
}

async fn list(api: ApiState, read: Read, query: Query, tenant: TenantPath) -> ApiResult<Json<List<Service>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    let page = api.backends.service.list_services(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
}

async fn create(
    api: ApiState,
    write: Write,
    tenant: TenantPath,
    JsonBody(service): JsonBody<CreateService>,
) -> ApiResult<WithEtag<Service>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    let pinned = resolve_node(&*api.backends.cluster, &write.caller, service.spec.machine.node.as_ref()).await?;
    let (name, spec) = service.into_model(pinned)?;
    check_host_name(&name)?;
    rights::check_privileges(&write.caller, &Default::default(), &spec.machine.options)?;
    let view = api.backends.service.create_service(&write, &tenant, &name, spec).await?;
    Ok(WithEtag::created(write.dry_run, view.record.revision, view.into()))
}

pub(crate) async fn inspect(
    api: ApiState,
    read: Read,
    params: Params<ops::GetService>,
    path: ResourcePath,
) -> ApiResult<WithEtag<ItemResponse<Service>>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "service", &path)?;
    let backends = &api.backends;
    let wait: Option<String> = params.get(ops::WaitOptions::WAIT, "ready or stopped")?;
    if let Some(other) = wait.as_ref().filter(|wait| *wait != "ready" && *wait != "stopped") {
        return Err(Failure::invalid("wait", other, "ready or stopped").into());
    }
    let mut waiter = Waiter::new(backends, params.wait_timeout()?);
    loop {
        let one = backends.service.service(&read, &tenant, &name).await?;
        let revision = one.item.record.revision;
        let response = ItemResponse::<Service>::from_one(one);
        let pending = match wait.as_deref() {
            Some("stopped") => pending_stop(&response.item)?,
            Some(_) => pending_reason(&response.item)?,
            None => None,
        };
        if wait.as_deref() == Some("ready") && pending.is_none() {
            check_service_ports(backends, &read, &tenant, &response.item).await?;
        } else if wait.as_deref() == Some("ready") {
            crate::waiting::check_service_requirements(backends, &read, &tenant, &response.item).await?;
        }
        match pending {
            None => return Ok(WithEtag::ok(revision, response)),
            Some(reason) => waiter.wait(&reason).await?,
        }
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
pub(crate) fn pending_reason(service: &Service) -> Result<Option<String>> {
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

pub(crate) async fn update(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(request): JsonBody<UpdateService>,
) -> ApiResult<WithEtag<UpdatedService>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
    let attempt = |read, write| try_update(&api.backends, (read, write), (&tenant, &name), &request);
    Ok(update::retry_on_conflict(&write, attempt).await?)
}

/// Merges the request into the current spec and writes the result.
async fn try_update(
    backends: &Backends,
    (read, write): (Read, Write),
    (tenant, name): (&Name, &Name),
    update: &UpdateService,
) -> Result<WithEtag<UpdatedService>> {
    let before = backends.service.service(&read, tenant, name).await?.item;
    let record = before.record.clone();
    let current = Service::from(before.clone()).spec;
    let desired = update.applied_to(&current).map_err(|error| invalid_json(&error))?;
    let mut changes = ServiceChanges::between(&current, &desired);
    rights::check_service_fields(&write.caller, changes.at_once.iter().chain(&changes.by_replacement))?;
    let pinned = match desired.machine.node == current.machine.node {
        true => record.spec.machine.pinned,
        false => resolve_node(&*backends.cluster, &write.caller, desired.machine.node.as_ref()).await?,
    };
    let mut spec: model::ServiceSpec = desired.into_model(&record.name, pinned)?;
    let parse_digest =
        |text: &String| text.parse().map_err(|_| Failure::invalid("image_digest", text, "64 hex digits"));
    spec.options.image_digest = update.image_digest.as_ref().map(parse_digest).transpose()?;
    // Keep the fields of the old spec that the API does not show.
    spec.options.unknown.clone_from(&record.spec.options.unknown);
    spec.machine.options.unknown.clone_from(&record.spec.machine.options.unknown);
    rights::check_privileges(&write.caller, &record.spec.machine.options, &spec.machine.options)?;
    if write.caller.fence.is_none() && !write.dry_run {
        backends.operation.apply_project_rules(&before, &mut spec, update.pull);
    }
    let write = Write { if_revision: write.if_revision.or(Some(record.revision)), ..write };
    let change = ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: update.pull }));
    let after = backends.service.change_service(&write, tenant, name, change).await?;
    backends.operation.monitor_service_change(&write, &before, &after).await;
    if after.record.image != record.image && !changes.by_replacement.iter().any(|field| field == "image") {
        changes.by_replacement.push("image".to_owned());
    }
    Ok(WithEtag::ok(after.record.revision, UpdatedService { service: after.into(), changes }))
}

async fn change_service(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    change: ServiceChange,
) -> Result<WithEtag<Service>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
    let view = api.backends.service.change_service(&write, &tenant, &name, change).await?;
    Ok(WithEtag::ok(view.record.revision, view.into()))
}

async fn roll_back(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(request): JsonBody<RollBackService>,
) -> ApiResult<WithEtag<Service>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
    let attempt = |read, write| try_roll_back(&api.backends, (read, write), (&tenant, &name), request.to);
    Ok(update::retry_on_conflict(&write, attempt).await?)
}

/// Rolls back to an earlier template, with the same permission checks as an update. Otherwise a tenant could use a
/// rollback to regain a device that an operator has removed.
async fn try_roll_back(
    backends: &Backends,
    (read, write): (Read, Write),
    (tenant, name): (&Name, &Name),
    to: Option<u64>,
) -> Result<WithEtag<Service>> {
    let before = backends.service.service(&read, tenant, name).await?.item;
    if to.is_none() {
        backends.operation.check_previous_template(&before)?;
    }
    let (record, current) = (before.record.clone(), Service::from(before.clone()));
    let mut earlier = record.history.iter().zip(current.history);
    if let Some((template, ServiceTemplate { machine, .. })) =
        earlier.rfind(|(template, _)| to.is_none_or(|to| to == template.number))
    {
        let target = ServiceSpec { machine, ..current.spec.clone() };
        rights::check_service_fields(
            &write.caller,
            ServiceChanges::between(&current.spec, &target).by_replacement.iter(),
        )?;
        rights::check_privileges(&write.caller, &record.spec.machine.options, &template.machine.options)?;
    }
    let write = Write { if_revision: write.if_revision.or(Some(record.revision)), ..write };
    let after = backends.service.change_service(&write, tenant, name, ServiceChange::RollBack(to)).await?;
    backends.operation.monitor_service_change(&write, &before, &after).await;
    Ok(WithEtag::ok(after.record.revision, after.into()))
}

async fn restart(
    api: ApiState,
    write: Write,
    params: Params<ops::RestartService>,
    path: ResourcePath,
) -> ApiResult<WithEtag<Service>> {
    let update_secrets = !params.flag(ops::RestartServiceQuery::KEEP_SECRETS, false)?;
    let change = match params.flag(ops::RestartServiceQuery::RECREATE, false)? {
        true => ServiceChange::Restart { update_secrets },
        false => ServiceChange::RestartInPlace { update_secrets },
    };
    Ok(change_service(api, write, path, change).await?)
}

async fn stop(
    api: ApiState,
    write: Write,
    params: Params<ops::StopService>,
    path: ResourcePath,
) -> ApiResult<WithEtag<Service>> {
    let change = ServiceChange::Stop { force: params.flag(ops::StopServiceQuery::FORCE, false)? };
    Ok(change_service(api, write, path, change).await?)
}

async fn start(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Service>> {
    Ok(change_service(api, write, path, ServiceChange::Start).await?)
}

async fn resume(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Service>> {
    Ok(change_service(api, write, path, ServiceChange::Resume).await?)
}

async fn rotate_token(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Service>> {
    Ok(change_service(api, write, path, ServiceChange::RotateToken).await?)
}

async fn run(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Service>> {
    Ok(change_service(api, write, path, ServiceChange::Run).await?)
}

async fn delete(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<StatusCode> {
    let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
    api.backends.service.delete_service(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::failure::Class;
    use crate::fake::{OPERATOR_TOKEN, TENANT_TOKEN, TestServer};

    const SERVICES: &str = "/v1/tenants/acme/services";

    #[tokio::test]
    async fn service_is_created_updated_and_deleted() {
        let server = TestServer::new().await;
        let mut root = server.root_client();
        let body = json!({"name": "web", "spec": {"machine": {"image": "http"}, "replicas": 3}});
        let created: Service = root.send(Method::POST, SERVICES, &body).await.unwrap();
        assert_eq!((created.wanted, created.ready, created.spec.update.parallelism), (3, 0, 1));
        let path = format!("{SERVICES}/web");
        let change = json!({"spec": {"replicas": 5, "machine": {"env": {"A": "1"}}}});
        let changed: UpdatedService = root.send(Method::PATCH, &path, &change).await.unwrap();
        assert_eq!((changed.service.wanted, changed.changes.by_replacement), (5, vec!["env".to_owned()]));
        for share in [json!({"from": 0, "to": 90}), Value::Null] {
            let change = json!({"spec": {"share": share}});
            let changed: UpdatedService = root.send(Method::PATCH, &path, &change).await.unwrap();
            assert_eq!(json!(changed.service.spec.share), share);
        }
        let dry_run: UpdatedService =
            root.send(Method::PATCH, &format!("{path}?dry_run=true"), &json!({"spec": {"replicas": 1}})).await.unwrap();
        assert_eq!(dry_run.changes.at_once, ["replicas"]);
        let found: ItemResponse<Service> = root.get(&path).await.unwrap();
        assert_eq!((found.item.spec.replicas, found.item.spec.machine.env.len()), (5, 1));
        let timed_out = root.get::<Value>(&format!("{path}?wait=ready&timeout_ms=1")).await.unwrap_err();
        assert!(timed_out.refusal.message.contains("web: 0/5 ready"), "{timed_out}");
        root.send_only(Method::DELETE, &path, &json!({})).await.unwrap();
        assert_eq!(root.get::<Value>(&path).await.unwrap_err().class, Class::NotFound);
    }

    #[tokio::test]
    async fn rollback_cannot_restore_privileges_removed_by_an_operator() {
        let server = TestServer::new().await;
        let body = json!({"name": "web", "spec": {"machine": {"image": "http"}}});
        server.root_client().send::<_, Service>(Method::POST, SERVICES, &body).await.unwrap();
        server.fake.update_state(|state| {
            let service = state.services.get_mut(&crate::fake::name("web")).unwrap();
            for (number, cap_add) in [(1, vec![]), (2, vec!["SYS_ADMIN".to_owned()])] {
                let mut machine = service.spec.machine.clone();
                machine.options.cap_add = cap_add;
                service.history.push(model::Template { number, machine, image: service.image, until_ms: 1 });
            }
        });
        // `NotFound` means that authorization passed: the fake node rejects every rollback.
        let path = format!("{SERVICES}/web/rollback");
        for (token, to, class) in [
            (TENANT_TOKEN, json!({}), Class::Denied),
            (TENANT_TOKEN, json!({"to": 2}), Class::Denied),
            (TENANT_TOKEN, json!({"to": 1}), Class::NotFound),
            (OPERATOR_TOKEN, json!({}), Class::NotFound),
        ] {
            let error = server.tcp_client(Some(token)).send_only(Method::POST, &path, &to).await.unwrap_err();
            assert_eq!(error.class, class, "{token} {to}: {error}");
        }
    }

    #[tokio::test]
    async fn validation_error_names_the_field() {
        let server = TestServer::new().await;
        let machine = json!({"image": "http"});
        let scaling_by = |name: &str, target: i32| {
            let metric = json!({"name": name, "target": target});
            json!({"min": 1, "max": 2, "cpu_percent": 60, "metric": metric})
        };
        for (spec, field) in [
            (json!({"machine": machine, "replicas": 5_000}), "replicas"),
            (json!({"machine": machine, "scaling": {"min": 3, "max": 2, "cpu_percent": 60}}), "scaling"),
            (json!({"machine": machine, "scaling": scaling_by("queue length", 100)}), "metric.name"),
            (json!({"machine": machine, "scaling": scaling_by("queue_length", -1)}), "metric.target"),
            (json!({"machine": machine, "job": {"schedule": "0 25 * * *"}}), "schedule"),
            (json!({"machine": machine, "colour": "red"}), "colour"),
        ] {
            let body = json!({"name": "web", "spec": spec});
            let failure = server.root_client().send::<_, Service>(Method::POST, SERVICES, &body).await.unwrap_err();
            assert_eq!(
                (failure.class.http_status(), failure.refusal.field.as_deref()),
                (422, Some(field)),
                "{failure}"
            );
        }
    }

    #[tokio::test]
    async fn pending_reason_reports_rollout_and_job_state() {
        let server = TestServer::new().await;
        let body = json!({"name": "web", "spec": {"machine": {"image": "http"}, "replicas": 0}});
        let mut service: Service = server.root_client().send(Method::POST, SERVICES, &body).await.unwrap();
        assert!(pending_reason(&service).unwrap().is_some(), "not reconciled yet");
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
