//! Machines that write to the same volume share a node: they are placed, moved and taken over together.

use serde_json::Value;
use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::{Cluster, poll};

/// The group's running machines.
const RUNNING_MACHINES: [&str; 3] = ["web", "worker", "db"];
const WRITERS: [&str; 2] = ["web", "worker"];

/// A script that appends consecutive numbers to its own file on the shared volume, with an fsync after each.
fn counter_script(name: &str) -> String {
    let file = format!("/up/{name}");
    format!(
        "n=0; [ -f {file} ] && while read line; do n=$line; done < {file}; while :; do n=$((n+1)); \
         echo $n | dd of={file} oflag=append conv=notrunc,fsync 2>/dev/null; sleep 0.05; done"
    )
}

/// Each writer's count, read through the machine `db`. Asserts that no number is missing or repeated.
fn writer_counts(cluster: &Cluster, at: usize) -> [u64; 2] {
    WRITERS.map(|name| {
        let text = cluster.exec(at, "db", &["/bin/cat", &format!("/up/{name}")]).ok().stdout;
        let numbers: Vec<u64> = text.lines().map(|line| line.parse().expect("one number per line")).collect();
        assert!(numbers.iter().copied().eq(1..=numbers.len() as u64), "{name}: {text}");
        numbers.len() as u64
    })
}

fn expect_counts_at_least(cluster: &Cluster, at: usize, min: [u64; 2]) {
    let now = writer_counts(cluster, at);
    assert!(now.iter().zip(min).all(|(now, min)| *now >= min), "{now:?}, and had {min:?}");
}

/// Waits until one node has the copies of both volumes, and returns its name.
fn wait_copy_node(cluster: &Cluster, at: usize) -> String {
    let copies = |volume: &str| -> Option<Vec<String>> {
        let volume: Value = cluster.get(at, &format!("/v1/tenants/default/volumes/{volume}"))?;
        let complete = volume["copies"].as_array()?.iter().filter(|copy| copy["complete"] == true);
        Some(complete.filter_map(|copy| Some(copy["node"].as_str()?.to_owned())).collect())
    };
    let check = || {
        let (one, other) = (copies("uploads")?, copies("data")?);
        // Require exactly one copy, because a volume has two while its copy moves to another node.
        (one.len() == 1 && one == other).then(|| one[0].clone())
    };
    poll::until("the copies of both volumes are on one node", check).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn machines_sharing_a_volume_move_and_fail_over_together() {
    let mut cluster = Cluster::with_image(3, "groups");
    for volume in ["uploads", "data"] {
        cluster.cli(0, &["volume", "create", volume, "--size", "64MiB", "--copies", "1", "--every", "1s"]).ok();
    }
    let first = owner(&cluster.create_machine(0, "web", &["-v", "uploads:/up"], &counter_script("web"))).unwrap();
    cluster.create_machine(0, "worker", &["-v", "uploads:/up"], &counter_script("worker"));
    cluster.create_machine(0, "db", &["-v", "data:/data", "-v", "uploads:/up:ro"], IDLE);
    cluster.exec(0, "db", &["/bin/sh", "-c", "echo kept > /data/word"]).ok();
    cluster.create_machine(0, "cron", &["-v", "uploads:/up"], IDLE);
    cluster.cli(0, &["machine", "stop", "cron", "--wait"]).ok();
    let node_of = |cluster: &Cluster, at, name: &str| owner(&cluster.inspect(at, name).unwrap());
    assert!(["worker", "db", "cron"].iter().all(|name| node_of(&cluster, 0, name) == Some(first)));
    let volume: Value = cluster.get(0, "/v1/tenants/default/volumes/uploads").unwrap();
    assert_eq!(volume["machines"].as_array().map(Vec::len), Some(4), "{volume}");

    // A machine pinned to another node is rejected with the reason.
    let next = cluster.other_than(&[first]);
    let to = format!("n{}", next + 1);
    let apart =
        ["machine", "create", "apart", "--image", "base", "--node", &to, "-v", "uploads:/up", "--network", "none"];
    cluster.cli(0, &apart).expect(5, &["to share volumes", "apart is pinned to", "must be on the same node"]);

    // Moving one machine moves the whole group, including the stopped machine.
    let before = writer_counts(&cluster, 0);
    let moved = cluster.cli(0, &["machine", "move", "worker", "--to", &to, "--wait", "-o", "json"]).ok().json();
    assert_eq!(moved["moves"].as_array().map(Vec::len), Some(4), "{moved}");
    RUNNING_MACHINES.iter().for_each(|name| drop(cluster.wait_running_on(0, name, next)));
    assert_eq!(node_of(&cluster, 0, "cron"), Some(next));
    expect_counts_at_least(&cluster, 0, before);

    // After their node dies, the machines restart on the same node with all synced data.
    let observer = cluster.other_than(&[next]);
    let (min, holder) = (writer_counts(&cluster, observer), wait_copy_node(&cluster, observer));
    ["data", "uploads"].iter().for_each(|volume| drop(cluster.wait_synced(observer, volume)));
    cluster.kill_host(next);
    let nodes = RUNNING_MACHINES.map(|name| format!("n{}", cluster.wait_elsewhere(observer, name, next).0 + 1));
    assert!(nodes.iter().all(|node| *node == holder), "the group must fail over to {holder}, got {nodes:?}");
    expect_counts_at_least(&cluster, observer, min);
    assert_eq!(cluster.exec(observer, "db", &["/bin/cat", "/data/word"]).ok().stdout, "kept\n");
    cluster.cli(observer, &["machine", "start", "cron", "--wait"]).ok();
    assert!(cluster.exec(observer, "cron", &["/bin/ls", "/up"]).ok().stdout.ends_with("web\nworker\n"));
    assert_eq!(node_of(&cluster, observer, "cron"), node_of(&cluster, observer, "web"));
}
