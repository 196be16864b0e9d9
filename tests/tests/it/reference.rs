//! Checks that docs/reference.md and docs/errors.md list every event, metric and error code in the sources, and no
//! obsolete ones.
//!
//! Names are found by the surrounding source text, such as `Refusal::new("` before an error code. A name that is
//! constructed in another way is not found, and is wrongly reported as obsolete if the docs list it.
#![expect(clippy::disallowed_methods, reason = "this test reads the sources")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use smartnode_tests::project::{self, root};

/// The file that maps ledger commands to event kinds.
const EVENTS_FILE: &str = "node/telemetry/src/events/mod.rs";

type Names = BTreeSet<String>;
/// Code by the path of its file.
type Sources = BTreeMap<String, String>;

/// Product code without comments and tests. Each file is joined into one line, so that matching is independent of
/// formatting.
fn flattened_sources() -> Sources {
    let mut found = Sources::new();
    for (path, text) in project::sources() {
        let path = path.to_string_lossy().into_owned();
        let is_test = ["/tests/", "tests.rs", "/fake/", "/fake.rs"].iter().any(|part| path.contains(part));
        if is_test || path.starts_with("tests/") || path.starts_with("sim/") {
            continue;
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let lines: Vec<&str> = code.lines().map(str::trim).filter(|line| !line.starts_with("//")).collect();
        found.insert(path, lines.join(" ").replace("( ", "("));
    }
    found
}

/// Finds the lower-case names that appear between `before` and `after`.
fn names_between(code: &str, before: &str, after: &str) -> Names {
    let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '_';
    let tails = code.match_indices(before).map(|(at, _)| &code[at + before.len()..]);
    let split = tails.map(|rest| rest.split_at(rest.find(|c: char| !is_name_char(c)).unwrap_or(rest.len())));
    split.filter(|(name, rest)| !name.is_empty() && rest.starts_with(after)).map(|(name, _)| name.to_owned()).collect()
}

/// Like `names_between`, for all files whose path starts with `prefix`.
fn names_in(sources: &Sources, (prefix, before, after): (&str, &str, &str)) -> Names {
    let files = sources.iter().filter(|(path, _)| path.starts_with(prefix));
    let found: Names = files.flat_map(|(_, code)| names_between(code, before, after)).collect();
    assert!(!found.is_empty(), "{prefix} has no names between {before} and {after}: how are they written now?");
    found
}

/// Parses the table rows in one section of docs/reference.md. Returns each row as (names in the first cell, all cells).
fn table_rows(section: &str) -> Vec<(Vec<String>, Vec<String>)> {
    let page = fs::read_to_string(root().join("docs/reference.md")).unwrap();
    let (_, rest) = page.split_once(&format!("\n## {section}\n")).expect("the page has the section");
    let lines = rest.split("\n## ").next().unwrap_or_default().lines().filter(|line| line.starts_with("| `"));
    lines
        .map(|line| {
            let cells: Vec<String> = line.split('|').skip(1).map(|cell| cell.trim().to_owned()).collect();
            // Strip the `{labels}` suffix from metric names.
            let names = cells[0].split('`').skip(1).step_by(2).map(|name| name.split('{').next().unwrap_or_default());
            (names.map(str::to_owned).collect(), cells)
        })
        .collect()
}

fn documented_names(section: &str) -> Names {
    table_rows(section).into_iter().flat_map(|(names, _)| names).collect()
}

fn assert_same_names(actual: &Names, listed: &Names) {
    let missing = actual.difference(listed).map(|name| format!("the reference lacks `{name}`"));
    let obsolete = listed.difference(actual).map(|name| format!("the reference lists `{name}`, which does not exist"));
    let errors: Vec<String> = missing.chain(obsolete).collect();
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

#[test]
fn reference_lists_every_event_kind() {
    let sources = flattened_sources();
    let patterns = [
        ("fabric/src/membership/mod.rs", "(\"", "\", \""),
        ("node", "NewEvent { kind: \"", "\""),
        ("node/agent", "record_event(\"", "\""),
        ("node/volumes", " report(\"", "\""),
        (EVENTS_FILE, "(\"", "\", format!("),
        ("raft-store/src/state/services/reconcile.rs", "(\"", "\", reason!"),
    ];
    let mut kinds: Names = patterns.into_iter().flat_map(|prefix| names_in(&sources, prefix)).collect();
    // The patterns also match ordinary strings. Every event kind except "unwell" contains a hyphen.
    kinds.retain(|kind| kind.contains('-') || kind == "unwell");
    // A ledger command's event kind is its verb, unless `EVENTS_FILE` maps it to another name.
    let verbs = names_in(&sources, ("raft-store/src/command", "=> \"", "\""));
    let renamed = ["\" =>", "\" |"].map(|after| names_in(&sources, (EVENTS_FILE, " \"", after)));
    kinds.extend(verbs.into_iter().filter(|verb| verb.contains('-') && renamed.iter().all(|all| !all.contains(verb))));
    kinds.extend(names_in(&sources, ("node/api-types/src/event_names.rs", ", \"", "\")")));
    assert_same_names(&kinds, &documented_names("Events"));
}

#[test]
fn reference_lists_every_metric() {
    let sources = flattened_sources();
    let telemetry = "node/telemetry/src";
    let patterns = [
        (telemetry, "gauge(\"", "\""),
        (telemetry, "gauge(&format!(\"", "{"),
        (telemetry, "registry.register(\"", "\""),
        ("node/agent", "registry.register(\"", "\""),
        ("node/http-proxy", "registry.register(\"", "\""),
    ];
    let node_metrics = patterns.into_iter().flat_map(|prefix| names_in(&sources, prefix));
    let api_metrics = names_in(&sources, ("node/api", "registry.register(\"", "\""));
    let budgets = names_in(&sources, ("netvirt/src/budget.rs", "Self::new(\"", "\""));
    let budget_metrics = budgets.iter().flat_map(|kind| ["cpu", "throttled"].map(|it| format!("{kind}_{it}_seconds")));
    let metrics: Names = node_metrics
        .chain(budget_metrics)
        .map(|name| format!("smartnode_{name}"))
        .chain(api_metrics.into_iter().map(|name| format!("smartnode_http_{name}")))
        .collect();
    // Counters are exported with the suffix `_total`. Names built with `format!` are matched by prefix.
    let to_source_name = |name: String| {
        let name = name.trim_end_matches("_total");
        let stem = metrics.iter().find(|metric| metric.ends_with('_') && name.starts_with(metric.as_str()));
        stem.cloned().unwrap_or_else(|| name.to_owned())
    };
    assert_same_names(&metrics, &documented_names("Metrics").into_iter().map(to_source_name).collect());
}

/// Patterns of the first `match` in a function, each with its value.
fn match_arms(code: &str, function: &str) -> BTreeMap<String, String> {
    let (_, rest) = code.split_once(function).expect("the function is there");
    let (_, rest) = rest.split_once("match ").expect("it has a match");
    let (_, rest) = rest.split_once('{').expect("it has arms");
    let arms = rest.split('}').next().unwrap_or_default().split(',').filter_map(|arm| arm.split_once("=>"));
    arms.flat_map(|(patterns, value)| patterns.split('|').map(move |pattern| (pattern.trim(), value.trim())))
        .map(|(pattern, value)| (pattern.to_owned(), value.to_owned()))
        .collect()
}

#[test]
fn reference_lists_every_error_code() {
    let sources = flattened_sources();
    let failure = &sources["node/api-types/src/failure.rs"];
    let classes = match_arms(failure, "fn from_code(");
    let patterns = [
        ("fabric/src/codes.rs", "&str = \"", "\""),
        ("node/api-types/src/types", "const SNAPSHOT_IN_TRANSIT: &str = \"", "\""),
        ("node/agent", "const VOLUME_POPULATING: &str = \"", "\""),
        ("node/agent", "const STOPPING: &str = \"", "\""),
        ("node/sites", "const LINK_REVOKED: &str = \"", "\""),
        ("node/sites", "const LINK_VERSION: &str = \"", "\""),
        ("node/sites", "const TWO_PRIMARIES: &str = \"", "\""),
        ("node/sites", "const LINK_IN_USE: &str = \"", "\""),
        ("", "Refusal::new(\"", "\""),
        ("", "Failure::new(\"", "\""),
    ];
    let mut codes: Names = patterns.into_iter().flat_map(|prefix| names_in(&sources, prefix)).collect();
    codes.extend(classes.keys().flat_map(|pattern| names_between(pattern, "\"", "\"")));
    // Also find codes that are passed as a constant defined in the same file.
    for code in sources.values() {
        for call in code.split("Refusal::new(").skip(1) {
            let constant = call.split(',').next().unwrap_or_default();
            codes.extend(names_between(code, &format!("const {constant}: &str = \""), "\""));
        }
    }
    let catalogue = fs::read_to_string(root().join("node/api-types/src/error_codes.tsv")).unwrap();
    assert_same_names(&codes, &names_between(&catalogue, "\n", "\t"));
}
