//! A write is acknowledged only when it has happened, and a node that leaves takes no data with it.
#![expect(clippy::disallowed_methods, reason = "reads the data directories of real nodes")]

use std::net::SocketAddr;
use std::process::Command;

use serde_json::{Value, json};
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, http, poll};

/// The operations that work without a quorum, by the end of their path. A unit test of the daemon has the exact list.
const WITHOUT_QUORUM: [&str; 20] = [
    "POST /v1/backup",
    "/check",
    "/console",
    "/copy",
    "/exec",
    "/forward",
    "/session",
    "/session/codes",
    "/login/begin",
    "/login/finish",
    "/self/recover",
    "/self/stop",
    "/operations/{id}",
    "/disks/{id}",
    "/kept-volumes/{id}",
    "/kv/{name}/value",
    "/kv/{name}/import",
    "/chunks",
    "/chunks/{digest}",
    "/prefetch",
];
const QUORUM_CODES: [&str; 2] = ["no-leader", "no-quorum"];

fn send(cluster: &Cluster, at: usize, method: &str, path: &str, body: &str) -> http::Response {
    http::request(&cluster.lab.host(at).admin_socket(), method, path, &[], body)
}

/// The body that sets a resource named `same` to its current value. Other operations take an empty object.
fn current_value(method: &str, template: &str) -> Value {
    match (method, template.trim_start_matches("/v1/tenants/{tenant}")) {
        ("PUT", "/secrets/{name}") => json!({ "value": "A" }),
        ("PUT", "/kv/{name}/settings") => json!({ "durability": "replicated" }),
        ("PUT", "/machines/{name}/firewall" | "/networks/{name}/firewall") => json!({ "rules": [] }),
        ("PUT", "/v1/nodes/{node}/role") => json!({ "role": "voter" }),
        _ => json!({}),
    }
}

/// The method, target and body of each write operation that needs a quorum.
fn write_requests(document: &Value) -> Vec<[String; 3]> {
    let mut requests = Vec::new();
    for (template, item) in document["paths"].as_object().unwrap() {
        let segments = template.split('/').map(|segment| match segment {
            "{tenant}" => "default",
            "{node}" => "n1",
            _ if segment.starts_with('{') => "same",
            _ => segment,
        });
        let path = segments.collect::<Vec<_>>().join("/");
        for method in item.as_object().unwrap().keys().map(|method| method.to_uppercase()) {
            let operation = format!("{method} {template}");
            if method != "GET" && !WITHOUT_QUORUM.iter().any(|end| operation.ends_with(end)) {
                let body = current_value(&method, template).to_string();
                requests.push([method, path.clone(), body]);
            }
        }
    }
    requests
}

fn put_key(cluster: &Cluster, at: usize, store: &str, value: &str) -> u16 {
    send(cluster, at, "PUT", &format!("/v1/tenants/default/kv/{store}/value?key=a"), value).status
}

fn get_key(cluster: &Cluster, at: usize, store: &str) -> String {
    send(cluster, at, "GET", &format!("/v1/tenants/default/kv/{store}/value?key=a"), "").body
}

#[test]
#[ignore = "needs root and namespaces"]
fn cut_off_node_acknowledges_no_write_even_of_the_current_value() {
    let cluster = Cluster::with_image(3, "cutwr");
    let leader = cluster.leader(0);
    let alone = cluster.other_than(&[leader]);
    cluster.create_machine(0, "same", &[], IDLE);
    cluster.run_ok("network create same");
    cluster.run_ok("volume create same --size 16MiB");
    let set_secret = |value: &str| {
        let body = json!({ "value": value }).to_string();
        let response = send(&cluster, leader, "PUT", "/v1/tenants/default/secrets/same", &body);
        assert!(response.status < 300, "{response:?}");
    };
    set_secret("A");
    let opted_out = send(&cluster, alone, "PUT", "/v1/tenants/default/kv/cache/settings", r#"{"durability":"local"}"#);
    assert_eq!(opted_out.status, 204, "{opted_out:?}");
    assert_eq!(put_key(&cluster, alone, "shop", "old"), 204);
    poll::until_true("the key is readable", || get_key(&cluster, alone, "shop") == "old");
    let requests = write_requests(&cluster.get(alone, "/v1/openapi.json").unwrap());
    assert!(requests.len() > 130, "{requests:?}");

    cluster.use_stale_reads();
    cluster.isolate(alone);
    set_secret("B");
    let socket = cluster.lab.host(alone).admin_socket();
    // Each request waits for the timeout of a write.
    for batch in requests.chunks(48) {
        std::thread::scope(|scope| {
            for [method, path, body] in batch {
                let socket = &socket;
                scope.spawn(move || {
                    let response = http::request(socket, method, path, &[], body);
                    let is_refused = QUORUM_CODES.iter().any(|code| response.body.contains(&format!("\"{code}\"")));
                    assert!(response.status == 503 && is_refused, "{method} {path}: {response:?}");
                });
            }
        });
    }
    assert_eq!(put_key(&cluster, alone, "shop", "new"), 503);
    assert_eq!(get_key(&cluster, alone, "shop"), "old");
    assert_eq!(put_key(&cluster, alone, "cache", "alone"), 204);
    assert_eq!(put_key(&cluster, leader, "shop", "majority"), 204);
    cluster.heal();
    poll::until_true("the stores merge", || {
        get_key(&cluster, leader, "cache") == "alone" && get_key(&cluster, alone, "shop") == "majority"
    });
}

/// The leader runs the handler first, so only the confirmation afterwards can refuse the write.
#[test]
#[ignore = "needs root and namespaces"]
fn leader_that_was_just_cut_off_acknowledges_no_write_of_the_current_value() {
    let cluster = Cluster::new(3, "cutld");
    let leader = cluster.leader(0);
    let set_secret = |value: &str| {
        send(&cluster, leader, "PUT", "/v1/tenants/default/secrets/same", &json!({ "value": value }).to_string())
    };
    for _ in 0..2 {
        assert!(set_secret("A").status < 300);
    }
    cluster.isolate(leader);
    let response = set_secret("A");
    assert_eq!(response.status, 503, "{response:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn voter_of_two_nodes_writes_keys_once_the_other_is_down() {
    let mut cluster = Cluster::new(2, "kvtwo");
    poll::until("n2 is a learner", || cluster.get(1, "/v1/status").filter(|status| status["raft"] == "standby"));
    assert_eq!(put_key(&cluster, 0, "shop", "both"), 204);
    cluster.kill_host(1);
    poll::until_true("the voter writes alone", || put_key(&cluster, 0, "shop", "alone") == 204);
    assert_eq!(get_key(&cluster, 0, "shop"), "alone");
}

#[test]
#[ignore = "needs Node.js"]
fn kv_of_deno_and_bun_sends_metadata_and_binary_values() {
    let library =
        include_str!("../../../node/apps/js-engine/web/kv.js").lines().filter(|line| !line.starts_with("import "));
    let driver = r#"
        globalThis.fetch = async (url, { headers, body }) => {
          console.log(headers.get("smartnode-namespace"), headers.get("cf-kv-metadata"), body.length);
          return new Response();
        };
        await new KVNamespace("KV").put("a", new Uint8Array(3), { metadata: { m: 1 } });"#;
    let prelude = include_str!("../../../node/apps/js-engine/template/kv.js");
    let script = [prelude].into_iter().chain(library).chain([driver]).collect::<Vec<_>>().join("\n");
    let output = Command::new("node").args(["--input-type=module", "--eval", &script]).output().unwrap();
    assert_eq!(CommandOutput::from_output(&output).ok().stdout, "KV {\"m\":1} 3\n");
}

/// Sends a request through the ingress of a node, and waits until its line is in the access log.
fn log_request(cluster: &Cluster, at: usize, path: &str) {
    let ingress = SocketAddr::new(cluster.lab.host(at).address, 80);
    let request = format!("GET {path} HTTP/1.1\r\nHost: shop.example.test\r\nConnection: close\r\n\r\n");
    let logged = || {
        // Nothing listens on the route's port, and a request that fails is logged too.
        let _ = cluster.in_network(None, || http::exchange(ingress, request.as_bytes(), 2, 30));
        cluster.cli(0, &words("logs --access")).stdout.contains(path).then_some(())
    };
    poll::until_or(logged, || format!("{path} is not logged: {:?}", cluster.cli(0, &words("logs --access"))));
}

#[test]
#[ignore = "needs root and namespaces"]
fn leave_hands_over_the_access_log_and_erases_the_ledger() {
    let mut cluster = Cluster::with_first_node(3, "lvlog");
    cluster.pack_image(0);
    let token = cluster.create_token(2);
    let peer = format!("{}:7420", cluster.lab.host(0).address);
    for at in [1, 2] {
        cluster.lab.start_daemon(at, &["join", &peer, "--token", &token, "--ingress"]).unwrap();
        cluster.wait_ready(at);
    }
    cluster.wait_members(3);
    cluster.create_machine(0, "web", &["--node", "n1", "--domain", "shop.example.test=80"], IDLE);
    cluster.run_ok("volume create data --size 16MiB");
    cluster.create_machine(0, "db", &["--node", "n2", "-v", "data:/data"], IDLE);
    cluster.wait_running_on(0, "db", 1);
    cluster.run_ok("machine update db --node none");
    assert_eq!(put_key(&cluster, 1, "shop", "kept"), 204);
    log_request(&cluster, 1, "/through-n2");
    log_request(&cluster, 2, "/through-n3");

    // The purge deletes only the entries that are declared as handed over or as a cache.
    let purged = cluster.cli_stale(1, &words("leave --purge --yes --timeout 3m")).ok();
    assert!(!cluster.lab.host(1).data_dir.exists(), "an entry is not declared: {}", purged.stderr);
    cluster.cli_stale(2, &words("leave --yes --timeout 3m")).ok();
    assert_eq!(cluster.wait_exit(2), 0);
    let names = std::fs::read_dir(&cluster.lab.host(2).data_dir).unwrap().map(|entry| entry.unwrap().file_name());
    let names: Vec<String> = names.map(|name| name.to_string_lossy().into_owned()).collect();
    assert!(names.iter().any(|name| name == "kv.redb"), "{names:?}");
    assert!(!names.iter().any(|name| name.starts_with("ledger") || name.starts_with("feed")), "{names:?}");

    // The remaining node runs no ingress.
    let lines = cluster.run_ok("logs --access").stdout;
    assert!(lines.contains("/through-n2") && lines.contains("/through-n3"), "{lines}");
    assert_eq!(get_key(&cluster, 0, "shop"), "kept");
}
