//! Access to the key-value stores of apps, for users and tools. Apps use a separate socket.

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use smartnode_kv::limits::LIST_MAX;
use smartnode_kv::request::{ExpiryV1, KvRequestV1, KvResponseV1};

use super::{ApiState, ResourcePath};
use crate::backend::{Caller, Read, Result, Write};
use crate::extract::{Params, PathParams};
use crate::failure::Failure;
use crate::respond::{ApiResult, Json};
#[cfg(test)]
use crate::schema;
use crate::types::{List, StoredKey};

async fn store_request(
    shared: &ApiState,
    caller: &Caller,
    path: ResourcePath,
    request: KvRequestV1,
) -> Result<KvResponseV1> {
    let (tenant, name) = shared.authorize_resource(caller, "store", &path)?;
    shared.backends.kv.kv_request(&tenant, &name, request).await
}

/// Sends a write to the store. A dry run only validates it.
async fn write_to_store(
    shared: &ApiState,
    write: &Write,
    path: ResourcePath,
    change: KvRequestV1,
) -> Result<StatusCode> {
    if write.dry_run {
        shared.authorize_resource(&write.caller, "store", &path)?;
        change.check(0)?;
    } else {
        store_request(shared, &write.caller, path, change).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

fn key_param(params: &Params) -> Result<String> {
    Ok(params.get("key", "a key")?.unwrap_or_default())
}

/// List the keys of a key-value store in order.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/kv/{name}", tag = "kv",
    params(("tenant" = String, Path), ("name" = String, Path, description = "Store name, which is the app name"),
        ("prefix" = Option<String>, Query, description = "Filter by key prefix"),
        ("limit" = Option<u32>, Query, description = "Maximum number of items, 1 to 1000"),
        ("cursor" = Option<String>, Query, description = "`next_cursor` from the previous page")),
    responses((status = 200, body = schema::List<schema::StoredKey>))))]
pub(crate) async fn list(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Json<List<StoredKey>>> {
    let request = KvRequestV1::List {
        prefix: params.get("prefix", "a string")?.unwrap_or_default(),
        after: params.get("cursor", "a cursor")?,
        limit: params.get("limit", "1 to 1000")?.unwrap_or(LIST_MAX),
    };
    let KvResponseV1::Page(page) = store_request(&shared, &read.caller, path, request).await? else {
        return Err(Failure::internal("unexpected response to a list request").into());
    };
    let items = page.keys.into_iter().map(Into::into).collect();
    Ok(Json(List { items, next_cursor: page.next, staleness_ms: 0, unreachable: Default::default(), partial: false }))
}

/// Get the value of a key.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/kv/{name}/value", tag = "kv",
    params(("tenant" = String, Path), ("name" = String, Path), ("key" = String, Query, description = "The key")),
    responses((status = 200, description = "`application/octet-stream`"))))]
pub(crate) async fn get(
    State(shared): State<ApiState>,
    read: Read,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<Response> {
    let (key, list_hint) = (key_param(&params)?, format!("smartnode app kv list {}", path.1));
    match store_request(&shared, &read.caller, path, KvRequestV1::Get { key: key.clone() }).await? {
        KvResponseV1::Value(Some(value)) => {
            Ok(([(CONTENT_TYPE, "application/octet-stream")], value.bytes).into_response())
        }
        // Override the default hint, which suggests a lowercase name although keys may contain uppercase letters.
        _ => Err(Failure::not_found("key", key).hint(list_hint).into()),
    }
}

/// Write a value. The last writer wins.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/kv/{name}/value", tag = "kv",
    request_body(content = String, content_type = "application/octet-stream", description = "The value, at most 1 MiB"),
    params(("tenant" = String, Path), ("name" = String, Path), ("key" = String, Query, description = "The key"),
        ("ttl" = Option<u64>, Query, description = "Time to live in seconds"),
        ("metadata" = Option<String>, Query, description = "JSON metadata to store with the value"),
        ("dry_run" = Option<bool>, Query, description = "Validate the request without changing anything")),
    responses((status = 204, description = "Written"))))]
pub(crate) async fn put(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
    body: Bytes,
) -> ApiResult<StatusCode> {
    let expiry = params.get("ttl", "seconds")?.map(ExpiryV1::After);
    let metadata = params.get("metadata", "JSON")?;
    Ok(write_to_store(
        &shared,
        &write,
        path,
        KvRequestV1::Put { key: key_param(&params)?, value: body.into(), metadata, expiry },
    )
    .await?)
}

/// Delete a key if it exists.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/kv/{name}/value", tag = "kv",
    params(("tenant" = String, Path), ("name" = String, Path), ("key" = String, Query, description = "The key"),
        ("dry_run" = Option<bool>, Query, description = "Validate the request without changing anything")),
    responses((status = 204, description = "Deleted"))))]
pub(crate) async fn delete(
    State(shared): State<ApiState>,
    write: Write,
    params: Params,
    PathParams(path): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    Ok(write_to_store(&shared, &write, path, KvRequestV1::Delete { key: key_param(&params)? }).await?)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;

    use crate::failure::Class;
    use crate::fake::{TENANT_TOKEN, TestServer};
    use crate::types::{List, StoredKey};

    #[tokio::test]
    async fn values_are_raw_bytes_with_a_larger_body_limit() {
        let server = TestServer::new().await;
        let mut tenant = server.tcp_client(Some(TENANT_TOKEN));
        let path = "/v1/tenants/acme/kv/shop/value?key=a%2Fb";
        tenant.send_bytes(Method::PUT, &format!("{path}&ttl=60"), vec![255; 1 << 20]).await.unwrap();
        assert_eq!(tenant.get_bytes(path).await.unwrap_err().class, Class::NotFound, "the fake node keeps nothing");
        let list: List<StoredKey> = tenant.get("/v1/tenants/acme/kv/shop?prefix=a&limit=7").await.unwrap();
        assert!(list.items.is_empty());
        let foreign = tenant.get_bytes("/v1/tenants/other/kv/shop/value?key=a").await.unwrap_err();
        assert_eq!(foreign.class, Class::NotFound);
        let foreign = "/v1/tenants/other/kv/shop/value?key=a&dry_run=true";
        let foreign = tenant.send_bytes(Method::PUT, foreign, vec![1]).await.unwrap_err();
        assert_eq!(foreign.class, Class::NotFound, "nor would it be written");
    }
}
