//! Identifies a project's stores, and locates them among the apps of a tenant.
//!
//! Each store has a home: the app that first bound it, and whose volume holds it. A deployment resolves each
//! [`StoreId`] to a home, and writes the result to the version's manifest. This is a stored format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The identity of a KV namespace, database or bucket in a wrangler file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreId {
    /// `id`, `database_id` or `bucket_name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// `database_name`, which identifies a database that has no id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
}

/// The stores that are not on the app's own volume under the name that the project gives them. The home of a queue that
/// the app sends to is in its binding, and the node locates KV namespaces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    /// The name of a binding's database at its home.
    pub database_names: BTreeMap<String, String>,
    /// By binding.
    pub database_homes: BTreeMap<String, String>,
    /// By bucket.
    pub bucket_homes: BTreeMap<String, String>,
    /// By consumed queue.
    pub queue_homes: BTreeMap<String, String>,
    /// The key that each home requires.
    pub keys: BTreeMap<String, String>,
    /// The key with which other processes may use the stores on this instance's volume.
    #[serde(skip)]
    pub own_key: Option<String>,
}

impl Placement {
    pub fn is_empty(&self) -> bool {
        *self == Placement::default()
    }

    /// The name of a binding's database at its home.
    pub fn database_name<'a>(&'a self, binding: &'a str) -> &'a str {
        self.database_names.get(binding).map_or(binding, String::as_str)
    }
}
