//! How exit codes, versions and operations are interpreted.

use serde_json::json;
use smartnode_api_types::types::{App, AppVersion, Commit, GitBranchStatus, Operation};

use crate::outcome::{Cause, Failed, Release, Success};

fn attempt() -> GitBranchStatus {
    GitBranchStatus { name: "shop".into(), commit: "c".into(), base_version: 1, started_ms: 100, ..Default::default() }
}

fn operation(kind: &str, state: &str, code: Option<&str>, time_ms: u64) -> Operation {
    let error = code.map(|code| json!({ "title": "", "status": 500, "detail": "why", "code": code }));
    let operation = json!({
        "id": "1", "kind": kind, "subject": "shop", "state": state, "phase": "", "progress_permille": 0,
        "version": (kind != "build").then_some(2), "created_ms": time_ms, "updated_ms": time_ms, "error": error,
    });
    serde_json::from_value(operation).unwrap()
}

#[test]
fn a_build_that_timed_out_or_was_cancelled_is_not_repeated_but_a_lost_one_is() {
    let build = |code, time_ms| vec![operation("build", "failed", Some(code), time_ms)];
    for (code, operations, expected) in [
        (Some(1), vec![], Cause::Commit),
        (Some(2), vec![], Cause::Commit),
        (Some(6), build("timeout", 200), Cause::Commit),
        (Some(5), build("cancelled", 200), Cause::Commit),
        (Some(6), build("timeout", 50), Cause::Unclear),
        (Some(3), vec![], Cause::Unclear),
        (Some(7), build("unreachable", 200), Cause::Outage),
        (None, vec![], Cause::Outage),
    ] {
        assert_eq!(Cause::of_exit(code, &attempt(), &operations), expected, "{code:?}");
    }
}

#[test]
fn an_apps_release_is_found_from_its_versions_and_operations() {
    let version = |number| AppVersion { number, created_ms: 0, commit: Some(Commit::new("c", "main", "")) };
    let release = |current, newest, operations: &[Operation]| {
        let app = App { version: current, versions: (1..=newest).map(version).collect(), ..App::default() };
        Release::of_app(&attempt(), &app, operations)
    };
    let (released, failed) = (Ok(Success::Released), Err(Failed::new(Cause::Commit, "why")));
    assert_eq!(release(1, 1, &[]), Release::Absent);
    assert_eq!(release(1, 1, &[operation("deploy", "failed", Some("failed"), 50)]), Release::Absent);
    assert_eq!(release(1, 1, &[operation("deploy", "running", None, 200)]), Release::Running);
    assert_eq!(release(1, 1, &[operation("deploy", "failed", Some("failed"), 200)]), Release::Ended(failed));
    assert_eq!(release(1, 2, &[]), Release::Undecided);
    assert_eq!(release(2, 2, &[]), Release::Ended(released.clone()));
    // A user has rolled the app back since.
    assert_eq!(release(1, 2, &[operation("deploy", "done", None, 200)]), Release::Ended(released));
}
