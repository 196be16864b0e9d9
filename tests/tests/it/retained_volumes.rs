//! The last copy of a volume is never lost silently, whether a node leaves or is removed, the volume is deleted, or a
//! failover occurs.

use serde_json::Value;
use smartnode_tests::machines::IDLE;
use smartnode_tests::{Cluster, poll};

/// Writes `word` to a volume on `node`, using a temporary machine.
fn write_word(cluster: &Cluster, node: &str, volume: &str, word: &str) {
    cluster.create_machine(0, "writer", &["--node", node, "-v", &format!("{volume}:/data")], IDLE);
    cluster.exec(0, "writer", &["/bin/sh", "-c", &format!("echo {word} > /data/word")]).ok();
    cluster.cli(0, &["delete", "writer", "--yes", "--wait"]).ok();
}

/// Reads back the word from [`write_word`], using a temporary machine.
fn read_word(cluster: &Cluster, volume: &str) -> String {
    cluster.create_machine(0, "reader", &["-v", &format!("{volume}:/data:ro")], IDLE);
    let word = cluster.exec(0, "reader", &["/bin/cat", "/data/word"]).ok().stdout;
    cluster.cli(0, &["delete", "reader", "--yes", "--wait"]).ok();
    word.trim().to_owned()
}

fn primary_node(cluster: &Cluster, volume: &str) -> Option<String> {
    let volume: Value = cluster.get(0, &format!("/v1/tenants/default/volumes/{volume}"))?;
    Some(volume["node"].as_str()?.to_owned())
}

/// Waits until a node lists the volume as retained for this reason, and returns the entry's id.
pub(crate) fn wait_retained(cluster: &Cluster, volume: &str, reason: &str) -> String {
    let find = || {
        let kept = cluster.get(0, "/v1/kept-volumes")?;
        let matches = |kept: &&Value| kept["volume"] == volume && kept["reason"] == reason;
        Some(kept["items"].as_array()?.iter().find(matches)?["id"].as_str()?.to_owned())
    };
    poll::until(&format!("data of {volume} is retained: {reason}"), find).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_snapshot_restore_can_be_undone() {
    let cluster = Cluster::with_image(1, "undo");
    cluster.run_ok("volume create data --size 16MiB");
    write_word(&cluster, "n1", "data", "old");
    cluster.run_ok("snapshot create data before");
    write_word(&cluster, "n1", "data", "new");
    cluster.cli(0, &["snapshot", "restore", "before", "--yes"]).expect(0, &["retained for seven days"]);
    assert_eq!(read_word(&cluster, "data"), "old");
    let id = wait_retained(&cluster, "data", "replaced");
    cluster.cli(0, &["volume", "retained", "restore", &id, "--yes"]).ok();
    assert_eq!(read_word(&cluster, "data"), "new");
    assert_ne!(wait_retained(&cluster, "data", "replaced"), id);
}

#[test]
#[ignore = "needs root and namespaces"]
fn removing_a_node_never_drops_a_last_copy_silently() {
    let mut cluster = Cluster::with_image(3, "last");
    write_word(&cluster, "n2", "idle", "kept");
    write_word(&cluster, "n2", "dead", "lost");

    // `leave` fails at once, without changing anything, if a machine cannot run on any other node.
    cluster.create_machine(0, "pinned", &["--node", "n3"], IDLE);
    let refused = cluster.cli(2, &["leave", "--yes"]);
    refused.expect(5, &["default/pinned is pinned to n3", "nothing was changed", "--node none", "--force"]);
    assert_eq!(cluster.get(0, "/v1/nodes/n3").unwrap()["draining"], false);

    let plan = cluster.cli(0, &["node", "drain", "n2", "--dry-run", "-o", "json"]).ok().json();
    assert_eq!(plan["volumes"].as_array().map(Vec::len), Some(2), "{plan}");
    let refused = cluster.cli(0, &["node", "remove", "n2", "--yes"]);
    refused.expect(5, &["n2 still has the only copy of volumes default/dead, default/idle", "--force"]);
    cluster.cli(0, &["volume", "move", "idle", "--to", "n1", "--wait"]).ok();
    assert_eq!(primary_node(&cluster, "idle").as_deref(), Some("n1"));
    assert_eq!(read_word(&cluster, "idle"), "kept");
    cluster.cli(0, &["volume", "move", "idle", "--to", "n2", "--wait"]).ok();
    cluster.cli(0, &["node", "drain", "n2", "--wait"]).ok();
    for volume in ["idle", "dead"] {
        assert_ne!(primary_node(&cluster, volume).as_deref(), Some("n2"));
    }
    assert_eq!(read_word(&cluster, "idle"), "kept");

    // Removing a dead node that has the only copy of a volume requires `--force`.
    cluster.cli(0, &["node", "uncordon", "n2"]).ok();
    cluster.cli(0, &["volume", "move", "dead", "--to", "n2", "--wait"]).ok();
    cluster.kill_host(1);
    cluster.wait_alive(0, 2);
    cluster.cli(0, &["node", "remove", "n2", "--yes"]).expect(5, &["only copy of volume default/dead"]);
    cluster.cli(0, &["node", "remove", "n2", "--yes", "--force"]).expect(0, &["only copy of volume default/dead"]);
    let events = cluster.cli(0, &["events"]).ok().stdout;
    assert!(events.contains("which had the only copy of volume default/dead"), "{events}");

    // Starting the removed node fails with instructions for keeping its volumes. Follow them: rejoin, adopt the old
    // directory, and restore the volume.
    let data = cluster.lab.host(1).data_dir.clone();
    let expelled = cluster.run_failing_daemon(1, &["start"]);
    expelled.expect(4, &["To rejoin and keep the data", "volume retained adopt"]);
    let old = data.with_extension("old");
    cluster.run_on(1, "mv", &[&data.display().to_string(), &old.display().to_string()]).ok();
    let token = cluster.create_token(1);
    cluster.join(1, &token);
    cluster.wait_ready(1);
    cluster.cli(1, &["volume", "retained", "adopt", &old.display().to_string()]).ok();
    let id = wait_retained(&cluster, "dead", "adopted");
    cluster.cli(0, &["volume", "retained", "restore", &id, "--yes"]).ok();
    assert_eq!(read_word(&cluster, "dead"), "lost");
}

#[test]
#[ignore = "needs root and namespaces"]
fn deleted_and_unsynced_volume_data_can_be_restored() {
    let mut cluster = Cluster::with_image(3, "kept");
    write_word(&cluster, "n2", "data", "old");
    cluster.cli(0, &["volume", "delete", "data", "--yes"]).ok();
    // The name can be reused immediately, without affecting the retained data.
    write_word(&cluster, "n3", "data", "new");
    let id = wait_retained(&cluster, "data", "deleted");
    cluster.cli(1, &["leave", "--force", "--dry-run"]).expect(0, &[&format!("retained restore {id} --to data-old")]);
    let plan = cluster.cli(0, &["node", "remove", "n2", "--force", "--dry-run"]);
    plan.expect(0, &[&format!("retained volume {id} (default/data, deleted)")]);
    // A drain moves the data, which keeps its id and its expiry.
    let items = || cluster.get(0, "/v1/kept-volumes")?["items"].as_array().filter(|it| !it.is_empty()).cloned();
    let listed = || poll::until("the node with the data responds", items).0;
    let before = listed();
    cluster.run_ok("node drain n2 --wait");
    cluster.run_ok("node uncordon n2");
    let after = listed();
    assert!(after.len() == 1 && after[0]["node"] != "n2", "{after:?}");
    for field in ["id", "tenant", "volume", "reason", "until_ms"] {
        assert_eq!(after[0][field], before[0][field], "{field}");
    }
    cluster.cli(0, &["volume", "retained", "restore", &id, "--yes"]).expect(5, &["already exists", "--to NAME"]);
    cluster.cli(2, &["volume", "retained", "restore", &id, "--to", "look", "--yes"]).ok();
    assert_eq!([read_word(&cluster, "look"), read_word(&cluster, "data")], ["old", "new"]);

    // The machine fails over to a copy. Its unsynced writes can be restored once the old node returns.
    cluster.create_machine(0, "db", &["--node", "n3", "-v", "data:/data"], IDLE);
    cluster.cli(0, &["machine", "update", "db", "--node", "none"]).ok();
    cluster.cli(0, &["volume", "copies", "data", "1", "--every", "1s"]).ok();
    let (as_of_ms, _) = cluster.wait_copy(0, "data", 0);
    // Changing the interval triggers one more sync, and then none for an hour.
    cluster.cli(0, &["volume", "copies", "data", "1", "--every", "1h"]).ok();
    cluster.wait_copy(0, "data", as_of_ms);
    cluster.exec(0, "db", &["/bin/sh", "-c", "echo last | dd of=/data/word conv=fsync 2>/dev/null"]).ok();
    cluster.kill_host(2);
    cluster.wait_elsewhere(0, "db", 2);
    assert_eq!(cluster.exec(0, "db", &["/bin/cat", "/data/word"]).ok().stdout, "new\n");
    cluster.start_and_wait(2);
    let id = wait_retained(&cluster, "data", "left-behind");
    let has_alert = |cluster: &Cluster| cluster.get(0, "/v1/alerts")?.to_string().contains(&id).then_some(());
    poll::until("an alert names the data", || has_alert(&cluster));
    cluster.kill_daemon(2);
    let plan = cluster.cli(0, &["node", "remove", "n3", "--force", "--dry-run"]);
    plan.expect(0, &[&format!("retained volume {id} (default/data, left-behind)")]);
    cluster.start_and_wait(2);
    cluster.cli(2, &["leave", "--purge", "--yes"]).ok();
    poll::until("the alert still names the data", || has_alert(&cluster));
    cluster.cli(0, &["volume", "retained", "restore", &id, "--yes"]).expect(5, &["volume data is used by machine db"]);
    cluster.cli(0, &["machine", "stop", "db", "--wait"]).ok();
    cluster.cli(0, &["volume", "retained", "restore", &id, "--yes"]).ok();
    cluster.cli(0, &["machine", "start", "db", "--wait"]).ok();
    assert_eq!(cluster.exec(0, "db", &["/bin/cat", "/data/word"]).ok().stdout, "last\n");
    wait_retained(&cluster, "data", "replaced");
}
