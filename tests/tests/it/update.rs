//! Tests `machine update`: changes apply to the running machine if possible, and otherwise through one restart on the
//! same disk.
#![expect(clippy::disallowed_methods, reason = "reads the control groups of machines")]

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use serde_json::Value;
use smartnode_tests::machines::{is_running, owner, pid};
use smartnode_tests::{Cluster, poll};

/// A script that records each run on its disk.
const RECORD_RUNS_SCRIPT: &str = "echo run $COLOUR >> /runs; while :; do sleep 1; done";

/// Reads a machine's cgroup file, given its v2 name, v1 hierarchy and v1 name.
fn cgroup_value(id: &str, [name, hierarchy, v1_name]: [&str; 3]) -> Option<String> {
    let roots = [(PathBuf::from("/sys/fs/cgroup"), name), (PathBuf::from("/sys/fs/cgroup").join(hierarchy), v1_name)];
    let files = roots.into_iter().flat_map(|(root, name)| {
        let groups = fs::read_dir(root).into_iter().flatten().flatten();
        groups.map(|prefix| prefix.path().join(id).join(name)).collect::<Vec<_>>()
    });
    files.into_iter().find_map(|file| fs::read_to_string(file).ok()).map(|text| text.trim().to_owned())
}

fn read_run_log(cluster: &Cluster) -> String {
    cluster.exec(0, "web", &["/bin/cat", "/runs"]).ok().stdout
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_updates_apply_live_or_with_one_restart() {
    let cluster = Cluster::with_image(2, "update");
    let created = cluster.create_machine(
        0,
        "web",
        &["--burst-memory", "256m", "--burst-cpu", "0.5", "-e", "COLOUR=blue"],
        RECORD_RUNS_SCRIPT,
    );
    let (id, node) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let update = |at: usize, flags: &[&str]| cluster.cli(at, &[&["machine", "update", "web"][..], flags].concat());

    // Memory and CPU limits apply without a restart, even if changed through another node.
    update(1 - node, &["--memory", "128m", "--burst-memory", "512m", "--burst-cpu", "1.5"]).ok();
    let limit = (512 << 20).to_string();
    poll::until("the memory limit is applied", || {
        cgroup_value(&id, ["memory.max", "memory", "memory.limit_in_bytes"]).filter(|bytes| *bytes == limit)
    });
    poll::until("the CPU limit is applied", || {
        cgroup_value(&id, ["cpu.max", "cpu", "cpu.cfs_quota_us"]).filter(|quota| quota.starts_with("150000"))
    });
    let changed = cluster.inspect(node, "web").unwrap();
    assert_eq!((pid(&changed), &changed["spec"]["memory_bytes"]), (pid(&created), &Value::from(128 << 20)));
    let top = cluster.cli(1, &["machine", "top", "--once"]).ok();
    assert!(top.stdout.contains("web") && top.stdout.contains("128 MiB"), "{top:?}");

    // Changing the environment needs a restart. The dry run reports that, and the machine restarts once, on the same
    // disk.
    let dry_run = update(0, &["-e", "COLOUR=red", "--dry-run"]).ok();
    assert!(dry_run.stderr.contains("env (with a restart)"), "{dry_run:?}");
    assert_eq!(read_run_log(&cluster), "run blue\n");
    update(0, &["-e", "COLOUR=red", "--wait"]).ok();
    poll::until_true("the machine has restarted", || read_run_log(&cluster) == "run blue\nrun red\n");

    // Two updates at once, through two nodes: both take effect.
    let both = [(0, "ONE=1"), (1, "TWO=2")].map(|(at, variable)| {
        let mut client = cluster.client(at, &["machine", "update", "web", "-e", variable]);
        client.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap()
    });
    for mut client in both {
        assert!(client.wait().unwrap().success());
    }
    let (updated, _) = cluster.wait_machine(0, "web", "has both", |machine| {
        is_running(machine) && machine["spec"]["env"]["ONE"] == "1" && machine["spec"]["env"]["TWO"] == "2"
    });
    assert_eq!(updated["spec"]["env"]["COLOUR"], "red");

    // If the node lacks the memory, the error reports how much is free and how to move the machine.
    update(0, &["--memory", "900g", "--burst-memory", "none"]).expect(5, &["free", "smartnode machine move web"]);
    update(0, &["--burst-memory", "1m"]).expect(1, &["burst_memory"]);
}
