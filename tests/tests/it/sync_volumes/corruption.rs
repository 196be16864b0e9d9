//! Corrupt blocks in the primary's image.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use smartnode_tests::poll;

use super::{COPY, Database, OBSERVER, PRIMARY, shell, wait_volume, waived_cluster};

const BLOCK_BYTES: usize = 4096;
const MARKER: &str = "original-block";
const READ_MARKER: &str = "dd if=/data/marker bs=4096 iflag=direct";

/// The block of the host's image that has the marker.
fn find_marker(db: &Database, host: usize) -> Option<usize> {
    let bytes = fs::read(db.cluster.volume_dir(0, "data", host).join("image")).unwrap();
    bytes.chunks(BLOCK_BYTES).position(|block| block.starts_with(MARKER.as_bytes()))
}

/// Writes the file `/data/marker`, and corrupts it on the primary.
fn corrupt_marker(db: &Database, primary: usize) {
    shell(&db.cluster, 0, "db", &format!("echo {MARKER} | dd of=/data/marker bs={BLOCK_BYTES} conv=sync,fsync"));
    let dir = db.cluster.volume_dir(0, "data", primary);
    smartnode_sync_volumes::server::checkpoint(&dir).unwrap();
    let (block, file) =
        (find_marker(db, primary).unwrap(), File::options().write(true).open(dir.join("image")).unwrap());
    file.write_all_at(b"corrupt", (block * BLOCK_BYTES) as u64).unwrap();
    file.sync_all().unwrap();
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn block_is_repaired_by_a_read_and_before_leaving_the_mode() {
    let (db, primary) = Database::start(waived_cluster(2, "syncrp"), &["data"], "sync");
    db.wait_in_sync(0);
    corrupt_marker(&db, primary);
    let read = db.cluster.exec(0, "db", &["/bin/sh", "-c", READ_MARKER]).ok();
    assert!(read.stdout.starts_with(MARKER), "{read:?}");
    poll::until("the image is repaired", || find_marker(&db, primary));
    db.cluster.wait_output(primary, "events -o json", "volume-block-repaired");
    db.expect_uninterrupted(primary, 1);

    // The freed block would otherwise keep the marker.
    shell(&db.cluster, 0, "db", "dd if=/dev/zero of=/data/marker bs=4096 count=1 conv=notrunc,fsync");
    corrupt_marker(&db, primary);
    db.cluster.run_ok("volume copies data 1 --replication async");
    db.cluster.run_ok("machine restart db --wait");
    wait_volume(&db.cluster, 0, "data", "the mode is in effect", |view| view["active_replication"].is_null());
    assert!(shell(&db.cluster, 0, "db", READ_MARKER).starts_with(MARKER));
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn lost_block_fails_snapshots_and_remains_as_damage() {
    let mut db = Database::start_on_last_host("synclb", "sync");
    db.cluster.kill_host(COPY);
    corrupt_marker(&db, PRIMARY);
    let snapshot = db.cluster.run("snapshot create data broken --wait");
    assert!(snapshot.code == 1 && snapshot.stderr.contains("corrupt block"), "{snapshot:?}");
    db.cluster.wait_output(OBSERVER, "volume inspect data", "smartnode volume trim data");

    db.cluster.run_ok("machine stop db --wait");
    db.cluster.run_ok("volume copies data 0 --replication async");
    wait_volume(&db.cluster, OBSERVER, "data", "the damage is reported", |view| view["damage"].is_object());
    db.cluster.run_ok("volume repair data --accept-damage --yes");
    db.cluster.run_ok("machine start db --wait");
    assert!(shell(&db.cluster, OBSERVER, "db", READ_MARKER).starts_with("corrupt"));
}
