//! Admin API handler for moving a machine to another node or site.

use std::sync::{Arc, Weak};

use smartnode_api::handler::*;
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::MoveMachine;

use crate::handle::Sites;

pub(crate) fn routes(handle: &Weak<Sites>) -> Vec<Route> {
    vec![bind_method(ops::MoveMachine, handle, Sites::handle_move_machine)]
}

impl Sites {
    async fn handle_move_machine(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<MoveMachine>,
    ) -> Result<Accepted> {
        let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
        if let Some(site) = &request.site {
            if request.to.is_some() || request.graceful {
                let message = "a move between sites accepts no node and cannot be graceful";
                return Err(Failure::malformed("site", site, message).hint("omit --to and --graceful"));
            }
            let view = self.move_to_site(&write, (&tenant, &name), site, request.max_outage()?).await?;
            return Ok(Accepted(view.into()));
        }
        check_node_choice(&write.caller, request.to.is_some())?;
        let view = self.parts.migrator.move_machine(&write, &tenant, &name, &request).await?;
        Ok(Accepted(view.into()))
    }
}
