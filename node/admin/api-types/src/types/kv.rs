//! Key-value stores.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_kv::request::KeyV1;

/// A key of a key-value store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StoredKey {
    /// The key.
    pub key: String,
    /// Size of the value.
    pub bytes: u32,
    /// Expiry time, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    /// Metadata stored with the value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Value>,
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImportedKeys {
    /// Number of keys written, without those that had expired.
    pub keys: u64,
}

/// When a write to a key-value store is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum KvDurability {
    /// Once a second replica has it, or a quorum confirms that all other replicas are down. The default.
    Replicated,
    /// Also if no other replica responds. Such a write is lost if its node never returns.
    Local,
}

/// The settings of a key-value store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct KvSettings {
    /// When a write is acknowledged.
    pub durability: KvDurability,
}

impl From<KeyV1> for StoredKey {
    fn from(key: KeyV1) -> Self {
        let metadata = key.metadata.and_then(|metadata| serde_json::from_str(&metadata).ok());
        StoredKey { key: key.name, bytes: key.bytes, expires_ms: key.expires_ms, metadata }
    }
}
