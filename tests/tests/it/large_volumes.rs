//! Failovers, resyncs and snapshots cost no more than the changed data, and copies keep up with any writer.
#![expect(clippy::disallowed_methods, reason = "reads and damages the nodes' files")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use fabric::testing::deadline;
use serde_json::Value;
use smartnode_tests::hosts::SmallDisk;
use smartnode_tests::machines::{HEARTBEAT, IDLE, owner};
use smartnode_tests::volume_loads::{FastWriter, LINK_BYTES_PER_SEC, SLOW_LINK_BYTES_PER_SEC, unix_ms};
use smartnode_tests::{Cluster, poll};

use crate::retained_volumes::wait_retained;

const MIB: u64 = 1 << 20;
const MARKER: &str = "original-block";

fn shell(cluster: &Cluster, script: &str) {
    // On an overloaded host, a late lease renewal can freeze the machine briefly.
    let run = || Some(cluster.exec(0, "db", &["/bin/sh", "-c", script])).filter(|it| !it.stderr.contains("frozen"));
    poll::until("the machine is not frozen", run).0.ok();
}

/// Overwrites the start of `/data/file`.
fn write_random(cluster: &Cluster, mebibytes: u64) {
    shell(cluster, &format!("dd if=/dev/urandom of=/data/file bs=1M count={mebibytes} conv=notrunc,fsync"));
}

/// Writes `/data/file`, with [`MARKER`] after the random data.
fn write_marked(cluster: &Cluster, mebibytes: u64) {
    write_random(cluster, mebibytes);
    shell(cluster, &format!("echo {MARKER} | dd of=/data/file bs=1M seek={mebibytes} conv=notrunc,fsync"));
}

fn read(cluster: &Cluster, machine: &str, file: &str) -> Vec<u8> {
    fs::read(cluster.machine_root(0, machine).join("data").join(file)).unwrap()
}

fn find_marker(image: &Path) -> Option<u64> {
    let block = fs::read(image).unwrap().chunks(4096).position(|block| block.starts_with(MARKER.as_bytes()))?;
    Some(block as u64 * 4096)
}

fn has_item(cluster: &Cluster, path: &str, is_match: impl Fn(&Value) -> bool) -> bool {
    let list = cluster.get(0, path).unwrap_or_default();
    list["items"].as_array().into_iter().flatten().any(is_match)
}

/// Starts `db` on n3 without pinning it, and leaves n1 cordoned. Returns the machine's id.
fn start_on_third_node(cluster: &Cluster, size: &str, script: &str) -> String {
    cluster.run_ok("node cordon n1");
    cluster.run_ok("node cordon n2");
    cluster.run_ok(&format!("volume create data --size {size} --every 1s --max-loss any"));
    let created = cluster.create_machine(0, "db", &["--volume", "data:/data"], &format!("trap exit TERM; {script}"));
    assert_eq!(owner(&created), Some(2));
    cluster.run_ok("node uncordon n2");
    created["id"].as_str().unwrap().to_owned()
}

fn has_damage_alert(cluster: &Cluster) -> bool {
    has_item(cluster, "/v1/alerts", |alert| alert["code"] == "damaged")
}

/// Fails `db` over to a corrupt copy on n2, and waits until that is noticed. Also returns the content of its file.
fn fail_over_to_a_corrupt_copy(tag: &str) -> (Cluster, Vec<u8>) {
    let mut cluster = Cluster::with_image(3, tag);
    let id = start_on_third_node(&cluster, "128MiB", HEARTBEAT);
    write_marked(&cluster, 72);
    cluster.run_ok("node uncordon n1");
    cluster.run_ok("volume copies data 2");
    cluster.wait_copies_current(0, "data", deadline());
    // A failover verifies the blocks of the latest syncs before the start, and the marker must not be among them.
    write_random(&cluster, 20);
    cluster.wait_copies_current(0, "data", deadline());
    let (content, image) = (read(&cluster, "db", "file"), cluster.volume_dir(0, "data", 1).join("image"));
    let offset = find_marker(&image).unwrap();

    cluster.run_ok("node cordon n1");
    cluster.kill_host(2);
    let file = File::options().write(true).open(&image).unwrap();
    // Real corruption does not change the mtime.
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"flipped", offset).unwrap();
    file.set_modified(modified).unwrap();
    file.sync_all().unwrap();
    drop(file);
    cluster.wait_machine(0, "db", "fails over to n2", |machine| owner(machine) == Some(1));
    cluster.run_ok("node uncordon n1");
    poll::until_true("the machine starts on the corrupt copy", || !cluster.heartbeats(1, &id).is_empty());

    poll::until_true("the alert fires", || has_damage_alert(&cluster));
    cluster.wait_machine(0, "db", "is stopped", |machine| machine["status"]["state"] != "running");
    poll::until_true("n1 retains its earlier state", || {
        has_item(&cluster, "/v1/kept-volumes", |retained| retained["volume"] == "data" && retained["node"] == "n1")
    });
    cluster.wait_output(0, "volume retained list", "n1");
    (cluster, content)
}

#[test]
#[ignore = "needs root and namespaces"]
fn damage_found_after_a_failover_stops_the_machine_until_a_repair() {
    let (cluster, content) = fail_over_to_a_corrupt_copy("later");
    cluster.run_ok("volume repair data --yes");
    cluster.wait_running_on(0, "db", 0);
    assert!(read(&cluster, "db", "file") == content, "the repaired volume has other data");
    poll::until_true("the alert is resolved", || !has_damage_alert(&cluster));
}

#[test]
#[ignore = "needs root and namespaces"]
fn damaged_volume_is_restored_from_an_earlier_checkpoint_on_another_node() {
    let (cluster, content) = fail_over_to_a_corrupt_copy("earlier");
    let id = wait_retained(&cluster, "data", "left-behind");
    cluster.run_ok("machine stop db --wait");
    cluster.run_ok(&format!("volume retained restore {id} --yes"));
    cluster.run_ok("machine start db --wait");
    assert!(read(&cluster, "db", "file") == content, "the restored volume has other data");
    poll::until_true("the alert is resolved", || !has_damage_alert(&cluster));
}

#[test]
#[ignore = "needs root and namespaces"]
fn returning_primary_on_ext4_receives_only_differences_and_retains_its_writes() {
    let mut cluster = Cluster::with_hosts(3, "resync");
    cluster.mount_data_disk(2, "ext4", 1024);
    cluster.form();
    cluster.pack_image(0);
    start_on_third_node(&cluster, "64MiB", IDLE);
    write_random(&cluster, 32);
    shell(&cluster, "echo 'synced  ' > /data/word");
    cluster.run_ok("volume copies data 1");
    cluster.wait_copies_current(0, "data", deadline());

    let (root, old_dir) = (cluster.machine_root(0, "db"), cluster.volume_dir(0, "data", 2));
    // Without its daemon, the primary cannot sync this write.
    cluster.kill_daemon(2);
    let word = File::options().write(true).open(root.join("data/word")).unwrap();
    word.write_all_at(b"diverged", 0).unwrap();
    word.sync_all().unwrap();
    drop(word);
    cluster.kill_host(2);
    // A host crash loses the dirty map.
    let _ = fs::remove_file(old_dir.join("dirty"));
    cluster.wait_running_on(0, "db", 1);
    write_random(&cluster, 1);
    let content = read(&cluster, "db", "file");

    // The cordoned n1 holds the copy until n3 is back. Its first sync must not be counted.
    cluster.wait_copies_current(0, "data", deadline());
    let before = cluster.total_sent_bytes();
    cluster.start_and_wait(2);
    poll::until("n3 has the copy", || {
        let copies = cluster.get(0, "/v1/tenants/default/volumes/data")?["copies"].take();
        copies.as_array()?.iter().any(|copy| copy["node"] == "n3" && copy["complete"] == true).then_some(())
    });
    let sent = cluster.total_sent_bytes() - before;
    assert!(sent < 12 * MIB, "sent {sent} bytes after a change of 1 MiB in 32 MiB");

    cluster.run_ok("machine move db --to n3 --wait");
    assert_eq!(read(&cluster, "db", "word"), b"synced  \n");
    assert!(read(&cluster, "db", "file") == content, "the resynced copy has other data");
    let id = wait_retained(&cluster, "data", "left-behind");
    cluster.run_ok(&format!("volume retained restore {id} --to old --yes --wait"));
    cluster.create_machine(0, "reader", &["--volume", "old:/data"], IDLE);
    assert_eq!(read(&cluster, "reader", "word"), b"diverged\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn snapshot_on_xfs_shares_its_blocks_and_keeps_its_content() {
    let mut cluster = Cluster::with_hosts(1, "xfs");
    cluster.mount_data_disk(0, "xfs", 1024);
    cluster.form();
    cluster.pack_image(0);
    cluster.run_ok("volume create data --size 128MiB");
    cluster.create_machine(0, "db", &["--volume", "data:/data"], IDLE);
    write_random(&cluster, 64);
    let (content, before) = (read(&cluster, "db", "file"), cluster.disk_used_bytes(0));

    cluster.run_ok("snapshot create data before");
    let taken = cluster.disk_used_bytes(0).saturating_sub(before);
    assert!(taken < 8 * MIB, "a snapshot of 64 MiB took {taken} bytes");
    write_random(&cluster, 4);
    cluster.create_machine(0, "reader", &["--volume", "before:/data:ro"], IDLE);
    assert!(read(&cluster, "reader", "file") == content, "the snapshot has other data");
    assert!(read(&cluster, "db", "file") != content, "the volume has lost a write");
}

#[test]
#[ignore = "needs root and namespaces"]
fn writer_above_the_link_speed_leaves_its_copy_within_the_maximum_loss() {
    let cluster = Cluster::with_image(2, "lag");
    // The link needs 100 s for the whole file.
    let writer = FastWriter::start_on_known_link(&cluster, 0, 100, "--max-loss 30s");
    let age = writer.greatest_copy_age(&cluster, Duration::from_secs(45));
    assert!(age <= Duration::from_secs(30), "the copy was {age:?} old");
    let rate = writer.bytes_per_sec();
    assert!(rate > LINK_BYTES_PER_SEC as f64 / 4.0, "the writer was slowed to {rate:.0} B/s");
}

#[test]
#[ignore = "needs root and namespaces"]
fn large_write_calls_on_a_suddenly_slow_link_leave_the_copy_within_the_maximum_loss() {
    let cluster = Cluster::with_image(2, "crawl");
    let writer = FastWriter::start_on_slow_link(&cluster, 0, 100, "--max-loss 30s");
    let age = writer.greatest_copy_age(&cluster, Duration::from_secs(60));
    assert!(age <= Duration::from_secs(30), "the copy was {age:?} old");
    let rate = writer.bytes_per_sec();
    assert!(rate > SLOW_LINK_BYTES_PER_SEC as f64 / 4.0, "the writer was slowed to {rate:.0} B/s");
}

#[test]
#[ignore = "needs root and namespaces"]
fn copy_of_an_unthrottled_writer_above_the_link_speed_still_advances() {
    let cluster = Cluster::with_image(2, "outrun");
    let writer = FastWriter::start(&cluster, 0, 16, "--max-loss 30s --throttle off");
    // By then, the whole file of 40 MB changes during each sync.
    cluster.wait_copies_after(0, FastWriter::NAME, unix_ms() + 3_000, deadline());
    let rate = writer.bytes_per_sec();
    assert!(rate > 2.0 * LINK_BYTES_PER_SEC as f64, "the writer reached only {rate:.0} B/s");
}

#[test]
#[ignore = "needs root and namespaces"]
fn restarted_node_gets_syncs_again_while_another_copy_keeps_lagging() {
    let mut cluster = Cluster::with_image(3, "rejoin");
    let _writer = FastWriter::start(&cluster, 0, 4, "--max-loss 30s");
    cluster.run_ok(&format!("volume copies {} 2", FastWriter::NAME));
    let synced_ms = |cluster: &Cluster, node: &str| {
        let copies = cluster.get(0, &format!("/v1/tenants/default/volumes/{}", FastWriter::NAME))?["copies"].take();
        copies.as_array()?.iter().find(|copy| copy["node"] == node && copy["complete"] == true)?["as_of_ms"].as_u64()
    };
    poll::until("both copies are complete", || synced_ms(&cluster, "n2").zip(synced_ms(&cluster, "n3")));
    cluster.kill_daemon(2);
    cluster.start_and_wait(2);
    let restarted_ms = unix_ms();
    poll::until_true("n3 has a new checkpoint", || synced_ms(&cluster, "n3") > Some(restarted_ms));
}

#[test]
#[ignore = "needs root and namespaces"]
fn copy_catches_up_if_its_disk_holds_a_new_file_once_but_not_twice() {
    const FILE_MIB: u64 = 96;
    let mut cluster = Cluster::with_hosts(2, "once");
    let _disk = SmallDisk::mount(&cluster.lab.host(1).data_dir, 2 * FILE_MIB as u32);
    cluster.form();
    cluster.pack_image(0);
    // The long interval puts the whole file into one sync.
    cluster.run_ok("volume create data --size 160MiB --copies 1 --every 1h --max-loss any");
    cluster.create_machine(0, "db", &["--node", "n1", "--volume", "data:/data"], IDLE);
    cluster.wait_copy(0, "data", 0);
    write_marked(&cluster, FILE_MIB);

    cluster.run_ok("volume copies data 1 --every 1s");
    cluster.wait_copies_current(0, "data", deadline());
    let image = cluster.volume_dir(0, "data", 1).join("image");
    poll::until("the copy has the end of the file", || find_marker(&image));
}
