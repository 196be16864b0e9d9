//! Admin API handlers for the key-value stores of apps, for users and tools. Apps use a separate socket.

use std::sync::{Arc, Weak};

use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Caller, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::freshness::{note_data_age, note_partial};
use smartnode_api_types::limits::API_BODY_TIMEOUT;
use smartnode_api_types::ops;
use smartnode_api_types::types::{ImportedKeys, KvSettings, List, StoredKey};
use smartnode_kv::Reservation;
use smartnode_kv::body::{ValueBody, read_value};
use smartnode_kv::limits::LIST_MAX;
use smartnode_kv::request::{ExpiryV1, KvRequestV1, KvResponseV1};

use crate::service::KvService;

/// A store that the caller may use, and the memory for one of its values.
struct Access {
    tenant: Name,
    name: Name,
    reservation: Reservation,
}

impl Access {
    fn authorize(kv: &KvService, api: &ApiState, caller: &Caller, path: &ResourcePath) -> Result<Self> {
        let (tenant, name) = api.authorize_resource(caller, "store", path)?;
        Ok(Access { reservation: kv.kv_account(&tenant).reservation(), tenant, name })
    }

    /// Returns the store's response and its age in milliseconds.
    async fn read(&self, kv: &KvService, request: KvRequestV1) -> Result<(KvResponseV1, u64)> {
        let (response, age_ms) = kv.kv_read((&self.tenant, &self.name), request, &self.reservation).await?;
        note_data_age(age_ms);
        Ok((response, age_ms))
    }

    /// Sends a write to the store. A dry run only validates it.
    async fn write(&self, kv: &KvService, write: &Write, change: KvRequestV1) -> Result<StatusCode> {
        if write.dry_run {
            change.check(0)?;
        } else {
            kv.kv_request_within((&self.tenant, &self.name), change, &self.reservation).await?;
        }
        Ok(StatusCode::NO_CONTENT)
    }
}

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<KvService>) -> Vec<Route> {
    vec![
        bind_method(ops::ListKeys, handle, KvService::handle_list_keys),
        bind_method(ops::GetKey, handle, KvService::handle_get_key),
        bind_method(ops::GetKvSettings, handle, KvService::handle_get_kv_settings),
        bind_method(ops::SetKvSettings, handle, KvService::handle_set_kv_settings),
        bind_method(ops::PutKey, handle, KvService::handle_put_key),
        bind_method(ops::ImportKeys, handle, KvService::handle_import_keys),
        bind_method(ops::DeleteKey, handle, KvService::handle_delete_key),
    ]
}

impl KvService {
    async fn handle_list_keys(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::ListKeys>,
        path: ResourcePath,
    ) -> Result<Json<List<StoredKey>>> {
        let request = KvRequestV1::List {
            prefix: params.get(ops::ListKeysQuery::PREFIX, "a string")?.unwrap_or_default(),
            after: params.get(ops::ListKeysQuery::CURSOR, "a cursor")?,
            limit: params.get(ops::ListKeysQuery::LIMIT, "1 to 1000")?.unwrap_or(LIST_MAX),
        };
        let access = Access::authorize(&self, &api, &read.caller, &path)?;
        let (KvResponseV1::Page(page), staleness_ms) = access.read(&self, request).await? else {
            return Err(Failure::internal("unexpected response to a list request"));
        };
        let items = page.keys.into_iter().map(Into::into).collect();
        let unreachable = self.unreachable_replicas().into();
        Ok(Json(List { items, next_cursor: page.next, staleness_ms, unreachable, partial: false }))
    }

    async fn handle_get_key(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetKey>,
        path: ResourcePath,
    ) -> Result<Response> {
        let key: String = params.get(ops::GetKeyQuery::KEY, "a key")?.unwrap_or_default();
        let list_hint = format!("smartnode app kv list {}", path.1);
        let access = Access::authorize(&self, &api, &read.caller, &path)?;
        let (response, _) = access.read(&self, KvRequestV1::Get { key: key.clone() }).await?;
        if !self.unreachable_replicas().is_empty() {
            note_partial();
        }
        match response {
            KvResponseV1::Value(Some(value)) => {
                let body = Body::new(ValueBody::new(value.bytes, access.reservation));
                Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
            }
            // Override the default hint, which suggests a lowercase name although keys may contain uppercase letters.
            _ => Err(Failure::not_found("key", key).hint(list_hint)),
        }
    }

    async fn handle_get_kv_settings(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
    ) -> Result<Json<KvSettings>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "store", &path)?;
        Ok(Json(self.kv_settings(&read, &tenant, &name).await?))
    }

    async fn handle_set_kv_settings(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(new): JsonBody<KvSettings>,
    ) -> Result<StatusCode> {
        let (tenant, name) = api.authorize_resource(&write.caller, "store", &path)?;
        self.set_kv_settings(&write, &tenant, &name, new).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn handle_put_key(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::PutKey>,
        path: ResourcePath,
        body: Body,
    ) -> Result<StatusCode> {
        let expiry = params.get(ops::PutKeyQuery::TTL, "seconds")?.map(ExpiryV1::After);
        let metadata = params.get(ops::PutKeyQuery::METADATA, "JSON")?;
        let key = params.get(ops::PutKeyQuery::KEY, "a key")?.unwrap_or_default();
        let access = Access::authorize(&self, &api, &write.caller, &path)?;
        let value = read_value(body, &access.reservation, API_BODY_TIMEOUT).await.map_err(Failure::from)?;
        access.write(&self, &write, KvRequestV1::Put { key, value, metadata, expiry }).await
    }

    async fn handle_import_keys(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        body: Body,
    ) -> Result<Json<ImportedKeys>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "store", &path)?;
        let slot = api.stream_slot(&write.caller)?;
        let consume = |input| slot.run_until_revoked(self.kv_import((&tenant, &name), input, write.dry_run));
        // The store's limit bounds the data that is kept.
        Ok(Json(ImportedKeys { keys: stream_body(body, u64::MAX, consume).await? }))
    }

    async fn handle_delete_key(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::DeleteKey>,
        path: ResourcePath,
    ) -> Result<StatusCode> {
        let key = params.get(ops::DeleteKeyQuery::KEY, "a key")?.unwrap_or_default();
        Access::authorize(&self, &api, &write.caller, &path)?.write(&self, &write, KvRequestV1::Delete { key }).await
    }
}
