//! Admin API handlers for quarantined disks. The methods that they call check tenant permissions, because a disk's
//! tenant is not known until the disk is looked up.

use std::sync::{Arc, Weak};

use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{Disk, List, RestoreDisk, parse_name};

use crate::agent::Agent;

pub(crate) fn routes(handle: &Weak<Agent>) -> Vec<Route> {
    vec![
        bind_method(ops::ListDisks, handle, Agent::handle_list_disks),
        bind_method(ops::RestoreDisk, handle, Agent::handle_restore_disk),
        bind_method(ops::DeleteDisk, handle, Agent::handle_delete_disk),
    ]
}

impl Agent {
    async fn handle_list_disks(
        self: Arc<Self>,
        read: Read,
        query: Query,
        params: Params<ops::ListDisks>,
    ) -> Result<Json<List<Disk>>> {
        require_operator_or_tenant(&read.caller)?;
        let tenant = params.get::<Name>(ops::ListDisksQuery::TENANT, "a tenant name")?;
        let page = self.list_disks(&read, &query, tenant.as_ref()).await?;
        Ok(Json(List::from_page(page, Disk::sort_key)))
    }

    async fn handle_restore_disk(
        self: Arc<Self>,
        write: Write,
        PathParams(id): PathParams<String>,
        JsonBody(request): JsonBody<RestoreDisk>,
    ) -> Result<Accepted> {
        require_operator_or_tenant(&write.caller)?;
        let to = request.to.map(|to| parse_name("to", &to)).transpose()?;
        Ok(Accepted(self.restore_disk(&write, &id, to.as_ref()).await?.into()))
    }

    async fn handle_delete_disk(
        self: Arc<Self>,
        write: Write,
        PathParams(id): PathParams<String>,
    ) -> Result<StatusCode> {
        require_operator_or_tenant(&write.caller)?;
        self.delete_disk(&write, &id).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}
