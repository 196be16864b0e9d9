//! Objects and listings, in the JSON that workerd reads. Buckets on the volume also store this form.

use std::collections::BTreeMap;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use crate::http::Body;

/// workerd sends 64-bit numbers as strings.
pub(super) fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let value = serde_json::Value::deserialize(deserializer)?;
    let number = value.as_u64().or_else(|| value.as_str()?.parse().ok());
    number.map(Some).ok_or_else(|| D::Error::custom("expected a number"))
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct HttpFields {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_language: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_disposition: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_encoding: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache_control: Option<String>,
    /// In milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "number")]
    pub cache_expiry: Option<u64>,
}

impl HttpFields {
    /// The text fields, each with the name of its header.
    pub(super) fn by_header(&mut self) -> [(&'static str, &mut Option<String>); 5] {
        [
            ("content-type", &mut self.content_type),
            ("content-language", &mut self.content_language),
            ("content-disposition", &mut self.content_disposition),
            ("content-encoding", &mut self.content_encoding),
            ("cache-control", &mut self.cache_control),
        ]
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Field {
    #[serde(rename = "k")]
    pub name: String,
    #[serde(rename = "v")]
    pub value: String,
}

/// Hexadecimal digests, by workerd's number of the algorithm.
pub(super) type Checksums = BTreeMap<String, String>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Range {
    pub offset: u64,
    pub length: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StorageClass {
    #[default]
    Standard,
    InfrequentAccess,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Object {
    #[serde(rename = "name")]
    pub key: String,
    pub version: String,
    pub size: u64,
    pub etag: String,
    #[serde(rename = "uploaded")]
    pub uploaded_ms: u64,
    /// `None` in listings that do not include it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_fields: Option<HttpFields>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub custom_fields: Option<Vec<Field>>,
    pub checksums: Checksums,
    pub storage_class: StorageClass,
    /// The bytes that follow in the response to `get`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<Range>,
}

/// The result of `get`.
pub(super) struct Download {
    pub object: Object,
    /// `None` if the condition is not met.
    pub content: Option<Body>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Page {
    pub objects: Vec<Object>,
    pub delimited_prefixes: Vec<String>,
    pub truncated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}
