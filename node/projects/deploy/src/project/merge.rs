//! The three-way merge of machine settings: a field that was changed elsewhere stays, unless the file has changed it
//! too. Does no I/O.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use smartnode_compose::plan::names::fnv1a;

/// Fields whose entries merge separately.
const MAPS: [&str; 5] = ["env", "files", "labels", "secrets", "sysctls"];

/// Labels that deployments manage.
const OWN_LABELS: [&str; 3] =
    [super::steps::CHECKSUM_LABEL, fabric::model::ONE_SHOT_LABEL, fabric::model::NO_DOWNGRADE_LABEL];

/// A hash of each value that a file has set, by `FIELD` or `FIELD/KEY`.
pub(super) type FieldHashes = BTreeMap<String, u64>;

/// Values by `FIELD` or `FIELD/KEY`. Null removes a value.
pub(super) type Edits = BTreeMap<String, Value>;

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
    assemble(kept.chain(flatten(desired).into_iter().filter(|(path, _)| is_edited(path))))
}

/// The changes between two machine specs. A version records its image separately, and a rollback keeps secrets.
pub(super) fn edits_between(before: &Value, after: &Value) -> Edits {
    let (before, after) = (flatten(before), flatten(after));
    let changed = before.keys().chain(after.keys()).filter(|path| before.get(*path) != after.get(*path));
    let recorded = changed.filter(|path| {
        *path != "image"
            && !path.starts_with("secrets/")
            && !OWN_LABELS.iter().any(|label| path.strip_prefix("labels/") == Some(label))
    });
    recorded.map(|path| (path.clone(), after.get(path).copied().cloned().unwrap_or_default())).collect()
}

/// Those of the `recorded` edits that still distinguish `machine` from the file.
pub(super) fn remaining_edits<'a>(machine: &Value, file: &Value, recorded: impl Iterator<Item = &'a Edits>) -> Edits {
    let (mut edits, recorded) = (edits_between(file, machine), recorded.collect::<Vec<_>>());
    edits.retain(|path, value| recorded.iter().any(|it| it.get(path) == Some(value)));
    edits
}

/// Resets the `recorded` edits to the file's values, and applies those of the `restored` version.
pub(super) fn restore_edits<'a>(
    machine: &Value,
    file: &Value,
    recorded: impl Iterator<Item = &'a Edits>,
    restored: Option<&Edits>,
) -> Value {
    let (mut values, file) = (flatten(machine), flatten(file));
    values.extend(
        recorded.flat_map(Edits::keys).map(|path| (path.clone(), file.get(path).copied().unwrap_or(&Value::Null))),
    );
    values.extend(restored.into_iter().flatten().map(|(path, value)| (path.clone(), value)));
    assemble(values.into_iter().filter(|(_, value)| !value.is_null()))
}

fn assemble<'a>(values: impl Iterator<Item = (String, &'a Value)>) -> Value {
    let mut merged = Value::Object(Map::new());
    for (path, value) in values {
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
    fn rollback_restores_the_manual_changes_of_its_version() {
        let (file, edited) = (json!({ "env": { "A": "1", "B": "1" } }), json!({ "env": { "A": "2" }, "user": "a" }));
        let recorded = [edits_between(&file, &edited)];
        assert_eq!(restore_edits(&edited, &file, recorded.iter(), None), file);
        assert_eq!(restore_edits(&file, &file, recorded.iter(), recorded.first()), edited);
        let later_file = json!({ "env": { "A": "2" } });
        assert_eq!(remaining_edits(&edited, &later_file, recorded.iter()), [("user".to_owned(), json!("a"))].into());
    }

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
