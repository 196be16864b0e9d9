//! Damage to a primary or a copy never replaces good data.
#![expect(clippy::disallowed_methods, reason = "simulates failing disks by changing the nodes' files")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use serde_json::Value;
use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::{Cluster, poll};

const GOOD_MARKER: &str = "original-block";
const BAD_MARKER: &str = "flipped--block";

fn get_volume(cluster: &Cluster, at: usize, name: &str) -> Value {
    poll::until("the volume is readable", || cluster.get(at, &format!("/v1/tenants/default/volumes/{name}"))).0
}

fn image_path(cluster: &Cluster, node: usize, name: &str) -> PathBuf {
    let volume = get_volume(cluster, node, name);
    cluster.lab.host(node).data_dir.join("volumes").join(volume["id"].as_str().unwrap()).join("image")
}

/// The offset of the block that starts with `text`.
fn find_block(image: &PathBuf, text: &str) -> Option<u64> {
    let block = fs::read(image).unwrap().chunks(4096).position(|block| block.starts_with(text.as_bytes()))?;
    Some(block as u64 * 4096)
}

fn corrupt_block(image: &PathBuf) {
    let file = File::options().write(true).open(image).unwrap();
    file.write_all_at(BAD_MARKER.as_bytes(), find_block(image, GOOD_MARKER).unwrap()).unwrap();
    file.sync_all().unwrap();
}

fn truncate(image: &PathBuf) {
    File::options().write(true).open(image).unwrap().set_len(1 << 20).unwrap();
}

fn shell(cluster: &Cluster, at: usize, machine: &str, script: &str) -> String {
    // On an overloaded host, a late lease renewal can freeze the machine briefly.
    let run = || Some(cluster.exec(at, machine, &["/bin/sh", "-c", script])).filter(|it| !it.stderr.contains("frozen"));
    poll::until("the machine is not frozen", run).0.ok().stdout
}

/// Starts unpinned machines on n3, with their copies on n2. Each has the volume NAME at /data, and those in `with_wal`
/// have NAME-wal at /wal.
fn cluster_with_copies(tag: &str, machines: &[&str], with_wal: &[&str]) -> Cluster {
    let cluster = Cluster::with_image(3, tag);
    cluster.wait_tolerance(0);
    cluster.run_ok("node drain n1 --yes --wait");
    cluster.run_ok("node cordon n2");
    for name in machines {
        let mut flags = Vec::new();
        let wal = with_wal.contains(name).then(|| (format!("{name}-wal"), "/wal"));
        for (volume, path) in [((*name).to_owned(), "/data")].into_iter().chain(wal) {
            cluster.cli(0, &["volume", "create", &volume, "--size", "16MiB", "--every", "1s"]).ok();
            flags.push(format!("--volume={volume}:{path}"));
        }
        let created = cluster.create_machine(0, name, &flags.iter().map(String::as_str).collect::<Vec<_>>(), IDLE);
        assert_eq!(owner(&created), Some(2));
        // Pad the file, so that the marker block is far from file system metadata, which changes constantly.
        let padding = "/bin/dd if=/dev/zero bs=1M count=2";
        shell(&cluster, 0, name, &format!("({padding}; echo {GOOD_MARKER}; {padding}) > /data/file"));
    }
    cluster.cli(0, &["node", "uncordon", "n2"]).ok();
    for name in with_wal.iter().map(|name| format!("{name}-wal")).chain(machines.iter().map(ToString::to_string)) {
        cluster.cli(0, &["volume", "copies", &name, "1"]).ok();
        assert_eq!(cluster.wait_copy(0, &name, 0).1, "n2");
    }
    for name in machines {
        poll::until("the copy has the file", || find_block(&image_path(&cluster, 1, name), GOOD_MARKER));
    }
    cluster
}

fn damage_alerts(cluster: &Cluster) -> Option<Vec<String>> {
    let status = cluster.get(0, "/v1/status")?;
    let alerts = status["unwell"].as_array().into_iter().flatten().filter(|alert| alert["code"] == "damaged");
    alerts.map(|alert| alert["name"].as_str().map(str::to_owned)).collect()
}

fn expect_good_data(cluster: &Cluster, name: &str, node: usize) {
    cluster.wait_running_on(0, name, node);
    assert!(
        shell(cluster, 0, name, "/bin/dd if=/data/file bs=4096 skip=512 count=1").starts_with(GOOD_MARKER),
        "{name}"
    );
}

#[test]
#[ignore = "needs root and namespaces"]
fn damaged_primaries_raise_alerts_and_resume_from_their_copies() {
    let machines = ["running", "stopped", "truncated", "accepted"];
    let mut cluster = cluster_with_copies("primary-damage", &machines, &["stopped"]);
    cluster.create_machine(0, "sibling", &["--volume", "stopped-wal:/wal"], IDLE);
    for name in &machines[1..] {
        cluster.cli(0, &["machine", "stop", name, "--wait"]).ok();
    }
    let [running, stopped, truncated, accepted] = machines.map(|name| image_path(&cluster, 2, name));
    cluster.stop(2);
    [running, stopped, accepted].iter().for_each(corrupt_block);
    truncate(&truncated);
    cluster.start_and_wait(2);
    let (synced_ms, _) = cluster.wait_copy(0, "running", 0);
    let copies = machines.map(|name| (name, image_path(&cluster, 1, name)));
    // Damage to a mounted volume is found only by the rate-limited scrub, so its alert may come much later.
    poll::until("the running volume is synced or reported", || {
        let view = get_volume(&cluster, 0, "running");
        (view["damage"].is_object() || view["copies"][0]["as_of_ms"].as_u64()? > synced_ms).then_some(())
    });
    let alerts_at_rest = || Some(damage_alerts(&cluster)?.iter().filter(|name| *name != "running").count());
    poll::until("the damage at rest is reported", || {
        let spread: Vec<_> = copies.iter().filter(|(_, copy)| find_block(copy, GOOD_MARKER).is_none()).collect();
        assert!(spread.is_empty(), "damage has spread to {spread:?}");
        (alerts_at_rest()? == 3).then_some(())
    });
    cluster.wait_output(0, "status", "n2 has a copy. Next: smartnode volume repair stopped");
    assert!(cluster.cli(0, &["volume", "list"]).stdout.contains("n3 (damaged)"));

    for name in ["stopped", "stopped-wal"] {
        cluster.cli(0, &["volume", "copies", name, "0"]).expect(5, &["smartnode volume repair stopped"]);
    }
    cluster.cli(0, &["machine", "start", "truncated"]).ok();
    cluster.cli(0, &["machine", "start", "stopped"]).ok();
    cluster.wait_machine(0, "stopped", "is refused", |machine| machine.to_string().contains("volume repair stopped"));
    cluster.cli(0, &["machine", "stop", "stopped"]).ok();
    shell(&cluster, 0, "sibling", "echo late > /wal/late");
    cluster.cli(0, &["volume", "repair", "stopped"]).expect_failure("later writes to stopped, stopped-wal");
    cluster.cli(0, &["volume", "repair", "stopped", "--yes"]).ok();
    cluster.cli(0, &["machine", "start", "stopped"]).ok();
    cluster.cli(0, &["volume", "repair", "accepted", "--accept-damage", "--yes"]).ok();
    machines[1..3].iter().for_each(|name| expect_good_data(&cluster, name, 1));
    cluster.wait_running_on(0, "sibling", 1);
    shell(&cluster, 0, "sibling", "[ ! -e /wal/late ]");
    poll::until("accepted damage is copied", || find_block(&copies[3].1, BAD_MARKER));
    poll::until("the alerts are resolved", || (alerts_at_rest()? == 0).then_some(()));
    let is_retained = || cluster.cli(0, &["volume", "retained", "list"]).stdout.contains("stopped-wal").then_some(());
    poll::until("the rolled-back writes are retained", is_retained);
}

#[test]
#[ignore = "needs root and namespaces"]
fn volumes_with_a_damaged_copy_return_to_their_former_primary() {
    let machines = ["flipped", "truncated", "deleted"];
    let mut cluster = cluster_with_copies("copy-damage", &machines, &["flipped"]);
    let [flipped, truncated, deleted] = machines.map(|name| image_path(&cluster, 1, name));
    cluster.kill_host(2);
    corrupt_block(&flipped);
    [truncated, deleted].iter().for_each(truncate);
    poll::until("all copies are rejected", || {
        let view = cluster.get(0, "/v1/tenants/default/volumes/flipped")?;
        assert!(view["node"] != "n2" || view["ready"] == false, "the failover used a corrupt copy");
        (damage_alerts(&cluster)?.len() == machines.len()).then_some(())
    });
    cluster.cli(0, &["machine", "delete", "deleted", "--yes", "--wait"]).ok();
    cluster.cli(0, &["volume", "delete", "deleted", "--yes"]).ok();

    cluster.start_and_wait(2);
    machines[..2].iter().for_each(|name| expect_good_data(&cluster, name, 2));
    let (retained, _) = poll::until("the former primary retains the deleted volume", || {
        let list = cluster.get(0, "/v1/kept-volumes")?;
        list["items"].as_array()?.iter().find(|entry| entry["volume"] == "deleted" && entry["node"] == "n3").cloned()
    });
    cluster.cli(0, &["volume", "retained", "restore", retained["id"].as_str().unwrap(), "--yes", "--wait"]).ok();
    assert!(find_block(&image_path(&cluster, 2, "deleted"), GOOD_MARKER).is_some());
}

#[test]
#[ignore = "needs root and namespaces"]
fn corrupt_copy_of_an_unused_volume_is_rejected_after_its_former_primary_returns() {
    let mut cluster = cluster_with_copies("unused-damage", &["db"], &[]);
    cluster.run_ok("machine delete db --yes --wait");
    let copy = image_path(&cluster, 1, "db");
    cluster.kill_host(2);
    poll::until("n3 is down", || {
        (0..2).try_for_each(|at| (cluster.get(at, "/v1/nodes/n3")?["liveness"] == "down").then_some(()))
    });
    corrupt_block(&copy);
    // An unreadable journal delays the copy's activation until n3 is back.
    let journal = copy.with_file_name("round");
    let _ = fs::remove_file(&journal);
    fs::create_dir(&journal).unwrap();
    cluster.run_ok("node uncordon n1");
    cluster.run_ok("node drain n2 --yes");
    poll::until_true("the copy is promoted", || get_volume(&cluster, 0, "db")["node"] == "n2");
    cluster.start_and_wait(2);
    cluster.wait_members(3);
    fs::remove_dir(&journal).unwrap();

    poll::until_true("the copy is rejected, or n3 takes the volume back", || {
        let view = get_volume(&cluster, 0, "db");
        assert!(view["node"] == "n3" || view["ready"] == false, "the corrupt copy was activated: {view}");
        view["damage"].is_object() || view["ready"] == true
    });
    cluster.run_ok("node cordon n1");
    cluster.create_machine(0, "db", &["--volume=db:/data"], IDLE);
    expect_good_data(&cluster, "db", 2);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_move_repairs_a_corrupt_copy_and_split_volumes_are_gathered() {
    let cluster = cluster_with_copies("move-damage", &["db"], &["db"]);
    let (synced_ms, _) = cluster.wait_copy(0, "db", 0);
    cluster.wait_copy(0, "db", synced_ms + 2_000);
    // Restore the mtime, since real corruption does not change it. A new mtime would trigger a full comparison.
    let copy = image_path(&cluster, 1, "db");
    let modified = fs::metadata(&copy).unwrap().modified().unwrap();
    corrupt_block(&copy);
    File::options().write(true).open(&copy).unwrap().set_modified(modified).unwrap();
    cluster.run_ok("machine move db --to n2 --wait");
    expect_good_data(&cluster, "db", 1);

    cluster.run_ok("volume copies db 0");
    poll::until("the copy is dropped", || get_volume(&cluster, 0, "db")["copies"].as_array()?.is_empty().then_some(()));
    cluster.run_ok("machine delete db --yes --wait");
    cluster.run_ok("volume move db-wal --to n3");
    cluster.run_ok("node cordon n2");
    cluster.create_machine(0, "db", &["--volume=db:/data", "--volume=db-wal:/wal"], IDLE);
    expect_good_data(&cluster, "db", 2);
}

#[test]
#[ignore = "needs root and namespaces"]
fn the_console_names_the_cost_of_a_repair_and_performs_it() {
    let cluster = cluster_with_copies("console-repair", &["db"], &["db"]);
    cluster.run_ok("machine stop db --wait");
    truncate(&image_path(&cluster, 2, "db"));
    let browser = crate::console::open_console(&cluster);
    browser.navigate("volumes/db");
    browser.wait_text("This volume is damaged");
    browser.click("Resume from copy");
    browser.wait_text("rolls back all later writes to db, db-wal");
    browser.fill("Type db to confirm", "db");
    browser.click("Resume db from a copy");
    poll::until_true("the copy is the primary", || get_volume(&cluster, 0, "db")["node"] == "n2");
    cluster.run_ok("machine start db");
    expect_good_data(&cluster, "db", 1);
    cluster.run_ok("machine delete db --yes --wait");
    browser.navigate("do/volume-delete/db");
    browser.wait_text("can be restored");
}
