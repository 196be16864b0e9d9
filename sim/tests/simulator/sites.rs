//! Runs with linked sites. The scenario shards and `make swarm` have the longer ones.

use crate::runs::{expect_all_succeed, spawn_sim};

#[test]
fn sites_keep_one_primary_through_a_cut_and_random_faults() {
    let scenario = format!("scenario {}/scenarios/sites-cut.scenario --check", env!("CARGO_MANIFEST_DIR"));
    expect_all_succeed(&[scenario, "run --software sites --nodes 3 --seconds 75 --seed 3".to_owned()]);
}

#[test]
fn sites_need_two_nodes() {
    let (code, _, stderr) = spawn_sim("run --software sites --nodes 1 --seed 1").finish();
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("linked sites need at least 2"), "{stderr}");
}
