//! Identifies a project's stores, and locates them among the apps of a tenant.
//!
//! Each store has a home: the app that first bound it, and whose volume holds it. A deployment resolves each
//! [`StoreId`] to a home, and writes the result to the version's manifest. This is a stored format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::database::DEFAULT_BINDING;
use crate::worker::{Binding, Manifest};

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

impl Manifest {
    /// Makes an instance without a volume use the app's own stores like those of another app, named `home`.
    pub fn use_stores_of(&mut self, home: &str, key: String) {
        if !self.follows_miniflare && !self.is_service_worker && !self.vars.contains_key(DEFAULT_BINDING) {
            let database = Binding::D1 { migrations: Vec::new(), migrations_table: String::new() };
            self.bindings.entry(DEFAULT_BINDING.to_owned()).or_insert(database);
        }
        let Placement { database_homes, bucket_homes, queue_homes, keys, .. } = &mut self.placement;
        let add = |homes: &mut BTreeMap<String, String>, name: &String| {
            homes.entry(name.clone()).or_insert_with(|| home.to_owned());
        };
        for (name, binding) in &mut self.bindings {
            match binding {
                Binding::D1 { .. } => add(database_homes, name),
                Binding::R2 { bucket } => add(bucket_homes, bucket),
                Binding::Queue { consumer_app: app @ None, .. } => *app = Some(home.to_owned()),
                _ => {}
            }
        }
        self.consumers.keys().for_each(|queue| add(queue_homes, queue));
        keys.insert(home.to_owned(), key);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn instance_without_a_volume_keeps_the_homes_of_other_apps() {
        let database = json!({ "type": "d1", "migrations": [], "migrations_table": "" });
        let bindings = json!({
            "OWN": database, "OTHER": database, "FILES": { "type": "r2", "bucket": "files" },
            "JOBS": { "type": "queue", "queue": "jobs", "delay_secs": 0, "consumer_app": null },
        });
        let manifest = json!({ "bindings": bindings, "placement": { "database_homes": { "OTHER": "api" } } });
        let mut manifest: Manifest = serde_json::from_value(manifest).unwrap();
        assert!(manifest.needs_volume());
        manifest.use_stores_of("shop", "key".to_owned());
        assert!(!manifest.needs_volume());
        assert_eq!(json!(manifest.placement.database_homes), json!({ "DB": "shop", "OTHER": "api", "OWN": "shop" }));
    }
}
