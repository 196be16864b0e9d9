//! Endpoints for quarantined disks. The backend checks tenant permissions, because a disk's tenant is not known until
//! the disk is looked up.

use super::*;
use crate::types::{Disk, List, RestoreDisk, parse_name};

pub(crate) fn routes() -> Vec<Route> {
    vec![bind(ops::ListDisks, list), bind(ops::RestoreDisk, restore), bind(ops::DeleteDisk, delete)]
}

async fn list(api: ApiState, read: Read, query: Query, params: Params<ops::ListDisks>) -> ApiResult<Json<List<Disk>>> {
    rights::require_operator_or_tenant(&read.caller)?;
    let tenant = params.get::<Name>(ops::ListDisksQuery::TENANT, "a tenant name")?;
    let page = api.backends.disk.list_disks(&read, &query, tenant.as_ref()).await?;
    Ok(Json(List::from_page(page, Disk::sort_key)))
}

async fn restore(
    api: ApiState,
    write: Write,
    PathParams(id): PathParams<String>,
    JsonBody(request): JsonBody<RestoreDisk>,
) -> ApiResult<Accepted> {
    rights::require_operator_or_tenant(&write.caller)?;
    let to = request.to.map(|to| parse_name("to", &to)).transpose()?;
    Ok(Accepted(api.backends.disk.restore_disk(&write, &id, to.as_ref()).await?.into()))
}

async fn delete(api: ApiState, write: Write, PathParams(id): PathParams<String>) -> ApiResult<StatusCode> {
    rights::require_operator_or_tenant(&write.caller)?;
    api.backends.disk.delete_disk(&write, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::json;

    use super::*;
    use crate::failure::Class;
    use crate::fake::{TENANT_TOKEN, TestServer};
    use crate::types::Operation;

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
