//! Failovers of large volumes, and of volumes with a snapshot schedule. The scripts have no recorded output.

use crate::runs::spawn_sim;

/// Starts the database on h2, with a copy on h3.
const DEPLOYMENT: &str = "at 2s cordon h1,h3
    at 2s database deploy
    at 3s uncordon h3
    at 6s uncordon h1
    at 6s expect database on h2";

fn expect_success(settings: &str, steps: &str) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("volumes.scenario");
    #[expect(clippy::disallowed_methods, reason = "a file of the test")]
    std::fs::write(&path, format!("{settings}\n{DEPLOYMENT}\n{steps}\n")).unwrap();
    spawn_sim(&format!("scenario {} --seed 1", path.display())).expect_success();
}

#[test]
fn large_corrupt_copy_is_promoted_then_stopped_and_repaired() {
    // The cordon makes the failover choose the corrupt copy.
    let steps = "at 6s database enlarge
        at 11s cordon h1
        at 12s crash h2 for 28s
        at 12500ms corrupt h3
        at 36s expect reached damage-found-in-use
        at 36s expect database down
        at 36s uncordon h1
        at 36s database repair
        at 48s expect database on h1
        at 48s expect reached earlier-retained";
    expect_success("database machine copies 2\nseconds 55", steps);
}

#[test]
fn large_corrupt_copy_is_rejected_if_its_volume_is_verified_first() {
    let steps = "at 6s database enlarge
        at 6s database verify-first
        at 8s crash h2 for 14s
        at 9s corrupt h3
        at 21s expect reached copies-rejected
        at 21s expect database down
        at 39s expect database on h2";
    expect_success("database machine copies 1\nseconds 40", steps);
}

#[test]
fn scheduled_snapshots_survive_a_failover_and_stay_within_their_retention() {
    let steps = "at 6s database schedule-snapshots
        at 14s crash h2 for 16s
        at 29s expect database on h3
        at 44s expect reached snapshots-on-two-nodes
        at 44s expect reached snapshot-expired";
    expect_success("database machine copies 1\nseconds 45", steps);
}
