//! Admin API handlers for long-running operations.

use std::sync::{Arc, Weak};

use fabric::OperationId;
use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Caller, OperationState, OperationView, Query, Read, Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{INITIAL_PHASE, List, Operation};

use crate::deployer::Deployer;

pub(crate) fn routes(handle: &Weak<Deployer>) -> Vec<Route> {
    vec![
        bind_method(ops::ListOperations, handle, Deployer::handle_list_operations),
        bind_method(ops::GetOperation, handle, Deployer::handle_get_operation),
        bind_method(ops::CancelOperation, handle, Deployer::handle_cancel_operation),
    ]
}

impl Deployer {
    fn check_operation_visible(&self, api: &ApiState, caller: &Caller, view: &OperationView) -> Result<()> {
        let is_own = |tenant: &Name| api.check_tenant(caller, tenant).is_ok();
        // A service-scoped token can start only image pulls and the deployments of its apps.
        let is_in_scope = caller.services.is_empty()
            || view.kind == "pull"
            || self.app_of(view.id).is_some_and(|app| caller.services.contains(&app));
        match &caller.rights {
            Rights::Tenant(_) if is_in_scope && view.tenant.as_ref().is_some_and(is_own) => Ok(()),
            Rights::Tenant(_) => Err(Failure::not_found("operation", view.id)),
            _ => check_cluster_read(caller),
        }
    }

    async fn handle_list_operations(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
    ) -> Result<Json<List<Operation>>> {
        // Fetch all operations, so that pagination applies after filtering by permission.
        let all = Query { limit: usize::MAX / 2, ..query.clone() };
        let mut page = self.list_operations(&all).await?;
        page.items.retain(|view| self.check_operation_visible(&api, &read.caller, view).is_ok());
        page.has_more = page.items.len() > query.limit;
        page.items.truncate(query.limit);
        Ok(Json(List::from_page(page, |view| view.id.to_string())))
    }

    async fn handle_get_operation(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetOperation>,
        PathParams(id): PathParams<String>,
    ) -> Result<Json<Operation>> {
        let id = parse_operation_id(&id)?;
        let wait = match params.get::<String>(ops::WaitOptions::WAIT, "done")?.as_deref() {
            None => false,
            Some("done") => true,
            Some(other) => return Err(Failure::invalid("wait", other, "done")),
        };
        let mut waiter = api.waiter(params.wait_timeout()?);
        loop {
            let view = self.operation(id).await?;
            self.check_operation_visible(&api, &read.caller, &view)?;
            match operation_wait_reason(&view) {
                Some(reason) if wait => waiter.wait(&reason).await?,
                _ => return Ok(Json(view.into())),
            }
        }
    }

    async fn handle_cancel_operation(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        PathParams(id): PathParams<String>,
    ) -> Result<Accepted> {
        let id = parse_operation_id(&id)?;
        let view = self.operation(id).await?;
        self.check_operation_visible(&api, &write.caller, &view)?;
        match &view.tenant {
            Some(tenant) => api.check_tenant(&write.caller, tenant)?,
            None => check_cluster_read(&write.caller)?,
        }
        Ok(Accepted(self.cancel_operation(&write, id).await?.into()))
    }
}

fn parse_operation_id(text: &str) -> Result<OperationId> {
    text.parse().map_err(|_| Failure::invalid("operation", text, "32 hexadecimal digits"))
}

/// Describes an operation's progress, or returns `None` if it has finished.
fn operation_wait_reason(view: &OperationView) -> Option<String> {
    let phase = if view.phase == INITIAL_PHASE { "starting" } else { view.phase.as_str() };
    (view.state == OperationState::Running)
        .then(|| format!("{} of {} is in progress ({phase})", view.kind, view.subject))
}
