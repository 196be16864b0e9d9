//! Tenant members, API tokens and permission checks.

use fabric::TokenId;

use super::*;
use crate::backend::IssuedApiToken;
use crate::failure::Class;
use crate::rights::roles;
use crate::types::{
    AccessDecision, ApiToken, CreateApiToken, List, NewApiTokenResponse, PutMember, TenantMember, WhoAmI, parse_name,
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListMembers, list_members),
        bind(ops::PutMember, put_member),
        bind(ops::RemoveMember, remove_member),
        bind(ops::ListApiTokens, list_tokens),
        bind(ops::CreateApiToken, create_token),
        bind(ops::RevokeApiToken, revoke_token),
        bind(ops::WhoAmI, who_am_i),
        bind(ops::CanI, can_i),
    ]
}

async fn list_members(
    api: ApiState,
    read: Read,
    query: Query,
    tenant: TenantPath,
) -> ApiResult<Json<List<TenantMember>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    let page = api.backends.access.list_members(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |member| member.name.clone())))
}

async fn put_member(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(member): JsonBody<PutMember>,
) -> ApiResult<WithEtag<TenantMember>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "member", &path)?;
    let member = api.backends.access.put_member(&write, &tenant, &name, member.role.into()).await?;
    Ok(WithEtag::ok(member.revision, member))
}

async fn remove_member(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<StatusCode> {
    let (tenant, name) = api.authorize_resource(&write.caller, "member", &path)?;
    api.backends.access.remove_member(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn list_tokens(
    api: ApiState,
    read: Read,
    query: Query,
    params: Params<ops::ListApiTokens>,
) -> ApiResult<Json<List<ApiToken>>> {
    let tenant = params.get::<Name>(ops::ListApiTokensQuery::TENANT, "a tenant name")?;
    match &tenant {
        Some(tenant) => rights::check_tenant(&*api.backends.auth, &read.caller, tenant)?,
        None => rights::require_operator_or_tenant(&read.caller)?,
    }
    let page = api.backends.access.list_api_tokens(&read, &query, tenant.as_ref()).await?;
    Ok(Json(List::from_page(page, |token| token.id.clone())))
}

async fn create_token(
    api: ApiState,
    write: Write,
    JsonBody(token): JsonBody<CreateApiToken>,
) -> ApiResult<(StatusCode, Json<NewApiTokenResponse>)> {
    let new = token.validate()?;
    match &new.tenant {
        Some(tenant) => rights::check_tenant(&*api.backends.auth, &write.caller, tenant)?,
        None => rights::require_operator(&write.caller)
            .map_err(|failure| failure.hint("select a tenant with --tenant NAME"))?,
    }
    let created = api.backends.access.create_api_token(&write, new).await?;
    let status = if write.dry_run { StatusCode::OK } else { StatusCode::CREATED };
    Ok((status, Json(token_response(created, api.remote_address.as_ref()))))
}

fn token_response(created: IssuedApiToken, remote: Option<&RemoteAddress>) -> NewApiTokenResponse {
    let IssuedApiToken { view, token, fingerprint, host } = created;
    let login = remote.map(|RemoteAddress { host_name: name, port }| {
        let host = name.as_ref().unwrap_or(&host);
        format!("smartnode context login https://{host}:{port} --fingerprint {fingerprint}")
    });
    NewApiTokenResponse { token, id: view.id, expires_ms: view.expires_ms, fingerprint, login }
}

async fn revoke_token(api: ApiState, write: Write, PathParams(id): PathParams<String>) -> ApiResult<StatusCode> {
    rights::require_operator_or_tenant(&write.caller)?;
    let id: TokenId = id.parse().map_err(|_| Failure::invalid("token", &id, "16 hexadecimal digits"))?;
    let read = Read { caller: write.caller.clone(), linearizable: false };
    // Look the token up first: the lookup fails with `not-found` if the caller may not see it.
    api.backends.access.api_token(&read, id).await?;
    api.backends.access.revoke_api_token(&write, id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn who_am_i(api: ApiState, read: Read) -> ApiResult<Json<WhoAmI>> {
    let token = match read.caller.token {
        Some(id) => Some(api.backends.access.api_token(&read, id).await?.item),
        None => None,
    };
    let tenant = match &read.caller.rights {
        Rights::Tenant(tenant) => Some(tenant.to_string()),
        _ => None,
    };
    let role = (!matches!(read.caller.rights, Rights::Node(_))).then(|| read.caller.role.into());
    let login = api.backends.auth.sso_login(&read.caller);
    let (user_id, grants) = login.map(|login| (Some(login.user_id), login.grants)).unwrap_or_default();
    Ok(Json(WhoAmI { subject: read.caller.subject, role, tenant, token, user_id, grants }))
}

async fn can_i(api: ApiState, read: Read, params: Params<ops::CanI>) -> ApiResult<Json<AccessDecision>> {
    let verb = params.get::<String>(ops::CanIQuery::VERB, "a verb")?.unwrap_or_default();
    let resource = params.get::<String>(ops::CanIQuery::RESOURCE, "a resource kind")?.unwrap_or_default();
    let (kind, name) = resource.split_once('/').map_or((&*resource, None), |(kind, name)| (kind, Some(name)));
    let (verb, kind) = roles::normalize(&verb, kind);
    let name = name.map(|name| parse_name(kind, name)).transpose()?;
    let tenant = params.get::<Name>(ops::CanIQuery::TENANT, "a tenant name")?;
    let decision = roles::check_permission(&read.caller, verb, kind).and_then(|()| match (&tenant, &name) {
        (Some(tenant), name) => {
            rights::check_tenant(&*api.backends.auth, &read.caller, tenant)?;
            let item = name.as_ref().map(|name| (kind, name));
            item.map_or(Ok(()), |item| rights::check_resource(&*api.backends.auth, &read.caller, tenant, item))
        }
        (None, _) => Ok(()),
    });
    match decision {
        Ok(()) => Ok(Json(AccessDecision { allowed: true, reason: None })),
        Err(failure) if matches!(failure.class, Class::Denied | Class::NotFound) => {
            Ok(Json(AccessDecision { allowed: false, reason: Some(failure.refusal.message) }))
        }
        Err(failure) => Err(failure.into()),
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::fake::{OPERATOR_TOKEN, TENANT_TOKEN, TestServer};

    #[tokio::test]
    async fn admin_manages_members_and_token_secret_is_shown_once() {
        let server = TestServer::new().await;
        let (mut admin, mut member) = (server.tcp_client(Some("admin-token")), server.tcp_client(Some(TENANT_TOKEN)));
        let (anna, role) = ("/v1/tenants/acme/members/anna", json!({ "role": "deployer" }));
        let added: TenantMember = admin.send(Method::PUT, anna, &role).await.unwrap();
        assert_eq!((added.name.as_str(), added.role), ("anna", crate::types::AccessRole::Deployer));
        assert_eq!(member.send_only(Method::PUT, anna, &role).await.unwrap_err().class, Class::Denied);
        let body = json!({ "tenant": "acme", "member": "anna" });
        let created: NewApiTokenResponse = admin.send(Method::POST, "/v1/api-tokens", &body).await.unwrap();
        assert!(created.token.starts_with("snapi1-") && created.login.is_none(), "this port serves its own host alone");
        let listing = admin.get_text("/v1/api-tokens").await.unwrap();
        assert!(listing.contains(&created.id) && !listing.contains(&created.token), "{listing}");
        for foreign in [json!({ "tenant": "other", "role": "viewer" }), json!({ "role": "operator" })] {
            let error = admin.send_only(Method::POST, "/v1/api-tokens", &foreign).await.unwrap_err();
            assert!(matches!(error.class, Class::NotFound | Class::Denied), "{foreign}: {error}");
        }
        admin.send_only(Method::DELETE, &format!("/v1/api-tokens/{}", created.id), &json!({})).await.unwrap();
        admin.send_only(Method::DELETE, anna, &json!({})).await.unwrap();
    }

    #[tokio::test]
    async fn whoami_reports_identity_and_permissions() {
        let server = TestServer::new().await;
        let whoami = async |token| server.tcp_client(Some(token)).get::<WhoAmI>("/v1/whoami").await.unwrap();
        assert_eq!(whoami(TENANT_TOKEN).await.tenant.as_deref(), Some("acme"));
        assert_eq!(whoami(OPERATOR_TOKEN).await.role, Some(crate::types::AccessRole::Operator));
        assert_eq!(whoami("node-token").await.role, None);
        for (token, verb, resource, allowed) in [
            ("viewer-token", "list", "machines", true),
            ("viewer-token", "exec", "machine", false),
            ("deployer-token", "scale", "service/web", true),
            ("deployer-token", "delete", "service", false),
            ("auditor-token", "see", "node", true),
            (TENANT_TOKEN, "exec", "machine/web", true),
            (TENANT_TOKEN, "drain", "node", false),
            (OPERATOR_TOKEN, "drain", "node/n1", true),
        ] {
            let path = format!("/v1/whoami/can?verb={verb}&resource={resource}");
            let verdict: AccessDecision = server.tcp_client(Some(token)).get(&path).await.unwrap();
            assert_eq!((verdict.allowed, verdict.reason.is_none()), (allowed, allowed), "{token} {verb} {resource}");
        }
        let foreign = "/v1/whoami/can?verb=see&resource=machine&tenant=other";
        assert!(!server.tcp_client(Some(TENANT_TOKEN)).get::<AccessDecision>(foreign).await.unwrap().allowed);
        let unknown = server.root_client().get::<Value>("/v1/whoami/can?verb=fly&resource=machine").await.unwrap_err();
        assert!(unknown.class == Class::Invalid && unknown.refusal.message.contains("restart"), "{unknown}");
    }
}
