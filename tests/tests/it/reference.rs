//! Checks that the manual lists every event and metric in the sources, and no obsolete ones, and that its table of
//! contents and links are complete.
//!
//! Names are found by the surrounding source text, such as `gauge("` before a metric. A name that is constructed in
//! another way is not found, and is wrongly reported as obsolete if the docs list it.
#![expect(clippy::disallowed_methods, reason = "this test reads the sources")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use smartnode_tests::project::{self, root};

/// The file that maps ledger commands to event kinds.
const EVENTS_FILE: &str = "node/core/telemetry/src/events/mod.rs";

type Names = BTreeSet<String>;
/// Code by the path of its file.
type Sources = BTreeMap<String, String>;

/// Product code without comments and tests. Each file is joined into one line, so that matching is independent of
/// formatting.
fn flattened_sources() -> Sources {
    let mut found = Sources::new();
    for (path, text) in project::sources() {
        let path = path.to_string_lossy().into_owned();
        let is_test = ["/tests/", "tests.rs", "/stub/", "/stub.rs"].iter().any(|part| path.contains(part));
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

/// Parses the table rows in one section of the reference. Returns each row as (names in the first cell, all cells).
fn table_rows(section: &str) -> Vec<(Vec<String>, Vec<String>)> {
    let page = fs::read_to_string(root().join("docs/reference/telemetry.md")).unwrap();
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
        ("node/admin/api-types/src/event_names.rs", "&str = \"", "\""),
        ("node/machines/agent", "record_event(\"", "\""),
        ("node/data/volumes", "volume_event(\"", "\""),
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
    kinds.extend(names_in(&sources, ("node/admin/api-types/src/event_names.rs", ", \"", "\")")));
    assert_same_names(&kinds, &documented_names("Events"));
}

#[test]
fn reference_lists_every_metric() {
    let sources = flattened_sources();
    let telemetry = "node/core/telemetry/src";
    let patterns = [
        (telemetry, "gauge(\"", "\""),
        (telemetry, "gauge(&format!(\"", "{"),
        (telemetry, "registry.register(\"", "\""),
        ("node/machines/agent", "registry.register(\"", "\""),
        ("node/net/ingress", "registry.register(\"", "\""),
        ("node/net/http-proxy", "registry.register(\"", "\""),
        ("node/net/tcp-tunnel", "registry.register(\"", "\""),
    ];
    let node_metrics = patterns.into_iter().flat_map(|prefix| names_in(&sources, prefix));
    let api_metrics = names_in(&sources, ("node/admin/api", "registry.register(\"", "\""));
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

/// The Markdown files below a directory.
fn pages_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { pages_below(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

/// The text of a page without its code blocks.
fn read_prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("```").step_by(2).collect()
}

/// The targets of a page's links, except URLs.
fn link_targets(page: &Path) -> Vec<String> {
    let prose = read_prose(page);
    let targets = prose.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    targets.filter(|target| !target.contains("://")).map(str::to_owned).collect()
}

/// The anchors that GitHub and mdBook derive from a page's headings.
fn anchors(page: &Path) -> Names {
    let is_dropped = |c: char| !c.is_alphanumeric() && !" -_".contains(c);
    let to_anchor = |heading: &str| heading.replace(is_dropped, "").trim().to_lowercase().replace(' ', "-");
    read_prose(page).lines().filter(|line| line.starts_with('#')).map(to_anchor).collect()
}

#[test]
fn table_of_contents_lists_every_page() {
    let docs = root().join("docs");
    let summary = docs.join("SUMMARY.md");
    let listed: BTreeSet<PathBuf> = link_targets(&summary).iter().map(|target| docs.join(target)).collect();
    let pages: BTreeSet<PathBuf> = pages_below(&docs).into_iter().filter(|page| *page != summary).collect();
    let differences: Vec<_> = pages.symmetric_difference(&listed).collect();
    assert!(differences.is_empty(), "only in docs/ or only in SUMMARY.md: {differences:?}");
}

#[test]
fn links_in_the_manual_resolve() {
    let mut pages = pages_below(&root().join("docs"));
    pages.extend(["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md"].map(|name| root().join(name)));
    let mut errors = Vec::new();
    for page in &pages {
        for target in link_targets(page) {
            let (file, anchor) = target.split_once('#').unwrap_or((target.as_str(), ""));
            let path = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let is_found = path.exists() && (anchor.is_empty() || anchors(&path).contains(anchor));
            if !is_found {
                errors.push(format!("{}: {target} not found", page.display()));
            }
        }
    }
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}
