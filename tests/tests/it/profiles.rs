//! Checks the test configuration for mistakes that nextest does not report.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use smartnode_tests::project::{root, sources};

#[expect(clippy::disallowed_methods, reason = "reads the project's configuration")]
static CONFIG: LazyLock<String> =
    LazyLock::new(|| std::fs::read_to_string(root().join(".config/nextest.toml")).unwrap());

/// A profile's default filter, without whitespace.
fn profile_filter(profile: &str) -> String {
    let (_, section) = CONFIG.split_once(&format!("[profile.{profile}]")).expect("the profile exists");
    section.split("'''").nth(1).expect("the profile has a filter").split_whitespace().collect()
}

/// The full name of each test in this binary, and whether it is ignored by default.
fn list_tests() -> BTreeMap<String, bool> {
    let mut tests = BTreeMap::new();
    for (path, text) in sources() {
        let Ok(path) = path.strip_prefix("tests/tests/it") else { continue };
        let module = path.with_extension("").display().to_string().replace('/', "::");
        for test in text.split("\n#[test]\n").skip(1) {
            let (attributes, function) = test.split_once("fn ").expect("a test is a function");
            let (name, _) = function.split_once('(').expect("a function has a parameter list");
            tests.insert(format!("{module}::{name}"), attributes.contains("#[ignore"));
        }
    }
    tests
}

#[test]
fn every_test_named_in_the_configuration_exists() {
    let tests = list_tests();
    for (name, _) in CONFIG.split("test(=").skip(1).filter_map(|rest| rest.split_once(')')) {
        assert!(tests.contains_key(name), ".config/nextest.toml names an unknown test: {name}");
    }
}

#[test]
fn e2e_is_the_complement_of_the_other_profiles() {
    let [proofs, quick, long] = ["proofs", "quick", "long"].map(profile_filter);
    assert_eq!(profile_filter("e2e"), format!("all()-{proofs}-({quick})-({long})"));
}

#[test]
fn quick_includes_every_test_that_needs_no_root() {
    let quick = profile_filter("quick");
    for (name, _) in list_tests().iter().filter(|(_, is_ignored)| !**is_ignored) {
        let (module, _) = name.split_once("::").expect("a test is in a module");
        let is_listed = quick.contains(&format!("test(={name})")) || quick.contains(&format!("test(/^{module}::/)"));
        assert!(is_listed || module == "proofs", "add {name} to the quick profile");
    }
}
