//! Tenants.

use fabric::model::TenantRecord;

use super::*;
use crate::backend::TenantPolicyChange;
use crate::extract::invalid_json;
use crate::types::{ItemResponse, List, Tenant, UpdateTenant};

pub(crate) fn routes() -> Vec<Route> {
    vec![bind(ops::ListTenants, list), bind(ops::GetTenant, inspect), bind(ops::UpdateTenant, update)]
}

fn tenant_view(api: &ApiState, record: TenantRecord) -> Tenant {
    Tenant {
        used: api.backends.setting.quota_usage(&record.name),
        policy: api.backends.tenant_policy.tenant_policy(&record.name),
        ..record.into()
    }
}

async fn list(api: ApiState, read: Read, query: Query) -> ApiResult<Json<List<Tenant>>> {
    rights::require_operator_or_tenant(&read.caller)?;
    let page = api.backends.tenant.list_tenants(&read, &query).await?;
    let items = page.items.iter().map(|record| tenant_view(&api, record.clone())).collect();
    let list = List { items, ..List::<Tenant>::from_page(page, |record| record.name.to_string()) };
    Ok(Json(list))
}

async fn inspect(api: ApiState, read: Read, tenant: TenantPath) -> ApiResult<WithEtag<ItemResponse<Tenant>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    let one = api.backends.tenant.tenant(&read, &tenant).await?;
    let mut response: ItemResponse<Tenant> = ItemResponse::from_one(one);
    (response.item.used, response.item.policy) =
        (api.backends.setting.quota_usage(&tenant), api.backends.tenant_policy.tenant_policy(&tenant));
    Ok(WithEtag::ok(response.item.revision, response))
}

async fn update(
    api: ApiState,
    write: Write,
    tenant: TenantPath,
    JsonBody(update): JsonBody<UpdateTenant>,
) -> ApiResult<WithEtag<Tenant>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    let limits = update.changed_limits().map_err(|error| invalid_json(&error))?;
    let mut change = TenantPolicyChange::parse(update.limits, [update.ports, update.reach], update.guarded)?;
    change.require_dedicated = update.require_dedicated;
    change.allow_builds = update.allow_builds;
    let record = match change {
        change if change == TenantPolicyChange::default() => {
            api.backends.setting.set_tenant_limits(&write, &tenant, limits).await?
        }
        change => api.backends.tenant_policy.change_tenant_policy(&write, (&tenant, None), limits, change).await?,
    };
    Ok(WithEtag::ok(record.revision, tenant_view(&api, record)))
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
