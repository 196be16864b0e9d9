//! Checks that the environment variables, API routes and fields of the previous release still exist, unless the
//! changelog lists them as removed. The CLI's unit tests check the released commands and flags.
#![expect(clippy::disallowed_methods, reason = "reads the recorded interfaces of releases")]

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

fn read_json(path: &str) -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// The response fields that the changelog's newest section lists as removed, each as `ROUTE: response .FIELD`.
fn removed_fields() -> Vec<String> {
    let changelog = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../CHANGELOG.md")).unwrap();
    let newest = changelog.split("\n## ").nth(1).unwrap();
    let mut fields = Vec::new();
    for row in newest.lines().filter(|line| line.starts_with("| API field |")) {
        let names: Vec<&str> = row.split('`').skip(1).step_by(2).collect();
        fields.push(format!("{}: response .{}", names[1].to_lowercase(), names[0]));
    }
    fields
}

/// Whether `lost` is the field `removed`, or a part of it.
fn is_within(lost: &str, removed: &str) -> bool {
    lost.strip_prefix(removed).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

#[test]
fn renamed_environment_variables_are_read_under_both_names() {
    let data = tempfile::tempdir().unwrap();
    // The values are invalid, so the error shows which one was read.
    let error = |variables: &[(&str, &str)]| {
        let mut command = Command::new(smartnode_tests::smartnode());
        command.args(["start", "--data-dir"]).arg(data.path()).envs(variables.iter().copied());
        String::from_utf8(command.output().unwrap().stderr).unwrap()
    };
    for (current, former) in
        [("SMARTNODE_INGRESS", "SMARTNODE_FRONT_DOOR"), ("SMARTNODE_RESERVED_MEMORY", "SMARTNODE_KEEP_MEMORY")]
    {
        assert!(error(&[(former, "old")]).contains("invalid value 'old'"), "{former}");
        assert!(error(&[(former, "old"), (current, "new")]).contains("invalid value 'new'"), "{current}");
    }
}

/// Collects the field paths of an OpenAPI schema, and whether each field is required.
struct FieldCollector<'a> {
    document: &'a Value,
    found: BTreeMap<String, bool>,
}

impl<'a> FieldCollector<'a> {
    fn of(document: &'a Value, schemas: impl Iterator<Item = &'a Value>) -> BTreeMap<String, bool> {
        let mut fields = FieldCollector { document, found: BTreeMap::new() };
        schemas.for_each(|schema| fields.add(schema, "", &mut Vec::new()));
        fields.found
    }

    fn add(&mut self, schema: &'a Value, prefix: &str, ref_stack: &mut Vec<&'a str>) {
        if let Some(name) = schema["$ref"].as_str() {
            if ref_stack.contains(&name) {
                return;
            }
            ref_stack.push(name);
            let target = self.document.pointer(name.trim_start_matches('#')).expect("the reference resolves");
            self.add(target, prefix, ref_stack);
            ref_stack.pop();
            return;
        }
        for kind in ["allOf", "anyOf", "oneOf"] {
            schema[kind].as_array().into_iter().flatten().for_each(|part| self.add(part, prefix, ref_stack));
        }
        if !schema["items"].is_null() {
            self.add(&schema["items"], &format!("{prefix}[]"), ref_stack);
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let path = format!("{prefix}.{name}");
            let required = schema["required"].as_array().is_some_and(|names| names.iter().any(|other| other == name));
            self.found.insert(path.clone(), required);
            self.add(field, &path, ref_stack);
        }
    }
}

fn schemas(content: &Value) -> impl Iterator<Item = &Value> {
    content["content"].as_object().into_iter().flat_map(|kinds| kinds.values()).map(|kind| &kind["schema"])
}

#[test]
fn released_routes_and_fields_stay_compatible() {
    let document = read_json("../node/openapi.v1.json");
    let mut lost = Vec::new();
    let release = read_json("data/4e83c0a6/surface.json");
    for (route, old) in release["api"].as_object().unwrap() {
        let (verb, path) = route.split_once(' ').unwrap();
        let new = &document["paths"][path][verb];
        if new.is_null() {
            lost.push(route.clone());
            continue;
        }
        let parameters = new["parameters"].as_array().into_iter().flatten();
        let parameters: BTreeMap<String, bool> = parameters
            .map(|parameter| (parameter["name"].as_str().unwrap().to_owned(), parameter["required"] == true))
            .collect();
        let body = FieldCollector::of(&document, schemas(&new["requestBody"]));
        let responses = new["responses"].as_object().unwrap().iter().filter(|(code, _)| code.starts_with('2'));
        let response = FieldCollector::of(&document, responses.flat_map(|(_, response)| schemas(response)));
        for (part, old, new) in [("parameter", &old["params"], &parameters), ("body", &old["body"], &body)] {
            let old = old.as_object().unwrap();
            lost.extend(
                old.keys().filter(|name| !new.contains_key(*name)).map(|name| format!("{route}: {part} {name}")),
            );
            let optional = |name: &String| old.get(name).is_none_or(|required| *required == false);
            // A required field is compatible if its parent object is new too.
            let has_old_parent =
                |name: &String| name.rsplit_once('.').is_none_or(|(at, _)| at.is_empty() || old.contains_key(at));
            let newly_required =
                new.iter().filter(|(name, required)| **required && optional(name) && has_old_parent(name));
            lost.extend(newly_required.map(|(name, _)| format!("{route}: {part} {name} is required now")));
        }
        let old_fields = old["answer"].as_array().unwrap().iter().map(|name| name.as_str().unwrap());
        let missing = old_fields.filter(|name| !response.contains_key(*name));
        lost.extend(missing.map(|name| format!("{route}: response {name}")));
    }
    for removed in removed_fields() {
        assert!(lost.contains(&removed), "listed in the changelog, but not removed: {removed}");
        lost.retain(|name| !is_within(name, &removed));
    }
    assert!(lost.is_empty(), "offered by the previous release, and gone:\n{}", lost.join("\n"));
}
