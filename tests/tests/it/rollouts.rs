//! Rollouts through compose files: `up` reports the outcome, and clients get no errors during an update and no old
//! responses after it.
#![expect(clippy::disallowed_methods, reason = "writes compose files")]

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};
use smartnode_tests::machines::pid;
use smartnode_tests::registry::Registry;
use smartnode_tests::{Cluster, CommandOutput, http};

const HOST: &str = "shop.example.org";
/// Client read timeout. Longer than the ingress ever holds a request.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Perl web server that responds with its version.
const SERVER_SCRIPT: &str = r#"
    $SIG{CHLD} = "IGNORE";
    $SIG{TERM} = sub { exit };
    socket(S, 2, 1, 0) && setsockopt(S, 1, 2, 1) && bind(S, pack("S n x12", 2, 80)) && listen(S, 99) or die $!;
    while (1) {
        accept(C, S) or next;
        if (fork) { close(C); next }
        while (<C>) { last if /^\r?\n/ }
        print C "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: ", length($ENV{V}), "\r\n\r\n$ENV{V}";
        exit;
    }
"#;

/// The service `web`, which serves `version` on port 8080 of every node. `extra` adds or overrides keys.
fn web_service(version: &str, extra: &Value) -> Value {
    // Escape `$` as `$$` for the compose file.
    let script = SERVER_SCRIPT.replace('$', "$$");
    let command = ["/usr/bin/perl", "-e", &script];
    let mut service =
        json!({ "image": "perl", "command": command, "environment": { "V": version }, "ports": ["8080:80"] });
    for (key, value) in extra.as_object().into_iter().flatten() {
        service[key] = value.clone();
    }
    service
}

/// Writes the file of a project with this service, and returns its path.
fn write_compose(cluster: &Cluster, project: &str, service: Value) -> String {
    let path = cluster.path(&format!("{project}.yaml"));
    // JSON is valid YAML.
    let text = json!({ "name": project, "services": { "web": service }, "volumes": { "data": {} } });
    fs::write(&path, text.to_string()).expect("a compose file");
    path.display().to_string()
}

fn up(cluster: &Cluster, service: Value, flags: &[&str]) -> CommandOutput {
    let path = write_compose(cluster, "shop", service);
    cluster.cli(0, &[&["up", "--file", &path][..], flags].concat())
}

fn fetch_version(address: SocketAddr) -> io::Result<String> {
    let request = format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n");
    let text = http::exchange(address, request.as_bytes(), 2, READ_TIMEOUT.as_secs())?;
    match text.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200 ") => Ok(body.to_owned()),
        _ => Err(io::Error::other(format!("{text:?}"))),
    }
}

/// Sends forty requests, spread over all nodes, and expects this version each time.
fn expect_version(cluster: &Cluster, version: &str) {
    let addresses: Vec<SocketAddr> =
        cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, 8080)).collect();
    let responses: Vec<String> = cluster.in_network(None, || {
        addresses
            .iter()
            .cycle()
            .take(40)
            .map(|address| fetch_version(*address).unwrap_or_else(|error| error.to_string()))
            .collect()
    });
    assert!(responses.iter().all(|response| response == version), "not only {version:?}: {responses:?}");
}

fn scaling_replaces_no_machine(cluster: &Cluster) {
    up(cluster, web_service("1", &json!({})), &["--wait", "--stable-for=0s"]).ok();
    let first = pid(&cluster.inspect(0, "shop-web-1").expect("the resource exists"));
    let scaled = up(cluster, web_service("1", &json!({ "scale": 2 })), &["--wait", "--stable-for=0s"]).ok();
    assert!(scaled.stderr.contains("shop-web updated"), "{scaled:?}");
    let service = cluster.get(0, "/v1/tenants/default/services/shop-web").expect("the resource exists");
    assert_eq!((&service["ready"], &service["template"]), (&2.into(), &1.into()), "{service}");
    assert_eq!(pid(&cluster.inspect(0, "shop-web-1").expect("the resource exists")), first);
}

/// Checks that the service keeps serving when its health check always fails, because the check's binary is missing.
fn failing_health_check_keeps_service_up(cluster: &Cluster) {
    let mut check = json!({ "healthcheck": { "test": ["CMD", "/no/such/tool"], "interval": "1s", "retries": 2 } });
    let (path, node) = (write_compose(cluster, "shop", web_service("2", &check)), cluster.lab.host(1).address);
    let only_old = || fetch_version(SocketAddr::new(node, 8080)).map(|version| assert_eq!(version, "1"));
    cluster.cli_without_downtime(&["up", "--file", &path], only_old).expect(1, &["health check failed"]);
    check["x-health-gate"] = false.into();
    let updated = up(cluster, web_service("2", &check), &[]).ok();
    assert!(updated.stderr.contains("health check"), "{updated:?}");
    expect_version(cluster, "2");
    up(cluster, web_service("3", &check), &["--wait"])
        .expect(1, &["services.web: machine shop-web-", "is unhealthy: health check failed"]);
    expect_version(cluster, "3");
}

fn crash_is_reported_with_last_output(cluster: &Cluster) {
    let fails = json!({ "command": ["/usr/bin/perl", "-e", "print STDERR qq(no such table\\n); exit 3"] });
    up(cluster, web_service("5", &fails), &[]).expect(1, &["failed to update service shop-web", "no such table"]);
    expect_version(cluster, "4");
}

/// After a tag has moved, `up` uses the image that was last pulled.
fn up_uses_the_pulled_image(cluster: &Cluster) {
    let path = |name: &str| cluster.path(name).display().to_string();
    let (archive, image) = (path("perl.tar"), format!("{}:1", path("layout")));
    cluster.cli(0, &["image", "export", "perl", &archive]).ok();
    let (from, to) = (format!("oci-archive:{archive}"), format!("oci:{image}"));
    cluster.run_on(0, "skopeo", &["--insecure-policy", "copy", &from, &to]).ok();
    let registry = Registry::start(cluster, 5000, "");
    let push = |version: &str| {
        let variable = format!("--config.env=V={version}");
        cluster.run_on(0, "umoci", &["config", "--image", &image, &variable]).ok();
        registry.push(cluster, &image, "app:1");
    };
    let app = "http://127.0.0.1:5000/app:1";
    let run = || up(cluster, web_service("", &json!({ "image": app, "environment": {} })), &[]).ok().stderr;
    push("6");
    run();
    expect_version(cluster, "6");
    push("7");
    assert!(run().contains("shop-web unchanged"));
    cluster.cli(0, &["image", "pull", app]).ok();
    run();
    expect_version(cluster, "7");
    cluster.run_ok("up -p shop --rollback");
    expect_version(cluster, "6");
}

/// Checks that the ingress holds requests while no machine is running. The service writes to a volume, so its old
/// machine must stop before the new one starts.
fn ingress_waits_for_the_replacement(cluster: &Cluster) {
    let keys = json!({ "ports": [], "volumes": ["data:/data"], "x-domains": [HOST] });
    let path = write_compose(cluster, "mail", web_service("1", &keys));
    cluster.cli(0, &["up", "--file", &path, "--wait"]).ok();
    let address = SocketAddr::new(cluster.lab.host(0).address, 80);
    write_compose(cluster, "mail", web_service("2", &keys));
    cluster.cli_without_downtime(&["up", "--file", &path, "--wait"], || fetch_version(address).map(drop)).ok();
    assert_eq!(cluster.in_network(None, || fetch_version(address)).expect("a response"), "2");
}

#[test]
#[ignore = "needs root and namespaces"]
fn rollouts_report_their_outcome_and_lose_no_requests() {
    let cluster = &Cluster::with_ingress(2, "rollout");
    cluster.cli(0, &["image", "from-host", "perl", "/usr/bin/perl"]).ok();
    scaling_replaces_no_machine(cluster);
    failing_health_check_keeps_service_up(cluster);
    up(cluster, web_service("4", &json!({})), &["--wait", "--stable-for=0s"]).ok();
    expect_version(cluster, "4");
    crash_is_reported_with_last_output(cluster);
    up_uses_the_pulled_image(cluster);
    ingress_waits_for_the_replacement(cluster);
}
