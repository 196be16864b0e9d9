//! Operators' control over workers and dedicated nodes, and the audit of denied requests.

use serde_json::Value;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, http, poll};

/// A cluster with the voter n1 and the worker n2.
fn cluster_with_worker(tag: &str) -> Cluster {
    let mut cluster = Cluster::with_first_node(2, tag);
    let created = cluster.run("token create --role worker -o json").ok().json();
    cluster.join(1, created["token"].as_str().unwrap());
    cluster.wait_ready(1);
    cluster.wait_alive(0, 2);
    poll::until("the worker receives its own record", || cluster.get_stale(1, "/v1/nodes/n2"));
    cluster
}

#[track_caller]
fn expect_text(cluster: &Cluster, line: &str, text: &str) {
    let reply = cluster.run(line);
    assert!(reply.stdout.contains(text) || reply.stderr.contains(text), "{line}: no {text:?} in {reply:?}");
}

fn denied_requests(cluster: &Cluster, flags: &str) -> Vec<Value> {
    cluster.run(&format!("audit denied -o json {flags}")).ok().json()["items"].as_array().unwrap().clone()
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_worker_cannot_override_an_operator() {
    let mut cluster = cluster_with_worker("locks");
    cluster.cli(1, &words("node cordon n2")).ok();
    cluster.cli(1, &words("node uncordon n2")).ok();
    cluster.run("node cordon n2").ok();
    cluster.cli(1, &words("node uncordon n2")).expect(4, &["cordon set by an operator"]);
    cluster.run("node update n2 --zone rack-1 --label disk=ssd").ok();
    assert_eq!(cluster.cli(1, &words("node update n2 --zone own")).code, 4);

    let saved = cluster.lab.host(1).data_dir.join("denied.jsonl");
    poll::until_true("the worker saves its denied requests", || saved.exists());
    cluster.stop(1);
    expect_text(&cluster, "audit denied", "no response from n2");
    cluster.lab.start_daemon(1, &words("start --zone own --label disk=hdd")).unwrap();
    poll::until_true("the worker's labels are refused", || cluster.log(1).contains("labels set by an operator"));
    let node = cluster.get(0, "/v1/nodes/n2").unwrap();
    assert!(node["zone"] == "rack-1" && node["labels"]["disk"] == "ssd" && node["cordoned"] == true, "{node}");
    poll::until("the voter reads the worker's audit from before the restart", || {
        denied_requests(&cluster, "")
            .into_iter()
            .find(|entry| entry["node"] == "n2" && entry["path"] == "/v1/nodes/n2/uncordon")
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn denied_requests_are_audited_outside_the_ledger() {
    let mut cluster = Cluster::with_hosts(1, "denied");
    cluster.init();
    let acme = Tenant::create(&cluster, "acme", "");
    let socket = cluster.lab.host(0).admin_socket();
    let bearer = format!("Authorization: Bearer {}", acme.token);
    let send = |method, path: &str, body| http::request(&socket, method, path, &[&bearer], body).status;
    assert_eq!(send("GET", "/v1/tenants/default/machines", ""), 404);
    assert_eq!(send("GET", "/v1/tenants/acme/machines/absent", ""), 404);
    assert_eq!(send("POST", "/v1/nodes/n1/cordon", "{}"), 403);
    assert_eq!(send("POST", "/v1/tenants/acme/machines?dry_run=true", r#"{"hunter2": 1}"#), 422);
    let head = format!(
        "POST /v1/tenants/acme/machines HTTP/1.1\r\nHost: localhost\r\n{bearer}\r\nContent-Length: 99999999\r\n\r\n"
    );
    assert_eq!(http::Response::read(&mut http::open(&socket, &head)).status, 413);
    for n in 0..80 {
        http::request(&socket, "GET", &format!("/v1/nodes/{n}"), &["Authorization: Bearer wrong"], "");
    }
    assert_eq!(send("GET", &format!("/v1/{}", acme.token), ""), 422);

    let summary = |entry: &Value| format!("{} {}", entry["status"], entry["dry_run"]);
    let mut entries: Vec<String> = denied_requests(&cluster, "--caller acme").iter().map(summary).collect();
    entries.sort();
    assert_eq!(entries, ["403 false", "404 false", "413 false", "422 true"]);
    let all = denied_requests(&cluster, "");
    assert_eq!(all.iter().filter(|entry| entry["caller"] == "").count(), 50);
    let text = Value::from(all).to_string();
    assert!(!text.contains("hunter2") && !text.contains(&acme.token));
    assert!(!cluster.run("audit export").ok().stdout.contains("token acme/"));
    assert_eq!(acme.cli("audit denied").code, 4);
    check_console(&cluster);
}

fn check_console(cluster: &Cluster) {
    let browser = crate::console::open_console(cluster);
    let save = || {
        browser.click("Save");
        browser.wait_text("Request accepted");
    };
    browser.navigate("events/denied");
    browser.wait_text("POST /v1/tenants/acme/machines (dry run)");
    browser.navigate("do/node-update/n1");
    browser.fill("Labels", "disk=ssd");
    save();
    browser.navigate("do/node-dedicate/n1");
    browser.fill("Tenant", "acme");
    save();
    browser.navigate("do/tenant-placement/acme");
    browser.wait_until("!document.querySelector('#field-required').click()");
    browser.wait_text("--require-dedicated=true");
    save();
    browser.navigate("do/node-dedicate/n1");
    browser.fill("Tenant", "default");
    browser.wait_text("its machines cannot be scheduled");
    browser.navigate("do/node-relocate");
    browser.wait_text("No machines need to move");
    browser.navigate("nodes/n1");
    browser.wait_text("disk=ssd");
}

fn node_of(cluster: &Cluster, tenant: &str, machine: &str) -> Value {
    cluster.get(0, &format!("/v1/tenants/{tenant}/machines/{machine}")).unwrap()["placement"]["node"].clone()
}

fn check_relocation(cluster: &Cluster) {
    cluster.run("node cordon n1").ok();
    for (tenant, arguments) in [("acme", "own"), ("default", "guest"), ("default", "writer --volume data:/data")] {
        let flags = "--image base --network none --cpu 0.01 --on-loss restart --stop-timeout 1s --wait";
        let line = format!("--tenant {tenant} machine create {arguments} {flags} -- /bin/sh -c");
        cluster.cli(0, &[&words(&line)[..], &[IDLE]].concat()).ok();
    }
    cluster.run("machine delete writer --yes --wait").ok();
    expect_text(cluster, "node dedicate n2 --tenant acme", "smartnode node relocate");
    expect_text(cluster, "status", "misplaced: 1 machine and 1 volume of tenant default");
    expect_text(cluster, "node relocate --dry-run", "n1 is cordoned");
    cluster.run("node uncordon n1").ok();
    cluster.run("node relocate --wait").ok();
    assert_eq!([node_of(cluster, "default", "guest"), node_of(cluster, "acme", "own")], ["n1", "n2"]);
    assert!(!cluster.run("status").stdout.contains("misplaced"));
    assert_eq!(cluster.get(0, "/v1/nodes/n2").unwrap()["cordoned"], false);
}

fn check_dedication_is_shown(cluster: &Cluster) {
    expect_text(cluster, "node list", "acme");
    expect_text(cluster, "node inspect n2", "dedicated_to: acme");
    expect_text(cluster, "audit export", "n2 to tenant acme");
    expect_text(
        cluster,
        "node dedicate n2 --tenant default --dry-run",
        "n2 will no longer be dedicated to tenant acme",
    );
    expect_text(cluster, "machine move guest --to n2", "is dedicated to another tenant");
    expect_text(cluster, "--tenant acme machine move own", "n1 is not one of the tenant's dedicated nodes");
}

#[test]
#[ignore = "needs root and namespaces"]
fn dedicated_nodes_report_every_loss_of_isolation() {
    let mut cluster = cluster_with_worker("dedicate");
    cluster.run("tenant create acme").ok();
    cluster.run("volume create data --size 32MiB").ok();
    for tenant in ["default", "acme"] {
        cluster.run(&format!("--tenant {tenant} image from-host base /bin/sh /bin/sleep")).ok();
    }
    check_relocation(&cluster);
    check_dedication_is_shown(&cluster);

    cluster.kill_host(1);
    for flag in ["--dry-run", "--yes"] {
        expect_text(&cluster, &format!("node remove n2 --force {flag}"), "cannot be scheduled until");
    }
    expect_text(&cluster, "status", "requires dedicated nodes and has none");
    cluster.run("--tenant acme machine create new --image base --network none --cpu 0.01 -- /bin/sleep 999").ok();
    assert!(node_of(&cluster, "acme", "new").is_null());
    cluster.run("tenant update acme --require-dedicated=false").ok();
    poll::until_true("the machine is scheduled on the shared node", || node_of(&cluster, "acme", "new") == "n1");
    assert!(!cluster.run("status").stdout.contains("requires dedicated nodes"));
}
