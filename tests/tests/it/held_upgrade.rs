//! Tests that a cluster with a held feature level can return to the binary of the previous release.
#![expect(clippy::disallowed_methods, reason = "drives real programs, and reads their files")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use raft_store::limits::FEATURE_LEVEL;
use serde_json::Value;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::machines::{IDLE, owner, pid};
use smartnode_tests::routers::shell;
use smartnode_tests::{Cluster, poll, smartnode};

use crate::formats::declared_files;
use crate::releases::{RELEASE_0_6 as PREVIOUS_RELEASE, release_binary, restart_with};
use crate::ssh::{SshHost, cli_ssh};

const NODES: usize = 3;

fn status(cluster: &Cluster) -> Value {
    poll::until("n1 reports its status", || cluster.get(0, "/v1/status")).0
}

fn wait_for_new_versions(cluster: &Cluster, at: usize) {
    poll::until_true("all nodes report the new version", || {
        let nodes = cluster.get(at, "/v1/nodes").unwrap_or_default();
        let is_new = |node: &Value| node["gossip"]["version"] == env!("CARGO_PKG_VERSION");
        nodes["items"].as_array().is_some_and(|nodes| nodes.iter().all(is_new))
    });
}

/// A daemon that was started over SSH sees the real load, which does not block an upgrade.
fn wait_healthy(cluster: &Cluster) {
    poll::until_true("the cluster has no alerts except for overload", || {
        let status = status(cluster);
        let mut alerts = status["unwell"].as_array().unwrap().iter();
        alerts.all(|alert| alert["code"] == "overload") && status["unreachable"] == serde_json::json!([])
    });
}

fn expect_held(cluster: &Cluster) {
    let status = status(cluster);
    assert!(status["feature_level"] == FEATURE_LEVEL - 1 && status["feature_level_held"] == true, "{status}");
}

fn install_everywhere(cluster: &mut Cluster, binary: &Path) {
    for at in 0..NODES {
        restart_with(cluster, at, binary);
        cluster.wait_members(NODES);
        cluster.wait_tolerance(at);
    }
}

/// Creates a file for the CLI, and returns its path.
fn input_file(cluster: &Cluster, name: &str, content: &str) -> String {
    fs::write(cluster.path(name), content).unwrap();
    cluster.path(name).display().to_string()
}

fn backup_flags(cluster: &Cluster) -> String {
    format!("{} --key {}", cluster.path("repository").display(), cluster.path("backup.key").display())
}

fn create_workloads(cluster: &Cluster) {
    cluster.pack_image(0);
    cluster.pack_tools("default");
    cluster.run_ok("volume create data --size 16MiB --copies 1 --every 1s");
    cluster.create_machine(0, "db", &["--volume", "data:/data"], IDLE);
    cluster.create_http_server("web", "machine create --node n2 --publish 8080:80 --domain web.example.test");
    let app = "export default { async fetch(_, env) { return new Response(await env.KV.get('stage')); } };";
    cluster.run_ok(&format!("app deploy {} --name notes --port 8282", input_file(cluster, "app.js", app)));
    cluster.run_ok(&format!("volume backups key {}", cluster.path("backup.key").display()));
    fs::create_dir(cluster.path("repository")).unwrap();
}

/// Writes the name of a stage to every store. Add each new store here and to [`expect_stages`].
fn write_stage(cluster: &Cluster, stage: &str) {
    cluster.exec(0, "db", &["/bin/sh", "-c", &format!("echo {stage} >> /data/stages")]).ok();
    cluster.run_ok(&format!("snapshot create data {stage} --wait"));
    cluster.run_ok(&format!("app kv put notes stage {stage}"));
    let project = serde_json::json!({
        "name": "shop",
        "secrets": { "stage": { "file": input_file(cluster, "secret", stage) } },
        "services": { "job": {
            "image": "base", "secrets": ["stage"], "stop_grace_period": "1s",
            "command": ["/bin/sh", "-c", format!("echo logged-{stage}; {IDLE}")],
        } },
    });
    cluster.run_ok(&format!("up --wait --file {}", input_file(cluster, "compose.yaml", &project.to_string())));
    cluster.wait_output(0, "logs --search logged", &format!("logged-{stage}"));
    cluster.run_ok(&format!("volume backup data --to {}", backup_flags(cluster)));
    cluster.run_ok(&format!("backup --to {}", backup_flags(cluster)));
}

fn expect_stages(cluster: &Cluster, stages: &[&str]) {
    // The move uses the copy that the other version has written.
    let copy = cluster.wait_synced(0, "data");
    let primary = owner(&cluster.inspect(0, "db").unwrap()).unwrap();
    cluster.run_ok(&format!("machine move db --to {copy} --wait"));
    cluster.wait_elsewhere(0, "db", primary);
    let written = cluster.exec(0, "db", &["/bin/cat", "/data/stages"]).ok().stdout;
    assert_eq!(written.lines().collect::<Vec<_>>(), stages);
    for stage in stages {
        cluster.wait_output(0, "snapshot list", stage);
        cluster.wait_output(0, "logs --search logged", &format!("logged-{stage}"));
    }
    let last = stages[stages.len() - 1];
    cluster.wait_output(0, "export -p shop", &format!("logged-{last}"));
    // The new instance runs on the engine of this version.
    cluster.run_ok("service restart notes --wait");
    wait_eq(last, || cluster.fetch_on(0, "http://127.0.0.1:8282/"));
    cluster.run_ok(&format!("restore --check --from {}", backup_flags(cluster)));
    cluster.run_ok(&format!("volume backups verify --from {}", backup_flags(cluster)));
    let audit = input_file(cluster, "audit.jsonl", &cluster.run_ok("audit export").stdout);
    cluster.run_ok(&format!("audit verify {audit}"));
    expect_traffic(cluster);
}

fn expect_traffic(cluster: &Cluster) {
    let responder = |response: String| response.split(' ').next().unwrap_or_default().to_owned();
    for host in [0, 1].map(|at| cluster.lab.host(at).address) {
        wait_eq("web", || responder(cluster.fetch_on(2, &format!("http://{host}:8080/"))));
    }
    let url = format!("http://{}/", cluster.lab.host(0).address);
    let request = ["-s", "--noproxy", "*", "--max-time", "2", "-H", "Host:web.example.test", url.as_str()];
    wait_eq("web", || responder(cluster.run_on(2, "curl", &request).stdout));
    wait_eq("web", || responder(cluster.fetch("web", "http://web.default.internal/")));
}

fn expect_only_declared_files(cluster: &Cluster) {
    let declared = declared_files();
    let undeclared = || {
        let entries = (0..NODES).flat_map(|at| fs::read_dir(&cluster.lab.host(at).data_dir).unwrap().flatten());
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        names.filter(|name| !declared.contains(name)).collect::<BTreeSet<_>>()
    };
    // Temporary files disappear.
    poll::until_or(|| undeclared().is_empty().then_some(()), || format!("formats.txt lacks files {:?}", undeclared()));
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_held_upgrade_is_undone_repeated_and_finalized() {
    let mut cluster = Cluster::with_hosts(NODES, "held");
    let (old, new) = (release_binary(&cluster, PREVIOUS_RELEASE), smartnode());
    (0..NODES).for_each(|at| cluster.lab.host_mut(at).binary = old.clone());
    cluster.lab.start_daemon(0, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(0);
    cluster.join_all();
    cluster.run_ok("node feature-level hold");
    install_everywhere(&mut cluster, &new);
    wait_for_new_versions(&cluster, cluster.leader(0));
    create_workloads(&cluster);
    // A mute prunes expired mutes, and the hold is stored as one.
    cluster.run_ok("alert mute overload");
    write_stage(&cluster, "upgraded");
    expect_traffic(&cluster);
    cluster.run("app kv durability notes local").expect(5, &["feature-level finalize"]);
    expect_only_declared_files(&cluster);
    expect_held(&cluster);
    let web = pid(&cluster.wait_running_on(0, "web", 1).0);

    install_everywhere(&mut cluster, &old);
    expect_stages(&cluster, &["upgraded"]);
    write_stage(&cluster, "returned");

    install_everywhere(&mut cluster, &new);
    wait_for_new_versions(&cluster, 0);
    expect_held(&cluster);
    cluster.run_ok("node feature-level finalize --yes");
    assert_eq!(status(&cluster)["feature_level"], FEATURE_LEVEL);
    expect_stages(&cluster, &["upgraded", "returned"]);
    cluster.run_ok("app kv durability notes local");
    assert_eq!(pid(&cluster.wait_running_on(0, "web", 1).0), web, "the machine was never restarted");
}

#[test]
#[ignore = "needs root and namespaces"]
fn node_upgrade_rolls_back_until_the_upgrade_is_final() {
    let mut cluster = Cluster::with_hosts(2, "rollback");
    let (old, new) = (release_binary(&cluster, PREVIOUS_RELEASE), smartnode());
    shell(&format!("ssh-keygen -q -t ed25519 -N '' -f {}", cluster.path("key").display()));
    let _server = SshHost::start(&cluster, 1);
    cluster.lab.host_mut(0).binary = old.clone();
    cluster.init();
    cli_ssh(&cluster, "node add root@10.77.0.2 --role worker", "").ok();
    wait_healthy(&cluster);

    // The new CLI sets the hold through the old daemon.
    cluster.lab.host_mut(0).binary = new.clone();
    cli_ssh(&cluster, "node upgrade n2 --dry-run", "").expect(0, &["existing resources get its defaults"]);
    cli_ssh(&cluster, "node upgrade n2 --hold", "").expect(0, &["the feature level is held"]);
    cluster.run("alert unmute upgrade-hold").expect(5, &["finalize"]);
    cluster.wait_output(0, "status", "held at feature level");
    restart_with(&mut cluster, 0, &new);
    wait_for_new_versions(&cluster, 0);
    wait_healthy(&cluster);
    assert!(cluster.run_ok("status").stdout.contains("held at feature level"));

    let roll_back = || cli_ssh(&cluster, "node upgrade n2 --rollback", &format!("--binary {}", old.display()));
    roll_back().expect(0, &["rolled back: n2"]);
    cluster.run("node feature-level finalize --yes").expect(5, &["not all nodes run", "n2"]);
    cli_ssh(&cluster, "node upgrade n2", "").expect(0, &["the feature level is held"]);
    cluster.run("node feature-level finalize").expect(2, &["--yes"]);
    cluster.run_ok("node feature-level finalize --dry-run");
    expect_held(&cluster);
    cluster.run_ok("node feature-level finalize --yes");
    roll_back().expect(5, &["is final", "nothing was changed"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn an_upgrade_that_closes_a_port_waits_for_confirmation() {
    let mut cluster = Cluster::with_hosts(1, "impact");
    let old = release_binary(&cluster, PREVIOUS_RELEASE);
    cluster.lab.host_mut(0).binary = old.clone();
    cluster.lab.start_daemon(0, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(0);
    let app = input_file(&cluster, "app.js", "export default { fetch: () => new Response('wiki') };");
    cluster.run_ok(&format!("app deploy {app} --name wiki"));
    cluster.run_ok(&format!("app deploy {app} --name wiki --domain wiki.localhost"));
    let at_port = |cluster: &Cluster| cluster.fetch_on(0, "http://127.0.0.1:8080/");

    restart_with(&mut cluster, 0, &smartnode());
    cluster.wait_output(0, "status", "held at feature level");
    assert_eq!(status(&cluster)["upgrade_impacts"][0]["resource"], "app default/wiki");
    cluster.run("node feature-level finalize").expect(2, &["app default/wiki: port 8080 closes", "--port 8080"]);
    cluster.run_ok("node feature-level finalize --dry-run");
    wait_eq("wiki", || at_port(&cluster));

    // The previous release would halt if the level had risen.
    restart_with(&mut cluster, 0, &old);
    cluster.run_ok("tenant create acme");
    restart_with(&mut cluster, 0, &smartnode());
    assert_eq!(status(&cluster)["feature_level"], FEATURE_LEVEL - 1);

    cluster.run_ok("node feature-level finalize --yes");
    let finalized = status(&cluster);
    assert!(finalized["feature_level"] == FEATURE_LEVEL && finalized["upgrade_impacts"].is_null(), "{finalized}");
    wait_eq("", || at_port(&cluster));
    wait_eq("wiki", || cluster.fetch_on(0, "http://wiki.localhost/"));
}
