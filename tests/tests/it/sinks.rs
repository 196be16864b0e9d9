//! Tests that sinks receive events and alerts despite node failures, and that a tenant's sink is confined to that
//! tenant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fabric::testing::deadline;
use ring::hmac;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::web::{WebRequest, WebServer};
use smartnode_tests::{Cluster, http, poll};

fn webhook_server(cluster: &Cluster) -> WebServer {
    WebServer::start(cluster, None, |_| (200, String::new()))
}

/// Received alerts of this kind that contain `text`, deduplicated by id.
fn received_alerts(web: &WebServer, kind: &str, text: &str) -> BTreeMap<String, WebRequest> {
    let matches = |it: &WebRequest| it.json()["type"] == format!("smartnode.alarm.{kind}") && it.body.contains(text);
    web.accepted().into_iter().filter(matches).map(|it| (it.headers["webhook-id"].clone(), it)).collect()
}

fn wait_alert(web: &WebServer, kind: &str, text: &str) -> WebRequest {
    let found = || received_alerts(web, kind, text).into_values().next();
    poll::until_or(found, || format!("{kind} {text} is delivered; received {:#?}", web.accepted())).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn leader_death_and_quorum_loss_are_each_alerted() {
    let mut cluster = Cluster::new(3, "alarm");
    let web = webhook_server(&cluster);
    let secret = cluster.cli(1, &["sink", "create", "pager", &web.url("/hook?key=hidden")]).ok().stdout;
    cluster.cli(2, &["sink", "test", "pager"]).expect(0, &["test message delivered"]);
    let list = cluster.cli(0, &["sink", "list", "-o", "json"]).ok().stdout;
    assert!(list.contains("alarms") && !list.contains("hidden") && !list.contains("whsec"), "{list}");

    let leader = cluster.leader(0);
    let (other, dead) = (cluster.other_than(&[leader]), format!("node n{}: down", leader + 1));
    cluster.kill_host(leader);
    let alarm = wait_alert(&web, "unwell", &dead);
    let key =
        hmac::Key::new(hmac::HMAC_SHA256, &STANDARD.decode(secret.trim().strip_prefix("whsec_").unwrap()).unwrap());
    let signed = format!("{}.{}.{}", alarm.headers["webhook-id"], alarm.headers["webhook-timestamp"], alarm.body);
    assert_eq!(
        alarm.headers["webhook-signature"],
        format!("v1,{}", STANDARD.encode(hmac::sign(&key, signed.as_bytes())))
    );
    cluster.cli(other, &["alert", "list"]).expect(0, &[]);
    cluster.wait_output(other, "alert list -o name", &format!("node/n{}", leader + 1));
    // The sender may be the next node to die, so the survivor needs the alert's event first.
    cluster.wait_output(other, "events -o json", &format!("node/n{}:node-down", leader + 1));

    cluster.kill_host(cluster.other_than(&[leader, other]));
    let alone = format!("node n{} has had no contact with a leader", other + 1);
    wait_alert(&web, "unwell", &alone);
    // Other alerts need no quorum either.
    wait_alert(&web, "unwell", &format!("node/n{}:node-down", cluster.other_than(&[leader, other]) + 1));
    cluster.start(leader);
    wait_alert(&web, "well-again", &format!("cluster/n{}:no-leader", other + 1));
    wait_alert(&web, "well-again", &format!("node/n{}:node-down", leader + 1));
    assert_eq!(received_alerts(&web, "unwell", &dead).len(), 1);
}

#[test]
#[ignore = "needs root and namespaces"]
fn all_events_arrive_despite_leader_death() {
    // The larger count exceeds the number of entries that the ledger retains.
    let count = if std::env::var_os("SMARTNODE_TEST_ALL").is_some() { 10_400 } else { 800 };
    let (mut cluster, capacity) = (Cluster::new(3, "sent"), Arc::new(AtomicUsize::new(0)));
    let remaining = capacity.clone();
    let web = WebServer::start(&cluster, None, move |_| {
        match remaining.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1)) {
            Ok(_) => (200, String::new()),
            Err(_) => (503, "<html>away</html>".repeat(10_000)),
        }
    });
    cluster.cli(0, &["sink", "create", "all", &web.url("/"), "--topic", "events", "--kind", "mute-*"]).ok();
    let socket = cluster.lab.host(cluster.leader(0)).admin_socket();
    let mute = |number: usize| {
        let (key, body) = (format!("Idempotency-Key: {number}"), format!(r#"{{"what": "e{number}", "for_ms": 1}}"#));
        let send =
            || http::try_request(&socket, "POST", "/v1/alarms/mute", &[&key], &body).ok().filter(|it| it.status == 204);
        poll::until("the ledger accepts a write", send);
    };
    std::thread::scope(|scope| {
        (0..8).for_each(|first| drop(scope.spawn(move || (first..count).step_by(8).for_each(mute))))
    });
    cluster.cli(0, &["sink", "test", "all"]).expect(1, &["503"]);

    capacity.store(count / 2, Ordering::Relaxed);
    poll::within("half of them have arrived", 2 * deadline(), || (web.count() == count / 2).then_some(()));
    cluster.kill_host(cluster.leader(0));
    capacity.store(usize::MAX, Ordering::Relaxed);
    let subjects = || {
        let mut by_id = BTreeMap::new();
        for event in
            web.accepted().iter().map(WebRequest::json).filter(|event| event["type"] == "smartnode.event.mute-alarm")
        {
            assert!(by_id.insert(event["id"].to_string(), event.clone()).is_none_or(|first| first == event), "{event}");
        }
        (by_id.len(), by_id.values().map(|event| event["subject"].to_string()).collect::<BTreeSet<_>>().len())
    };
    poll::within("all have arrived", 2 * deadline(), || (web.count() >= count && subjects().1 == count).then_some(()));
    assert_eq!(subjects(), (count, count), "repeats have the id of the first one");
}

#[test]
#[ignore = "needs root and namespaces"]
fn tenant_sink_cannot_reach_hosts_or_see_other_tenants() {
    let cluster = Cluster::new(1, "hooks");
    let (acme, other) = (Tenant::create(&cluster, "acme", ""), Tenant::create(&cluster, "other", ""));
    let (web, local) = (webhook_server(&cluster), WebServer::start(&cluster, Some(0), |_| (200, String::new())));
    for closed in [
        local.url("/"),
        web.url("/"),
        "http://10.77.0.1:7421".into(),
        "http://localhost".into(),
        "amqp://bus.example".into(),
    ] {
        assert_ne!(acme.cli(&format!("sink create out {closed}")).code, 0, "{closed}");
    }
    cluster.cli(0, &words("tenant update acme --allow-egress 10.77.0.0/24")).ok();
    acme.cli("sink create out http://10.77.0.1:7421").expect(4, &["not allowed to connect"]);
    // The system resolver parses `2130706433` as 127.0.0.1, so it must be blocked at connection time.
    acme.cli(&format!("sink create out syslog://2130706433:{}", local.address.port())).ok();
    acme.cli("sink test out").expect(1, &["blocked for this tenant"]);
    acme.cli(&format!("sink create out {} --topic alerts,events", web.url("/"))).ok();
    assert_eq!(other.cli("sink list -o name").ok().stdout, "");

    acme.cli("alert mute machine/quiet --reason planned").ok();
    other.create_machine("foreign", "--wait", IDLE).ok();
    for name in ["quiet", "loud"] {
        acme.create_machine(name, "--restart always", "exit 3").ok();
    }
    wait_alert(&web, "unwell", "machine acme/loud");
    let alarm_list = acme.cli("alert list").ok().stdout;
    assert!(
        alarm_list.contains("planned") && received_alerts(&web, "unwell", "machine acme/quiet").is_empty(),
        "{alarm_list}"
    );
    acme.cli("alert unmute machine/quiet").ok();
    wait_alert(&web, "unwell", "machine acme/quiet");
    let all: String = web.accepted().iter().map(|it| it.json()["data"].to_string()).collect();
    assert!(!all.contains("foreign") && !all.contains("n1") && local.count() == 0, "{all}");
}
