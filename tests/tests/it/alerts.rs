//! Alerts and error messages for operators.

use smartnode_tests::hosts::SmallDisk;
use smartnode_tests::machines::{IDLE, IMAGE, owner};
use smartnode_tests::{Cluster, poll};

/// The alerts that `observer` reports, formatted as `machine default/db: reason -> next step`. Omits low-memory alerts,
/// which depend on the real host.
fn alerts(cluster: &Cluster, observer: usize) -> Option<Vec<String>> {
    let status = cluster.get(observer, "/v1/status")?;
    let is_host_memory = |alert: &serde_json::Value| alert["code"] == "memory";
    let field = |alert: &serde_json::Value, key: &str| alert[key].as_str().unwrap_or_default().to_owned();
    let describe = |alert: &serde_json::Value| {
        let [kind, name, reason, next] = ["kind", "name", "reason", "next"].map(|key| field(alert, key));
        format!("{kind} {name}: {reason} -> {next}")
    };
    Some(status["unwell"].as_array()?.iter().filter(|alert| !is_host_memory(alert)).map(describe).collect())
}

#[test]
#[ignore = "needs root and namespaces"]
fn crash_loops_and_lost_quorum_are_reported() {
    let mut cluster = Cluster::with_image(3, "told");
    let head = ["machine", "create", "bad", "--image", IMAGE, "--restart", "always"];
    cluster.cli(0, &[&head[..], &["--", "/bin/sh", "-c", "echo no luck; exit 3"]].concat()).ok();
    for observer in 0..3 {
        poll::until("the status lists the machine", || {
            let status = cluster.get(observer, "/v1/status")?;
            let named = status["unwell"].as_array()?.iter().any(|alert| {
                alert["name"] == "default/bad" && alert["reason"].to_string().contains("exited with code 3")
            });
            let is_printed =
                || cluster.cli(observer, &["status"]).stdout.contains("machine default/bad: exited with code 3");
            (named && status["machines"]["unwell"] == 1 && is_printed()).then_some(())
        });
    }
    let node = owner(&cluster.inspect(0, "bad").unwrap()).unwrap();
    let (events, _) = poll::until("an event has the reason and the last output", || {
        let events = cluster.cli(node, &["events"]).ok().stdout;
        (events.contains("exited with code 3") && events.contains("no luck")).then_some(events)
    });
    assert!(events.matches("machine-crashed").count() < 10, "a crash loop must not emit an event per crash: {events}");
    cluster.wait_output((node + 1) % 3, "events", "machine-crashed");

    // With two of three voters dead, a write fails with an error that explains the lost quorum.
    let others: Vec<usize> = (0..3).filter(|at| *at != node).collect();
    cluster.use_stale_reads();
    others.iter().for_each(|at| cluster.kill_daemon(*at));
    let refused = cluster.cli(node, &["tenant", "create", "lost"]);
    cluster.cli(node, &["events"]).expect(0, &["warning: failed to read the events of n"]);
    assert!(matches!(refused.code, 6 | 7), "{refused:?}");
    for expected in ["writes have stopped: 1 of 3 voters", "smartnode recover --quorum-lost"] {
        assert!(refused.stderr.contains(expected), "no {expected:?} in {refused:?}");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn every_node_reports_alerts_until_they_resolve() {
    let cluster = Cluster::with_hosts(4, "unwell");
    SmallDisk::mount(&cluster.lab.host(1).data_dir, 192);
    let mut cluster = cluster;
    cluster.form();
    cluster.pack_image(0);
    cluster.create_machine(0, "pinned", &["--node", "n4"], IDLE);
    let wait_alerts = |cluster: &Cluster, observer: usize, expected: &[&str]| {
        let what = format!("n{} reports {expected:?}", observer + 1);
        poll::until(&what, || {
            let all = alerts(cluster, observer)?;
            expected.iter().all(|expected| all.iter().any(|alert| alert.contains(expected))).then_some(())
        });
    };
    let head = ["machine", "create", "hog", "--image", IMAGE, "--node", "n2", "--network", "none", "--"];
    cluster.cli(0, &[&head[..], &["/bin/sh", "-c", &format!("cat /dev/zero > /all; {IDLE}")]].concat()).ok();
    for observer in [0, 2] {
        wait_alerts(&cluster, observer, &["machine default/hog: disk full: stopped", "node n2: disk nearly full"]);
    }

    cluster.kill_host(3);
    wait_alerts(&cluster, 2, &["node n4: down", "machine default/pinned: node n4 is down"]);
    cluster.cli(0, &["node", "remove", "n4", "--yes", "--force"]).ok();
    let removed = "machine default/pinned: node n4 was removed from the cluster";
    wait_alerts(&cluster, 2, &[removed, "smartnode --tenant default machine update pinned --node none"]);
    cluster.cli(2, &["status", "--check"]).expect(1, &["active alert"]);
    let listed = cluster.cli(0, &["machine", "list"]).ok();
    assert!(!listed.stderr.contains("no response from"), "a removed node must not be queried: {listed:?}");

    // The leader raises the alert once, and the event is visible on every node.
    let count_events = |cluster: &Cluster, kind: &str| {
        let events = cluster.cli(2, &["events", "-o", "json"]).ok().stdout;
        let matches = |line: &&str| line.contains(kind) && line.contains("machine/default/pinned:node-removed");
        events.lines().filter(matches).count()
    };
    poll::until_true("the alert-firing event is recorded", || count_events(&cluster, "alert-firing") > 0);
    cluster.cli(0, &["machine", "update", "pinned", "--node", "none"]).ok();
    cluster.cli(0, &["machine", "delete", "hog", "--yes", "--wait"]).ok();
    for observer in 0..3 {
        poll::until("no alerts are active", || alerts(&cluster, observer)?.is_empty().then_some(()));
    }
    poll::until_true("the alert-resolved event is recorded", || count_events(&cluster, "alert-resolved") > 0);
    assert_eq!((count_events(&cluster, "alert-firing"), count_events(&cluster, "alert-resolved")), (1, 1));
}

#[test]
#[ignore = "needs root and namespaces"]
fn overload_is_reported_until_the_load_drops() {
    let mut cluster = Cluster::new(1, "load");
    assert_eq!(alerts(&cluster, 0), Some(Vec::new()));
    cluster.set_load(0, 8);
    poll::until("the overload is reported", || {
        alerts(&cluster, 0)?.into_iter().find(|alert| alert.contains("overloaded: load is 8.0"))
    });
    cluster.set_load(0, 0);
    poll::until("the alert is resolved", || alerts(&cluster, 0)?.is_empty().then_some(()));
}
