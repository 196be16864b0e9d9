//! Checks that each shipped scenario passes and that its recorded output is up to date.

use std::path::{Path, PathBuf};

use crate::runs::{expect_all_succeed, spawn_sim};

/// Scenarios that run the random workload on many nodes, which takes minutes without optimization.
const LONG: [&str; 10] = [
    "behind-nat",
    "disk-lost",
    "half-paused",
    "isolated-node",
    "leader-deaf",
    "node-leaves",
    "sites-node-crash",
    "supervisors-hang",
    "volumes-moved",
    "worker-behind-nat-dies",
];

/// Returns the long scenarios and the others.
fn shipped_scenarios() -> (Vec<PathBuf>, Vec<PathBuf>) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
    #[expect(clippy::disallowed_methods, reason = "a directory of the sources")]
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut scripts: Vec<PathBuf> =
        entries.filter(|path| path.extension().is_some_and(|extension| extension == "scenario")).collect();
    scripts.sort();
    scripts.into_iter().partition(|path| LONG.iter().any(|name| path.file_stem().unwrap() == *name))
}

fn check_scenarios(scripts: impl Iterator<Item = PathBuf>) {
    let check = match std::env::var_os("SMARTNODE_UPDATE_SNAPSHOTS") {
        // The recordings depend on this cfg. An explicit seed checks a scenario's expectations without its recording.
        _ if cfg!(not(tokio_unstable)) => "--seed 1",
        Some(_) => "",
        None => "--check",
    };
    let commands: Vec<String> = scripts.map(|path| format!("scenario {} {check}", path.display())).collect();
    assert!(commands.len() >= 6, "{} scenarios", commands.len());
    expect_all_succeed(&commands);
}

/// Checks every sixth short scenario, starting at index `first`. The full set would exceed the time limit of one test.
fn check_shard(first: usize) {
    let (long, short) = shipped_scenarios();
    assert_eq!(long.len(), LONG.len(), "LONG names an unknown scenario");
    check_scenarios(short.into_iter().skip(first).step_by(6));
}

#[test]
#[ignore = "needs about ten minutes on two cores"]
fn long_scenarios_pass() {
    let (long, _) = shipped_scenarios();
    check_scenarios(long.into_iter());
}

#[test]
fn scenario_shard_0() {
    check_shard(0);
}

#[test]
fn scenario_shard_1() {
    check_shard(1);
}

#[test]
fn scenario_shard_2() {
    check_shard(2);
}

#[test]
fn scenario_shard_3() {
    check_shard(3);
}

#[test]
fn scenario_shard_4() {
    check_shard(4);
}

#[test]
fn scenario_shard_5() {
    check_shard(5);
}

fn write(path: &Path, script: &[u8]) {
    #[expect(clippy::disallowed_methods, reason = "a file of the test")]
    std::fs::write(path, script).unwrap();
}

#[test]
fn invalid_scenario_reports_line_and_column() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("bad.scenario");
    for (script, reason) in [
        (&b"nodes 3\nat 10s explode h1\n"[..], "bad.scenario: line 2, column 8: invalid action \"explode\""),
        (b"nodes 3\nat 10s \xff\n", "bad.scenario: line 2, column 8: invalid UTF-8"),
    ] {
        write(&path, script);
        let (code, _, stderr) = spawn_sim(&format!("scenario {}", path.display())).finish();
        assert_eq!(code, Some(2), "{stderr}");
        assert!(stderr.contains(reason), "{stderr}");
    }
}

#[test]
fn oversized_or_misnamed_scenario_file_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let endless = directory.path().join("endless.scenario");
    std::os::unix::fs::symlink("/dev/zero", &endless).unwrap();
    for (file, reason) in [
        (endless.as_path(), "endless.scenario exceeds the limit of 1048576 bytes"),
        ("/dev/zero".as_ref(), "invalid script name /dev/zero"),
    ] {
        let (code, _, stderr) = spawn_sim(&format!("scenario {}", file.display())).finish();
        assert_eq!(code, Some(2), "{stderr}");
        assert!(stderr.contains(reason), "{stderr}");
    }
}

#[test]
fn run_with_overridden_seed_is_not_recorded() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("short.scenario");
    write(&path, b"nodes 1\nseconds 20\nat 19s expect leader\n");
    let out = spawn_sim(&format!("scenario {} --seed 2", path.display())).expect_success();
    assert!(out.contains("leader: h1, live peers: 0, voters: 1, takeovers: 0"), "{out}");
    assert!(!path.with_extension("out").exists());
}

#[test]
fn action_failing_on_one_host_still_applies_to_others() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("down.scenario");
    write(&path, b"nodes 3\nseconds 25\nat 8s kill h1 for 1s\nat 8500ms pause h1,h2 for 100ms\n");
    let (code, out, stderr) = spawn_sim(&format!("scenario {}", path.display())).finish();
    assert_eq!(code, Some(1), "{stderr}");
    assert!(out.contains("pause h1,h2 for 100ms: the step has no effect"), "{out}");
    assert!(stderr.contains(" pauses=1"), "{stderr}");
}

#[test]
fn failed_expectation_is_recorded() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("wrong.scenario");
    let script = "nodes 3\nseconds 25\nat 8s wall leader 1s\nat 9s expect voters 2\nat 9s expect leader\n\
                  at 9s expect leader other\nat 24999ms expect no writes h1\n";
    write(&path, script.as_bytes());
    let (code, out, stderr) = spawn_sim(&format!("scenario {}", path.display())).finish();
    assert_eq!(code, Some(1), "{stderr}");
    let recorded = "       leader: h1, live peers: 2, voters: 3, takeovers: 0\n\
                    ok     at 8s wall leader 1s\n\
                    FAILED at 9s expect voters 2\n\
                    ok     at 9s expect leader\n\
                    FAILED at 9s expect leader other\n\
                    FAILED at 24999ms expect no writes h1\n\
                    FAILED invariants hold and the cluster converges after faults stop\n";
    assert!(out.starts_with(recorded), "{out}");
    for reason in
        ["expect voters 2: the voter count is 3 (at 9000 ms)", "clients stop writing 7 s before the end of the run"]
    {
        assert!(out.contains(reason), "{out}");
    }
    #[expect(clippy::disallowed_methods, reason = "a file of the test")]
    let saved = std::fs::read(path.with_extension("out")).unwrap();
    assert_eq!(saved, recorded.as_bytes());
}
