//! Tests what responses and commands report during a partition: their age, missing data and unconfirmed revocations.

use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, http, poll};

const VALUE_PATH: &str = "/v1/tenants/default/kv/shop/value?key=order";

fn request(cluster: &Cluster, at: usize, method: &str, path: &str, body: &str) -> http::Response {
    http::request(&cluster.lab.host(at).admin_socket(), method, path, &[], body)
}

fn staleness_ms(response: &http::Response) -> u64 {
    let value = response.head.lines().find_map(|line| line.strip_prefix("smartnode-staleness-ms: "));
    value.unwrap_or_else(|| panic!("no age in {response:?}")).parse().unwrap()
}

fn create_token(cluster: &Cluster, at: usize) -> String {
    let created = cluster.cli(at, &words("token create --api --tenant default --role viewer -o json")).ok().json();
    created["id"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs root and namespaces"]
fn partition_is_reported_by_reads_and_revocations() {
    let cluster = Cluster::with_image(3, "ages");
    let create = format!("service create web --image {IMAGE} --network none --every-node --update-monitor 0s --wait");
    cluster.cli(0, &[words(&create), vec!["--", "/bin/sh", "-c", IDLE]].concat()).ok();
    let leader = cluster.leader(0);
    let follower = cluster.other_than(&[leader]);
    let create = format!(
        "service create remote --image {IMAGE} --network none --node n{} --update-monitor 0s --wait",
        leader + 1
    );
    cluster.cli(0, &[words(&create), vec!["--", "/bin/sh", "-c", IDLE]].concat()).ok();
    poll::until_true("all nodes confirm a revocation", || {
        let id = create_token(&cluster, leader);
        !cluster.cli(leader, &["token", "revoke", &id]).ok().stderr.contains("not confirmed")
    });
    let id = create_token(&cluster, leader);
    poll::until_true("the follower stores a value", || {
        request(&cluster, follower, "PUT", VALUE_PATH, "apples").status == 204
            && request(&cluster, follower, "GET", VALUE_PATH, "").status == 200
    });
    let listed = cluster.cli(follower, &words("token list --api")).ok();
    assert!(listed.stdout.contains(&id) && !listed.stderr.contains("out of date"), "{}", listed.stderr);

    cluster.isolate(follower);
    let revoked = cluster.cli(leader, &["--quiet", "token", "revoke", &id]);
    revoked.expect(0, &["revocation not confirmed by", &format!("n{}", follower + 1), "revoked access until 2"]);
    poll::until_true("the CLI warns about the token list", || {
        cluster.cli_stale(follower, &words("token list --api")).ok().stderr.contains("out of date")
    });
    for line in ["secret list", "tenant list", "audit export"] {
        cluster.cli_stale(follower, &words(line)).expect(0, &["out of date"]);
    }
    for path in ["/v1/alerts", "/v1/usage", "/v1/events?follow=false", "/v1/tenants/default/logs", VALUE_PATH] {
        let response = request(&cluster, follower, "GET", path, "");
        assert!(staleness_ms(&response) > 10_000, "{path}: {response:?}");
    }
    poll::until_true("the value is marked as partial", || {
        request(&cluster, follower, "GET", VALUE_PATH, "").head.contains("smartnode-partial: true")
    });
    poll::until_true("the list of keys is marked as partial", || {
        request(&cluster, follower, "GET", "/v1/tenants/default/kv/shop", "").head.contains("smartnode-partial: true")
    });
    let logs = request(&cluster, follower, "GET", "/v1/tenants/default/services/web/logs", "");
    assert!(logs.head.contains("smartnode-missing-machines: web-"), "{logs:?}");
    assert!(logs.body.contains("logs are missing from unreachable nodes: machine web-"), "{logs:?}");
    let logs = request(&cluster, follower, "GET", "/v1/tenants/default/services/remote/logs", "");
    assert_eq!(logs.status, 503, "{logs:?}");
    // The exit code is that of a timeout or of an unreachable quorum, whichever the CLI detects first.
    let revoked = cluster.cli_stale(follower, &["token", "revoke", &id, "--timeout", "2s"]);
    assert!(matches!(revoked.code, 6 | 7), "{revoked:?}");
}
