//! Tests for the `swarm` command (multi-seed runs): seeds that must pass, and the output for seeds that fail.

use crate::runs::spawn_sim;

#[test]
fn pings_survive_a_swarm() {
    // Use only the `usual` faults, which exclude bandwidth limits: bare QUIC takes minutes to abandon a connection on a
    // congested link, while smartnode's transport times out sooner.
    spawn_sim("swarm --software ping --seconds 30 --nodes 4 --faults usual --from 100 --seeds 12").expect_success();
}

#[test]
fn the_transport_survives_a_swarm() {
    spawn_sim("swarm --software calls --seconds 40 --nodes 4 --from 100 --seeds 6").expect_success();
}

#[test]
fn the_ledger_survives_a_swarm() {
    spawn_sim("swarm --software ledger --seconds 40 --nodes 3 --from 100 --seeds 4").expect_success();
}

#[test]
fn whole_nodes_survive_a_swarm() {
    spawn_sim("swarm --software node --seconds 45 --nodes 3 --from 100 --seeds 6").expect_success();
}

#[test]
fn failures_are_listed_with_replay_commands() {
    let arguments = "swarm --software fragile --seconds 30 --faults daemon --from 3 --seeds 4 --jobs 2";
    let (code, out, stderr) = spawn_sim(arguments).finish();
    assert_eq!(code, Some(1), "{stderr}");
    assert!(out.contains("seeds 3 to 6: 0 passed, 4 failed"), "{out}");
    let (prefix, replay) = out.lines().find_map(|line| line.trim().split_once("smartnode-sim ")).unwrap();
    assert!(prefix.starts_with("replay: /"), "it can be pasted: {prefix}");
    assert_eq!(replay, "replay 3 --seconds 30 --nodes 3 --faults daemon --software fragile");
    let (code, timeline, _) = spawn_sim(replay).finish();
    assert_eq!(code, Some(1));
    assert!(timeline.contains("VIOLATION"), "{timeline}");
}

#[test]
fn crashed_run_fails_with_its_cause() {
    let (code, out, _) = spawn_sim("swarm --software leak-file --seconds 20 --seeds 1 --output json").finish();
    assert_eq!(code, Some(1), "{out}");
    let summary: serde_json::Value = serde_json::from_str(&out).unwrap();
    let violation = summary["failures"][0]["violations"][0].as_str().unwrap();
    assert!(violation.starts_with("crashed: signal: 6"), "{violation}");
    assert!(violation.contains("simulated software accessed a host file"), "{violation}");
}

#[test]
fn timed_out_run_fails() {
    let (code, out, _) = spawn_sim("swarm --seconds 3600 --seeds 1 --wall 1").finish();
    assert_eq!(code, Some(1), "{out}");
    assert!(out.contains("timeout: the run exceeded 1 s of wall-clock time"), "{out}");
}
