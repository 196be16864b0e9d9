//! Tests that small inputs that expand enormously are rejected before they exhaust memory.

use smartnode_compose::bundle::{BundledFile, FileBundle};
use smartnode_compose::plan::{Plan, plan};
use smartnode_compose::{Result, Variables};

const EXPANSION_ERROR: &str = "variables and references expand to at least";
const MEMORY_ERROR: &str = "the expanded project needs at least";

/// Plans a project with the files `f0`, `f1` and so on. The variables `LONG` and `HOME` have 100,000 bytes.
fn plan_files(compose: &str, files: &[String]) -> Result<Plan> {
    let mut bundle = FileBundle::default();
    for (n, text) in files.iter().enumerate() {
        bundle.files.insert(format!("/p/f{n}"), BundledFile { bytes: text.clone().into(), is_executable: false });
    }
    let variables = Variables::from(["LONG", "HOME"].map(|name| (name.to_owned(), long_text())));
    plan(&bundle, &bundle.load(compose, ("shop", "/p"), &variables)?)
}

fn long_text() -> String {
    "x".repeat(100_000)
}

/// Repeats a pattern, with a counter in place of `#`.
fn numbered(pattern: &str, count: usize) -> String {
    (0..count).map(|n| pattern.replace('#', &n.to_string())).collect()
}

fn services(count: usize, keys: &str) -> String {
    format!("services:\n{}", numbered(&format!("  s#: {{image: a, {keys}}}\n"), count))
}

#[track_caller]
fn assert_refused(compose: &str, files: &[String], expected: &str) {
    let problem = plan_files(compose, files).map(drop).unwrap_err();
    assert!(problem.message.contains(expected), "{problem}");
}

#[test]
fn variables_stop_expanding_at_the_limit() {
    let doubling = [format!("A=xx\n{}", "A=$A$A\n".repeat(24))];
    assert_refused(&services(1, "env_file: f0"), &doubling, EXPANSION_ERROR);
    assert_refused(&services(1, "label_file: f0"), &doubling, EXPANSION_ERROR);
    assert_refused("include: [{path: f1, env_file: f0}]", &doubling, EXPANSION_ERROR);
    assert_refused(&format!("x-a: {}", "$LONG".repeat(30)), &[], EXPANSION_ERROR);
    assert_refused(&services(30, "environment: [LONG]"), &[], EXPANSION_ERROR);
    assert_refused(&services(30, "env_file: f0"), &["LONG".to_owned()], EXPANSION_ERROR);
}

#[test]
fn aliases_extends_and_includes_are_charged_in_bytes() {
    assert_refused(&format!("x-a: &a {}\nx-b: [{}]", long_text(), "*a,".repeat(30)), &[], EXPANSION_ERROR);
    assert_refused(&format!("x-a: {}{}{}", "&a [".repeat(50), "1,".repeat(8_000), "]".repeat(50)), &[], MEMORY_ERROR);
    assert_refused(&(services(30, "extends: base") + "  base: {image: $LONG}"), &[], EXPANSION_ERROR);
    assert_refused(&services(30, "extends: {file: f0, service: s0}"), &[services(1, "user: $LONG")], EXPANSION_ERROR);
    let doubling = (1..20).map(|n| format!("include: [f{n}, ./f{n}]")).chain(["services: {}".to_owned()]);
    assert_refused("include: [f0]", &doubling.collect::<Vec<_>>(), MEMORY_ERROR);
}

#[test]
fn long_chains_do_not_overflow_the_stack() {
    let chain: String = (0..5_000).map(|n| format!("  s{n}: {{extends: s{}}}\n", n + 1)).collect();
    assert_refused(&format!("services:\n{chain}"), &[], "exceeds the limit of 32 levels");
    let files: Vec<String> = (1..5_000).map(|n| format!("include: [f{n}]")).collect();
    assert_refused("include: [f0]", &files, "exceeds the limit of 32 levels");
}

#[test]
fn short_forms_are_charged_at_their_expanded_size() {
    for keys in [
        format!("ports: [{}]", "1-256,".repeat(200)),
        format!("command: {}", "a ".repeat(310_000)),
        format!("depends_on: [{}]", numbered("d#,", 33_000)),
        format!("links: [{}]", numbered("d#,", 33_000)),
        format!("extra_hosts: {{{}: [{}]}}", "h".repeat(1_000), "1,".repeat(33_000)),
        format!("label_file: [{}]", numbered("~/#,", 400)),
    ] {
        assert_refused(&services(1, &keys), &[], MEMORY_ERROR);
    }
}

#[test]
fn a_plan_is_charged_for_every_copy_of_a_file_or_declaration() {
    assert_refused(&services(400, "volumes: ['./f0:/f']"), &[long_text()], MEMORY_ERROR);
    for declaration in ["content: $LONG", "environment: LONG", "file: f0"] {
        let compose = format!("{}configs: {{c: {{{declaration}}}}}", services(400, "configs: [c]"));
        assert_refused(&compose, &[long_text()], MEMORY_ERROR);
    }
    assert_refused(&(services(400, "volumes_from: [b]") + "  b: {image: a, volumes: [/$LONG]}"), &[], MEMORY_ERROR);
}

#[test]
fn files_count_towards_the_text_limit() {
    let compose = services(1, "env_file: f0");
    let comment = "#".repeat((2 << 20) - compose.len());
    plan_files(&compose, std::slice::from_ref(&comment)).unwrap();
    assert_refused(&compose, &[comment + "#"], "total 2097153 bytes, which exceeds the limit of 2097152 bytes");
}

#[test]
fn many_services_can_share_large_files() {
    let base = services(100, &format!("environment: [{}]", numbered("B#=value,", 50)));
    let compose = services(100, "extends: {file: f0, service: s#}, env_file: f1");
    let plan = plan_files(&compose, &[base, numbered("SETTING_#=value\n", 300)]).unwrap();
    assert_eq!((plan.services.len(), plan.services[99].machine.env.len()), (100, 350));
}

#[test]
fn the_lowest_network_priority_does_not_overflow() {
    let compose = services(1, &format!("networks: {{a: {{priority: {}}}, b: }}", i64::MIN)) + "networks: {a: , b: }";
    assert_eq!(plan_files(&compose, &[]).unwrap().services[0].machine.networks[0].network, "shop-b");
}
