//! Checks that the ledger holds only what ARCHITECTURE.md allows.
#![expect(clippy::disallowed_methods, reason = "this test reads the sources")]

use std::collections::BTreeSet;

use smartnode_tests::project::root;

/// The text of a file between two markers.
fn section(path: &str, start: &str, end: &str) -> String {
    let text = std::fs::read_to_string(root().join(path)).unwrap();
    text.split_once(start).expect(start).1.split_once(end).expect(end).0.to_owned()
}

fn fields(file: &str, name: &str) -> BTreeSet<String> {
    let body = section(&format!("raft-store/src/state/{file}"), &format!("pub struct {name} {{\n"), "\n}");
    let declarations = body.lines().filter(|line| !line.trim_start().starts_with(['/', '#']));
    declarations.filter_map(|line| Some(line.split_once(": ")?.0.rsplit(' ').next()?.to_owned())).collect()
}

#[test]
fn architecture_lists_every_table_of_the_ledger() {
    let mut tables = fields("mod.rs", "State");
    assert!(tables.remove("metering"));
    tables.extend(fields("metering.rs", "Metering"));
    let list = section("ARCHITECTURE.md", "| the ledger may hold |", "\n\n");
    let listed: BTreeSet<String> = list.split('`').skip(1).step_by(2).map(str::to_owned).collect();
    let differences: Vec<_> = tables.symmetric_difference(&listed).collect();
    assert!(
        differences.is_empty(),
        "{differences:?}: only tenant and placement state belongs in the ledger and in the list"
    );
}
