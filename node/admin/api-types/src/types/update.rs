//! Machine updates, and which fields apply immediately or need a restart.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Machine, MachineSpec};
use crate::json::deserialize_value;

/// Spec fields that can change while the machine runs. All others need a restart.
const LIVE_FIELDS: [&str; 14] = [
    "burst_cpu_millis",
    "burst_memory_bytes",
    "constraints",
    "cpu_millis",
    "domains",
    "firewall",
    "labels",
    "memory_bytes",
    "node",
    "on_loss",
    "pids_max",
    "preferences",
    "publish",
    "restart",
];

/// A machine update. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateMachine {
    /// Replaces all labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    /// A JSON merge patch (RFC 7386) for the spec: null resets a field to its default, an object such as `env` changes
    /// only the listed entries (null removes one), and a list replaces the whole list.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub spec: BTreeMap<String, Value>,
    /// Resolve the image name again, even if it is unchanged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pull: bool,
    /// Keep the disk when the image changes. Otherwise the machine gets a new disk and the old one is quarantined.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_disk: bool,
}

impl UpdateMachine {
    pub fn is_labels_only(&self) -> bool {
        self.spec.is_empty() && !self.pull
    }

    /// Returns `spec` with the patch applied. Fails on unknown fields and wrong types.
    pub fn applied_to(&self, spec: &MachineSpec) -> serde_json::Result<MachineSpec> {
        let mut merged = serde_json::to_value(spec)?;
        if let Some(labels) = &self.labels {
            merged["labels"] = serde_json::to_value(labels)?;
        }
        apply_merge_patch(&mut merged, &Value::Object(self.spec.clone().into_iter().collect()));
        let mut spec: MachineSpec = deserialize_value(merged)?;
        spec.domains = spec.domains.into_iter().map(super::machine::normalize_domain).collect();
        Ok(spec)
    }
}

/// Applies a JSON merge patch (RFC 7386, section 2).
pub(super) fn apply_merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else { return target.clone_from(patch) };
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Some(target) = target.as_object_mut() else { return };
    for (key, value) in patch {
        match value {
            Value::Null => drop(target.remove(key)),
            value => apply_merge_patch(target.entry(key.clone()).or_insert(Value::Null), value),
        }
    }
}

/// The JSON merge patch (RFC 7386) that turns `old` into `new`: null removes a field.
pub fn create_merge_patch(old: &Value, new: &Value) -> Value {
    let (Value::Object(old), Value::Object(new)) = (old, new) else { return new.clone() };
    let removed = old.keys().filter(|field| !new.contains_key(*field)).map(|field| (field.clone(), Value::Null));
    let changed = new.iter().filter(|(field, value)| old.get(*field) != Some(*value));
    let changed = changed
        .map(|(field, value)| (field.clone(), create_merge_patch(old.get(field).unwrap_or(&Value::Null), value)));
    Value::Object(removed.chain(changed).collect())
}

/// Names of the fields that differ.
pub(super) fn changed_fields(old: &Map<String, Value>, new: &Map<String, Value>) -> Vec<String> {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    names.into_iter().filter(|name| old.get(*name) != new.get(*name)).cloned().collect()
}

/// The spec fields that an update changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Changes {
    /// Fields that apply immediately.
    pub at_once: Vec<String>,
    /// Fields that need a restart, which is automatic if the desired state is running.
    pub by_restart: Vec<String>,
    /// Whether the machine gets a new disk. The old one is quarantined.
    pub new_disk: bool,
}

impl Changes {
    /// The differences between two specs.
    pub fn between(old: &MachineSpec, new: &MachineSpec) -> Self {
        let fields = |spec: &MachineSpec| match serde_json::to_value(spec) {
            Ok(Value::Object(fields)) => fields,
            _ => Map::new(),
        };
        let changed = changed_fields(&fields(old), &fields(new)).into_iter();
        // A VM's virtual hardware is sized by its caps, or by its guarantees if it has no caps.
        let cpus = |spec: &MachineSpec| spec.burst_cpu_millis.unwrap_or(spec.cpu_millis).div_ceil(1000).max(1);
        let memory = |spec: &MachineSpec| spec.burst_memory_bytes.unwrap_or(spec.memory_bytes) >> 20;
        let is_hardware = |name: &str| {
            (name.ends_with("cpu_millis") && cpus(old) != cpus(new))
                || (name.ends_with("memory_bytes") && memory(old) != memory(new))
        };
        let (at_once, by_restart) = changed
            .partition(|name| LIVE_FIELDS.contains(&name.as_str()) && (new.kind.is_default() || !is_hardware(name)));
        Changes { at_once, by_restart, new_disk: false }
    }
}

/// The result of a machine update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdatedMachine {
    /// The updated machine.
    #[serde(flatten)]
    pub machine: Machine,
    /// The changed fields.
    pub changes: Changes,
}

/// A machine's complete new spec, and how to apply it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineChange {
    pub spec: model::MachineSpec,
    /// The machine must restart: some fields cannot change while it runs.
    pub needs_restart: bool,
    /// See [`UpdateMachine::pull`].
    pub pull: bool,
    /// See [`UpdateMachine::keep_disk`].
    pub keep_disk: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec() -> MachineSpec {
        let env = [("A", "1"), ("B", "2")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        MachineSpec {
            env: env.into(),
            command: vec!["/bin/sh".into()],
            burst_cpu_millis: Some(2_000),
            ..MachineSpec::with_image("http")
        }
    }

    fn update(body: Value) -> UpdateMachine {
        serde_json::from_value(body).unwrap()
    }

    #[test]
    fn fields_are_merged_and_null_removes_a_value() {
        let patch = json!({"spec": {"env": {"A": null, "C": "3"}, "command": ["/bin/ls"], "burst_cpu_millis": null}});
        let new = update(patch).applied_to(&spec()).unwrap();
        let env: Vec<_> = new.env.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(
            (env, new.command, new.burst_cpu_millis),
            (vec!["B=2".into(), "C=3".into()], vec!["/bin/ls".into()], None)
        );
        assert_eq!(update(json!({})).applied_to(&spec()).unwrap(), spec());
        let unknown = update(json!({"spec": {"colour": "red"}})).applied_to(&spec()).unwrap_err();
        assert!(unknown.to_string().starts_with("unknown field `colour`"), "{unknown}");
        assert!(update(json!({"spec": {"image": null}})).applied_to(&spec()).is_err());
    }

    #[test]
    fn merging_a_difference_yields_the_new_value() {
        let old = serde_json::json!({"env": {"A": "1", "B": "2"}, "domains": ["a.example"], "image": "x"});
        let new = serde_json::json!({"env": {"B": "3"}, "user": "5", "image": "x"});
        let (patch, mut merged) = (create_merge_patch(&old, &new), old);
        assert_eq!(patch, serde_json::json!({"env": {"A": null, "B": "3"}, "domains": null, "user": "5"}));
        apply_merge_patch(&mut merged, &patch);
        assert_eq!(merged, new);
    }

    #[test]
    fn changes_are_split_into_live_and_restart_fields() {
        let changes = |body| {
            let update = update(body);
            let Changes { at_once, by_restart, .. } = Changes::between(&spec(), &update.applied_to(&spec()).unwrap());
            (at_once.join(" "), by_restart.join(" "))
        };
        let patch =
            json!({"spec": {"memory_bytes": 1 << 30, "workdir": "/srv", "env": {"A": "2"}, "restart": "never"}});
        assert_eq!(changes(patch), ("memory_bytes restart".into(), "env workdir".into()));
        assert_eq!(changes(json!({"labels": {"a": "b"}})), ("labels".into(), String::new()));
        assert_eq!(changes(json!({"spec": {"env": {"A": "1"}}})), (String::new(), String::new()), "it is so already");
    }

    #[test]
    fn live_fields_exist_in_the_spec() {
        let spec = MachineSpec { burst_memory_bytes: Some(1), node: Some("n1".into()), ..spec() };
        let (firewall, domains) = (vec!["deny in any".into()], vec!["a.example".into()]);
        let all = serde_json::to_value(MachineSpec { firewall, domains, ..spec }).unwrap();
        // These are missing only because fields with their default value are not serialized.
        let missing: Vec<_> = LIVE_FIELDS.iter().filter(|name| all.get(name).is_none()).collect();
        assert_eq!(missing, [&"constraints", &"on_loss", &"preferences"]);
    }
}
