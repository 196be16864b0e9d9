//! Changes to the access rules of running routes: passwords, warnings, the health URL and the followed access log.
#![expect(clippy::disallowed_methods, reason = "reads a follower's output from a file")]

use serde_json::json;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::guards::KillOnDrop;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

/// The hash of `secret`.
const HASH: &str = "$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a";
const SERVER: &str = r#"
    $SIG{TERM} = sub { exit };
    $SIG{PIPE} = "IGNORE";
    socket(S, 2, 1, 0) && setsockopt(S, 1, 2, 1) && bind(S, pack("S n x12", 2, 80)) && listen(S, 99) or die $!;
    while (1) {
        accept(C, S) or next;
        while (<C>) { last if /^\r?\n/ }
        print C "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n";
        close(C);
    }
"#;

fn status(cluster: &Cluster, rest: &str) -> String {
    let output = cluster.run_on(0, "curl", &words(&format!("-si --noproxy * -m 30 http://a.localhost{rest}")));
    output.stdout.get(9..12).unwrap_or_default().to_owned()
}

fn with_route(cluster: &Cluster, command: &str, route: &str) -> CommandOutput {
    let mut arguments = [&words(command)[..], &["--domain", route]].concat();
    if command.contains("create") {
        arguments.extend(["--image", "perl", "--", "/usr/bin/perl", "-e", SERVER]);
    }
    cluster.cli(0, &arguments).ok()
}

fn check_password_change(cluster: &Cluster) {
    let [old, new] = ["ann", "ben"].map(|user| format!("a.localhost basic-auth={user}:{HASH} allow-http"));
    let statuses = || ["/", "/ -u ann:secret", "/ -u ben:secret"].map(|rest| status(cluster, rest)).join(" ");
    with_route(cluster, "machine create one --wait", &old);
    with_route(cluster, "machine create two --wait", &old);
    with_route(cluster, "machine update one", &new);
    wait_eq("401 200 200", statuses);
    with_route(cluster, "machine update two", &new);
    wait_eq("401 401 200", statuses);
    for command in ["machine update one", "machine update two"] {
        with_route(cluster, command, "a.localhost").expect(0, &["no longer protected by basic-auth"]);
    }
    wait_eq("200", || status(cluster, "/"));
}

fn check_service_without_replicas(cluster: &Cluster) {
    with_route(cluster, "service create admin --replicas 0 --wait", "a.localhost/admin allow=192.0.2.0/24");
    wait_eq("403", || status(cluster, "/admin"));
    wait_eq("200", || status(cluster, "/.well-known/smartnode-health"));
    with_route(cluster, "service update admin --wait", "a.localhost/admin forward-auth=http://typo.localhost/check")
        .expect(0, &["no longer protected by allow", "typo.localhost/check has no route"]);
    cluster.run_ok("service rollback admin");
    assert!(cluster.run_ok("service inspect admin -o json").stdout.contains("forward-auth="));
    cluster.run("service delete admin --force").expect(5, &["a.localhost/admin would become public"]);
}

fn check_failed_update_keeps_its_password(cluster: &Cluster) {
    let protected = format!("a.localhost/shop=80 basic-auth=ann:{HASH} allow-http");
    with_route(cluster, "service create shop --wait", "a.localhost/shop=80");
    let failing = ["--domain", &protected, "--", "/usr/bin/perl", "-e", "exit 1"];
    cluster.cli(0, &[&words("service update shop --wait")[..], &failing].concat()).expect(5, &["rolled back"]);
    wait_eq("401 200", || ["/shop", "/shop -u ann:secret"].map(|rest| status(cluster, rest)).join(" "));
}

fn check_follow(cluster: &Cluster) {
    let path = cluster.path("followed.log");
    let mut command = cluster.client(0, &words("logs --access --follow a.localhost --search /followed"));
    let _follower = KillOnDrop(command.stdout(std::fs::File::create(&path).unwrap()).spawn().unwrap());
    let printed = || std::fs::read_to_string(&path).unwrap();
    for url in ["/followed-1", "/followed-2"] {
        assert_eq!(["/other", url].map(|rest| status(cluster, rest)), ["200"; 2]);
        poll::until_true("the request is printed", || printed().contains(url));
    }
    assert_eq!(printed().lines().count(), 2, "{}", printed());
}

fn check_plain_passwords(cluster: &Cluster) {
    let domains = ["b.localhost basic-auth=ann:hunter2"];
    let machine = json!({ "image": "perl", "domains": domains });
    let services = json!({ "web": { "image": "perl" }, "other": { "image": "perl", "x-domains": domains } });
    let project = json!({ "source": { "compose": { "services": services } }, "options": { "services": ["web"] } });
    let app = json!({ "code": { "main": "a.js", "modules": { "a.js": "" } }, "settings": { "domains": domains } });
    let socket = cluster.lab.host(0).admin_socket();
    for (method, path, body) in [
        ("POST", "machines", json!({ "name": "plain", "spec": machine })),
        ("POST", "services", json!({ "name": "plain", "spec": { "machine": machine } })),
        ("PUT", "projects/plain", project),
        ("PUT", "apps/plain", app),
    ] {
        let line =
            format!("-si --unix-socket {} -X {method} http://localhost/v1/tenants/default/{path}", socket.display());
        let response = cluster.run_on(0, "curl", &[&words(&line)[..], &["--json", &body.to_string()]].concat()).stdout;
        assert!(response.starts_with("HTTP/1.1 4") && response.contains("hash-password"), "{path}: {response}");
        assert!(!response.contains("hunter2"), "{response}");
    }
    assert!(!cluster.run_ok("audit export").stdout.contains("hunter2"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn access_rules_change_without_outages_and_with_warnings() {
    let mut cluster = Cluster::with_hosts(1, "rechange");
    cluster.lab.start_daemon(0, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(0);
    cluster.run_ok("image from-host perl /usr/bin/perl");
    check_password_change(&cluster);
    check_follow(&cluster);
    check_plain_passwords(&cluster);
    check_service_without_replicas(&cluster);
    check_failed_update_keeps_its_password(&cluster);
}
