//! Operations on key-value stores.

use super::content::{Binary, Download, Empty, Json, Page};
use super::options::{DryRun, Paginated, ReadOptions, WriteOptions};
use super::permission::{READ, USE, allow};
use crate::types;

operations! {
    tag: "kv";

    /// List the keys of a key-value store in order.
    ListKeys(tenant: &str, name: &str = "Store name, which is the app name") = GET "/v1/tenants/{tenant}/kv/{name}" {
        id: "list", permission: allow("see", "key", READ), query: ListKeysQuery,
        request: Empty, response: 200 Page<types::StoredKey>,
    }

    /// Get the value of a key.
    GetKey(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/kv/{name}/value" {
        id: "get", permission: allow("see", "key", READ), query: GetKeyQuery,
        request: Empty, response: 200 Download = "`application/octet-stream`",
    }

    /// Get the settings of a key-value store.
    GetKvSettings(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/kv/{name}/settings" {
        id: "get_settings", permission: allow("see", "key", READ), options: [ReadOptions],
        request: Empty, response: 200 Json<types::KvSettings>,
    }

    /// Change the settings of a key-value store. Requires feature level 7.
    SetKvSettings(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/kv/{name}/settings" {
        id: "set_settings", permission: allow("set", "key", USE), options: [WriteOptions],
        request: Json<types::KvSettings>, response: 204 Empty = "Set",
    }

    /// Write a value. The last writer wins.
    PutKey(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/kv/{name}/value" {
        id: "put", permission: allow("set", "key", USE), query: PutKeyQuery,
        request: Binary = "The value, at most 25 MiB", response: 204 Empty = "Written",
    }

    /// Write many values, either all or none.
    ImportKeys(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/kv/{name}/import" {
        id: "import", permission: allow("set", "key", USE), query: ImportKeysQuery,
        request: Binary = "For each key, a line of JSON with `key`, `bytes`, and optionally `metadata` (JSON text) and \
            `expiration` or `expiration_ttl`, followed by that many bytes. An empty line ends the body",
        response: 200 Json<types::ImportedKeys>,
    }

    /// Delete a key if it exists.
    DeleteKey(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/kv/{name}/value" {
        id: "delete", permission: allow("delete", "key", USE), query: DeleteKeyQuery,
        request: Empty, response: 204 Empty = "Deleted",
    }
}

parameters! {
    /// Parameters of [`ListKeys`].
    pub struct ListKeysQuery {
        /// Filter by key prefix
        Optional PREFIX: &str = "prefix";
        /// Maximum number of items, 1 to 1000
        Optional LIMIT: u32 = "limit";
        /// `next_cursor` from the previous page
        Optional CURSOR: &str = "cursor";
    }

    /// Parameters of [`GetKey`].
    pub struct GetKeyQuery {
        /// The key
        Required KEY: &str = "key";
    }

    /// Parameters of [`PutKey`].
    pub struct PutKeyQuery {
        /// The key
        Required KEY: &str = "key";
        /// Time to live in seconds
        Optional TTL: u64 = "ttl";
        /// JSON metadata to store with the value
        Optional METADATA: &str = "metadata";
        /// Validate the request without changing anything
        Optional DRY_RUN: bool = "dry_run";
    }

    /// Parameters of [`ImportKeys`].
    pub struct ImportKeysQuery {
        /// Validate the request without changing anything
        Optional DRY_RUN: bool = "dry_run";
    }

    /// Parameters of [`DeleteKey`].
    pub struct DeleteKeyQuery {
        /// The key
        Required KEY: &str = "key";
        /// Validate the request without changing anything
        Optional DRY_RUN: bool = "dry_run";
    }
}

impl Paginated for ListKeys {}
impl DryRun for PutKey {}
impl DryRun for ImportKeys {}
impl DryRun for DeleteKey {}
