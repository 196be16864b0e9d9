//! Routes across the upgrade from a stopped cluster of release 0.5: their source address, and the options that need the
//! upgrade. The machine that serves them keeps its old supervisor.
#![expect(clippy::disallowed_methods, reason = "writes a compose file")]

use serde_json::json;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, smartnode};

use super::releases::{RELEASE_0_5, release_binary, restart_with, wait_feature_level};

/// A Perl web server that responds with the kind of its peer's address.
const SERVER: &str = r#"
    $SIG{TERM} = sub { exit };
    socket(S, 2, 1, 0) && setsockopt(S, 1, 2, 1) && bind(S, pack("S n x12", 2, 80)) && listen(S, 99) or die $!;
    while (1) {
        $peer = accept(C, S) or next;
        while (<C>) { last if /^\r?\n/ }
        print C "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n", unpack("x4 C", $peer) == 127 ? "loopback" : "network";
        close(C);
    }
"#;

/// Deploys the server with these routes, and returns the output of `up`.
fn up(cluster: &Cluster, routes: &[&str]) -> String {
    let command = ["/usr/bin/perl", "-e", &SERVER.replace('$', "$$")];
    let deploy = json!({ "update_config": { "monitor": "1s" } });
    let web = json!({ "image": "perl", "command": command, "deploy": deploy, "x-domains": routes });
    let file = cluster.path("compose.yaml");
    std::fs::write(&file, json!({ "name": "shop", "services": { "web": web } }).to_string()).unwrap();
    let output = cluster.cli(0, &["up", "--file", &file.display().to_string()]).ok();
    format!("{}{}", output.stdout, output.stderr)
}

fn fetch(cluster: &Cluster, arguments: &str) -> String {
    cluster.run_on(0, "curl", &words(&format!("-s --noproxy * --max-time 5 {arguments}"))).stdout
}

#[test]
#[ignore = "needs root and namespaces"]
fn routes_of_release_0_5_keep_loopback_until_the_upgrade_is_finalized() {
    let mut cluster = Cluster::with_hosts(1, "source");
    cluster.lab.host_mut(0).binary = release_binary(&cluster, RELEASE_0_5);
    cluster.lab.start_daemon(0, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(0);
    cluster.run_ok("image from-host perl /usr/bin/perl");
    up(&cluster, &["old.localhost=80"]);
    wait_eq("loopback", || fetch(&cluster, "http://old.localhost/"));
    let machine_id = |cluster: &Cluster| {
        let machines = cluster.run_ok("machine list -o json").json();
        assert!(machines["items"][1].is_null(), "{machines}");
        machines["items"][0]["id"].as_str().unwrap().to_owned()
    };
    let before = machine_id(&cluster);

    // Nodes of 0.5 cannot run beside this version. This stops the only one before the new binary starts.
    restart_with(&mut cluster, 0, &smartnode());
    cluster.wait_output(0, "status", "finalizing changes what works now");
    wait_eq("loopback", || fetch(&cluster, "http://old.localhost/"));
    cluster.run("node feature-level finalize --yes").expect(0, &["route default/old.localhost", "source=loopback"]);
    wait_feature_level(&cluster, 0);
    wait_eq("network", || fetch(&cluster, "http://old.localhost/"));
    let output = up(&cluster, &["old.localhost=80"]);
    assert!(output.contains("unchanged"), "{output}");
    assert_eq!(machine_id(&cluster), before);

    let status = || cluster.run_ok("machine inspect shop-web-1 -o json").json()["status"].clone();
    let old = status();
    assert!(old["state"] == "running" && old["supervisor_version"].is_null(), "{old}");
    cluster.run_ok("machine restart shop-web-1 --wait");
    assert_eq!(status()["supervisor_version"], env!("CARGO_PKG_VERSION"));

    let hash = format!("echo secret | {} ingress hash-password anna --cost 4 --compose", smartnode().display());
    let user = cluster.run_on(0, "sh", &["-c", &hash]).ok().stdout;
    let protected = format!("new.localhost/café=80 basic-auth={} allow-http", user.trim());
    let routes = ["old.localhost=80", "local.localhost=80 source=loopback", &protected];
    up(&cluster, &routes);
    wait_eq("network", || fetch(&cluster, "-u anna:secret http://new.localhost/caf%C3%A9"));
    assert!(fetch(&cluster, "-i http://new.localhost/caf%C3%A9").starts_with("HTTP/1.1 401"));
    assert_eq!(fetch(&cluster, "http://local.localhost/"), "loopback");
    assert!(up(&cluster, &routes).contains("unchanged"));
    let report = cluster.run("doctor").stdout;
    assert!(!report.contains("clients look local"), "{report}");
}
