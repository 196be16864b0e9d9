//! Registry pushes and git sources while nodes fail. The script has no recorded output.

use crate::runs::expect_all_succeed;

const SCRIPT: &str = "database machine copies 1
    seconds 70
    at 12s crash leader for 8s
    at 26s kill follower for 5s
    at 36s cut leader from others
    at 44s heal
    at 55s expect reached delivery-pushed
    at 55s expect reached delivery-released
    at 55s expect reached delivery-followed
    at 55s expect reached delivery-follower-changed
    at 55s expect reached delivery-unfollowed
";

#[test]
fn pushes_and_git_sources_survive_a_swarm() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("delivery.scenario");
    #[expect(clippy::disallowed_methods, reason = "a file of the test")]
    std::fs::write(&path, SCRIPT).unwrap();
    expect_all_succeed(&[format!("scenario {} --seed 1", path.display()), "run --seed 5".into()]);
}
