//! Helpers for update commands: flag values that may be `none`, patch fields, and a summary of the change.

use serde::Serialize;
use serde_json::{Map, Value, json};
use smartnode_settings::units::{self, ParseValueError, Ports};

/// A new value, or `none` to clear the current one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OrNone<T>(pub Option<T>);

/// Parses `none`, or delegates to `parse`.
pub(crate) fn or_none<T, E>(text: &str, parse: fn(&str) -> Result<T, E>) -> Result<OrNone<T>, E> {
    if text == "none" { Ok(OrNone(None)) } else { parse(text).map(|value| OrNone(Some(value))) }
}

pub(crate) fn cores_or_none(text: &str) -> Result<OrNone<u32>, ParseValueError> {
    or_none(text, units::parse_cpu)
}

pub(crate) fn size_or_none(text: &str) -> Result<OrNone<u64>, ParseValueError> {
    or_none(text, units::parse_size)
}

pub(crate) fn domain_or_none(text: &str) -> Result<OrNone<String>, ParseValueError> {
    or_none(text, units::parse_domain)
}

pub(crate) fn ports_or_none(text: &str) -> Result<OrNone<Ports>, ParseValueError> {
    or_none(text, units::parse_publish)
}

/// The ports that replace the current ones; `None` if the flag was not given.
pub(crate) fn ports_patch(flags: &[OrNone<Ports>]) -> Option<Value> {
    let ports: Vec<&[_]> = flags.iter().filter_map(|ports| ports.0.as_deref()).collect();
    (!flags.is_empty()).then(|| json!(ports.concat()))
}

/// Returns a warning if `--image` without `--pull` left the image unchanged, although its registry tag may point to a
/// newer version.
pub(crate) fn stale_image_warning(reference: Option<&str>, changed: &[String]) -> Option<String> {
    let reference =
        reference.filter(|reference| !reference.contains('@') && !changed.iter().any(|field| field == "image"))?;
    Some(format!("warning: the image is unchanged; add --pull to check the registry for a newer {reference}"))
}

/// The values of a repeatable flag, without `none`.
pub(crate) fn values<T: Clone>(items: &[OrNone<T>]) -> Vec<T> {
    items.iter().filter_map(|item| item.0.clone()).collect()
}

pub(crate) fn has_none<T>(items: &[OrNone<T>]) -> bool {
    items.iter().any(|item| item.0.is_none())
}

/// A list that replaces the current one; `None` if no item was given.
pub(crate) fn list_patch<T: Serialize>(items: Vec<OrNone<T>>) -> Option<Value> {
    (!items.is_empty()).then(|| json!(items.into_iter().filter_map(|item| item.0).collect::<Vec<_>>()))
}

/// A merge patch that sets and removes map entries.
pub(crate) fn map_patch(set: Vec<(String, String)>, removed: Vec<String>) -> Option<Value> {
    let removed = removed.into_iter().map(|key| (key, Value::Null));
    let all: Map<String, Value> = removed.chain(set.into_iter().map(|(key, value)| (key, value.into()))).collect();
    (!all.is_empty()).then_some(Value::Object(all))
}

/// Parses JSON, and treats invalid JSON as a plain string, so that users need not quote strings.
pub(crate) fn parse_json_or_string(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| text.into())
}

/// Summarizes a change. `fields` holds groups of changed fields, each with a phrase for how it is applied; `extra`
/// describes further effects.
pub(crate) fn summarize(name: &str, fields: [(&[String], &str); 2], extra: Option<&str>, dry_run: bool) -> String {
    let flag_name = |field: &String| field.trim_end_matches("_millis").trim_end_matches("_bytes").replace('_', "-");
    let join = |fields: &[String]| fields.iter().map(flag_name).collect::<Vec<_>>().join(", ");
    let changed = fields.into_iter().filter(|(fields, _)| !fields.is_empty());
    let parts: Vec<String> =
        changed.map(|(fields, how)| format!("{} {how}", join(fields))).chain(extra.map(str::to_owned)).collect();
    match (parts.is_empty(), dry_run) {
        (true, _) => format!("{name} unchanged"),
        (false, true) => format!("would update {name}: {}", parts.join("; ")),
        (false, false) => format!("updating {name}: {}", parts.join("; ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_registry_tag_suggests_pull() {
        assert!(stale_image_warning(Some("app:latest"), &["env".into()]).unwrap().contains("--pull"));
        assert_eq!(stale_image_warning(Some("app:latest"), &["image".into()]), None);
        assert_eq!(stale_image_warning(Some("app@sha256:00"), &[]), None);
        assert_eq!(stale_image_warning(None, &[]), None);
    }
}
