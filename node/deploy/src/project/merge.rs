//! The three-way merge of machine settings: a field that was changed elsewhere stays, unless the file has changed it
//! too. Does no I/O.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use smartnode_compose::plan::names::fnv1a;

/// Fields whose entries merge separately.
const MAPS: [&str; 5] = ["env", "files", "labels", "secrets", "sysctls"];

/// A hash of each value that a file has set, by `FIELD` or `FIELD/KEY`.
pub(super) type FieldHashes = BTreeMap<String, u64>;

fn flatten(machine: &Value) -> BTreeMap<String, &Value> {
    let mut flat = BTreeMap::new();
    for (field, value) in machine.as_object().into_iter().flatten() {
        match value.as_object().filter(|_| MAPS.contains(&field.as_str())) {
            Some(entries) => flat.extend(entries.iter().map(|(key, value)| (format!("{field}/{key}"), value))),
            None => _ = flat.insert(field.clone(), value),
        }
    }
    flat
}

pub(super) fn hash_fields(machine: &Value) -> FieldHashes {
    flatten(machine).into_iter().map(|(path, value)| (path, fnv1a(&value.to_string()))).collect()
}

/// Applies to `current` the changes from the file that was last `applied` to the `desired` one.
pub(super) fn merge(current: &Value, applied: &FieldHashes, desired: &Value) -> Value {
    let hashes = hash_fields(desired);
    let is_edited = |path: &String| applied.get(path) != hashes.get(path);
    let kept = flatten(current).into_iter().filter(|(path, _)| !is_edited(path));
    let mut merged = Value::Object(Map::new());
    for (path, value) in kept.chain(flatten(desired).into_iter().filter(|(path, _)| is_edited(path))) {
        match path.split_once('/') {
            Some((field, key)) => merged[field][key] = value.clone(),
            None => merged[path] = value.clone(),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn manual_change_stays_unless_the_file_changes_that_field() {
        let applied = hash_fields(&json!({ "image": "app:1", "user": "a", "env": { "A": "1", "B": "1", "C": "1" } }));
        let current = json!({ "image": "app:2", "user": "a", "env": { "A": "mine", "B": "mine", "D": "mine" } });
        let desired = json!({ "image": "app:1", "env": { "A": "1", "B": "2", "C": "1" }, "files": { "/a/b": "x" } });
        let env = json!({ "A": "mine", "B": "2", "D": "mine" });
        assert_eq!(
            merge(&current, &applied, &desired),
            json!({ "image": "app:2", "env": env, "files": { "/a/b": "x" } })
        );
    }
}
