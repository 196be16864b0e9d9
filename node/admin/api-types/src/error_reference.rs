//! Generates docs/reference/errors.md from the meanings in `error_codes.tsv` and the mapping in [`Class`].
#![expect(clippy::disallowed_methods, reason = "this test compares a checked-in file")]

use crate::failure::Class;

const INTRODUCTION: &str = "# Error codes

<!-- Generated from node/admin/api-types/src/error_codes.tsv. To update: SMARTNODE_UPDATE_SNAPSHOTS=1 make test -->

Every [API error](api.md) has a stable `code`, which determines its HTTP status and the command's
[exit code](../guides/cli.md#exit-codes). Match on the code: the wording of `detail` and `hint` may change.
";

/// A line of the catalogue is `CODE<tab>MEANING`, or `## TITLE<tab>INTRODUCTION` for a new section.
fn render() -> String {
    let render_line = |line: &str| match line.split_once('\t').expect("two columns") {
        (title, text) if title.starts_with('#') => {
            format!("\n{title}\n\n{text}\n\n| code | HTTP | exit | meaning |\n|---|---|---|---|\n")
        }
        (code, meaning) => {
            let class = Class::from_code(code);
            format!("| `{code}` | {} | {} | {meaning} |\n", class.http_status(), class.exit_code())
        }
    };
    INTRODUCTION.to_owned() + &include_str!("error_codes.tsv").lines().map(render_line).collect::<String>()
}

#[test]
fn error_reference_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/errors.md");
    if std::env::var_os("SMARTNODE_UPDATE_SNAPSHOTS").is_some() {
        std::fs::write(path, render()).unwrap();
    }
    let is_current = std::fs::read_to_string(path).is_ok_and(|page| page == render());
    assert!(is_current, "docs/reference/errors.md is outdated; rerun with SMARTNODE_UPDATE_SNAPSHOTS=1");
}
