//! Tenants.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use fabric::model::TenantRecord;

use super::Shared;
use crate::backend::{Query, Read, Result, WallChange, Write};
use crate::extract::{At, Input, not_understood};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::respond::Tagged;
use crate::rights;
use crate::types::{Answer, CreateTenant, List, Tenant, UpdateTenant, parse_name};

fn shown(shared: &Shared, record: TenantRecord) -> Tenant {
    Tenant { used: shared.backend.used(&record.name), walls: shared.backend.walls(&record.name), ..record.into() }
}

/// Tenants by name, as far as the caller has rights in them.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants", tag = "tenants", params(ListParams, ReadParams),
    responses((status = 200, body = List<Tenant>))))]
pub async fn list(State(shared): State<Shared>, read: Read, query: Query) -> Result<Json<List<Tenant>>> {
    rights::some_tenant(&read.caller)?;
    let page = shared.backend.list_tenants(&read, &query).await?;
    let items = page.items.iter().map(|record| shown(&shared, record.clone())).collect();
    let list = List { items, ..List::<Tenant>::of(page, |record| record.name.to_string()) };
    Ok(Json(list))
}

/// One tenant.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}", tag = "tenants", params(ReadParams,
    ("tenant" = String, Path)),
    responses((status = 200, body = Answer<Tenant>))))]
pub async fn inspect(
    State(shared): State<Shared>,
    read: Read,
    At(tenant): At<String>,
) -> Result<Tagged<Answer<Tenant>>> {
    let tenant = shared.tenant(&read.caller, &tenant)?;
    let one = shared.backend.tenant(&read, &tenant).await?;
    let mut answer: Answer<Tenant> = Answer::of(one);
    (answer.item.used, answer.item.walls) = (shared.backend.used(&tenant), shared.backend.walls(&tenant));
    Ok(Tagged::ok(answer.item.revision, answer))
}

/// Make a tenant.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants", tag = "tenants", request_body = CreateTenant,
    params(WriteParams),
    responses((status = 201, body = Tenant))))]
pub async fn create(
    State(shared): State<Shared>,
    write: Write,
    Input(tenant): Input<CreateTenant>,
) -> Result<Tagged<Tenant>> {
    let name = parse_name("name", &tenant.name)?;
    let parent = tenant.parent.map(|parent| parse_name("parent", &parent)).transpose()?;
    match &parent {
        Some(parent) => rights::tenant(&*shared.backend, &write.caller, parent)?,
        None => {
            rights::some_tenant(&write.caller)?;
            rights::operator(&write.caller).map_err(|failure| failure.hint("name the tenant above it: --parent"))?;
        }
    }
    let record = match WallChange::read(tenant.limits, [tenant.ports, tenant.reach], tenant.guarded)? {
        change if change == WallChange::default() => {
            shared.backend.create_tenant(&write, name, parent, tenant.quota.into()).await?
        }
        change => {
            shared.backend.change_walls(&write, (&name, Some(parent)), tenant.quota.limits().into(), change).await?
        }
    };
    Ok(Tagged::created(write.dry_run, record.revision, shown(&shared, record)))
}

/// Give a tenant other limits, ports or reach. What it has beyond them goes on.
#[cfg_attr(test, utoipa::path(patch, path = "/v1/tenants/{tenant}", tag = "tenants", request_body = UpdateTenant,
    params(WriteParams, ("tenant" = String, Path)), responses((status = 200, body = Tenant))))]
pub async fn update(
    State(shared): State<Shared>,
    write: Write,
    At(tenant): At<String>,
    Input(update): Input<UpdateTenant>,
) -> Result<Tagged<Tenant>> {
    let tenant = shared.tenant(&write.caller, &tenant)?;
    let limits = update.limits().map_err(|error| not_understood(&error))?;
    let mut change = WallChange::read(update.limits, [update.ports, update.reach], update.guarded)?;
    change.require_dedicated = update.require_dedicated;
    let record = match change {
        change if change == WallChange::default() => shared.backend.limit_tenant(&write, &tenant, limits).await?,
        change => shared.backend.change_walls(&write, (&tenant, None), limits, change).await?,
    };
    Ok(Tagged::ok(record.revision, shown(&shared, record)))
}

/// Delete an empty tenant.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}", tag = "tenants", params(WriteParams,
    ("tenant" = String, Path)),
    responses((status = 204, description = "Deleted"))))]
pub async fn delete(State(shared): State<Shared>, write: Write, At(tenant): At<String>) -> Result<StatusCode> {
    let tenant = shared.tenant(&write.caller, &tenant)?;
    shared.backend.delete_tenant(&write, &tenant).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::failure::Class;
    use crate::fake::{Served, TENANT};
    use crate::types::Quota;

    #[tokio::test]
    async fn operators_change_limits_and_see_what_is_used() {
        let served = Served::new().await;
        let (path, more) = ("/v1/tenants/acme", json!({ "quota": { "memory_bytes": 1 << 30, "machines": null } }));
        let tenant: Tenant = served.root().send(Method::PATCH, path, &more).await.unwrap();
        assert_eq!(tenant.quota, Quota { memory_bytes: Some(1 << 30), ..Quota::default() });
        assert_eq!((tenant.used.machines, tenant.used.memory_bytes), (2, 3 << 30));
        let unknown = json!({ "quota": { "colour": 1 } });
        let refused = served.root().send::<_, Value>(Method::PATCH, path, &unknown).await.unwrap_err();
        assert_eq!(refused.refusal.field.as_deref(), Some("colour"));
        let denied = served.tcp(Some(TENANT)).send::<_, Value>(Method::PATCH, path, &more).await.unwrap_err();
        assert_eq!(denied.class, Class::Denied);
    }
}
