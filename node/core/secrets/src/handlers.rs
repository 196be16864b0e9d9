//! Admin API handlers for secrets.

use std::sync::{Arc, Weak};

use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{ItemResponse, List, RotatedSecrets, Secret, SetSecret};

use crate::encryption::Secrets;

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<Secrets>) -> Vec<Route> {
    vec![
        bind_method(ops::ListSecrets, handle, Secrets::handle_list_secrets),
        bind_method(ops::GetSecret, handle, Secrets::handle_get_secret),
        bind_method(ops::SetSecret, handle, Secrets::handle_set_secret),
        bind_method(ops::DeleteSecret, handle, Secrets::handle_delete_secret),
        bind_method(ops::RotateSecrets, handle, Secrets::handle_rotate_secrets),
    ]
}

impl Secrets {
    async fn handle_list_secrets(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<Secret>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let page = self.list_secrets(&read, &tenant, &query).await?;
        Ok(Json(List::from_page(page, |secret| secret.name.clone())))
    }

    async fn handle_get_secret(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
    ) -> Result<WithEtag<ItemResponse<Secret>>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "secret", &path)?;
        let one = self.secret(&read, &tenant, &name).await?;
        Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
    }

    async fn handle_set_secret(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<SetSecret>,
    ) -> Result<WithEtag<Secret>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "secret", &path)?;
        let secret = self.set_secret(&write, &tenant, &name, request.decode()?).await?;
        Ok(WithEtag::ok(secret.revision, secret))
    }

    async fn handle_delete_secret(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<StatusCode> {
        let (tenant, name) = api.authorize_resource(&write.caller, "secret", &path)?;
        self.delete_secret(&write, &tenant, &name).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn handle_rotate_secrets(self: Arc<Self>, write: Write) -> Result<Json<RotatedSecrets>> {
        require_operator(&write.caller)?;
        Ok(Json(self.rotate_secrets(&write).await?))
    }
}
