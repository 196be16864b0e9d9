//! The `doctor` and `debug bundle` commands.
#![expect(clippy::disallowed_methods, reason = "writes a node's log, and reads its token")]

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::Value;
use smartnode_tests::machines::IDLE;
use smartnode_tests::{Cluster, CommandOutput, poll};

fn run_doctor(cluster: &Cluster) -> CommandOutput {
    let data = cluster.lab.host(0).data_dir.display().to_string();
    cluster.cli(0, &["doctor", "--data-dir", &data, "-o", "json"])
}

/// The result and full text of one check.
fn check_result(findings: &Value, check: &str) -> Option<(String, String)> {
    let finding = findings["items"].as_array()?.iter().find(|finding| finding["check"] == check)?;
    Some((finding["result"].as_str()?.to_owned(), finding.to_string()))
}

#[test]
#[ignore = "needs root and namespaces"]
fn doctor_finds_lost_quorum_and_bundle_omits_secrets() {
    let mut cluster = Cluster::new(3, "doctor");
    let is_healthy = |output: &CommandOutput| {
        let passes = |check: &str| check_result(&output.json(), check).is_some_and(|(result, _)| result == "ok");
        output.code == 0 && ["daemon", "quorum", "nodes", "versions", "ports"].into_iter().all(passes)
    };
    poll::until_or(|| Some(run_doctor(&cluster)).filter(is_healthy), || format!("{:?}", run_doctor(&cluster)));

    cluster.pack_image(0);
    cluster.create_machine(0, "web", &["--env", "API_KEY=correct-horse-battery"], IDLE);
    let (data, token) = (cluster.lab.host(0).data_dir.clone(), cluster.create_token(1));
    std::fs::write(data.join("smartnode.log"), format!("INFO joins with {token}\n")).unwrap();
    let (file, data_dir) = (cluster.path("bundle.tar.gz").display().to_string(), data.display().to_string());
    let bundle = cluster.cli(0, &["debug", "bundle", &file, "--data-dir", &data_dir, "-o", "json"]).ok().json();
    for path in ["status.json", "nodes.json", "events.json", "tenants/default/machines.json"] {
        assert!(bundle["files"].as_array().unwrap().iter().any(|file| file["path"] == path), "{bundle}");
    }
    let text = cluster.run_on(0, "tar", &["-xzOf", &file]).ok().stdout;
    assert!(text.contains("API_KEY") && text.contains("INFO joins with ...\n"));
    let admin_token = std::fs::read_to_string(data.join("admin.token")).unwrap();
    for secret in [token.as_str(), "correct-horse-battery", admin_token.trim()] {
        assert!(!text.contains(secret), "{secret} is in the bundle");
    }

    cluster.use_stale_reads();
    cluster.kill_host(1);
    cluster.kill_host(2);
    poll::until("doctor lists the missing voters", || {
        let (result, details) = check_result(&run_doctor(&cluster).json(), "quorum")?;
        (result == "problem" && details.contains("n2") && details.contains("n3")).then_some(())
    });
    assert_eq!(run_doctor(&cluster).code, 1);
}

fn tenant_count(cluster: &Cluster) -> Option<usize> {
    Some(cluster.get(0, "/v1/tenants")?["items"].as_array()?.len())
}

#[test]
#[ignore = "needs root and namespaces"]
fn probe_finds_a_port_that_fails_only_sometimes_and_cleans_up_when_killed() {
    let cluster = Cluster::with_ingress(2, "probe");
    let data = cluster.lab.host(0).data_dir.display().to_string();
    let probe = ["doctor", "--probe", "--timeout", "5m", "--port", "8099", "--data-dir", &data, "-o", "json"];
    let rule = "add table inet t; add chain inet t c { type filter hook input priority 0; }; \
                add rule inet t c tcp dport 8099 tcp flags == syn numgen inc mod 2 == 1 reject with tcp reset";
    cluster.run_on(0, "nft", &[rule]).ok();
    cluster.run_on(0, "sh", &["-c", "echo 0 > /proc/sys/net/ipv4/ip_forward"]).ok();
    cluster.wait_members(2);
    let tenants = tenant_count(&cluster).unwrap();

    let rejected = cluster.cli(0, &["doctor", "--probe", "--timeout", "5m", "--port", "22"]);
    assert!(rejected.code > 1 && rejected.stderr.contains("with --port"), "{rejected:?}");

    let output = cluster.cli(0, &probe);
    assert_eq!(output.code, 1, "{output:?}");
    let result = |check: &str| check_result(&output.json(), check).unwrap_or_default();
    for check in ["probe-machine", "probe-volume", "probe-dns", "probe-egress", "probe-ingress", "probe-https"] {
        assert_eq!(result(check).0, "ok", "{check}: {output:?}");
    }
    assert!(result("probe-port").1.contains(" of 20 failed"), "{output:?}");
    assert!(output.stdout.contains("net.ipv4.ip_forward: 0 -> 1"), "{output:?}");
    assert_eq!(tenant_count(&cluster), Some(tenants));
    assert!(!cluster.run_ok("volume retained list").stdout.contains("probe"));

    let mut killed =
        cluster.client(0, &["doctor", "--probe"]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(killed.stderr.take().unwrap()).lines().map_while(Result::ok);
    let first = progress.next().unwrap();
    assert!(first.contains("in the temporary tenant"), "{first}");
    killed.kill().unwrap();
    killed.wait().unwrap();
    poll::until_true("the guard deletes the tenant", || tenant_count(&cluster) == Some(tenants));
}
