//! Recovery after the permanent loss of most voters, or of all nodes.
#![expect(clippy::disallowed_methods, reason = "reads and cuts backups")]

use std::fs;

use serde_json::Value;
use smartnode_tests::machines::{IDLE, owner, pid};
use smartnode_tests::{Cluster, poll};

/// A public key for the `age` encryption tool. `KEY` is its secret key, and `OTHER_KEY` is an unrelated secret key.
pub(crate) const RECIPIENT: &str = "age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa";
pub(crate) const KEY: &str = "AGE-SECRET-KEY-1GQ9778VQXMMJVE8SK7J6VT8UJ4HDQAJUVSFCWCM02D8GEWQ72PVQ2Y5J33";
const OTHER_KEY: &str = "AGE-SECRET-KEY-1QURSWPC8QURSWPC8QURSWPC8QURSWPC8QURSWPC8QURSWPC8QURSKMP32K";

fn host_index(name: &Value) -> Option<usize> {
    name.as_str()?.strip_prefix('n')?.parse::<usize>().ok().map(|number| number - 1)
}

/// Waits for three voters and a standby, and returns their host indexes.
fn raft_members(cluster: &Cluster) -> (Vec<usize>, usize) {
    let check = || {
        let status = cluster.get(0, "/v1/status")?;
        let voters: Vec<_> =
            status["voters"].as_array()?.iter().filter_map(|voter| host_index(&voter["name"])).collect();
        let standby = host_index(status["standbys"].get(0)?)?;
        (voters.len() == 3).then_some((voters, standby))
    };
    poll::until("there are three voters and a standby", check).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn survivor_recovers_from_permanent_quorum_loss() {
    let mut cluster = Cluster::with_image(4, "recover");
    let (voters, standby) = raft_members(&cluster);
    let (lost, alive) = ([voters[0], voters[1]], [voters[2], standby]);
    let names = lost.map(|at| format!("n{}", at + 1));
    // Create this machine first, so that a surviving host has the image before the others are lost.
    let pinned = cluster.create_machine(alive[0], "kept", &["--node", &format!("n{}", alive[0] + 1)], IDLE);
    let displaced = cluster.create_machine(alive[0], "away", &[], IDLE);
    if owner(&displaced) != Some(lost[0]) {
        cluster.cli(alive[0], &["machine", "move", "away", "--to", &names[0], "--wait"]).ok();
    }
    cluster.cli(lost[0], &["tenant", "create", "before"]).ok();
    let args = ["recover", "--quorum-lost", "--dead", &names[0], "--dead", &names[1], "--yes"];
    cluster.cli(alive[0], &args).expect(5, &["dead: it is still responding"]);
    for at in alive {
        let what = format!("n{} has all acknowledged writes", at + 1);
        poll::until(&what, || cluster.get(at, "/v1/tenants/before"));
    }

    lost.iter().for_each(|at| cluster.kill_host(*at));
    let recovers = |at: &usize| cluster.cli_stale(*at, &args).code == 0;
    let (survivor, _) =
        poll::until("the survivor with the newest ledger recovers", || alive.into_iter().find(recovers));
    let other = if survivor == alive[0] { alive[1] } else { alive[0] };
    cluster.cli(survivor, &["tenant", "create", "after"]).ok();
    poll::until("the other survivor follows", || {
        let status = cluster.get(other, "/v1/status")?;
        (status["epoch"] == 2).then(|| cluster.get(other, "/v1/tenants/after")).flatten()
    });
    assert!(cluster.get(other, "/v1/tenants/before").is_some());
    let (machine, _) = cluster.wait_running_on(survivor, "kept", alive[0]);
    assert_eq!(pid(&machine), pid(&pinned), "the machine kept running");
    cluster.wait_elsewhere(survivor, "away", lost[0]);

    for at in lost {
        cluster.run_failing_daemon(at, &["start"]).expect(4, &["was removed from the cluster", "join"]);
    }
    let status = cluster.get(survivor, "/v1/status").unwrap();
    let voters = status["voters"].as_array().unwrap();
    assert!(voters.iter().all(|voter| alive.map(Some).contains(&host_index(&voter["name"]))), "{status}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn backup_restores_a_cluster_with_no_nodes_left() {
    let mut cluster = Cluster::with_first_node(2, "backup");
    cluster.pack_image(0);
    cluster.create_machine(0, "m", &[], IDLE);
    let [file, truncated, key, other_key] =
        ["backup", "cut", "key", "other-key"].map(|name| cluster.path(name).display().to_string());
    fs::write(&key, KEY).unwrap();
    fs::write(&other_key, OTHER_KEY).unwrap();
    cluster.cli(0, &["backup", &file, "--images", "--recipient", RECIPIENT]).ok();
    let whole = fs::read(&file).unwrap();
    fs::write(&truncated, &whole[..whole.len() - 1]).unwrap();
    let contents = cluster.cli(1, &["restore", &file, "--check", "--identity", &key, "-o", "json"]).ok().json();
    assert_eq!(contents["machines"][0], "default/m");
    assert_eq!(contents["images_without_files"][0], Value::Null);

    let host = cluster.lab.host(1);
    let (data, listen) = (host.data_dir.display().to_string(), format!("{}:7420", host.address));
    let restore = |cluster: &Cluster, file: &str, key: &str| {
        let flags = ["--data-dir", &data, "--name", "n2", "--listen", &listen];
        cluster.cli(1, &[&["restore", file, "--identity", key][..], &flags].concat())
    };
    restore(&cluster, &file, &key).expect(5, &["the last address of n1", "--force"]);
    cluster.kill_host(0);
    restore(&cluster, &truncated, &key).expect(1, &["truncated or corrupt"]);
    restore(&cluster, &file, &other_key).expect(4, &["wrong passphrase or key"]);
    restore(&cluster, &file, &key).ok();
    restore(&cluster, &file, &key).expect(5, &["already belongs to node n2"]);
    cluster.start_and_wait(1);
    cluster.wait_running_on(1, "m", 1);
}
