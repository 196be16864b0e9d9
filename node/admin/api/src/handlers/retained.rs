//! Endpoints for retained volumes: data that nodes keep for a while after a volume is deleted or replaced. The backend
//! checks tenant permissions, because the tenant is not known until the data is looked up.

use super::*;
use crate::types::{AdoptVolumes, AdoptedVolumes, List, RestoreRetainedVolume, RetainedVolume, parse_name};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListRetainedVolumes, list),
        bind(ops::AdoptVolumes, adopt),
        bind(ops::RestoreRetainedVolume, restore),
        bind(ops::DeleteRetainedVolume, delete),
    ]
}

async fn list(
    api: ApiState,
    read: Read,
    query: Query,
    params: Params<ops::ListRetainedVolumes>,
) -> ApiResult<Json<List<RetainedVolume>>> {
    rights::require_operator_or_tenant(&read.caller)?;
    let tenant = params.get::<Name>(ops::ListRetainedVolumesQuery::TENANT, "a tenant name")?;
    let page = api.backends.retained.list_retained(&read, &query, tenant.as_ref()).await?;
    Ok(Json(List::from_page(page, RetainedVolume::sort_key)))
}

async fn adopt(
    api: ApiState,
    write: Write,
    JsonBody(request): JsonBody<AdoptVolumes>,
) -> ApiResult<Json<AdoptedVolumes>> {
    rights::require_operator(&write.caller)?;
    let volumes = api.backends.retained.adopt_volumes(&write, &request.directory).await?;
    Ok(Json(AdoptedVolumes { volumes }))
}

async fn restore(
    api: ApiState,
    write: Write,
    PathParams(id): PathParams<String>,
    JsonBody(request): JsonBody<RestoreRetainedVolume>,
) -> ApiResult<Accepted> {
    rights::require_operator_or_tenant(&write.caller)?;
    let to = request.to.map(|to| parse_name("to", &to)).transpose()?;
    Ok(Accepted(api.backends.retained.restore_retained(&write, &id, to.as_ref()).await?.into()))
}

async fn delete(api: ApiState, write: Write, PathParams(id): PathParams<String>) -> ApiResult<StatusCode> {
    rights::require_operator_or_tenant(&write.caller)?;
    api.backends.retained.delete_retained(&write, &id).await?;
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
    async fn retained_volume_is_listed_restored_and_deleted() {
        let server = TestServer::new().await;
        let mut root = server.root_client();
        let list: List<RetainedVolume> = root.get("/v1/kept-volumes?tenant=acme").await.unwrap();
        assert_eq!((list.items.len(), list.items[0].volume.as_str()), (1, "data"));
        let path = format!("/v1/kept-volumes/{}", list.items[0].id);
        let restore = format!("{path}/restore");
        let operation: Operation = root.send(Method::POST, &restore, &json!({ "to": "look" })).await.unwrap();
        assert_eq!((operation.kind.as_str(), operation.subject.as_str()), ("restore", "look"));
        root.send_only(Method::DELETE, &path, &json!({})).await.unwrap();
        let missing = root.send_only(Method::DELETE, "/v1/kept-volumes/none", &json!({})).await.unwrap_err();
        assert_eq!(missing.class, Class::NotFound);
        let adopt = json!({ "directory": "/srv/old" });
        let adopted: AdoptedVolumes = root.send(Method::POST, "/v1/kept-volumes", &adopt).await.unwrap();
        assert_eq!(adopted.volumes, 2);
        // Adopting volumes reads a host directory, so only operators may do it.
        let mut tenant = server.tcp_client(Some(TENANT_TOKEN));
        tenant.get::<List<RetainedVolume>>("/v1/kept-volumes").await.unwrap();
        let denied = tenant.send::<_, AdoptedVolumes>(Method::POST, "/v1/kept-volumes", &adopt).await.unwrap_err();
        assert_eq!(denied.class, Class::Denied);
    }
}
