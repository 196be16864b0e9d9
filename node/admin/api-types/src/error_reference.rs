//! Generates docs/reference/errors.md from the declaration of [`Code`] and the mapping in [`Class`].
#![expect(clippy::disallowed_methods, reason = "this test compares a checked-in file")]

use fabric::Code;

use crate::failure::Class;

const INTRODUCTION: &str = "# Error codes

<!-- Generated from fabric/src/codes.rs. To update: SMARTNODE_UPDATE_SNAPSHOTS=1 make test -->

Every [API error](api.md) has a stable `code`, which determines its HTTP status and the command's
[exit code](../guides/cli.md#exit-codes). Match on the code: the wording of `detail` and `hint` may change.
";

fn render() -> String {
    let mut page = INTRODUCTION.to_owned();
    for section in Code::SECTIONS {
        page += &format!("\n## {}\n\n{}\n\n", section.title, section.introduction);
        page += "| code | HTTP | exit | meaning |\n|---|---|---|---|\n";
        for (code, meaning) in section.meanings {
            let class = Class::from_code(code);
            page += &format!("| `{code}` | {} | {} | {meaning} |\n", class.http_status(), class.exit_code());
        }
    }
    page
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
