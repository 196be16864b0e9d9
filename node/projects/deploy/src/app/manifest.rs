//! The parts of a Workers manifest that a deployment reads or changes. Does no I/O.
//!
//! The app's own process interprets the manifest (`smartnode_js_engine::worker`). Other fields pass through unparsed, so
//! that a list of assets costs no more memory than its text.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Code;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_MANIFEST_BYTES_MAX, AppBinding};

use super::object_keys::{self, ObjectKeys};
use super::store_record::{Identity, Kind, Record, Store};

pub(crate) const QUEUE: &str = "queue";
pub(crate) const QUEUE_CONSUMER: &str = "queue-consumer";
pub(crate) const SERVICE: &str = "service";
const VERSION_METADATA: &str = "version-metadata";
/// Maximum size of a field that is parsed.
const FIELD_BYTES_MAX: usize = 1 << 20;

type Objects = BTreeMap<String, serde_json::Map<String, Value>>;

pub(crate) struct Manifest {
    fields: BTreeMap<String, Box<RawValue>>,
    bindings: Objects,
    consumers: Objects,
    objects: Objects,
    store_ids: BTreeMap<String, Identity>,
    /// The names and storage keys of the classes that the project's migrations delete.
    pub deleted_classes: Vec<String>,
    pub is_static: bool,
}

fn malformed(reason: impl std::fmt::Display) -> Failure {
    let message = format!("invalid manifest: {reason}");
    fabric::Refusal::new(Code::Invalid, message).field("manifest", "").into()
}

fn parse_field<T: DeserializeOwned + Default>(fields: &BTreeMap<String, Box<RawValue>>, name: &str) -> Result<T> {
    match fields.get(name).map(|raw| raw.get()) {
        None => Ok(T::default()),
        Some(text) if text.len() > FIELD_BYTES_MAX => Err(malformed(format!("{name} exceeds the limit of 1 MiB"))),
        Some(text) => serde_json::from_str(text).map_err(|error| malformed(format!("{name}: {error}"))),
    }
}

impl Manifest {
    pub(crate) fn parse(text: &[u8]) -> Result<Self> {
        if text.len() > APP_MANIFEST_BYTES_MAX {
            let size = fabric::human::bytes(text.len() as u64);
            let failure = Failure::new(Code::TooLarge, format!("manifest size of {size} exceeds the limit of 8 MiB"));
            return Err(failure.hint("list unneeded assets in .assetsignore"));
        }
        let fields = serde_json::from_slice(text).map_err(malformed)?;
        Ok(Manifest {
            bindings: parse_field(&fields, "bindings")?,
            consumers: parse_field(&fields, "consumers")?,
            objects: parse_field(&fields, "objects")?,
            store_ids: parse_field(&fields, "store_ids")?,
            deleted_classes: parse_field(&fields, "deleted_classes")?,
            is_static: parse_field(&fields, "is_static")?,
            fields,
        })
    }

    /// The bindings, followed by the consumed queues. Their stores have no home yet.
    pub(crate) fn bindings(&self) -> Vec<AppBinding> {
        let binding = |(name, fields): (&String, &serde_json::Map<String, Value>)| {
            let text = |keys: &[&str]| keys.iter().find_map(|key| fields.get(*key)?.as_str()).map(str::to_owned);
            let migration = || Some(fields.get("migrations")?.as_array()?.last()?["name"].as_str()?.to_owned());
            AppBinding {
                name: name.clone(),
                kind: text(&["type"]).unwrap_or_default(),
                target: text(&["bucket", "queue", "class", "entrypoint", "module"]).or_else(migration),
                app: text(&["app"]),
                ..AppBinding::default()
            }
        };
        let consumer =
            |name: &String| AppBinding { name: name.clone(), kind: QUEUE_CONSUMER.to_owned(), ..AppBinding::default() };
        self.bindings.iter().map(binding).chain(self.consumers.keys().map(consumer)).collect()
    }

    /// Each consumed queue that has a dead-letter queue, with that queue.
    pub(crate) fn dead_letters(&self) -> Vec<(String, String)> {
        let target = |fields: &serde_json::Map<_, _>| Some(fields.get("dead_letter_queue")?.as_str()?.to_owned());
        self.consumers.iter().filter_map(|(queue, fields)| Some((queue.clone(), target(fields)?))).collect()
    }

    pub(crate) fn class_keys(&self) -> ObjectKeys {
        let key = |fields: &serde_json::Map<_, _>| Some(fields.get("key")?.as_str()?.to_owned());
        self.objects.iter().filter_map(|(class, fields)| Some((class.clone(), key(fields)?))).collect()
    }

    pub(crate) fn variable_names(&self) -> impl Iterator<Item = String> + use<> {
        let parse = |raw: &RawValue| serde_json::from_str::<BTreeMap<String, IgnoredAny>>(raw.get()).ok();
        self.fields.get("vars").and_then(|raw| parse(raw)).unwrap_or_default().into_keys()
    }

    /// One store for each binding and consumer. `variables` can place a bucket on S3.
    pub(crate) fn declared_stores(&self, variables: &BTreeSet<String>) -> Vec<Store> {
        let declare = |binding: &AppBinding| {
            let mut store = Store::of(binding)?;
            if let Some(identity) = self.store_ids.get(&binding.name).filter(|_| store.kind != Kind::Queue) {
                store.identity = identity.clone();
            }
            store.is_on_s3 = store.kind == Kind::R2 && variables.contains(&format!("R2_{}_S3_URL", binding.name));
            Some(store)
        };
        self.bindings().iter().filter_map(declare).collect()
    }

    /// Follows `smartnode_js_engine::worker::Manifest::needs_volume`.
    pub(crate) fn needs_volume(&self, record: &Record) -> bool {
        !self.objects.is_empty() || record.bound().any(|store| store.kind != Kind::Kv && store.home.is_none())
    }

    /// Sets `smartnode_js_engine::placement::Placement`, whatever the client has sent. Returns the located bindings.
    pub(crate) fn place(&mut self, record: &Record, keys: &BTreeMap<String, String>) -> Vec<AppBinding> {
        let (mut placement, mut bindings) = (json!({}), self.bindings());
        for binding in &mut bindings {
            let Some(Store { kind, home, name, identity, is_on_s3, .. }) = record.find(binding) else { continue };
            binding.app.clone_from(home);
            if *kind != Kind::Queue {
                binding.id = identity.text().map(str::to_owned);
                binding.store =
                    Some(name.clone()).filter(|name| !is_on_s3 && (*kind == Kind::R2 || *name != binding.name));
            }
            let mut set = |field: &str, key: &str, value: &Option<String>| {
                if let Some(value) = value {
                    placement[field][key] = value.as_str().into();
                }
            };
            match (kind, self.bindings.get_mut(&binding.name).filter(|_| binding.kind == QUEUE)) {
                (Kind::Kv, _) => {}
                (Kind::D1, _) => {
                    set("database_names", &binding.name, &binding.store);
                    set("database_homes", &binding.name, home);
                }
                (Kind::R2, _) => set("bucket_homes", name, home),
                (Kind::Queue, None) => set("queue_homes", name, home),
                (Kind::Queue, Some(fields)) => _ = fields.insert("consumer_app".to_owned(), json!(home)),
            }
        }
        if !keys.is_empty() {
            placement["keys"] = json!(keys);
        }
        self.fields.remove("placement");
        let raw = to_raw_value(&placement).ok().filter(|_| placement != json!({}));
        self.fields.extend(raw.map(|raw| ("placement".to_owned(), raw)));
        bindings
    }

    /// Keeps the storage of the running version's `renamed` classes, and returns the renamed classes of this version.
    pub(crate) fn keep_object_keys(&mut self, renamed: &ObjectKeys) -> ObjectKeys {
        let mut keys = object_keys::resolve(self.class_keys(), renamed);
        for (class, fields) in &mut self.objects {
            fields.extend(keys.get(class).map(|key| ("key".to_owned(), key.as_str().into())));
        }
        if !keys.is_empty() {
            self.fields.extend(to_raw_value(&self.objects).ok().map(|raw| ("objects".to_owned(), raw)));
        }
        keys.retain(|class, key| class != key);
        keys
    }

    /// Sets `smartnode_js_engine::worker::Manifest::follows_miniflare`, whatever the client has sent.
    pub(crate) fn set_follows_miniflare(&mut self, follows: bool) {
        let name = "follows_miniflare";
        self.fields.remove(name);
        self.fields.extend(to_raw_value(&true).ok().filter(|_| follows).map(|raw| (name.to_owned(), raw)));
    }

    /// Sets the time that version metadata reports.
    pub(crate) fn set_created(&mut self, now_ms: u64) {
        for fields in self.bindings.values_mut() {
            if fields.get("type").and_then(Value::as_str) == Some(VERSION_METADATA) {
                fields.insert("created_ms".to_owned(), now_ms.into());
            }
        }
    }

    /// Removes the source maps, which describe other code.
    pub(crate) fn remove_source_maps(&mut self) {
        self.fields.remove("source_maps");
    }

    pub(crate) fn into_bytes(mut self) -> Vec<u8> {
        self.fields.extend(to_raw_value(&self.bindings).ok().map(|raw| ("bindings".to_owned(), raw)));
        serde_json::to_vec(&self.fields).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(manifest: &Value) -> Manifest {
        Manifest::parse(manifest.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn only_stored_data_needs_a_volume() {
        let binding = |binding: Value| json!({ "bindings": { "B": binding } });
        for (manifest, expected) in [
            (json!({}), false),
            (binding(json!({ "type": "kv" })), false),
            (binding(json!({ "type": "service", "app": "auth" })), false),
            (binding(json!({ "type": "queue", "queue": "jobs", "consumer_app": null })), true),
            (binding(json!({ "type": "d1" })), true),
            (binding(json!({ "type": "r2", "bucket": "files" })), true),
            (json!({ "objects": { "Room": {} } }), true),
            (json!({ "consumers": { "jobs": {} } }), true),
        ] {
            let parsed = parse(&manifest);
            let mut record = Record::of_bindings(&parsed.bindings());
            assert_eq!(parsed.needs_volume(&record), expected, "{manifest}");
            record.stores.iter_mut().for_each(|store| store.home = Some("other".to_owned()));
            assert_eq!(parsed.needs_volume(&record), manifest["objects"].is_object(), "{manifest}");
        }
    }

    #[test]
    fn changes_keep_unknown_fields() {
        let queue = json!({ "type": "queue", "queue": "jobs", "later": 1 });
        let mut manifest =
            parse(&json!({ "bindings": { "Q": queue }, "source_maps": {}, "later": [1], "placement": {} }));
        let mut record = Record::of_bindings(&manifest.bindings());
        record.stores[0].home = Some("worker".to_owned());
        manifest.place(&record, &BTreeMap::new());
        manifest.remove_source_maps();
        let queue = json!({ "type": "queue", "queue": "jobs", "later": 1, "consumer_app": "worker" });
        let written: Value = serde_json::from_slice(&manifest.into_bytes()).unwrap();
        assert_eq!(written, json!({ "bindings": { "Q": queue }, "later": [1] }));
    }

    #[test]
    fn malformed_and_oversized_manifests_are_rejected() {
        for text in ["", "[]", r#"{"bindings":[]}"#, r#"{"is_static":1}"#] {
            assert_eq!(Manifest::parse(text.as_bytes()).err().unwrap().refusal.code, Code::Invalid, "{text}");
        }
        assert_eq!(
            Manifest::parse(&vec![b' '; APP_MANIFEST_BYTES_MAX + 1]).err().unwrap().refusal.code,
            Code::TooLarge
        );
    }
}
