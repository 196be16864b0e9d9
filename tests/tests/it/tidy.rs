//! Automated project rules: sizes, import directions, no sleeping in tests, and an accurate ARCHITECTURE.md.
#![expect(clippy::disallowed_methods, reason = "this test reads the sources")]

use std::collections::BTreeSet;
use std::fs;

use smartnode_tests::imports::{back_edges, cycles, imports};
use smartnode_tests::project::{packages, root, sources};

const FILE_LINES_MAX: usize = 800;
const FUNCTION_LINES_MAX: usize = 70;
/// Maximum files in an import cycle: to understand one of them, a reader has to read all.
const CYCLE_FILES_MAX: usize = 3;
/// Pairs of a package and an extra dependency that only its tests may use.
const DEV_DEPENDENCIES: [(&str, &str); 3] = [("platform", "fabric"), ("node", "api"), ("node", "member")];

fn assert_no_errors(errors: Vec<String>) {
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

#[test]
fn files_stay_within_the_line_limit() {
    let long = sources().into_iter().filter_map(|(path, text)| {
        let lines = text.lines().count();
        (lines > FILE_LINES_MAX).then(|| format!("{}: {lines} lines, at most {FILE_LINES_MAX}", path.display()))
    });
    assert_no_errors(long.collect());
}

/// Line number, declaration and length of each function. In rustfmt's layout the closing brace is below the `fn`.
fn functions(text: &str) -> Vec<(usize, String, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut found = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        let code = line.trim_start();
        let starts = [
            "fn ",
            "pub fn ",
            "async fn ",
            "pub async fn ",
            "pub(crate) fn ",
            "pub(super) fn ",
            "pub(crate) async fn ",
            "pub(super) async fn ",
            "unsafe fn ",
            "const fn ",
            "pub const fn ",
        ];
        if !starts.iter().any(|start| code.starts_with(start)) {
            continue;
        }
        let close = format!("{}}}", &line[..line.len() - code.len()]);
        // A declaration without a body, possibly over several lines.
        let ends = lines[at..].iter().find(|line| line.ends_with(';') || line.ends_with('{'));
        if ends.is_some_and(|line| line.ends_with(';')) {
            continue;
        }
        let Some(end) = lines[at..].iter().position(|candidate| *candidate == close) else { continue };
        let body_is_ours = lines[at..at + end].iter().any(|inner| inner.ends_with('{'));
        if body_is_ours {
            found.push((at + 1, code.to_owned(), end + 1));
        }
    }
    found
}

#[test]
fn functions_stay_within_the_line_limit() {
    let mut errors = Vec::new();
    for (path, text) in sources() {
        for (line, name, length) in functions(&text) {
            // A single `match` over all commands, so that the compiler reports an unhandled one.
            let is_table = path.ends_with("raft-store/src/state/mod.rs") && name.starts_with("fn execute(");
            if length > FUNCTION_LINES_MAX && !is_table {
                errors.push(format!("{}:{line}: {length} lines, at most {FUNCTION_LINES_MAX}: {name}", path.display()));
            }
        }
    }
    assert_no_errors(errors);
}

#[test]
fn sources_have_no_todo_or_debug_markers() {
    let words = [concat!("todo", "!("), concat!("unimplemented", "!("), concat!("dbg", "!("), concat!("FIX", "ME")];
    let mut errors = Vec::new();
    for (path, text) in sources() {
        for (at, line) in text.lines().enumerate() {
            errors.extend(
                words
                    .iter()
                    .filter(|word| line.contains(**word))
                    .map(|word| format!("{}:{}: {word}", path.display(), at + 1)),
            );
        }
    }
    assert_no_errors(errors);
}

/// Only polling loops may sleep (functions named `until`, `eventually` or `poll...`), and tests with virtual time: on a
/// paused tokio clock.
#[test]
fn tests_wait_for_conditions_not_for_time() {
    let word = concat!("sleep", "(");
    let mut errors = Vec::new();
    for (path, text) in sources() {
        let is_test = path.starts_with("tests")
            || path.components().any(|part| part.as_os_str() == "tests")
            || path.ends_with("tests.rs");
        if !is_test || path.ends_with("tests/src/poll.rs") || text.contains("start_paused") {
            continue;
        }
        let mut function = "";
        for (at, line) in text.lines().enumerate() {
            if let Some((_, rest)) = line.split_once("fn ") {
                function = rest;
            }
            let polls = ["until", "eventually", "poll"].iter().any(|name| function.starts_with(name));
            if line.contains(word) && !polls && !line.trim_start().starts_with("//") {
                errors.push(format!("{}:{}: {}", path.display(), at + 1, line.trim()));
            }
        }
    }
    assert_no_errors(errors);
}

#[test]
fn ignored_tests_state_their_requirement() {
    let mut errors = Vec::new();
    for (path, text) in sources() {
        for (at, line) in text.lines().enumerate() {
            let code = line.trim_start();
            if code.starts_with("#[ignore") && !code.starts_with("#[ignore = \"needs ") {
                errors.push(format!("{}:{}: {code}", path.display(), at + 1));
            }
        }
    }
    assert_no_errors(errors);
}

/// The packages that each package may use, as in ARCHITECTURE.md.
#[test]
fn packages_depend_in_one_direction() {
    let allowed = [
        ("compose", ""),
        ("fabric", ""),
        ("platform", ""),
        ("raft-store", "fabric"),
        ("netvirt", "fabric"),
        ("node/runtime", "fabric"),
        ("node/storage", "fabric"),
        ("node/kv", "fabric"),
        ("node/vm", "fabric"),
        ("node/api", "fabric netvirt kv"),
        ("node/console", ""),
        ("node/outward", ""),
        ("node/door", "fabric netvirt"),
        ("node/lab", "fabric netvirt runtime"),
        ("node/settings", "fabric api"),
        ("node/deploy", "fabric compose api"),
        ("node/backup", "fabric raft-store storage kv settings"),
        ("node/member", "fabric raft-store netvirt runtime storage vm api settings"),
        ("node/machines", "fabric raft-store netvirt runtime storage vm api settings backup member"),
        ("node/traffic", "fabric raft-store netvirt runtime kv api door outward settings member machines"),
        ("node/tend", "fabric raft-store runtime api settings member machines traffic"),
        (
            "node/backend",
            "fabric raft-store netvirt runtime storage kv api door outward settings deploy backup member machines traffic tend",
        ),
        (
            "node/daemon",
            "fabric raft-store netvirt runtime storage kv api console outward settings backup member machines traffic tend backend",
        ),
        ("node/cli", "compose fabric platform netvirt runtime storage kv vm api lab settings deploy backup"),
        ("node", "fabric runtime vm daemon cli"),
        (
            "sim",
            "fabric raft-store netvirt runtime storage vm api outward settings member machines traffic backend daemon",
        ),
        ("tests/fuzz", "compose fabric netvirt storage"),
        ("tests", "fabric raft-store netvirt lab"),
    ];
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let members = workspace.lines().find_map(|line| line.strip_prefix("members = [")).unwrap();
    let members: BTreeSet<&str> = members.split('"').skip(1).step_by(2).collect();
    assert_eq!(members, allowed.map(|(folder, _)| folder).into(), "every package has its line here");
    let mut errors = Vec::new();
    for (folder, permitted) in allowed {
        let manifest = fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap();
        let mut is_dev = false;
        for line in manifest.lines() {
            is_dev |= line == "[dev-dependencies]";
            let used = line.split(['.', ' ', '=']).next().unwrap_or_default();
            let used = used.strip_prefix("smartnode-").unwrap_or(used);
            let is_ours = allowed.iter().any(|(folder, _)| folder.rsplit('/').next() == Some(used));
            let is_for_tests = is_dev && DEV_DEPENDENCIES.contains(&(folder, used));
            if is_ours && !is_for_tests && !permitted.split(' ').any(|permitted| permitted == used) {
                errors.push(format!("{folder} depends on {used}"));
            }
        }
    }
    assert_no_errors(errors);
}

#[test]
fn files_import_in_one_direction() {
    let mut errors = Vec::new();
    for (package, files) in packages() {
        for imports in ["lib.rs", "main.rs"].map(|root| imports(&files, root)) {
            for cycle in cycles(&imports).iter().filter(|cycle| cycle.len() > CYCLE_FILES_MAX) {
                errors.push(format!(
                    "{package}/src: {} files import from each other in a circle, at most {CYCLE_FILES_MAX} may: {}",
                    cycle.len(),
                    Vec::from_iter(cycle.iter().copied()).join(", ")
                ));
                for ((file, from), names) in back_edges(&imports).iter().filter(|((file, _), _)| cycle.contains(file)) {
                    errors.push(format!("    {file} closes it: it imports {names:?} from {from}"));
                }
            }
        }
    }
    assert_no_errors(errors);
}

/// Only their own packages use the types of these libraries.
#[test]
fn libraries_stay_inside_their_packages() {
    let owners = [
        ("openraft", &["raft-store", "sim"][..]),
        ("foca", &["fabric"]),
        ("chitchat", &["fabric"]),
        ("quinn", &["fabric", "netvirt", "sim"]),
        ("hyper", &["node/api", "node/door", "node/kv", "node/machines/src/readings", "platform"]),
        ("rquickjs", &["platform", "node/console"]),
        ("goblin", &["node/storage"]),
        ("granit_parser", &["compose"]),
        ("seccompiler", &["node/runtime"]),
    ];
    let mut errors = Vec::new();
    for (path, text) in sources() {
        for (library, packages) in owners {
            let is_allowed = packages.iter().any(|package| path.starts_with(package));
            let used = text.lines().any(|line| {
                !line.trim_start().starts_with("//")
                    && (line.contains(&format!("{library}::")) || line.contains(&format!("use {library}")))
            });
            if used && !is_allowed && !path.starts_with("tests/tests/it/tidy.rs") {
                errors.push(format!("{} uses {library}", path.display()));
            }
        }
    }
    assert_no_errors(errors);
}

/// The map in ARCHITECTURE.md names every module directory, and no obsolete one.
#[test]
fn architecture_map_matches_the_modules() {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let mut errors = Vec::new();
    let mut existing = BTreeSet::new();
    for (path, _) in sources() {
        let Some((package, module)) = path.to_str().unwrap().split_once("/src/") else { continue };
        let module = module.split('/').next().unwrap_or_default();
        existing.insert(format!("{package}/src/{}", module.trim_end_matches(".rs")));
    }
    for module in &existing {
        if !["lib", "main", "tests"].iter().any(|plain| module.ends_with(&format!("/{plain}")))
            && !page.contains(&format!("`{module}`"))
        {
            errors.push(format!("ARCHITECTURE.md does not name `{module}`"));
        }
    }
    for word in page.split('`').skip(1).step_by(2).filter(|word| word.contains("/src/")) {
        if !existing.contains(word) && !root().join(word).exists() {
            errors.push(format!("ARCHITECTURE.md names `{word}`, which is not there"));
        }
    }
    assert_no_errors(errors);
}

/// "What is absent" in ARCHITECTURE.md, as far as the sources can show it.
#[test]
fn architecture_exclusions_hold() {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let absences = [
        ("`netvirt` never reads Raft", "netvirt", "raft_store"),
        ("`fabric` knows no HTTP", "fabric", "axum"),
        ("`raft-store` starts no process", "raft-store", "Command::new"),
        ("`raft-store` opens no socket", "raft-store", "UdpSocket"),
    ];
    let mut errors = Vec::new();
    for (claim, package, word) in absences {
        if !page.contains(claim) {
            errors.push(format!("ARCHITECTURE.md no longer says: {claim}"));
        }
        let used = sources().into_iter().filter(|(path, text)| path.starts_with(package) && text.contains(word));
        errors.extend(used.map(|(path, _)| format!("{} contains {word}, yet: {claim}", path.display())));
    }
    assert_no_errors(errors);
}

/// If this variable is set, the test rewrites the section of docs/figures.md from the committed results.
const UPDATE_VAR: &str = "SMARTNODE_WRITE_FIGURES";

#[test]
fn figures_page_matches_committed_results() {
    let page = fs::read_to_string(root().join("docs/figures.md")).unwrap();
    let results = fs::read_to_string(root().join("tests/benches/results.json")).unwrap();
    let results = serde_json::from_str(&results).unwrap();
    let generated =
        smartnode_tests::report::replace_section(&page, &results).expect("the page has the marks of its section");
    if std::env::var_os(UPDATE_VAR).is_some() {
        return fs::write(root().join("docs/figures.md"), generated).unwrap();
    }
    assert!(generated == page, "the figures are not those of results.json: make bench RECORD=1 writes both");
}
