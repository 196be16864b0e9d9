//! The cluster's messages to its operators when something is wrong.

use smartnode_tests::hosts::SmallDisk;
use smartnode_tests::machines::{IDLE, IMAGE, owner};
use smartnode_tests::{Cluster, poll};

/// Problems that a node reports, as `machine default/db: why -> what helps`, except for low memory on the real host.
fn unwell(cluster: &Cluster, asked: usize) -> Option<Vec<String>> {
    let status = cluster.get(asked, "/v1/status")?;
    let of_host = |trouble: &serde_json::Value| trouble["code"] == "memory";
    let word = |trouble: &serde_json::Value, key: &str| trouble[key].as_str().unwrap_or_default().to_owned();
    let words = |trouble: &serde_json::Value| {
        let [kind, name, reason, next] = ["kind", "name", "reason", "next"].map(|key| word(trouble, key));
        format!("{kind} {name}: {reason} -> {next}")
    };
    Some(status["unwell"].as_array()?.iter().filter(|trouble| !of_host(trouble)).map(words).collect())
}

#[test]
#[ignore = "needs root and namespaces"]
fn crashes_and_missing_voters_are_told_where_an_operator_looks() {
    let mut cluster = Cluster::of(3, "told");
    cluster.pack(0);
    let head = ["machine", "create", "bad", "--image", IMAGE, "--restart", "always"];
    cluster.cli(0, &[&head[..], &["--", "/bin/sh", "-c", "echo no luck; exit 3"]].concat()).ok();
    for asked in 0..3 {
        poll::until("its status names the machine", || {
            let status = cluster.get(asked, "/v1/status")?;
            let named = status["troubles"].as_array()?.iter().any(|trouble| {
                trouble["name"] == "default/bad" && trouble["reason"].to_string().contains("its program ended with 3")
            });
            let told =
                || cluster.cli(asked, &["status"]).stdout.contains("machine default/bad: its program ended with 3");
            (named && status["machines"]["unwell"] == 1 && told()).then_some(())
        });
    }
    let home = owner(&cluster.inspect(0, "bad").unwrap()).unwrap();
    let (events, _) = poll::until("an event has the reason and the last output", || {
        let events = cluster.cli(home, &["events"]).ok().stdout;
        (events.contains("its program ended with 3") && events.contains("no luck")).then_some(events)
    });
    assert!(events.matches("machine-crashed").count() < 10, "a loop is not told crash by crash: {events}");

    // Two of three voters are dead: the error of a write says the same as the status.
    let others: Vec<usize> = (0..3).filter(|at| *at != home).collect();
    cluster.use_stale_reads();
    others.iter().for_each(|at| cluster.kill_daemon(*at));
    let refused = cluster.cli(home, &["tenant", "create", "lost"]);
    assert!(matches!(refused.code, 6 | 7), "{refused:?}");
    for words in ["writes have stopped: 1 of 3 voters", "smartnode recover --quorum-lost"] {
        assert!(refused.stderr.contains(words), "no {words:?} in {refused:?}");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn what_should_run_and_does_not_is_told_by_every_node_until_all_is_well() {
    let cluster = Cluster::hosts(4, "unwell");
    SmallDisk::mount(&cluster.lab.host(1).data_dir, 192);
    // The cluster must be dropped before the disk, which has the list of control groups to remove.
    let mut cluster = cluster;
    cluster.form();
    cluster.pack(0);
    cluster.create(0, "pinned", &["--node", "n4"], IDLE);
    let tells = |cluster: &Cluster, asked: usize, words: &[&str]| {
        let what = format!("n{} tells {words:?}", asked + 1);
        poll::until(&what, || {
            let all = unwell(cluster, asked)?;
            words.iter().all(|words| all.iter().any(|trouble| trouble.contains(words))).then_some(())
        });
    };
    let head = ["machine", "create", "hog", "--image", IMAGE, "--node", "n2", "--network", "none", "--"];
    cluster.cli(0, &[&head[..], &["/bin/sh", "-c", &format!("cat /dev/zero > /all; {IDLE}")]].concat()).ok();
    for asked in [0, 2] {
        tells(&cluster, asked, &["machine default/hog: disk full: stopped", "node n2: its disk is nearly full"]);
    }

    cluster.kill_host(3);
    tells(&cluster, 2, &["node n4: it is down", "machine default/pinned: its node n4 is down"]);
    cluster.cli(0, &["node", "remove", "n4", "--yes", "--force"]).ok();
    let removed = "machine default/pinned: its node n4 was removed from the cluster";
    tells(&cluster, 2, &[removed, "smartnode --tenant default machine update pinned --node none"]);
    cluster.cli(2, &["status", "--check"]).expect(1, &["not well"]);
    let listed = cluster.cli(0, &["machine", "list"]).ok();
    assert!(!listed.stderr.contains("no answer"), "a removed node never answers: {listed:?}");

    // The leader reports it once, and every node has the event.
    let told = |cluster: &Cluster, kind: &str| {
        let events = cluster.cli(2, &["events"]).ok().stdout;
        let is_it = |line: &&str| line.contains(kind) && line.contains("machine pinned: its node n4 was removed");
        events.lines().filter(is_it).count()
    };
    poll::until("its beginning is an event", || (told(&cluster, "not well: ") > 0).then_some(()));
    cluster.cli(0, &["machine", "update", "pinned", "--node", "none"]).ok();
    cluster.cli(0, &["machine", "delete", "hog", "--yes", "--wait"]).ok();
    for asked in 0..3 {
        poll::until("all is well", || unwell(&cluster, asked)?.is_empty().then_some(()));
    }
    poll::until("its end is an event", || (told(&cluster, "over: ") > 0).then_some(()));
    assert_eq!((told(&cluster, "not well: "), told(&cluster, "over: ")), (1, 1));
}

#[test]
#[ignore = "needs root and namespaces"]
fn overload_is_reported_until_the_load_drops() {
    let mut cluster = Cluster::of(1, "load");
    assert_eq!(unwell(&cluster, 0), Some(Vec::new()));
    cluster.set_load(0, 8);
    poll::until("the overload is reported", || {
        unwell(&cluster, 0)?.into_iter().find(|alert| alert.contains("overloaded: 8.0"))
    });
    cluster.set_load(0, 0);
    poll::until("the alert is resolved", || unwell(&cluster, 0)?.is_empty().then_some(()));
}
