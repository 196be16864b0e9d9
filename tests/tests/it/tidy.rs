//! Automated project rules: import directions, no sleeping in tests, and an accurate ARCHITECTURE.md.
#![expect(clippy::disallowed_methods, reason = "this test reads the sources")]

use std::collections::BTreeSet;
use std::fs;

use smartnode_tests::imports::{back_edges, find_cycles, find_imports, group_by_module};
use smartnode_tests::project::{packages, root, sources};

/// Maximum number of files or modules in an import cycle: to understand one of them, a reader has to read all.
const CYCLE_SIZE_MAX: usize = 3;

fn assert_no_errors(errors: Vec<String>) {
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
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

/// Tests may sleep only in polling functions (whose names start with `until`, `wait_until`, `sleep_until`, `eventually`
/// or `poll`), or on a paused tokio clock.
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
            let polls = ["until", "wait_until", "sleep_until", "eventually", "poll"]
                .iter()
                .any(|name| function.starts_with(name));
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

/// The directories of all packages, from the lowest layer up.
fn layers() -> Vec<String> {
    let rows = include_str!("dependencies.txt").lines().filter(|line| !line.starts_with('#'));
    rows.map(|row| row.split_once(':').unwrap().0.to_owned()).collect()
}

/// The directories of the packages in the first table of ARCHITECTURE.md.
fn packages_in_architecture() -> BTreeSet<String> {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let mut directories = BTreeSet::new();
    for (folder, cells) in page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("/` |")) {
        if root().join(folder).join("Cargo.toml").exists() {
            directories.insert(folder.to_owned());
        }
        directories.extend(cells.split('`').skip(1).step_by(2).map(|name| format!("{folder}/{name}")));
    }
    directories
}

#[test]
fn architecture_lists_every_package() {
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let (members, _) = workspace.split_once("members = [").unwrap().1.split_once(']').unwrap();
    let members: BTreeSet<String> = members.split('"').skip(1).step_by(2).map(str::to_owned).collect();
    assert_eq!(members, packages_in_architecture());
    assert_eq!(members, layers().into_iter().collect());
}

/// A package may depend only on those before it in `dependencies.txt`. Its tests may use any.
#[test]
fn packages_depend_in_one_direction() {
    let directories = layers();
    let mut errors = Vec::new();
    for (index, directory) in directories.iter().enumerate() {
        let manifest = fs::read_to_string(root().join(directory).join("Cargo.toml")).unwrap();
        for line in manifest.lines().take_while(|line| *line != "[dev-dependencies]") {
            let dependency = line.split(['.', ' ', '=']).next().unwrap_or_default().trim_start_matches("smartnode-");
            if directories[index..].iter().any(|later| later.rsplit('/').next() == Some(dependency)) {
                errors.push(format!("{directory} depends on {dependency}, which follows it in dependencies.txt"));
            }
        }
    }
    assert_no_errors(errors);
}

/// A new dependency between packages is a design decision, so it must be added to `dependencies.txt`.
#[test]
fn packages_have_only_the_listed_dependencies() {
    let directories = layers();
    let mut errors = Vec::new();
    for directory in &directories {
        let mut rows = include_str!("dependencies.txt").lines();
        let row = rows.find_map(|row| row.strip_prefix(directory)?.strip_prefix(':')).unwrap_or_default();
        let mut allowed = row.split('|').next().unwrap_or_default();
        for line in fs::read_to_string(root().join(directory).join("Cargo.toml")).unwrap().lines() {
            if line == "[dev-dependencies]" {
                allowed = row;
            }
            let dependency = line.split(['.', ' ', '=']).next().unwrap_or_default().trim_start_matches("smartnode-");
            let is_ours = directories.iter().any(|other| other.rsplit('/').next() == Some(dependency));
            if is_ours && !allowed.split(' ').any(|name| name == dependency) {
                errors.push(format!("{directory} depends on {dependency}, which dependencies.txt does not list"));
            }
        }
    }
    assert_no_errors(errors);
}

#[test]
fn files_and_modules_import_in_one_direction() {
    let mut errors = Vec::new();
    for (package, files) in packages() {
        let by_file = ["lib.rs", "main.rs"].map(|root| find_imports(&files, root));
        for graph in by_file.into_iter().flat_map(|graph| [group_by_module(&graph), graph]) {
            for cycle in find_cycles(&graph).iter().filter(|cycle| cycle.len() > CYCLE_SIZE_MAX) {
                errors.push(format!("{package}/src: import cycle with more than {CYCLE_SIZE_MAX} members: {cycle:?}"));
                for ((user, origin), names) in back_edges(&graph).iter().filter(|(edge, _)| cycle.contains(edge.0)) {
                    errors.push(format!("    {user} imports {names:?} from {origin}"));
                }
            }
        }
    }
    assert_no_errors(errors);
}

/// Clients of the admin API use the declared operations, so that the compiler checks their requests.
#[test]
fn api_clients_contain_no_urls() {
    let mut errors = Vec::new();
    for (path, text) in sources() {
        let is_client = [
            "node/admin/cli/src",
            "node/projects/deploy/src",
            "node/projects/git-follower/src",
            "node/protection/sites/src",
        ]
        .iter()
        .any(|it| path.starts_with(it));
        if !is_client || path.iter().any(|part| part == "tests" || part == "tests.rs") {
            continue;
        }
        let code = text.lines().take_while(|line| *line != "mod tests {").enumerate();
        for (index, line) in code.filter(|(_, line)| !line.trim_start().starts_with("//")) {
            if ["/v1/", "\"/healthz", "\"/readyz", "\"/metrics"].iter().any(|it| line.contains(it)) {
                errors.push(format!("{}:{}: use an operation from api-types/src/ops", path.display(), index + 1));
            }
        }
    }
    assert_no_errors(errors);
}

/// Each of these libraries may be used only by the packages listed for it.
#[test]
fn libraries_stay_inside_their_packages() {
    let owners = [
        ("openraft", &["raft-store", "sim"][..]),
        ("foca", &["fabric"]),
        ("chitchat", &["fabric"]),
        ("quinn", &["fabric", "netvirt", "sim"]),
        (
            "hyper",
            &[
                "node/admin/api",
                "node/admin/api-types",
                "node/net/http-proxy",
                "node/apps/kv",
                "node/machines/agent",
                "node/apps/js-engine",
                "node/apps/bindings",
                "node/apps/workerd",
            ],
        ),
        ("rquickjs", &["node/apps/js-engine", "node/admin/console"]),
        ("goblin", &["node/data/image-store"]),
        ("rusty_s3", &["node/net/http-client"]),
        ("granit_parser", &["node/projects/compose"]),
        ("encoding_rs", &["node/core/text"]),
        ("seccompiler", &["node/machines/runtime"]),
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

/// The OpenAPI derives would slow `cargo install`, and nodes serve the checked-in document.
#[test]
fn only_tests_enable_the_openapi_feature() {
    let mut errors = Vec::new();
    for directory in layers() {
        let manifest = fs::read_to_string(root().join(&directory).join("Cargo.toml")).unwrap();
        for line in manifest.lines().take_while(|line| *line != "[dev-dependencies]") {
            let requires_utoipa = line.starts_with("utoipa") && !line.contains("optional = true");
            if requires_utoipa || line.contains("openapi\"") {
                errors.push(format!("{directory} compiles utoipa outside of tests: {line}"));
            }
        }
    }
    assert_no_errors(errors);
}

#[test]
fn architecture_stays_short() {
    let words = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap().split_whitespace().count();
    assert!(words <= 2500, "ARCHITECTURE.md has {words} words: move details into module headers");
}

#[test]
fn source_paths_in_contributor_docs_exist() {
    let mut errors = Vec::new();
    for page in ["ARCHITECTURE.md", "CONTRIBUTING.md", "docs/development/extending.md"] {
        let text = fs::read_to_string(root().join(page)).unwrap();
        let paths = text.split('`').skip(1).step_by(2).filter(|code| code.contains("/src/"));
        errors.extend(paths.filter(|path| !root().join(path).exists()).map(|path| format!("{page}: {path} not found")));
    }
    assert_no_errors(errors);
}

/// Checks the claims under "Invariants" in ARCHITECTURE.md that a text search can verify.
#[test]
fn architecture_exclusions_hold() {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let absences = [
        ("`netvirt` never reads Raft", "netvirt", "raft_store"),
        ("`fabric` contains no HTTP", "fabric", "axum"),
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

/// If this environment variable is set, the test below regenerates the benchmark tables in the manual from the
/// committed results.
const UPDATE_VAR: &str = "SMARTNODE_WRITE_FIGURES";

#[test]
fn figures_page_matches_committed_results() {
    let results = fs::read_to_string(root().join("tests/benches/results.json")).unwrap();
    let results: smartnode_tests::report::Results = serde_json::from_str(&results).unwrap();
    for row in &results.rows {
        let is_hash = row.commit.len() >= 7 && row.commit.bytes().all(|byte| byte.is_ascii_hexdigit());
        assert!(is_hash, "row {} has the invalid commit {:?}", row.id, row.commit);
    }
    for page in smartnode_tests::report::PAGES {
        let text = fs::read_to_string(root().join(page.path)).unwrap();
        let generated = smartnode_tests::report::replace_section(page, &text, &results).expect("the page has markers");
        if std::env::var_os(UPDATE_VAR).is_some() {
            fs::write(root().join(page.path), generated).unwrap();
        } else {
            assert!(generated == text, "{} differs from results.json: rerun with {UPDATE_VAR}=1", page.path);
        }
    }
}
