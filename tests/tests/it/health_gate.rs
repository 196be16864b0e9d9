//! Releases without a health check: one that does not listen, or that fails its visitors, leaves the good one running.
#![expect(clippy::disallowed_methods, reason = "writes projects")]

use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, http, poll, wrangler};

const HOST: &str = "shop.example.org";
const INGRESS_PORT: u16 = 80;

/// Listens on `PORT` after `DELAY` seconds, and responds with `STATUS` and `V`.
const SERVER: &str = r#"$SIG{TERM} = sub { exit }; $SIG{PIPE} = "IGNORE"; sleep $ENV{DELAY};
    socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1); bind(S, pack("Sna12", 2, $ENV{PORT} // 80, "")) && listen(S, 99) or die $!;
    $status = $ENV{STATUS} // 200;
    while (1) { accept(C, S) or next; while (<C>) { last if /^\r?$/ }
    syswrite(C, "HTTP/1.1 $status X\r\nContent-Length: " . length($ENV{V}) . "\r\nConnection: close\r\n\r\n$ENV{V}"); close C }"#;

/// The status and the body, such as `200 first`. The caller must be in the cluster's network.
fn fetch(address: SocketAddr) -> String {
    let request = format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n");
    let text = http::exchange(address, request.as_bytes(), 2, 20).unwrap_or_else(|error| error.to_string());
    match text.split_once("\r\n\r\n") {
        Some((head, body)) => format!("{} {body}", &head[9..12]),
        None => text,
    }
}

/// Runs a command while a visitor sends requests to the first node. Returns its output and all responses.
fn with_visitor(cluster: &Cluster, port: u16, command: impl FnOnce() -> CommandOutput) -> (CommandOutput, Vec<String>) {
    let address = SocketAddr::new(cluster.lab.host(0).address, port);
    let is_done = AtomicBool::new(false);
    let visit = || {
        let mut responses = Vec::new();
        while !is_done.load(Ordering::Relaxed) {
            responses.push(fetch(address));
            std::thread::park_timeout(Duration::from_millis(50));
        }
        responses
    };
    std::thread::scope(|scope| {
        let visitor = scope.spawn(|| cluster.in_network(None, visit));
        let output = std::panic::catch_unwind(std::panic::AssertUnwindSafe(command));
        is_done.store(true, Ordering::Relaxed);
        (output.unwrap_or_else(|panic| std::panic::resume_unwind(panic)), visitor.join().expect("the visitor ends"))
    })
}

/// Waits until ten responses in a row are `expected`.
fn wait_served(cluster: &Cluster, port: u16, expected: &str) {
    let address = SocketAddr::new(cluster.lab.host(0).address, port);
    let is_served = || cluster.in_network(None, || (0..10).all(|_| fetch(address) == expected));
    poll::until_true(&format!("port {port} serves {expected:?}"), is_served);
}

fn start_cluster(hosts: usize, name: &str) -> Cluster {
    let cluster = Cluster::with_ingress(hosts, name);
    cluster.run_ok("image from-host perl /usr/bin/perl");
    cluster
}

/// Deploys the server with these variables and further keys.
fn up(cluster: &Cluster, environment: &Value, mut web: Value, flags: &str) -> CommandOutput {
    web["image"] = "perl".into();
    web["command"] = json!(["/usr/bin/perl", "-e", SERVER.replace('$', "$$")]);
    web["environment"] = environment.clone();
    web["x-domains"] = json!([HOST]);
    let path = cluster.path("compose.yaml");
    let project = json!({ "name": "shop", "services": { "web": web }, "volumes": { "data": {} } });
    fs::write(&path, project.to_string()).expect("a compose file");
    cluster.run(&format!("up --file {} --wait {flags}", path.display()))
}

#[test]
#[ignore = "needs root and namespaces"]
fn release_replaces_the_good_one_only_after_it_listens() {
    let cluster = &start_cluster(2, "listens");
    let release = |environment: Value, keys: Value| up(cluster, &environment, keys, "--stable-for 0s");
    release(json!({ "V": "first" }), json!({})).ok();
    wait_served(cluster, INGRESS_PORT, "200 first");

    let impatient = json!({ "healthcheck": { "start_period": "5s" } });
    let moved = || release(json!({ "V": "moved", "PORT": "81" }), impatient);
    let (output, responses) = with_visitor(cluster, INGRESS_PORT, moved);
    output.expect(1, &["not listening on port 80"]);
    assert!(responses.iter().all(|response| response == "200 first"), "{responses:?}");

    let slow = || release(json!({ "V": "slow", "DELAY": "25" }), json!({}));
    let (output, responses) = with_visitor(cluster, INGRESS_PORT, slow);
    output.ok();
    assert!(responses.iter().all(|response| response.starts_with("200 ")), "{responses:?}");
    assert_eq!(cluster.in_network(None, || fetch((cluster.lab.host(0).address, INGRESS_PORT).into())), "200 slow");
}

#[test]
#[ignore = "needs root and namespaces"]
fn service_update_fails_on_new_errors_but_not_on_shared_ones() {
    let cluster = &start_cluster(2, "errors");
    let create = format!("service create web --image perl --domain {HOST} -e V=first --wait -- /usr/bin/perl -e");
    cluster.cli(0, &[&words(&create)[..], &[SERVER]].concat()).ok();
    wait_served(cluster, INGRESS_PORT, "200 first");
    let update = |flags: &str| cluster.run(&format!("service update web --wait {flags}"));
    let (output, _) = with_visitor(cluster, INGRESS_PORT, || update("-e V=broken -e STATUS=500"));
    output.expect(5, &["requests failed with a 5xx status, against 0% with the previous version"]);
    wait_served(cluster, INGRESS_PORT, "200 first");

    // Without visitors, nothing shows that this version fails. It stands for one whose database is down.
    update("-e V=down -e STATUS=503").ok();
    wait_served(cluster, INGRESS_PORT, "503 down");
    with_visitor(cluster, INGRESS_PORT, || update("-e V=next")).0.ok();
    wait_served(cluster, INGRESS_PORT, "503 next");
}

#[test]
#[ignore = "needs root and namespaces"]
fn project_is_rolled_back_for_errors_after_its_update_has_finished() {
    let cluster = &start_cluster(1, "late");
    // The old machine is gone before the new one gets a request, and the update ends at once.
    let keys = || json!({ "deploy": { "update_config": { "order": "stop-first", "monitor": "0s" } } });
    up(cluster, &json!({ "V": "first" }), keys(), "--stable-for 0s").ok();
    wait_served(cluster, INGRESS_PORT, "200 first");
    let broken = || up(cluster, &json!({ "V": "broken", "STATUS": "500" }), keys(), "");
    with_visitor(cluster, INGRESS_PORT, broken).0.expect(1, &["requests failed with a 5xx status", "rolled back"]);
    wait_served(cluster, INGRESS_PORT, "200 first");
}

fn check_app(cluster: &Cluster, engine: &str, port: u16) {
    let project = cluster.path(engine);
    fs::create_dir_all(&project).expect("a directory");
    fs::write(project.join("wrangler.toml"), "main = 'main.js'\ncompatibility_date = '2025-06-01'").expect("a file");
    let deploy = |body: &str, flags: &str| {
        fs::write(project.join("main.js"), format!("export default {{ fetch() {{ {body} }} }};")).expect("a file");
        wrangler::deploy(cluster, &project, &words(&format!("--engine {engine} --port {port} --wait {flags}")))
    };
    deploy("return new Response('first');", "--stable-for 0s").ok();
    wait_served(cluster, port, "200 first");
    let (output, _) = with_visitor(cluster, port, || deploy("throw new Error('broken');", ""));
    output.expect_failure("requests failed with a 5xx status");
    wait_served(cluster, port, "200 first");
    with_visitor(cluster, port, || deploy("return new Response('third');", "--stable-for 3s")).0.ok();
    wait_served(cluster, port, "200 third");
}

#[test]
#[ignore = "needs root and namespaces"]
fn app_that_fails_visitors_of_its_port_is_rolled_back() {
    let cluster = &Cluster::new(1, "throws");
    check_app(cluster, "quickjs", 8090);
    wrangler::install_engine(cluster);
    check_app(cluster, "workerd", 8091);
}
