//! Access to the key-value stores of apps, for users and tools. Apps use a separate socket.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use smartnode_api_types::freshness::{note_data_age, note_partial};
use smartnode_kv::Reservation;
use smartnode_kv::body::{ValueBody, read_value};
use smartnode_kv::limits::LIST_MAX;
use smartnode_kv::request::{ExpiryV1, KvRequestV1, KvResponseV1};

use super::images::stream_body;
use super::*;
use crate::limits::API_BODY_TIMEOUT;
use crate::types::{ImportedKeys, KvSettings, List, StoredKey};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListKeys, list),
        bind(ops::GetKey, get),
        bind(ops::GetKvSettings, settings),
        bind(ops::SetKvSettings, set_settings),
        bind(ops::PutKey, put),
        bind(ops::ImportKeys, import),
        bind(ops::DeleteKey, delete),
    ]
}

/// A store that the caller may use, and the memory for one of its values.
struct Access {
    tenant: Name,
    name: Name,
    reservation: Reservation,
}

impl Access {
    fn authorize(api: &ApiState, caller: &Caller, path: &ResourcePath) -> Result<Self> {
        let (tenant, name) = api.authorize_resource(caller, "store", path)?;
        Ok(Access { reservation: api.backends.kv.kv_account(&tenant).reservation(), tenant, name })
    }

    /// Returns the store's response and its age in milliseconds.
    async fn read(&self, api: &ApiState, request: KvRequestV1) -> Result<(KvResponseV1, u64)> {
        let (response, age_ms) =
            api.backends.kv.kv_read((&self.tenant, &self.name), request, &self.reservation).await?;
        note_data_age(age_ms);
        Ok((response, age_ms))
    }

    /// Sends a write to the store. A dry run only validates it.
    async fn write(&self, api: &ApiState, write: &Write, change: KvRequestV1) -> Result<StatusCode> {
        if write.dry_run {
            change.check(0)?;
        } else {
            api.backends.kv.kv_request_within((&self.tenant, &self.name), change, &self.reservation).await?;
        }
        Ok(StatusCode::NO_CONTENT)
    }
}

async fn list(
    api: ApiState,
    read: Read,
    params: Params<ops::ListKeys>,
    path: ResourcePath,
) -> ApiResult<Json<List<StoredKey>>> {
    let request = KvRequestV1::List {
        prefix: params.get(ops::ListKeysQuery::PREFIX, "a string")?.unwrap_or_default(),
        after: params.get(ops::ListKeysQuery::CURSOR, "a cursor")?,
        limit: params.get(ops::ListKeysQuery::LIMIT, "1 to 1000")?.unwrap_or(LIST_MAX),
    };
    let access = Access::authorize(&api, &read.caller, &path)?;
    let (KvResponseV1::Page(page), staleness_ms) = access.read(&api, request).await? else {
        return Err(Failure::internal("unexpected response to a list request").into());
    };
    let items = page.keys.into_iter().map(Into::into).collect();
    let unreachable = api.backends.kv.unreachable_replicas().into();
    Ok(Json(List { items, next_cursor: page.next, staleness_ms, unreachable, partial: false }))
}

async fn get(api: ApiState, read: Read, params: Params<ops::GetKey>, path: ResourcePath) -> ApiResult<Response> {
    let key: String = params.get(ops::GetKeyQuery::KEY, "a key")?.unwrap_or_default();
    let list_hint = format!("smartnode app kv list {}", path.1);
    let access = Access::authorize(&api, &read.caller, &path)?;
    let (response, _) = access.read(&api, KvRequestV1::Get { key: key.clone() }).await?;
    if !api.backends.kv.unreachable_replicas().is_empty() {
        note_partial();
    }
    match response {
        KvResponseV1::Value(Some(value)) => {
            let body = Body::new(ValueBody::new(value.bytes, access.reservation));
            Ok(([(CONTENT_TYPE, "application/octet-stream")], body).into_response())
        }
        // Override the default hint, which suggests a lowercase name although keys may contain uppercase letters.
        _ => Err(Failure::not_found("key", key).hint(list_hint).into()),
    }
}

async fn settings(api: ApiState, read: Read, path: ResourcePath) -> ApiResult<Json<KvSettings>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "store", &path)?;
    Ok(Json(api.backends.kv.kv_settings(&read, &tenant, &name).await?))
}

async fn set_settings(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(new): JsonBody<KvSettings>,
) -> ApiResult<StatusCode> {
    let (tenant, name) = api.authorize_resource(&write.caller, "store", &path)?;
    api.backends.kv.set_kv_settings(&write, &tenant, &name, new).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn put(
    api: ApiState,
    write: Write,
    params: Params<ops::PutKey>,
    path: ResourcePath,
    body: Body,
) -> ApiResult<StatusCode> {
    let expiry = params.get(ops::PutKeyQuery::TTL, "seconds")?.map(ExpiryV1::After);
    let metadata = params.get(ops::PutKeyQuery::METADATA, "JSON")?;
    let key = params.get(ops::PutKeyQuery::KEY, "a key")?.unwrap_or_default();
    let access = Access::authorize(&api, &write.caller, &path)?;
    let value = read_value(body, &access.reservation, API_BODY_TIMEOUT).await.map_err(Failure::from)?;
    Ok(access.write(&api, &write, KvRequestV1::Put { key, value, metadata, expiry }).await?)
}

async fn import(api: ApiState, write: Write, path: ResourcePath, body: Body) -> ApiResult<Json<ImportedKeys>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "store", &path)?;
    let slot = api.stream_slot(&write.caller)?;
    let consume = |input| slot.run_until_revoked(api.backends.kv.kv_import((&tenant, &name), input, write.dry_run));
    // The store's limit bounds the data that is kept.
    Ok(Json(ImportedKeys { keys: stream_body(body, u64::MAX, consume).await? }))
}

async fn delete(
    api: ApiState,
    write: Write,
    params: Params<ops::DeleteKey>,
    path: ResourcePath,
) -> ApiResult<StatusCode> {
    let key = params.get(ops::DeleteKeyQuery::KEY, "a key")?.unwrap_or_default();
    Ok(Access::authorize(&api, &write.caller, &path)?.write(&api, &write, KvRequestV1::Delete { key }).await?)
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
        tenant.send_bytes(Method::PUT, &format!("{path}&ttl=60"), vec![255; 25 << 20]).await.unwrap();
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
