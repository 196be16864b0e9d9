//! Checks that each shipped scenario passes and that its recorded output is up to date.

use std::path::{Path, PathBuf};

use crate::runs::{expect_all_succeed, spawn_sim};

fn shipped_scenarios() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
    #[expect(clippy::disallowed_methods, reason = "a directory of the sources")]
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut scripts: Vec<PathBuf> =
        entries.filter(|path| path.extension().is_some_and(|extension| extension == "scenario")).collect();
    scripts.sort();
    scripts
}

/// Checks every sixth scenario, starting at index `first`. The full set would exceed the time limit of one test.
fn check_shard(first: usize) {
    let check = match std::env::var_os("SMARTNODE_UPDATE_SNAPSHOTS") {
        // The recordings depend on this cfg. An explicit seed checks a scenario's expectations without its recording.
        _ if cfg!(not(tokio_unstable)) => "--seed 1",
        Some(_) => "",
        None => "--check",
    };
    let scripts = shipped_scenarios().into_iter().skip(first).step_by(6);
    let commands: Vec<String> = scripts.map(|path| format!("scenario {} {check}", path.display())).collect();
    assert!(commands.len() >= 6, "{} scenarios", commands.len());
    expect_all_succeed(&commands);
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
