//! Tests the command lines of git sources.

use serde_json::json;
use smartnode_api_types::types::{Commit, GitSettings};
use smartnode_git_follower::child::Release;

use super::parse;

#[test]
fn git_commands_parse() {
    for line in [
        "up --git git@git.example:shop -p shop -f a.yaml -e A=1 --domain web=shop.test=80 --stable-for 1s -d",
        "up -e TAG=2 --domain shop.test --commit 0a1b2c3 --commit-branch main",
        "git ls",
        "git poll shop --retry --wait",
        "git logs shop -f -n 5",
        "git unfollow shop --yes",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
    for line in ["up --branch main", "up --git u web", "up --git u --env-file f", "up --rollback --domain a.test"] {
        assert!(parse(line).is_err(), "{line}");
    }
}

#[test]
fn release_arguments_parse_and_contain_no_variables() {
    let settings: GitSettings = serde_json::from_value(json!({
        "files": ["-"], "stable_ms": 0, "health_path": "/up", "db": true, "variables": { "A": "password" },
        "domain": { "host": "shop.test", "service": "web", "port": 80 },
        "previews": { "domain": "p.test", "clone_volumes": true, "secrets": "s", "variables": { "A": "password" } },
    }))
    .unwrap();
    for (branch, is_app) in [("main", false), ("main", true), ("a/$(b)<c>", false), ("a/$(b)<c>", true)] {
        let commit = &Commit::new("0a1b2c3", branch, "--help");
        let arguments = Release { source: "shop", settings: &settings, commit, is_app }.arguments();
        let line = std::iter::once("smartnode".to_owned()).chain(arguments.clone());
        crate::parse(line.map(Into::into)).unwrap_or_else(|error| panic!("{arguments:?}: {error}"));
        assert_eq!(arguments.concat().contains("--health-path=/up--db"), is_app, "{arguments:?}");
        assert!(!arguments.concat().contains("password"), "{arguments:?}");
        assert_eq!(arguments.contains(&"--preview-of=shop".to_owned()), branch != "main", "{arguments:?}");
    }
}
