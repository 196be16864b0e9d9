//! Checks that the mutation patches still apply. `make mutants`, which takes an hour, checks that the simulator detects
//! each one.

use std::path::{Path, PathBuf};
use std::process::Command;

fn patches() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("mutants");
    #[expect(clippy::disallowed_methods, reason = "a directory of the sources")]
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.extension().is_some_and(|extension| extension == "patch")).collect()
}

#[test]
fn every_mutant_applies_and_names_its_invariant() {
    let patches = patches();
    assert!(patches.len() >= 16, "{} mutants", patches.len());
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    for patch in patches {
        #[expect(clippy::disallowed_methods, reason = "a file of the sources")]
        let text = std::fs::read_to_string(&patch).unwrap();
        let has_header =
            |head: &str| text.lines().any(|line| line.strip_prefix(head).is_some_and(|rest| !rest.trim().is_empty()));
        assert!(has_header("Bug: ") && has_header("Breaks: I"), "{} does not say what it is", patch.display());
        if let Some(name) = text.lines().find_map(|line| line.strip_prefix("Scenario: ")) {
            let script = root.join(format!("sim/scenarios/{name}.scenario"));
            #[expect(clippy::disallowed_methods, reason = "a file of the sources")]
            let script = std::fs::read_to_string(script);
            assert!(script.is_ok(), "{} names the unknown scenario {name}", patch.display());
        }
        let output = Command::new("git").args(["apply", "--check"]).arg(&patch).current_dir(root).output().unwrap();
        assert!(output.status.success(), "{}: {}", patch.display(), String::from_utf8_lossy(&output.stderr));
    }
}
