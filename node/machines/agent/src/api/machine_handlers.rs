//! Admin API handlers for machines, except updates and streams.

use std::sync::{Arc, Weak};

use fabric::model;
use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{MachineView, One, Query, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateMachine, ItemResponse, List, Machine, check_host_name, is_one_off_name};

use super::waiting::{self, AwaitedState};
use crate::agent::Agent;

pub(crate) fn routes(handle: &Weak<Agent>) -> Vec<Route> {
    vec![
        bind_method(ops::ListMachines, handle, Agent::handle_list_machines),
        bind_method(ops::CreateMachine, handle, Agent::handle_create_machine),
        bind_method(ops::GetMachine, handle, Agent::handle_get_machine),
        bind_method(ops::DeleteMachine, handle, Agent::handle_delete_machine),
        bind_method(ops::DeleteOneOff, handle, Agent::handle_delete_one_off),
        bind_method(ops::StartMachine, handle, Agent::handle_start_machine),
        bind_method(ops::StopMachine, handle, Agent::handle_stop_machine),
        bind_method(ops::RestartMachine, handle, Agent::handle_restart_machine),
    ]
}

impl Agent {
    async fn handle_list_machines(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<Machine>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        check_node_choice(&read.caller, query.node.is_some())?;
        let page = self.list_machines(&read, &tenant, &query).await?;
        Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
    }

    async fn handle_create_machine(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(machine): JsonBody<CreateMachine>,
    ) -> Result<WithEtag<Machine>> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        self.create_requested_machine(&write, &tenant, machine).await
    }

    /// Validates a request in an authorized tenant, and creates its machine.
    pub async fn create_requested_machine(
        &self,
        write: &Write,
        tenant: &Name,
        machine: CreateMachine,
    ) -> Result<WithEtag<Machine>> {
        let pinned = self.requests.resolve_node(&write.caller, machine.spec.node.as_ref()).await?;
        let machine = machine.into_model(pinned)?;
        check_host_name(&machine.name)?;
        if machine.spec.options.api {
            return Err(Failure::invalid("api", true, "false, since only services support this option"));
        }
        check_privileges(&write.caller, &Default::default(), &machine.spec.options)?;
        let view = self.create_machine(write, tenant, machine).await?;
        Ok(WithEtag::created(write.dry_run, view.record.revision, view.into()))
    }

    async fn handle_get_machine(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetMachine>,
        path: ResourcePath,
    ) -> Result<OrNoContent<WithEtag<ItemResponse<Machine>>>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        let respond = |one: One<MachineView>| {
            OrNoContent(Some(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one))))
        };
        let Some(awaited) = params.get::<AwaitedState>(ops::WaitOptions::WAIT, "ready, running, stopped or gone")?
        else {
            return Ok(respond(self.machine(&read, &tenant, &name).await?));
        };
        let mut waiter = api.waiter(params.wait_timeout()?);
        loop {
            let result = self.machine(&read, &tenant, &name).await;
            if awaited == AwaitedState::Gone && waiting::is_gone(&result) {
                return Ok(OrNoContent(None));
            }
            let mut one = result?;
            match waiting::machine_wait_reason(awaited, &one)? {
                None => {
                    // Also wait for the published ports, since the machine can be running before every node has tried to
                    // open them.
                    if matches!(awaited, AwaitedState::Running | AwaitedState::Ready)
                        && let Some(closed) = self.closed_ports(&one.item.record).await
                        && let Some(status) = &mut one.item.status
                    {
                        if closed.everywhere && awaited == AwaitedState::Ready && one.item.record.exit_code.is_none() {
                            return Err(waiting::ports_error("machine", name.as_str(), &closed.reason));
                        }
                        status.reason = Some(closed.reason);
                    }
                    return Ok(respond(one));
                }
                Some(reason) => waiter.wait(&reason).await?,
            }
        }
    }

    async fn set_desired_at(
        &self,
        api: &ApiState,
        write: &Write,
        path: &ResourcePath,
        desired: model::Desired,
    ) -> Result<MachineView> {
        let (tenant, name) = api.authorize_resource(&write.caller, "machine", path)?;
        self.set_desired(write, &tenant, &name, desired).await
    }

    async fn handle_delete_machine(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Machine>> {
        let view = self.set_desired_at(&api, &write, &path, model::Desired::Deleted).await?;
        Ok(WithEtag { status: StatusCode::ACCEPTED, revision: view.record.revision, body: view.into() })
    }

    async fn handle_delete_one_off(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Machine>> {
        let (_, name) = api.authorize_resource(&write.caller, "machine", &path)?;
        if !is_one_off_name(name.as_str()) {
            return Err(Failure::not_found("machine", &name));
        }
        self.handle_delete_machine(api, write, path).await
    }

    async fn handle_start_machine(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Machine>> {
        Ok(machine_response(self.set_desired_at(&api, &write, &path, model::Desired::Running).await?))
    }

    async fn handle_stop_machine(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::StopMachine>,
        path: ResourcePath,
    ) -> Result<WithEtag<Machine>> {
        if params.flag(ops::StopMachineQuery::FORCE, false)? {
            let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
            return Ok(machine_response(self.force_stop(&write, &tenant, &name).await?));
        }
        Ok(machine_response(self.set_desired_at(&api, &write, &path, model::Desired::Stopped).await?))
    }

    async fn handle_restart_machine(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Machine>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
        Ok(machine_response(self.restart(&write, &tenant, &name).await?))
    }
}

fn machine_response(view: MachineView) -> WithEtag<Machine> {
    WithEtag::ok(view.record.revision, view.into())
}
