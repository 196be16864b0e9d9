//! Machine endpoints, except streams.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use fabric::model;

use super::{ApiState, ResourcePath, resolve_node, update};
use crate::backend::{MachineView, Query, Read, Result, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WaitParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{Accepted, ApiResult, Json, WithEtag};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::*;
use crate::waiting::{self, AwaitedState, Waiter};

fn machine_response(view: MachineView) -> WithEtag<Machine> {
    WithEtag::ok(view.record.revision, view.into())
}

/// List a tenant's machines, sorted by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/machines", tag = "machines",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::Machine>))))]
pub(crate) async fn list(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Machine>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    rights::check_node_choice(&read.caller, query.node.is_some())?;
    let page = shared.backends.machine.list_machines(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
}

/// Create and schedule a machine.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/machines", tag = "machines",
    request_body = schema::CreateMachine,
    params(WriteParams, ("tenant" = String, Path)),
    responses((status = 201, body = schema::Machine))))]
pub(crate) async fn create(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(machine): JsonBody<CreateMachine>,
) -> ApiResult<WithEtag<Machine>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    let pinned = resolve_node(&*shared.backends.cluster, &write.caller, machine.spec.node.as_ref()).await?;
    let machine = machine.into_model(pinned)?;
    check_host_name(&machine.name)?;
    if machine.spec.options.api {
        return Err(Failure::invalid("api", true, "false, since only services support this option").into());
    }
    rights::check_privileges(&write.caller, &Default::default(), &machine.spec.options)?;
    let view = shared.backends.machine.create_machine(&write, &tenant, machine).await?;
    Ok(WithEtag::created(write.dry_run, view.record.revision, view.into()))
}

/// Get a machine. With `wait`, wait until it reaches that state (204 for `gone`).
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/machines/{name}", tag = "machines",
    params(ReadParams, WaitParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::ItemResponse<schema::Machine>),
        (status = 204, description = "The machine was deleted (`wait=gone`)"),
        (status = 409, description = "The requested state cannot be reached without intervention", body = schema::Problem),
        (status = 504, description = "Timed out before the condition was met", body = schema::Problem))))]
pub(crate) async fn inspect(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Response> {
    let (tenant, name) = shared.authorize_resource(&read.caller, "machine", &path)?;
    let backends = &shared.backends;
    let respond = |one: crate::backend::One<MachineView>| {
        WithEtag::ok(one.item.record.revision, ItemResponse::<Machine>::from_one(one)).into_response()
    };
    let Some(awaited) = params.get::<AwaitedState>("wait", "ready, running, stopped or gone")? else {
        return Ok(respond(backends.machine.machine(&read, &tenant, &name).await?));
    };
    let mut waiter = Waiter::new(backends, params.wait_timeout()?);
    loop {
        let result = backends.machine.machine(&read, &tenant, &name).await;
        if awaited == AwaitedState::Gone && waiting::is_gone(&result) {
            return Ok(StatusCode::NO_CONTENT.into_response());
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

/// Update a machine in place.
///
/// The response lists the changes that apply immediately and those that restart the machine. With `dry_run`, nothing is
/// changed.
#[cfg_attr(test, utoipa::path(patch, path = "/v1/tenants/{tenant}/machines/{name}", tag = "machines",
    request_body = schema::UpdateMachine,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::UpdatedMachine))))]
pub(crate) async fn update(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(mut request): JsonBody<UpdateMachine>,
) -> ApiResult<WithEtag<UpdatedMachine>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "machine", &path)?;
    if request.is_labels_only()
        && let Some(labels) = request.labels.take()
    {
        return Ok(update::update_labels(&shared.backends, &write, (&tenant, &name), labels).await?);
    }
    let attempt = |read, write| update::try_update_machine(&shared.backends, (read, write), (&tenant, &name), &request);
    // Boxed, because this future holds several specs, and every request would copy it.
    Ok(Box::pin(update::retry_on_conflict(&write, attempt)).await?)
}

async fn set_desired(
    shared: ApiState,
    write: Write,
    path: ResourcePath,
    desired: model::Desired,
) -> Result<MachineView> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "machine", &path)?;
    shared.backends.machine.set_desired(&write, &tenant, &name, desired).await
}

/// Delete a machine and its disk.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/machines/{name}", tag = "machines",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, description = "Deletion started", body = schema::Machine))))]
pub(crate) async fn delete(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Machine>> {
    let view = set_desired(shared, write, path, model::Desired::Deleted).await?;
    Ok(WithEtag { status: StatusCode::ACCEPTED, revision: view.record.revision, body: view.into() })
}

/// Start a machine.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/machines/{name}/start", tag = "machines",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Machine))))]
pub(crate) async fn start(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Machine>> {
    Ok(machine_response(set_desired(shared, write, path, model::Desired::Running).await?))
}

/// Stop a machine and keep its disk.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/machines/{name}/stop", tag = "machines",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path),
        ("force" = Option<bool>, Query, description = "Kill or power off the machine, even during a shutdown")),
    responses((status = 200, body = schema::Machine))))]
pub(crate) async fn stop(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Machine>> {
    if params.flag("force", false)? {
        let (tenant, name) = shared.authorize_resource(&write.caller, "machine", &path)?;
        return Ok(machine_response(shared.backends.machine.force_stop(&write, &tenant, &name).await?));
    }
    Ok(machine_response(set_desired(shared, write, path, model::Desired::Stopped).await?))
}

/// Restart a machine.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/machines/{name}/restart", tag = "machines",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Machine))))]
pub(crate) async fn restart(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Machine>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "machine", &path)?;
    Ok(machine_response(shared.backends.machine.restart(&write, &tenant, &name).await?))
}

/// Move a machine to another node or site.
///
/// The machine keeps running while its disk is synced, and stops only for the final sync. In a dry run, `moves`
/// contains the preflight checks, the transfer size and the expected downtime. If the move cannot start, the error
/// lists all reasons.
///
/// Repeating a request with the same `Idempotency-Key` on any node never starts a second move, even after the first has
/// finished. The response is the original operation or, if that has expired, a new operation that tracks the same move.
/// If the original request failed before the move started, it is executed again.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/machines/{name}/move", tag = "machines",
    request_body = schema::MoveMachine, params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn move_machine(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<MoveMachine>,
) -> ApiResult<Accepted> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "machine", &path)?;
    if let Some(site) = &request.site {
        if request.to.is_some() || request.max_outage_ms.is_some() || request.graceful {
            let message = "a move between sites accepts no node and no downtime option";
            return Err(Failure::malformed("site", site, message)
                .hint("omit --to, --max-outage and --graceful")
                .into());
        }
        return Ok(Accepted(shared.backends.site.move_to_site(&write, &tenant, &name, site).await?.into()));
    }
    rights::check_node_choice(&write.caller, request.to.is_some())?;
    let view = shared.backends.migration.move_machine(&write, &tenant, &name, &request).await?;
    Ok(Accepted(view.into()))
}

/// Cancel a machine's move, regardless of which node started it.
///
/// The machine stays on its current node, and is restarted there if it was already stopped for the move. Fails once the
/// destination owns the machine.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/machines/{name}/move", tag = "machines",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Machine))))]
pub(crate) async fn cancel_move(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Machine>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "machine", &path)?;
    Ok(machine_response(shared.backends.migration.cancel_move(&write, &tenant, &name).await?))
}
