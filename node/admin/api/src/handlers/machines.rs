//! Machine endpoints, except streams.

use fabric::model;

use super::*;
use crate::backend::MachineView;
use crate::types::*;
use crate::waiting::{self, AwaitedState, Waiter};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListMachines, list),
        bind(ops::CreateMachine, create),
        bind(ops::GetMachine, inspect),
        bind(ops::UpdateMachine, update),
        bind(ops::DeleteMachine, delete),
        bind(ops::CreateOneOff, create_one_off),
        bind(ops::DeleteOneOff, delete_one_off),
        bind(ops::StartMachine, start),
        bind(ops::StopMachine, stop),
        bind(ops::RestartMachine, restart),
        bind(ops::MoveMachine, move_machine),
        bind(ops::CancelMove, cancel_move),
    ]
}

fn machine_response(view: MachineView) -> WithEtag<Machine> {
    WithEtag::ok(view.record.revision, view.into())
}

async fn list(api: ApiState, read: Read, query: Query, tenant: TenantPath) -> ApiResult<Json<List<Machine>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    rights::check_node_choice(&read.caller, query.node.is_some())?;
    let page = api.backends.machine.list_machines(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
}

async fn create(
    api: ApiState,
    write: Write,
    tenant: TenantPath,
    JsonBody(machine): JsonBody<CreateMachine>,
) -> ApiResult<WithEtag<Machine>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    create_in(api, write, tenant, machine).await
}

async fn create_in(api: ApiState, write: Write, tenant: Name, machine: CreateMachine) -> ApiResult<WithEtag<Machine>> {
    let pinned = resolve_node(&*api.backends.cluster, &write.caller, machine.spec.node.as_ref()).await?;
    let machine = machine.into_model(pinned)?;
    check_host_name(&machine.name)?;
    if machine.spec.options.api {
        return Err(Failure::invalid("api", true, "false, since only services support this option").into());
    }
    rights::check_privileges(&write.caller, &Default::default(), &machine.spec.options)?;
    let view = api.backends.machine.create_machine(&write, &tenant, machine).await?;
    Ok(WithEtag::created(write.dry_run, view.record.revision, view.into()))
}

/// Open to deployers, who could run the same spec by updating and scaling the service.
async fn create_one_off(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(machine): JsonBody<CreateMachine>,
) -> ApiResult<WithEtag<Machine>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "service", &path)?;
    let read = Read { caller: write.caller.clone(), linearizable: false };
    let service = api.backends.service.service(&read, &tenant, &name).await?.item;
    let template = &service.record.spec.machine.options;
    // Only operators may change the code of a privileged service.
    rights::check_privileges(&write.caller, &Default::default(), template)?;
    if !is_one_off_name(&machine.name) {
        return Err(Failure::invalid("name", &machine.name, "one-off- and 12 hexadecimal digits").into());
    }
    let spec = &machine.spec;
    let is_server = spec.restart != Restart::Never || !spec.publish.is_empty() || !spec.domains.is_empty();
    if is_server || spec.kind.is_default() == template.is_vm() {
        let message = "a one-off machine may not restart, publish ports or domains, or differ from its service's kind";
        return Err(Failure::denied(message).hint("omit those options, or use a token with the member role").into());
    }
    create_in(api, write, tenant, machine).await
}

async fn delete_one_off(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Machine>> {
    let (_, name) = api.authorize_resource(&write.caller, "machine", &path)?;
    if !is_one_off_name(name.as_str()) {
        return Err(Failure::not_found("machine", &name).into());
    }
    delete(api, write, path).await
}

async fn inspect(
    api: ApiState,
    read: Read,
    params: Params<ops::GetMachine>,
    path: ResourcePath,
) -> ApiResult<OrNoContent<WithEtag<ItemResponse<Machine>>>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
    let backends = &api.backends;
    let respond = |one: crate::backend::One<MachineView>| {
        OrNoContent(Some(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one))))
    };
    let Some(awaited) = params.get::<AwaitedState>(ops::WaitOptions::WAIT, "ready, running, stopped or gone")? else {
        return Ok(respond(backends.machine.machine(&read, &tenant, &name).await?));
    };
    let mut waiter = Waiter::new(backends, params.wait_timeout()?);
    loop {
        let result = backends.machine.machine(&read, &tenant, &name).await;
        if awaited == AwaitedState::Gone && waiting::is_gone(&result) {
            return Ok(OrNoContent(None));
        }
        let mut one = result?;
        match waiting::machine_wait_reason(awaited, &one)? {
            None => {
                // Also wait for the published ports, since the machine can be running before every node has tried to
                // open them.
                if matches!(awaited, AwaitedState::Running | AwaitedState::Ready)
                    && let Some(closed) = backends.machine.closed_ports(&one.item.record).await
                    && let Some(status) = &mut one.item.status
                {
                    if closed.everywhere && awaited == AwaitedState::Ready && one.item.record.exit_code.is_none() {
                        return Err(waiting::ports_error("machine", name.as_str(), &closed.reason).into());
                    }
                    status.reason = Some(closed.reason);
                }
                return Ok(respond(one));
            }
            Some(reason) => waiter.wait(&reason).await?,
        }
    }
}

async fn update(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(mut request): JsonBody<UpdateMachine>,
) -> ApiResult<WithEtag<UpdatedMachine>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
    if request.is_labels_only()
        && let Some(labels) = request.labels.take()
    {
        return Ok(update::update_labels(&api.backends, &write, (&tenant, &name), labels).await?);
    }
    let attempt = |read, write| update::try_update_machine(&api.backends, (read, write), (&tenant, &name), &request);
    // Boxed, because this future holds several specs, and every request would copy it.
    Ok(Box::pin(update::retry_on_conflict(&write, attempt)).await?)
}

async fn set_desired(api: ApiState, write: Write, path: ResourcePath, desired: model::Desired) -> Result<MachineView> {
    let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
    api.backends.machine.set_desired(&write, &tenant, &name, desired).await
}

async fn delete(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Machine>> {
    let view = set_desired(api, write, path, model::Desired::Deleted).await?;
    Ok(WithEtag { status: StatusCode::ACCEPTED, revision: view.record.revision, body: view.into() })
}

async fn start(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Machine>> {
    Ok(machine_response(set_desired(api, write, path, model::Desired::Running).await?))
}

async fn stop(
    api: ApiState,
    write: Write,
    params: Params<ops::StopMachine>,
    path: ResourcePath,
) -> ApiResult<WithEtag<Machine>> {
    if params.flag(ops::StopMachineQuery::FORCE, false)? {
        let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
        return Ok(machine_response(api.backends.machine.force_stop(&write, &tenant, &name).await?));
    }
    Ok(machine_response(set_desired(api, write, path, model::Desired::Stopped).await?))
}

async fn restart(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Machine>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
    Ok(machine_response(api.backends.machine.restart(&write, &tenant, &name).await?))
}

async fn move_machine(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(request): JsonBody<MoveMachine>,
) -> ApiResult<Accepted> {
    let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
    if let Some(site) = &request.site {
        if request.to.is_some() || request.graceful {
            let message = "a move between sites accepts no node and cannot be graceful";
            return Err(Failure::malformed("site", site, message).hint("omit --to and --graceful").into());
        }
        let view = api.backends.site.move_to_site(&write, (&tenant, &name), site, request.max_outage()?).await?;
        return Ok(Accepted(view.into()));
    }
    rights::check_node_choice(&write.caller, request.to.is_some())?;
    let view = api.backends.migration.move_machine(&write, &tenant, &name, &request).await?;
    Ok(Accepted(view.into()))
}

async fn cancel_move(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<WithEtag<Machine>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
    Ok(machine_response(api.backends.migration.cancel_move(&write, &tenant, &name).await?))
}
