//! Invalid user input. Each request is rejected with the invalid value and a hint, and the node keeps running.

use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use fabric::testing::scaled;
use serde_json::{Value, json};
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, http, poll};

const MACHINES_PATH: &str = "/v1/tenants/default/machines";

/// Sends an invalid request and checks the response's status, its `expected` text, and that it has a hint.
fn expect_error(socket: &Path, request: &str, body: &str, status: u16, expected: &str) {
    let (method, path) = request.split_once(' ').unwrap();
    let response = http::request(socket, method, path, &[], body);
    let context = format!("{request} {:.120}: {:.600}", body, response.body);
    assert_eq!(response.status, status, "{context}");
    assert!(response.head.to_lowercase().contains("application/problem+json"), "{context}");
    let problem = response.json();
    assert!(problem["code"].is_string() && problem["hint"].is_string(), "{context}");
    assert!(
        problem["detail"].as_str().unwrap().contains(expected) || problem["value"] == expected,
        "no {expected:?} in {context}"
    );
}

/// Invalid specs, each with text that its error must contain.
fn invalid_specs() -> Vec<(Value, &'static str)> {
    let many = |count: usize| (0..count).map(|at| (format!("k{at}"), json!("v"))).collect::<serde_json::Map<_, _>>();
    vec![
        (json!({"cpu_millis": 0}), "0"),
        (json!({"cpu_millis": 2_000_000}), "2000"),
        (json!({"cpu_millis": -1}), "-1"),
        (json!({"cpu_millis": "much"}), "much"),
        (json!({"memory_bytes": 1}), "1"),
        (json!({"memory_bytes": 1_u64 << 62}), "4611686018427387904"),
        (json!({"burst_cpu_millis": 1}), "at least the guaranteed 0.1 CPU"),
        (json!({"burst_memory_bytes": 5}), "at least the guaranteed"),
        (json!({"pids_max": 0}), "1 to 1000000"),
        (json!({"labels": many(33)}), "33 labels"),
        (json!({"labels": {"bad key": "v"}}), "bad key"),
        (json!({"labels": {"a": "v".repeat(256)}}), "at most 255"),
        (json!({"command": vec!["x"; 257]}), "257 items"),
        (json!({"command": ["x".repeat(40_000)]}), "40000 bytes"),
        (json!({"env": {"A=B": "c"}}), "A=B"),
        (json!({"env": many(4097)}), "4097 variables"),
        (json!({"publish": [{"host_port": 0, "machine_port": 1}]}), "0:1"),
        (json!({"publish": [{"host_port": 70_000, "machine_port": 1}]}), "70000"),
        (json!({"publish": [{"host_port": 80, "machine_port": 1, "proto": "udp"}]}), "proto"),
        (json!({"publish": [{"host_port": 80, "machine_port": 1, "ip": "nowhere"}]}), "nowhere"),
        (json!({"colour": "red"}), "colour"),
        (json!({"restart": "sometimes"}), "sometimes"),
    ]
}

fn check_machine_errors(socket: &Path) {
    let create = format!("POST {MACHINES_PATH}");
    let named = |name: &str, spec: Value| json!({"name": name, "spec": spec}).to_string();
    for (mut spec, expected) in invalid_specs() {
        spec["image"] = json!(IMAGE);
        expect_error(socket, &create, &named("two", spec), 422, expected);
    }
    let plain = json!({"image": IMAGE});
    for name in ["Two!", "", "-a", "localhost", "1234", &"x".repeat(64)] {
        expect_error(socket, &create, &named(name, plain.clone()), 422, name);
    }
    expect_error(socket, &create, &"[".repeat(10_000), 422, "sequence");
    expect_error(socket, &create, &"[".repeat(20_000), 413, "too many JSON values");
    expect_error(socket, &create, r#"{"name":"a","name":"b"}"#, 422, "name");
    expect_error(socket, &create, &named("one", plain.clone()), 409, "one");
    expect_error(socket, &create, &named("two", json!({"image": "none"})), 404, "none");
    expect_error(socket, &create, &named("two", json!({"image": IMAGE, "node": "n9"})), 404, "n9");
    expect_error(socket, "POST /v1/tenants/nobody/machines", &named("two", plain), 404, "nobody");
    expect_error(socket, &format!("POST {MACHINES_PATH}/nothing/start"), "{}", 404, "nothing");
    expect_error(socket, &format!("POST {MACHINES_PATH}/one/move"), r#"{"to":"n9"}"#, 404, "n9");
    expect_error(socket, &format!("PATCH {MACHINES_PATH}/one"), r#"{"labels":{"bad key":"v"}}"#, 422, "bad key");
    expect_error(socket, &format!("GET {MACHINES_PATH}?limit=many"), "", 422, "many");
    expect_error(socket, &format!("GET {MACHINES_PATH}?state=happy"), "", 422, "happy");
    expect_error(socket, &format!("GET {MACHINES_PATH}?colour=red"), "", 422, "colour");
}

fn check_other_errors(socket: &Path) {
    for (request, body, status, expected) in [
        ("POST /v1/tokens", r#"{"uses":0}"#, 422, "1 to 5000"),
        ("POST /v1/tokens", r#"{"uses":1000000}"#, 422, "1000000"),
        ("POST /v1/tokens", r#"{"ttl_ms":0}"#, 422, "30 days"),
        ("POST /v1/tokens", r#"{"role":"king"}"#, 422, "king"),
        ("DELETE /v1/tokens/nothing", "{}", 422, "nothing"),
        ("POST /v1/tenants", r#"{"name":"default"}"#, 409, "default"),
        ("POST /v1/tenants", r#"{"name":"UPPER"}"#, 422, "UPPER"),
        ("POST /v1/tenants", r#"{"name":"a","parent":"nobody"}"#, 404, "nobody"),
        ("DELETE /v1/tenants/default", "{}", 409, "1 machine,"),
        ("DELETE /v1/tenants/nobody", "{}", 404, "nobody"),
        ("POST /v1/tenants/default/images", r#"{"name":"x","from_host":["/bin/nothing"]}"#, 404, "node n1"),
        ("POST /v1/tenants/default/images", r#"{"name":"x","from_host":["bin/sh"]}"#, 422, "bin/sh"),
        ("POST /v1/tenants/default/images", r#"{"name":"x","from_host":["/proc/self"]}"#, 422, "/proc/self"),
        ("POST /v1/tenants/default/images", r#"{"name":"x","from_host":[]}"#, 422, "0"),
        ("DELETE /v1/tenants/default/images/base", "{}", 409, "base"),
        ("DELETE /v1/tenants/default/images/none", "{}", 404, "none"),
        ("POST /v1/nodes/n9/cordon", "{}", 404, "n9"),
        ("POST /v1/nodes/n9/drain", "{}", 404, "n9"),
        ("DELETE /v1/nodes/n9", "{}", 404, "n9"),
        ("DELETE /v1/nodes/n1", "{}", 409, "n1"),
        ("GET /v1/operations/nothing", "", 422, "nothing"),
        ("GET /v1/status?consistency=maybe", "", 422, "maybe"),
        // Query parameters that are valid only on other routes must be rejected, not silently ignored.
        ("GET /v1/nodes?force=true", "", 422, "force"),
        ("POST /v1/tenants/default/machines/one/exec?dry_run=true", r#"{"argv":["/bin/true"]}"#, 422, "dry_run"),
        ("GET /v1/nodes?limit=1&limit=2", "", 422, "duplicate query parameter"),
        ("POST /v1/self/stop", r#"{"absence_ms":1000000000000}"#, 422, "1000000000000"),
    ] {
        expect_error(socket, request, body, status, expected);
    }
}

/// The CLI accepts Docker-style aliases and flags, and suggests lower case for names with capitals.
fn check_cli_aliases(cluster: &Cluster) {
    cluster.create_machine(0, "two", &["--memory", "64m"], IDLE);
    let output = cluster.cli(0, &["exec", "-it", "one", "/bin/sh", "-c", "exit 3"]);
    assert_eq!(output.code, 3, "{output:?}");
    // With `-it` but no terminal, the CLI warns, and the shell exits at the end of its input.
    cluster.cli(0, &["exec", "-it", "one", "/bin/sh"]).expect(0, &["not a terminal"]);
    cluster.cli(0, &["node", "inspect", "N1"]).expect(3, &["lowercase name: n1"]);
    cluster.cli(0, &["token", "create", "--tenant", "default"]).expect(2, &["join tokens add hosts"]);
    assert_eq!(cluster.cli(0, &["token", "ls", "-o", "name"]).ok().stdout.lines().count(), 1, "no token was created");
    let stopped = cluster.cli(0, &["machine", "stop", "one", "none", "two", "--wait", "-o", "json"]);
    stopped.expect(3, &["none"]);
    assert_eq!(stopped.json().as_array().map(Vec::len), Some(2), "{stopped:?}");
    cluster.cli(0, &["machine", "rm", "-f", "one", "two", "--wait"]).ok();
    assert_eq!(cluster.cli(0, &["machine", "ps", "-o", "name"]).ok().stdout, "");
}

#[test]
#[ignore = "needs root and namespaces"]
fn invalid_requests_name_the_value_and_give_a_hint() {
    let cluster = Cluster::with_image(1, "input");
    cluster.create_machine(0, "one", &[], IDLE);
    let socket = cluster.lab.host(0).admin_socket();
    check_machine_errors(&socket);
    check_other_errors(&socket);
    // The node's keys cannot be packed into an image, whether by file, data directory or parent directory.
    let data = &cluster.lab.host(0).data_dir;
    for path in [data.as_path(), data.parent().unwrap(), &data.join("admin.token")] {
        let path = path.to_str().unwrap();
        let body = json!({"name": "x", "from_host": [path]}).to_string();
        expect_error(&socket, "POST /v1/tenants/default/images", &body, 403, path);
    }
    let dry = cluster.cli(0, &["image", "from-host", "dry", "/bin/ls", "--dry-run"]).ok();
    assert!(dry.stderr.contains("would be created"), "{dry:?}");
    assert_eq!(cluster.cli(0, &["image", "list", "-o", "name"]).ok().stdout, format!("{IMAGE}\n"));
    let key = format!("Idempotency-Key: {}", "k".repeat(256));
    let long = http::request(&socket, "POST", "/v1/tenants", &[&key], r#"{"name":"k"}"#);
    assert_eq!(long.status, 422, "{long:?}");
    assert_eq!(
        cluster.cli(0, &["tenant", "list", "-o", "name"]).ok().stdout,
        "default\n",
        "rejected requests change nothing"
    );
    // Repeating a token request with the same idempotency key fails, because the secret is returned only once.
    let create_token = || http::request(&socket, "POST", "/v1/tokens", &["Idempotency-Key: once"], "{}");
    assert_eq!(create_token().status, 201);
    let again = create_token();
    assert!(
        again.status == 409 && again.json()["hint"].as_str().is_some_and(|hint| hint.contains("revoke")),
        "{again:?}"
    );
    assert_eq!(cluster.cli(0, &["token", "list", "-o", "name"]).ok().stdout.lines().count(), 1);
    assert_eq!(cluster.expect_single_instance(0, "one"), 0);
    check_cli_aliases(&cluster);
    assert!(!cluster.log(0).contains("panicked"));
}

/// Number of idle connections: more than the port accepts.
const IDLE_CONNECTIONS: usize = 1_200;
/// The admin port closes a connection that sends no request for this long.
const API_HEAD_TIMEOUT: Duration = Duration::from_secs(15);

#[test]
#[ignore = "needs root and namespaces"]
fn idle_connections_block_the_admin_port_only_briefly() {
    let cluster = Cluster::new(1, "idle");
    let connect = || TcpStream::connect_timeout(&([127, 0, 0, 1], 7421).into(), Duration::from_secs(2)).ok();
    let held: Vec<_> = cluster.in_network(Some(0), || (0..IDLE_CONNECTIONS).map_while(|_| connect()).collect());
    assert!(held.len() > 1_000, "only {} connections", held.len());
    // The Unix socket has a separate connection limit.
    for _ in 0..10 {
        cluster.cli(0, &["status"]).ok();
    }
    // The server closes idle connections, so the port recovers even though these clients never disconnect.
    let args = ["-s", "-m", "5", "-o", "/dev/null", "-w", "%{http_code}", "http://127.0.0.1:7421/healthz"];
    let served = || (cluster.run_on(0, "curl", &args).stdout == "200").then_some(());
    let ((), took) = poll::within("the port serves new clients again", scaled(3 * API_HEAD_TIMEOUT), served);
    eprintln!("served after {took:?} beside {} idle connections", held.len());
}
