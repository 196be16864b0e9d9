//! Endpoints for quarantined disks. The backend checks tenant permissions, because a disk's tenant is not known until
//! the disk is looked up.

use axum::extract::State;
use axum::http::StatusCode;
use fabric::model::Name;

use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, Params, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::respond::{Accepted, ApiResult, Json, WithEtag};
use crate::rights;
#[cfg(test)]
use crate::schema;
#[cfg(test)]
use crate::types::Operation;
use crate::types::{Disk, List, Machine, RestoreDisk, parse_name};

/// List quarantined disks, sorted by tenant and machine.
#[cfg_attr(test, utoipa::path(get, path = "/v1/disks", tag = "disks",
    params(ListParams, ReadParams, ("tenant" = Option<String>, Query, description = "Filter by tenant")),
    responses((status = 200, body = schema::List<schema::Disk>))))]
pub(crate) async fn list(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    params: Params,
) -> ApiResult<Json<List<Disk>>> {
    rights::require_operator_or_tenant(&read.caller)?;
    let tenant = params.get::<Name>("tenant", "a tenant name")?;
    let page = shared.backends.disk.list_disks(&read, &query, tenant.as_ref()).await?;
    Ok(Json(List::from_page(page, Disk::sort_key)))
}

/// Restore a quarantined disk to a machine. The machine's current disk is quarantined in its place.
#[cfg_attr(test, utoipa::path(post, path = "/v1/disks/{id}/restore", tag = "disks", request_body = schema::RestoreDisk,
    params(WriteParams, ("id" = String, Path)),
    responses((status = 202, body = schema::Operation))))]
pub(crate) async fn restore(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(id): PathParams<String>,
    JsonBody(request): JsonBody<RestoreDisk>,
) -> ApiResult<Accepted> {
    rights::require_operator_or_tenant(&write.caller)?;
    let to = request.to.map(|to| parse_name("to", &to)).transpose()?;
    Ok(Accepted(shared.backends.disk.restore_disk(&write, &id, to.as_ref()).await?.into()))
}

/// Delete a quarantined disk.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/disks/{id}", tag = "disks", params(WriteParams, ("id" = String,
    Path)),
    responses((status = 204, description = "Deleted"))))]
pub(crate) async fn delete(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(id): PathParams<String>,
) -> ApiResult<StatusCode> {
    rights::require_operator_or_tenant(&write.caller)?;
    shared.backends.disk.delete_disk(&write, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Abandon the disk that a machine is waiting for, and start the machine on another node.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/machines/{name}/abandon-disk", tag = "disks",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = schema::Machine))))]
pub(crate) async fn abandon(
    State(shared): State<ApiState>,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Machine>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "machine", &path)?;
    let view = shared.backends.disk.abandon_disk(&write, &tenant, &name).await?;
    Ok(WithEtag::ok(view.record.revision, view.into()))
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::json;

    use super::*;
    use crate::failure::Class;
    use crate::fake::{TENANT_TOKEN, TestServer};

    #[tokio::test]
    async fn a_disk_is_listed_restored_and_deleted() {
        let server = TestServer::new().await;
        let mut root = server.root_client();
        let list: List<Disk> = root.get("/v1/disks?tenant=acme").await.unwrap();
        assert_eq!((list.items.len(), list.items[0].machine.as_str()), (1, "web"));
        let path = format!("/v1/disks/{}", list.items[0].id);
        let restore = format!("{path}/restore");
        let operation: Operation = root.send(Method::POST, &restore, &json!({ "to": "web" })).await.unwrap();
        assert_eq!(operation.kind, "restore");
        let error = root.send::<_, Operation>(Method::POST, &restore, &json!({ "to": "Web!" })).await.unwrap_err();
        assert_eq!(error.class, Class::Invalid);
        root.send_only(Method::DELETE, &path, &json!({})).await.unwrap();
        let missing = root.send_only(Method::DELETE, "/v1/disks/none", &json!({})).await.unwrap_err();
        assert_eq!(missing.class, Class::NotFound);
        // The backend filters disks by tenant. Root on a worker has no rights in any tenant.
        server.tcp_client(Some(TENANT_TOKEN)).get::<List<Disk>>("/v1/disks").await.unwrap();
        let worker = server.tcp_client(Some("node-token")).get::<List<Disk>>("/v1/disks").await.unwrap_err();
        assert_eq!(worker.class, Class::Denied);
    }
}
