//! Admin API handlers for retained volumes. The methods that they call check tenant permissions, because the tenant is
//! not known until the data is looked up.

use std::sync::{Arc, Weak};

use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    AdoptVolumes, AdoptedVolumes, List, RestoreRetainedVolume, RetainedVolume, parse_name,
};

use crate::manager::VolumeManager;

pub(crate) fn routes(handle: &Weak<VolumeManager>) -> Vec<Route> {
    vec![
        bind_method(ops::ListRetainedVolumes, handle, VolumeManager::handle_list_retained_volumes),
        bind_method(ops::AdoptVolumes, handle, VolumeManager::handle_adopt_volumes),
        bind_method(ops::RestoreRetainedVolume, handle, VolumeManager::handle_restore_retained_volume),
        bind_method(ops::DeleteRetainedVolume, handle, VolumeManager::handle_delete_retained_volume),
    ]
}

impl VolumeManager {
    async fn handle_list_retained_volumes(
        self: Arc<Self>,
        read: Read,
        query: Query,
        params: Params<ops::ListRetainedVolumes>,
    ) -> Result<Json<List<RetainedVolume>>> {
        require_operator_or_tenant(&read.caller)?;
        let tenant = params.get::<Name>(ops::ListRetainedVolumesQuery::TENANT, "a tenant name")?;
        let page = self.list_retained(&read, &query, tenant.as_ref()).await?;
        Ok(Json(List::from_page(page, RetainedVolume::sort_key)))
    }

    async fn handle_adopt_volumes(
        self: Arc<Self>,
        write: Write,
        JsonBody(request): JsonBody<AdoptVolumes>,
    ) -> Result<Json<AdoptedVolumes>> {
        require_operator(&write.caller)?;
        let volumes = self.adopt_volumes(&write, &request.directory).await?;
        Ok(Json(AdoptedVolumes { volumes }))
    }

    async fn handle_restore_retained_volume(
        self: Arc<Self>,
        write: Write,
        PathParams(id): PathParams<String>,
        JsonBody(request): JsonBody<RestoreRetainedVolume>,
    ) -> Result<Accepted> {
        require_operator_or_tenant(&write.caller)?;
        let to = request.to.map(|to| parse_name("to", &to)).transpose()?;
        Ok(Accepted(self.restore_retained(&write, &id, to.as_ref()).await?.into()))
    }

    async fn handle_delete_retained_volume(
        self: Arc<Self>,
        write: Write,
        PathParams(id): PathParams<String>,
    ) -> Result<StatusCode> {
        require_operator_or_tenant(&write.caller)?;
        self.delete_retained(&write, &id).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}
