//! Tests that an alert looks the same in the API, events and sinks, and that log lines are never lost silently.
#![expect(clippy::disallowed_methods, reason = "the test writes a compose file")]

use serde_json::{Value, json};
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, poll};

/// The `data` of the first event with this name and alert key that a sink has received.
fn received_event(web: &WebServer, name: &str, key: &str) -> Option<Value> {
    web.accepted().iter().map(|it| it.json()["data"].take()).find(|it| it["name"] == name && it["alert"]["key"] == key)
}

fn active_alert(cluster: &Cluster, key: &str) -> Option<Value> {
    let list = poll::until("the node responds", || cluster.get(0, "/v1/alerts")).0;
    list["items"].as_array()?.iter().find(|alert| alert["key"] == key).cloned()
}

#[test]
#[ignore = "needs root and namespaces"]
fn tenant_mute_silences_only_the_tenant() {
    let (cluster, key) = (Cluster::new(1, "mute"), "machine/acme/bad:crashes");
    let acme = Tenant::create(&cluster, "acme", "--allow-egress 10.77.0.0/24");
    let [ops, own] = [(); 2].map(|()| WebServer::start(&cluster, None, |_| (200, String::new())));
    cluster.cli(0, &["sink", "create", "ops", &ops.url("/"), "--topic", "events", "--kind", "alert-*"]).ok();
    acme.cli(&format!("sink create own {}", own.url("/"))).ok();
    acme.cli("alert mute all").ok();
    acme.create_machine("bad", "--restart always", "exit 3").ok();

    let fired = poll::until("the operator is notified", || received_event(&ops, "alert-firing", key)).0;
    let item = poll::until("the alert is listed", || active_alert(&cluster, key)).0;
    assert_eq!(item["labels"], json!({ "kind": "machine", "name": "bad", "tenant": "acme" }));
    for field in ["code", "severity", "labels", "since_ms", "muted_until_ms"] {
        assert_eq!(item[field], fired["alert"][field], "{field}");
    }
    // Sinks deliver in order, so once the test message has arrived, an unmuted alert would have arrived too.
    acme.cli("sink test own").ok();
    assert_eq!(received_event(&own, "alert-firing", key), None);
    acme.cli(&format!("alert ack {key}")).expect(5, &["ongoing"]);
    acme.cli("alert unmute all").ok();
    poll::until("the tenant is notified", || received_event(&own, "alert-firing", key));

    acme.cli("machine delete bad --yes").ok();
    for web in [&ops, &own] {
        let resolved = poll::until("the alert resolves", || received_event(web, "alert-resolved", key)).0;
        assert_eq!(resolved["alert"], fired["alert"]);
    }
    assert_eq!(cluster.cli(0, &words("events -o json")).ok().stdout.matches(key).count(), 2);
}

#[test]
#[ignore = "needs root and namespaces"]
fn past_failures_are_closed_by_acknowledgement_or_deployment() {
    let cluster = Cluster::new(1, "ack");
    let acme = Tenant::create(&cluster, "acme", "");
    let deploy = |script: &str| {
        let (file, web) = (
            cluster.path("compose.yaml"),
            json!({ "image": "base", "command": ["/bin/sh", "-c", script], "stop_grace_period": "1s" }),
        );
        std::fs::write(&file, json!({ "name": "shop", "services": { "web": web } }).to_string()).unwrap();
        acme.cli(&format!("up --yes --wait --file {}", file.display()))
    };
    let (job, update) = ("service/acme/slow:failed", "service/acme/shop-web:update");
    acme.cli_with_script("service create slow --image base --job --deadline 10s", &format!("echo working; {IDLE}"))
        .ok();
    deploy(IDLE).ok();
    poll::until("there is a version to roll back to", || {
        cluster.get(0, "/v1/tenants/acme/services/shop-web").filter(|service| service["rollout"]["state"] == "done")
    });
    assert_ne!(deploy("exit 1").code, 0);
    poll::until("the update is rolled back", || {
        active_alert(&cluster, update).filter(|it| it["can_acknowledge"] == true)
    });
    deploy(IDLE).ok();
    assert_eq!(active_alert(&cluster, update), None);

    poll::until("the job fails with its last output", || {
        if active_alert(&cluster, job)?["reason"].as_str()?.ends_with("working") {
            return Some(());
        }
        // Run the job again: on a slow host, its deadline may pass before the machine prints anything.
        acme.cli("service run slow");
        None
    });
    assert!(acme.cli("service logs slow").ok().stdout.contains("working"));
    acme.cli(&format!("alert ack {job}")).ok();
    assert_eq!(active_alert(&cluster, job), None);
}

#[test]
#[ignore = "needs root and namespaces"]
fn search_pages_through_a_burst_and_reports_lost_lines() {
    let cluster = Cluster::with_image(1, "burst");
    let burst = format!("i=0; while [ $i -lt 2500 ]; do echo $i; i=$((i+1)); done > /lines; cat /lines; {IDLE}");
    cluster.create_machine(0, "burst", &[], &burst);
    let flood = format!("i=0; while [ $i -lt 3000 ]; do printf '%10000s\\n' $i; i=$((i+1)); done; {IDLE}");
    cluster.create_machine(0, "flood", &[], &flood);
    let search = |flags: &str| cluster.cli(0, &words(&format!("logs -o json {flags}"))).ok().json();
    poll::until("the burst is retained", || search("burst --search 2499")["lines"].get(0).cloned());
    let pages = std::iter::successors(Some(search("burst --search=")), |page| {
        Some(search(&format!("burst --search= --before {}", page["next"].as_str()?)))
    });
    let first_lines: Vec<Value> = pages.take(4).map(|page| page["lines"][0]["text"].clone()).collect();
    assert_eq!(first_lines, ["1500", "500", "0"]);

    poll::until("the loss raises an alert", || active_alert(&cluster, "machine/default/flood:logs-lost"));
    poll::until("a line marks the gap", || search("flood --search lost")["lines"].get(0).cloned());
    assert_eq!(active_alert(&cluster, "machine/default/burst:logs-lost"), None);
}
