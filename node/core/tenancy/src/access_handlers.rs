//! Admin API handlers for tenant members, API tokens and `whoami`.

use std::sync::{Arc, Weak};

use fabric::TokenId;
use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{IssuedApiToken, Query, Read, Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    ApiToken, CreateApiToken, List, NewApiTokenResponse, PutMember, TenantMember, WhoAmI,
};

use crate::handle::Tenancy;

pub(crate) fn routes(handle: &Weak<Tenancy>) -> Vec<Route> {
    vec![
        bind_method(ops::ListMembers, handle, Tenancy::handle_list_members),
        bind_method(ops::PutMember, handle, Tenancy::handle_put_member),
        bind_method(ops::RemoveMember, handle, Tenancy::handle_remove_member),
        bind_method(ops::ListApiTokens, handle, Tenancy::handle_list_api_tokens),
        bind_method(ops::CreateApiToken, handle, Tenancy::handle_create_api_token),
        bind_method(ops::RevokeApiToken, handle, Tenancy::handle_revoke_api_token),
        bind_method(ops::WhoAmI, handle, Tenancy::handle_who_am_i),
    ]
}

impl Tenancy {
    async fn handle_list_members(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<TenantMember>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let page = self.list_members(&read, &tenant, &query).await?;
        Ok(Json(List::from_page(page, |member| member.name.clone())))
    }

    async fn handle_put_member(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(member): JsonBody<PutMember>,
    ) -> Result<WithEtag<TenantMember>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "member", &path)?;
        let member = self.put_member(&write, &tenant, &name, member.role.into()).await?;
        Ok(WithEtag::ok(member.revision, member))
    }

    async fn handle_remove_member(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<StatusCode> {
        let (tenant, name) = api.authorize_resource(&write.caller, "member", &path)?;
        self.remove_member(&write, &tenant, &name).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn handle_list_api_tokens(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        params: Params<ops::ListApiTokens>,
    ) -> Result<Json<List<ApiToken>>> {
        let tenant = params.get::<Name>(ops::ListApiTokensQuery::TENANT, "a tenant name")?;
        match &tenant {
            Some(tenant) => api.check_tenant(&read.caller, tenant)?,
            None => require_operator_or_tenant(&read.caller)?,
        }
        let page = self.list_api_tokens(&read, &query, tenant.as_ref()).await?;
        Ok(Json(List::from_page(page, |token| token.id.clone())))
    }

    async fn handle_create_api_token(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        JsonBody(token): JsonBody<CreateApiToken>,
    ) -> Result<(StatusCode, Json<NewApiTokenResponse>)> {
        let new = token.validate()?;
        match &new.tenant {
            Some(tenant) => api.check_tenant(&write.caller, tenant)?,
            None => {
                require_operator(&write.caller).map_err(|failure| failure.hint("select a tenant with --tenant NAME"))?
            }
        }
        let created = self.create_api_token(&write, new).await?;
        let status = if write.dry_run { StatusCode::OK } else { StatusCode::CREATED };
        Ok((status, Json(token_response(created, api.remote_address.as_ref()))))
    }

    async fn handle_revoke_api_token(
        self: Arc<Self>,
        write: Write,
        PathParams(id): PathParams<String>,
    ) -> Result<StatusCode> {
        require_operator_or_tenant(&write.caller)?;
        let id: TokenId = id.parse().map_err(|_| Failure::invalid("token", &id, "16 hexadecimal digits"))?;
        let read = Read { caller: write.caller.clone(), linearizable: false };
        // Look the token up first: the lookup fails with `not-found` if the caller may not see it.
        self.api_token(&read, id).await?;
        self.revoke_api_token(&write, id).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn handle_who_am_i(self: Arc<Self>, read: Read) -> Result<Json<WhoAmI>> {
        let token = match read.caller.token {
            Some(id) => Some(self.api_token(&read, id).await?.item),
            None => None,
        };
        let tenant = match &read.caller.rights {
            Rights::Tenant(tenant) => Some(tenant.to_string()),
            _ => None,
        };
        let role = (!matches!(read.caller.rights, Rights::Node(_))).then(|| read.caller.role.into());
        let login = self.sso_login(&read.caller);
        let (user_id, grants) = login.map(|login| (Some(login.user_id), login.grants)).unwrap_or_default();
        Ok(Json(WhoAmI { subject: read.caller.subject, role, tenant, token, user_id, grants }))
    }
}

fn token_response(created: IssuedApiToken, remote: Option<&RemoteAddress>) -> NewApiTokenResponse {
    let IssuedApiToken { view, token, fingerprint, host } = created;
    let login = remote.map(|RemoteAddress { host_name: name, port }| {
        let host = name.as_ref().unwrap_or(&host);
        format!("smartnode context login https://{host}:{port} --fingerprint {fingerprint}")
    });
    NewApiTokenResponse { token, id: view.id, expires_ms: view.expires_ms, fingerprint, login }
}
