//! The differences between two versions of a project. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use smartnode_api_types::types::VersionDifference;
use smartnode_compose::plan::names::{fnv1a, sanitize};

use super::history::Resolved;
use super::spec::ProjectSpec;

/// Longer values are truncated.
const VALUE_CHARS_MAX: usize = 500;

/// A version's values by their keys.
pub(super) type Settings = BTreeMap<Vec<String>, String>;

fn collect(settings: &mut Settings, path: &[&str], value: &Value) {
    match value {
        Value::Object(entries) => {
            entries.iter().for_each(|(key, value)| collect(settings, &[path, &[key.as_str()]].concat(), value))
        }
        _ => {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            settings.insert(path.iter().map(|key| (*key).to_owned()).collect(), text);
        }
    }
}

pub(super) fn settings(project: &str, spec: &ProjectSpec, resolved: &Resolved) -> Settings {
    let mut settings = Settings::new();
    let mut add = |path: &[&str], value: &Value| collect(&mut settings, path, value);
    add(&[], &spec.source.compose);
    for (path, file) in &spec.source.files {
        add(&["files", path], &format!("checksum {:016x}", fnv1a(&file.content)).into());
    }
    spec.folders.iter().for_each(|(path, folder)| add(&["files", path], &format!("image {}", folder.image).into()));
    spec.secrets.iter().for_each(|(name, version)| add(&["secrets", name, "version"], &(*version).into()));
    for key in spec.source.compose["services"].as_object().into_iter().flat_map(|services| services.keys()) {
        let name = sanitize(&format!("{project}-{key}"));
        if let Some(image) = resolved.images.get(&name) {
            add(&["services", key, "digest"], &format!("{}@{:.10}", image.label(), image.digest).into());
        }
        for (field, value) in resolved.edits.get(&name).into_iter().flatten() {
            add(&["services", key, &format!("manual {field}")], value);
        }
    }
    settings
}

/// Replaces the values of the services `keys` with those of `base`.
pub(super) fn keep_services(settings: &mut Settings, base: Option<&Settings>, keys: &BTreeSet<String>) {
    let is_kept = |path: &[String]| matches!(path, [section, key, ..] if section == "services" && keys.contains(key));
    settings.retain(|path, _| !is_kept(path));
    settings.extend(
        base.into_iter().flatten().filter(|(path, _)| is_kept(path)).map(|(path, value)| (path.clone(), value.clone())),
    );
}

pub(super) fn between(before: &Settings, after: &Settings) -> Vec<VersionDifference> {
    let paths: BTreeSet<_> = before.keys().chain(after.keys()).filter(|it| before.get(*it) != after.get(*it)).collect();
    let short = |value: &String| value.chars().take(VALUE_CHARS_MAX).collect();
    let difference = |path: &Vec<String>| VersionDifference {
        path: path.clone(),
        before: before.get(path).map(short),
        after: after.get(path).map(short),
    };
    // A version whose images were never found has no digests.
    let is_known = |it: &VersionDifference| it.after.is_some() || it.path.get(2).is_none_or(|field| field != "digest");
    paths.into_iter().map(difference).filter(is_known).collect()
}

/// One line per changed service or section, with no values except images.
pub(super) fn summarize(diff: &[VersionDifference]) -> Vec<String> {
    let mut changes: BTreeMap<&str, BTreeMap<&str, String>> = BTreeMap::new();
    for VersionDifference { path, after, .. } in diff {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        let (subject, field, text) = match (&path[..], after) {
            (&["services", service, "digest" | "image"], Some(image)) => (service, "image", format!("image {image}")),
            (&["services", subject, field, ..] | &[subject, field, ..], _) => (subject, field, field.to_owned()),
            _ => continue,
        };
        changes.entry(subject).or_default().insert(field, text);
    }
    changes
        .into_iter()
        .map(|(name, fields)| format!("{name}: {}", Vec::from_iter(fields.into_values()).join(", ")))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn summary_names_fields_and_shows_only_images() {
        let version = |image: &str, value: &str| {
            let mut spec = ProjectSpec::default();
            spec.source.compose =
                json!({ "services": { "web": { "image": image, "environment": { "A": value, "B": "b" } } } });
            settings("shop", &spec, &Resolved::default())
        };
        let diff = between(&version("app:1", "old"), &version("app:2", "new"));
        assert_eq!(
            (diff.len(), diff[0].path.join("."), diff[0].before.as_deref()),
            (2, "services.web.environment.A".into(), Some("old"))
        );
        assert_eq!(summarize(&diff), ["web: environment, image app:2"]);
    }
}
