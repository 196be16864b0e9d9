//! Tenants.

use axum::http::StatusCode;
use fabric::model::TenantRecord;

use super::ApiState;
use crate::backend::{Query, Read, TenantPolicyChange, Write};
use crate::extract::{JsonBody, PathParams, invalid_json};
use crate::ops;
use crate::respond::{Accepted, ApiResult, Json, WithEtag};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{CreateTenant, ItemResponse, List, Tenant, UpdateTenant, parse_name};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListTenants, list),
        bind(ops::GetTenant, inspect),
        bind(ops::CreateTenant, create),
        bind(ops::UpdateTenant, update),
        bind(ops::PurgeTenant, purge),
        bind(ops::DeleteTenant, delete),
    ]
}

fn tenant_view(shared: &ApiState, record: TenantRecord) -> Tenant {
    Tenant {
        used: shared.backends.setting.quota_usage(&record.name),
        policy: shared.backends.tenant_policy.tenant_policy(&record.name),
        ..record.into()
    }
}

async fn list(shared: ApiState, read: Read, query: Query) -> ApiResult<Json<List<Tenant>>> {
    rights::require_operator_or_tenant(&read.caller)?;
    let page = shared.backends.tenant.list_tenants(&read, &query).await?;
    let items = page.items.iter().map(|record| tenant_view(&shared, record.clone())).collect();
    let list = List { items, ..List::<Tenant>::from_page(page, |record| record.name.to_string()) };
    Ok(Json(list))
}

async fn inspect(
    shared: ApiState,
    read: Read,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<WithEtag<ItemResponse<Tenant>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let one = shared.backends.tenant.tenant(&read, &tenant).await?;
    let mut response: ItemResponse<Tenant> = ItemResponse::from_one(one);
    (response.item.used, response.item.policy) =
        (shared.backends.setting.quota_usage(&tenant), shared.backends.tenant_policy.tenant_policy(&tenant));
    Ok(WithEtag::ok(response.item.revision, response))
}

async fn create(
    shared: ApiState,
    write: Write,
    JsonBody(tenant): JsonBody<CreateTenant>,
) -> ApiResult<WithEtag<Tenant>> {
    let name = parse_name("name", &tenant.name)?;
    let parent = tenant.parent.map(|parent| parse_name("parent", &parent)).transpose()?;
    match &parent {
        Some(parent) => rights::check_tenant(&*shared.backends.auth, &write.caller, parent)?,
        None => {
            rights::require_operator_or_tenant(&write.caller)?;
            rights::require_operator(&write.caller)
                .map_err(|failure| failure.hint("select a parent tenant with --parent NAME"))?;
        }
    }
    let record = match TenantPolicyChange::parse(tenant.limits, [tenant.ports, tenant.reach], tenant.guarded)? {
        change if change == TenantPolicyChange::default() => {
            shared.backends.tenant.create_tenant(&write, name, parent, tenant.quota.into()).await?
        }
        change => {
            shared
                .backends
                .tenant_policy
                .change_tenant_policy(&write, (&name, Some(parent)), tenant.quota.limits().into(), change)
                .await?
        }
    };
    Ok(WithEtag::created(write.dry_run, record.revision, tenant_view(&shared, record)))
}

async fn update(
    shared: ApiState,
    write: Write,
    PathParams(tenant): PathParams<String>,
    JsonBody(update): JsonBody<UpdateTenant>,
) -> ApiResult<WithEtag<Tenant>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    let limits = update.changed_limits().map_err(|error| invalid_json(&error))?;
    let mut change = TenantPolicyChange::parse(update.limits, [update.ports, update.reach], update.guarded)?;
    change.require_dedicated = update.require_dedicated;
    let record = match change {
        change if change == TenantPolicyChange::default() => {
            shared.backends.setting.set_tenant_limits(&write, &tenant, limits).await?
        }
        change => shared.backends.tenant_policy.change_tenant_policy(&write, (&tenant, None), limits, change).await?,
    };
    Ok(WithEtag::ok(record.revision, tenant_view(&shared, record)))
}

async fn purge(shared: ApiState, write: Write, PathParams(tenant): PathParams<String>) -> ApiResult<Accepted> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    Ok(Accepted(shared.backends.tenant.purge_tenant(&write, &tenant).await?.into()))
}

async fn delete(shared: ApiState, write: Write, PathParams(tenant): PathParams<String>) -> ApiResult<StatusCode> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    shared.backends.tenant.delete_tenant(&write, &tenant).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::failure::Class;
    use crate::fake::{TENANT_TOKEN, TestServer};
    use crate::types::Quota;

    #[tokio::test]
    async fn operators_change_limits_and_see_usage() {
        let server = TestServer::new().await;
        let (path, patch) = ("/v1/tenants/acme", json!({ "quota": { "memory_bytes": 1 << 30, "machines": null } }));
        let tenant: Tenant = server.root_client().send(Method::PATCH, path, &patch).await.unwrap();
        assert_eq!(tenant.quota, Quota { memory_bytes: Some(1 << 30), ..Quota::default() });
        assert_eq!((tenant.used.machines, tenant.used.memory_bytes), (2, 3 << 30));
        let unknown = json!({ "quota": { "colour": 1 } });
        let error = server.root_client().send::<_, Value>(Method::PATCH, path, &unknown).await.unwrap_err();
        assert_eq!(error.refusal.field.as_deref(), Some("colour"));
        let denied =
            server.tcp_client(Some(TENANT_TOKEN)).send::<_, Value>(Method::PATCH, path, &patch).await.unwrap_err();
        assert_eq!(denied.class, Class::Denied);
    }
}
