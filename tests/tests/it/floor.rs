//! Checks that only the ledger's replay and the migration package handle feature levels below the floor.
//!
//! A gate at or below `MIN_LEVEL` is always open, because no other component runs in such a cluster.
#![expect(clippy::disallowed_methods, reason = "reads the package scripts")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use raft_store::limits::MIN_LEVEL;
use smartnode_tests::project::{root, sources};

/// The state machine, the code that it calls, and the migration package.
const EXEMPT_PATHS: [&str; 10] = [
    "raft-store/src/state/",
    "raft-store/src/command.rs",
    "raft-store/src/command/",
    "raft-store/src/lease.rs",
    "raft-store/src/limits.rs",
    "raft-store/src/upgrade/",
    "fabric/src/model/",
    "fabric/src/reason/",
    "fabric/src/requirement.rs",
    "node/core/data-upgrade/",
];

/// Names that are no gates in these files: an export for the state machine, and a value in a released message.
const EXEMPT_NAMES: [(&str, &str); 2] =
    [("fabric/src/lib.rs", "REASON_CODES_LEVEL"), ("raft-store/src/feed/ingress.rs", "ROUTE_SOURCE_LEVEL")];

/// The numbered lines of a file before its test module, without comments.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    (1..).zip(lines).map(|(number, line)| (number, line.split("//").next().unwrap_or_default().trim()))
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|word| !word.is_empty())
}

/// The constants of a file that name a feature level.
fn level_constants(text: &str) -> BTreeMap<&str, u32> {
    let mut constants = BTreeMap::new();
    for (_, line) in code_lines(text) {
        if let Some((_, declaration)) = line.split_once("const ")
            && let Some((name, value)) = declaration.split_once(": u32 = ")
            && name.contains("_LEVEL")
            && let Ok(level) = value.trim_end_matches(';').parse()
        {
            constants.insert(name, level);
        }
    }
    constants
}

/// Whether a line compares a level with a number, and the result is the same at all levels from `floor` on.
fn compares_with_old_level(line: &str, floor: u32) -> bool {
    let tokens: Vec<&str> = line.split_whitespace().collect();
    let is_level = |token: &str| matches!(words(token).last(), Some("level" | "feature_level"));
    let number = |token: &str| words(token).next()?.parse::<u32>().ok();
    tokens.windows(3).any(|tokens| {
        // Level 0 means that the node has not received the level yet.
        let is_within = |token: &str, last: u32| number(token).is_some_and(|level| (1..=last).contains(&level));
        match tokens[1] {
            ">=" | "<" if is_level(tokens[0]) => is_within(tokens[2], floor),
            ">" | "<=" | "==" | "!=" if is_level(tokens[0]) => is_within(tokens[2], floor - 1),
            "<=" | ">" if is_level(tokens[2]) => is_within(tokens[0], floor),
            "<" | ">=" | "==" | "!=" if is_level(tokens[2]) => is_within(tokens[0], floor - 1),
            _ => false,
        }
    })
}

/// The functions of a file that only compare the feature level with one of `constants`, or with an old number.
fn gate_functions<'a>(text: &'a str, constants: &BTreeSet<&str>, floor: u32) -> Vec<&'a str> {
    let lines: Vec<&str> = code_lines(text).map(|(_, line)| line).collect();
    let mut functions = Vec::new();
    for lines in lines.windows(3) {
        let body = lines[1];
        let is_one_comparison = lines[2] == "}" && body.contains("feature_level") && !body.contains(['&', '|']);
        let is_old = words(body).any(|word| constants.contains(word)) || compares_with_old_level(body, floor);
        if is_one_comparison
            && is_old
            && lines[0].ends_with("-> bool {")
            && let Some((_, signature)) = lines[0].split_once("fn ")
        {
            functions.extend(words(signature).next());
        }
    }
    functions
}

/// Returns each line outside [`EXEMPT_PATHS`] that has a gate at or below `floor`.
fn find_old_gates(files: &[(String, String)], floor: u32) -> Vec<String> {
    let constants = files.iter().flat_map(|(_, text)| level_constants(text));
    let old_constants: BTreeSet<&str> = constants.filter(|(_, level)| *level <= floor).map(|(name, _)| name).collect();
    let is_exempt = |path: &str| EXEMPT_PATHS.iter().any(|exempt| path.starts_with(exempt));
    let exempt = files.iter().filter(|(path, _)| is_exempt(path));
    let functions: BTreeSet<&str> = exempt.flat_map(|(_, text)| gate_functions(text, &old_constants, floor)).collect();

    let mut gates = Vec::new();
    for (path, text) in files.iter().filter(|(path, _)| !is_exempt(path)) {
        // A file's own constant hides those of the same name in other files.
        let own = level_constants(text);
        let is_old = |word: &str| match own.get(word) {
            Some(level) => *level <= floor,
            None if EXEMPT_NAMES.contains(&(path.as_str(), word)) => false,
            None => old_constants.contains(word) || functions.contains(word),
        };
        for (number, line) in code_lines(text) {
            if words(line).any(is_old) || compares_with_old_level(line, floor) {
                gates.push(format!("{path}:{number}: {line}"));
            }
        }
    }
    gates
}

/// Tests may build states of old levels, to check the replay.
fn is_test(path: &Path) -> bool {
    path.iter().any(|part| part == "tests") || path.to_string_lossy().ends_with("tests.rs")
}

#[test]
fn no_gate_is_at_or_below_the_floor() {
    let product = sources().into_iter().filter(|(path, _)| !is_test(path));
    let files: Vec<(String, String)> = product.map(|(path, text)| (path.display().to_string(), text)).collect();
    let gates = find_old_gates(&files, MIN_LEVEL);
    assert!(
        gates.is_empty(),
        "every cluster has at least level {MIN_LEVEL}; delete these gates:\n{}",
        gates.join("\n")
    );
}

#[test]
fn constants_numbers_and_functions_are_found_when_the_floor_rises() {
    let state = "const COPY_LEVEL: u32 = 8;\npub fn has_copies(&self) -> bool {\nself.feature_level >= COPY_LEVEL\n}";
    let user = "if level < COPY_LEVEL {\nread(State::has_copies)\nread(|it| it.feature_level) >= 8\nlevel > 7\n8 <= level\n\
                level > 0 && level >= 9 // COPY_LEVEL";
    let files = [("raft-store/src/state/copies.rs", state), ("node/copies.rs", user)];
    let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
    assert_eq!(find_old_gates(&files, 7), [""; 0]);
    assert_eq!(find_old_gates(&files, 8).len(), 5);
}

#[test]
fn packages_check_the_same_floor() {
    let hooks = std::fs::read_to_string(root().join("contrib/package-hooks.sh")).unwrap();
    assert!(hooks.contains(&format!("min_level={MIN_LEVEL}\n")), "set min_level in contrib/package-hooks.sh");
}
