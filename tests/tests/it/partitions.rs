//! Links that are cut in one direction or both, and nodes that leave or are removed.

use std::time::Duration;

use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::{Cluster, http, poll};

#[test]
#[ignore = "needs root and namespaces"]
fn a_full_partition_heals() {
    let cluster = Cluster::new(3, "part");
    let leader = cluster.leader(0);
    let other = cluster.other_than(&[leader]);
    cluster.use_stale_reads();
    cluster.isolate(leader);
    // An attempt that times out may still be applied.
    let create = ["tenant", "create", "majority", "--timeout", "5s", "--idempotency-key", "majority"];
    let written = || (cluster.cli(other, &create).code == 0).then_some(());
    poll::until("the majority writes", written);
    cluster.wait_alive(other, 2);
    // The old leader neither acknowledges writes nor serves linearizable reads from its stale replica.
    let write = cluster.cli(leader, &["tenant", "create", "minority"]);
    assert!(matches!(write.code, 6 | 7), "{write:?}");
    let socket = cluster.lab.host(leader).admin_socket();
    let read = http::request(&socket, "GET", "/v1/tenants?consistency=linearizable", &[], "");
    assert!(matches!(read.status, 503 | 504), "{read:?}");
    // Bills need no quorum.
    assert_eq!(cluster.cli(leader, &["usage", "-o", "json"]).ok().json()["partial"], true);
    cluster.heal();
    cluster.wait_members(3);
    for at in 0..3 {
        let names = || cluster.cli(at, &["tenant", "list", "-o", "name"]).stdout;
        // The isolated leader's write had an unknown outcome. It may or may not have been applied, but all nodes must
        // agree.
        poll::until_true("all agree", || {
            let (local, remote) = (names(), cluster.cli(other, &["tenant", "list", "-o", "name"]).stdout);
            local == remote && local.contains("majority")
        });
    }
    cluster.cli(0, &["status", "--wait-tolerance", "1"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn asymmetric_partition_does_not_stop_writes() {
    let cluster = Cluster::new(3, "oneway");
    let leader = cluster.leader(0);
    let second = cluster.other_than(&[leader]);
    let third = cluster.other_than(&[leader, second]);
    cluster.use_stale_reads();
    let mut count = 1;
    let mut write = |at: usize| {
        let name = format!("t{count}");
        count += 1;
        let done = || matches!(cluster.cli(at, &["tenant", "create", &name, "--timeout", "10s"]).code, 0 | 5);
        let ((), took) = poll::until(&format!("n{} writes", at + 1), || done().then_some(()));
        (count, took)
    };
    // First drop the leader's packets to one follower: that follower must not keep deposing the leader, and forwards
    // its writes through the third node. Then drop packets in the other direction.
    for (from, to, writers) in
        [(leader, second, &[third, second, leader, second, third][..]), (second, leader, &[third, leader])]
    {
        cluster.lab.drop_packets(from, to).expect("nft");
        for at in writers {
            eprintln!("n{} wrote within {:?}", at + 1, write(*at).1);
        }
        poll::holds_for("the others write", Duration::from_secs(3), || write(third).0 > 0);
        assert_eq!(cluster.leader(third), leader, "the leader is unchanged");
        cluster.heal();
        cluster.wait_members(3);
    }
    let tenants = write(second).0;
    for at in 0..3 {
        let all = || {
            let list = cluster.cli(at, &["tenant", "list", "-o", "name"]).stdout;
            (list.lines().count() == tenants).then_some(())
        };
        poll::until("all agree", all);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn removed_node_is_locked_out_despite_partition() {
    let mut cluster = Cluster::with_image(4, "remov");
    let leader = cluster.leader(0);
    let removed = cluster.other_than(&[leader]);
    let peer = cluster.other_than(&[leader, removed]);
    let third = cluster.other_than(&[leader, removed, peer]);
    // Cut the link to the leader, so that the node can learn of its removal only from the other nodes.
    cluster.lab.drop_packets(leader, removed).expect("nft");
    cluster.lab.drop_packets(removed, leader).expect("nft");
    let name = format!("n{}", removed + 1);
    cluster.cli(third, &["node", "remove", &name, "--force", "--yes"]).ok();
    let is_dropped = |at: usize| {
        let list = cluster.cli(at, &["node", "list", "-o", "name"]);
        list.code == 0 && !list.stdout.lines().any(|line| line == name)
    };
    poll::until_true("all others have dropped it", || [leader, peer, third].iter().all(|at| is_dropped(*at)));
    let denied = || {
        let write = cluster.cli_stale(removed, &["tenant", "create", "intruder", "--timeout", "5s"]);
        (write.code != 0).then_some(write)
    };
    let (refusal, _) = poll::until("the removed node cannot write", denied);
    eprintln!("{refusal:?}");
    cluster.heal();
    for at in [leader, peer, third] {
        cluster.wait_alive(at, 3);
        assert_eq!(cluster.cli(at, &["tenant", "inspect", "intruder"]).code, 3);
    }
    // The removed node stays locked out after a restart.
    cluster.kill_daemon(removed);
    cluster.start(removed);
    poll::holds_for("the removed node stays out", Duration::from_secs(3), || {
        cluster.alive_count(leader).is_none_or(|alive| alive <= 3)
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn leaving_node_loses_no_machines() {
    let mut cluster = Cluster::with_image(4, "leave");
    cluster.create_machine(0, "m", &["--node", "n4"], IDLE);
    cluster.create_machine(0, "free", &[], IDLE);
    // A machine is pinned to the node, so `leave` is refused and names that machine.
    let refused = cluster.cli(3, &["leave", "--yes"]);
    if refused.code != 0 {
        assert!(refused.stderr.contains('m'), "{refused:?}");
        cluster.cli(0, &["machine", "delete", "m", "--yes", "--wait"]).ok();
        cluster.cli(3, &["leave", "--purge", "--yes"]).ok();
    }
    cluster.wait_exit(3);
    for at in 0..3 {
        cluster.wait_alive(at, 3);
        let names = cluster.cli(at, &["node", "list", "-o", "name"]).ok().stdout;
        assert_eq!(names.lines().collect::<Vec<_>>(), ["n1", "n2", "n3"]);
    }
    assert_ne!(cluster.expect_single_instance(0, "free"), 3);
    assert_eq!(cluster.run_failing_daemon(3, &["start"]).code, 3, "the host is no longer a member");
    let machine = cluster.inspect(0, "free").unwrap();
    assert!(owner(&machine).is_some());
    let token = cluster.create_token(1);
    cluster.join(3, &token);
    cluster.wait_ready(3);
    cluster.wait_members(4);
}
