//! Clusters on the slowest and the longest supported links.

use std::process::Stdio;
use std::time::Duration;

use smartnode_tests::machines::IDLE;
use smartnode_tests::slow_link::{Conditions, SlowLink};
use smartnode_tests::{Cluster, CommandOutput, poll};

use crate::slow_links::reported_link;

#[test]
#[ignore = "needs root and namespaces"]
fn a_dozen_moves_share_a_slow_link() {
    let mut cluster = Cluster::with_hosts(2, "dozen");
    let _link = SlowLink::insert(&cluster, 1, Conditions::HOME);
    cluster.form();
    cluster.pack_image(0);
    let names: Vec<String> = (0..12).map(|number| format!("m{number}")).collect();
    for name in &names {
        cluster.create_machine(0, name, &["--node", "n1"], &format!("trap exit TERM; {IDLE}"));
        cluster.cli(0, &["machine", "update", name, "--node", "none"]).ok();
        cluster.exec(0, name, &["/bin/dd", "if=/dev/urandom", "of=/blob", "bs=1M", "count=4"]).ok();
    }
    let start_move = |name: &String| {
        let mut command = cluster.client(0, &["machine", "move", name, "--to", "n2", "--wait"]);
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    };
    for client in names.iter().map(start_move).collect::<Vec<_>>() {
        CommandOutput::from_output(&client.wait_with_output().unwrap()).ok();
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn distant_nodes_stay_alive_and_keep_their_copies() {
    let mut cluster = Cluster::with_hosts(3, "far");
    // Each path crosses two links.
    let _links = [0, 1, 2].map(|at| SlowLink::insert(&cluster, at, Conditions::wan(300, 0.0)));
    cluster.form();
    cluster.pack_image(0);
    cluster.cli(0, &["volume", "create", "data", "--size", "64MiB", "--copies", "1", "--every", "1s"]).ok();
    cluster.create_machine(0, "writer", &["--node", "n1", "--volume", "data:/data"], IDLE);
    let holder = cluster.wait_synced(0, "data");
    let settled = || cluster.cli(0, &["events"]).stdout.matches("is available on").count();
    let before = settled();
    let all_alive = || (0..3).all(|at| cluster.alive_count(at) == Some(3));
    poll::holds_for("no node is suspected", Duration::from_secs(20), all_alive);
    assert!(before > 0);
    assert!((0..3).all(|at| cluster.inspect(at, "writer").is_some()), "followers serve linearizable reads");
    assert_eq!((cluster.wait_copy(0, "data", 0).1, settled()), (holder, before));
    assert!(reported_link(&cluster).is_some_and(|(rtt_ms, _)| rtt_ms >= 590.0));
}
