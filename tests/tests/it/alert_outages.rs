//! Tests that `no-leader` alerts reach a webhook that was down while they fired.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use fabric::testing::deadline;
use smartnode_tests::web::{WebRequest, WebServer};
use smartnode_tests::{Cluster, poll};

use crate::sink_losses::create_sink;

/// The ids of a node's `no-leader` messages in order, without redeliveries.
fn received(web: &WebServer, at: usize) -> Vec<String> {
    let (key, mut seen) = (format!("cluster/n{}:no-leader", at + 1), BTreeSet::new());
    let events = web.accepted().iter().map(WebRequest::json).collect::<Vec<_>>();
    let own = events.iter().filter(|event| event["data"]["alert"]["key"] == key);
    own.map(|event| event["id"].to_string()).filter(|id| seen.insert(id.clone())).collect()
}

fn wait_received(web: &WebServer, at: usize, count: usize) -> Vec<String> {
    let check = || Some(received(web, at)).filter(|ids| ids.len() >= count);
    poll::within("the no-leader messages arrive", 2 * deadline(), check).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn no_leader_alert_outlasts_a_webhook_outage_and_its_node() {
    let mut cluster = Cluster::new(3, "outage");
    let (healthy, _) = create_sink(&cluster, "healthy", "--topic alerts");
    let (late, is_up) = create_sink(&cluster, "late", "--topic alerts");
    let leader = cluster.leader(0);
    let alone = cluster.other_than(&[leader]);
    cluster.wait_output(alone, "sink list -o json", "\"late\"");
    is_up.store(false, Ordering::Relaxed);
    cluster.isolate(alone);
    wait_received(&healthy, alone, 1);
    // A new cluster reports a node as down only after it has settled.
    let key = format!("node/n{}:node-down", alone + 1);
    poll::until_true("the node is reported as down", || healthy.accepted().iter().any(|it| it.body.contains(&key)));
    cluster.heal();
    let expected = wait_received(&healthy, alone, 2);
    assert!(expected[0].contains("unwell") && expected[1].contains("well-again"), "{expected:?}");

    // The leader resolves `node-down` 10 s after the node's return, when their stores have long been in sync.
    let is_resolution = |it: &WebRequest| it.body.contains(&key) && it.json()["type"] == "smartnode.alarm.well-again";
    poll::until_true("the node is reported as healthy", || healthy.accepted().iter().any(is_resolution));
    cluster.kill_host(alone);
    is_up.store(true, Ordering::Relaxed);
    assert_eq!(wait_received(&late, alone, 2), expected);
}
