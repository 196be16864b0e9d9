//! Rotation of the cluster CA on real nodes.
#![expect(clippy::disallowed_methods, reason = "reads and removes the files of real nodes")]

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use serde_json::json;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::words;
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

use super::recovery::{KEY, RECIPIENT};

const WITNESS: usize = 2;
const WORKER: usize = 3;
const SECRET: &str = "key=/proc/sys/kernel/ostype";

fn create_join_token(cluster: &Cluster, role: &str) -> String {
    cluster.run_ok(&format!("token create --role {role} -o json")).json()["token"].as_str().unwrap().to_owned()
}

fn ca_file(cluster: &Cluster, at: usize) -> String {
    fs::read_to_string(cluster.lab.host(at).data_dir.join("ca.pem")).unwrap()
}

fn wait_pending_nodes(cluster: &Cluster, at: usize, nodes: &[&str]) {
    let pending = || (cluster.get(at, "/v1/ca")?["pending_nodes"] == json!(nodes)).then_some(());
    poll::until(&format!("only {nodes:?} are pending"), pending);
}

fn assert_worker_names_retired_ca(cluster: &mut Cluster) {
    cluster.start_and_wait(WORKER);
    let (status, _) = poll::until("the worker names the retired CA", || {
        cluster.get_stale(WORKER, "/v1/status").filter(|status| status["retired_ca"].is_string())
    });
    assert!(status["summary"].as_str().unwrap().contains("delete node.crt"), "{status}");
    cluster.kill_daemon(WORKER);
}

#[test]
#[ignore = "needs root and namespaces"]
fn ca_rotates_twice_with_witness_worker_and_crashes() {
    let mut cluster = Cluster::with_first_node(4, "carot");
    let tokens = ["voter", "witness", "worker"].map(|role| create_join_token(&cluster, role));
    cluster.join(1, &tokens[0]);
    cluster.join(WITNESS, &tokens[1]);
    cluster.wait_alive(0, 3);
    cluster.wait_tolerance(0);
    cluster.pack_image(0);
    let web = WebServer::start(&cluster, None, |_| (200, String::new()));
    cluster.run_ok(&format!("sink create pager {} --topic events --kind create-machine", web.url("/")));
    cluster.create_machine(0, "before", &["--node", "n2", "--secret", SECRET], IDLE);
    let mut command = cluster.client(0, &words("machine exec -i before -- /bin/cat"));
    let mut session = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut output) =
        (session.stdin.take().unwrap(), BufReader::new(session.stdout.take().unwrap()).lines());
    let mut echo = move || {
        writeln!(input, "open").unwrap();
        assert_eq!(output.next().unwrap().unwrap(), "open");
    };
    echo();

    let first = ca_file(&cluster, 0);
    cluster.run_ok("ca rotate");
    wait_pending_nodes(&cluster, 0, &[]);
    cluster.run_ok("ca retire --dry-run").expect(0, &["Join tokens are revoked"]);
    cluster.join(WORKER, &tokens[2]);
    cluster.wait_alive(0, 4);
    wait_pending_nodes(&cluster, 0, &[]);
    // The old CA can be retired while a node is down, if that node already has both certificates.
    cluster.kill_daemon(WORKER);
    cluster.run_ok("ca retire --yes");
    wait_pending_nodes(&cluster, 0, &["n4"]);
    cluster.start(WORKER);
    wait_pending_nodes(&cluster, 0, &[]);
    let second = cluster.run_ok("ca status --pem").stdout;
    assert!(!second.contains(&first) && (0..4).all(|at| ca_file(&cluster, at) == second));
    echo();
    drop(echo);
    session.wait().unwrap();

    // The worker misses the whole second rotation, and both voters crash during it.
    cluster.kill_daemon(WORKER);
    cluster.run_ok("ca rotate");
    [0, 1].into_iter().for_each(|at| cluster.kill_daemon(at));
    cluster.start(0);
    cluster.join(1, &tokens[0]);
    cluster.wait_ready(0);
    wait_pending_nodes(&cluster, 0, &["n4"]);
    cluster.cli(0, &words("ca retire --yes")).expect(5, &["not installed on 1 node: n4", "--force"]);
    cluster.run_ok("ca retire --yes --force");
    wait_pending_nodes(&cluster, 0, &["n4"]);
    assert_worker_names_retired_ca(&mut cluster);
    let token = create_join_token(&cluster, "worker");
    let peer = format!("{}:7420", cluster.lab.host(0).address);
    cluster.run_failing_daemon(WORKER, &["join", &peer, "--token", &token]).expect_failure("delete node.crt");
    fs::remove_file(cluster.lab.host(WORKER).data_dir.join("node.crt")).unwrap();
    cluster.join(WORKER, &token);
    wait_pending_nodes(&cluster, 0, &[]);

    cluster.create_machine(0, "after", &["--node", "n4", "--secret", "key"], IDLE);
    assert_eq!(cluster.exec(0, "after", &["/bin/cat", "/run/secrets/key"]).ok().stdout, "Linux\n");
    // `sink test` would restart the sink's task, and hide one that still uses the retired key.
    poll::until("the sink receives events", || web.accepted().into_iter().find(|it| it.json()["subject"] == "after"));
    cluster.run_ok("node remove n4 --force --yes");
    cluster.wait_exit(WORKER);
}

/// Runs the CLI on the second host with a saved context.
fn run_remote(cluster: &Cluster, context: &str, line: &str) -> CommandOutput {
    let mut command = cluster.command_on(1, &smartnode().display().to_string());
    command.env("XDG_CONFIG_HOME", cluster.path("home")).env("SMARTNODE_CONTEXT", context).args(words(line));
    CommandOutput::from_output(&command.stdin(Stdio::null()).output().unwrap())
}

#[test]
#[ignore = "needs root and namespaces"]
fn contexts_vpn_clients_and_backups_follow_a_rotation() {
    let mut cluster = Cluster::with_hosts(2, "cactx");
    let admin = format!("{}:7421", cluster.lab.host(0).address);
    cluster.lab.start_daemon(0, &["init", "--admin-listen", &admin]).unwrap();
    cluster.wait_ready(0);
    let log_in = |name: &str| {
        let status = cluster.run_ok("ca status -o name").stdout;
        let token = cluster.lab.host(0).data_dir.join("admin.token");
        let flags = format!("--name {name} --fingerprint {} --token-file {}", status.trim(), token.display());
        run_remote(&cluster, name, &format!("context login https://{admin} {flags}")).ok();
    };
    log_in("active");
    log_in("idle");
    cluster.pack_tools("default");
    cluster.run_ok("network create lan --subnet 10.9.0.0/24");
    cluster.create_http_server("files", "machine create --network lan:10.9.0.7");
    cluster.create_http_server("web", "service create --api --network lan");
    let tunnel = cluster.connect_vpn(1, &cluster.run_ok("vpn create old --network lan --address 10.9.0.50").stdout);
    cluster.cli(0, &words("ca retire --yes")).expect(5, &["ca rotate"]);

    assert!(run_remote(&cluster, "active", "ca rotate --wait").ok().stdout.contains("1/1 up to date"));
    log_in("late");
    wait_eq("files 10.9.0.50", || cluster.fetch_on(1, "10.9.0.7"));
    let [backup, key] = ["backup", "key"].map(|name| cluster.path(name).display().to_string());
    cluster.run_ok(&format!("backup {backup} --recipient {RECIPIENT}"));
    cluster.run_ok("ca retire --yes --wait").expect(0, &["default/web", "default/old"]);
    run_remote(&cluster, "active", "node list").ok();
    run_remote(&cluster, "late", "node list").ok();
    run_remote(&cluster, "idle", "node list").expect(4, &["CA was rotated"]);
    drop(tunnel);
    let tunnel = cluster.connect_vpn(1, &cluster.run_ok("vpn create new --network lan --address 10.9.0.51").stdout);
    wait_eq("files 10.9.0.51", || cluster.fetch_on(1, "10.9.0.7"));
    drop(tunnel);

    // The backup was taken in the middle of the rotation, so the restored cluster must resume it.
    cluster.kill_host(0);
    fs::write(&key, KEY).unwrap();
    let host = cluster.lab.host(1);
    let flags = format!("--data-dir {} --name n2 --listen {}:7420", host.data_dir.display(), host.address);
    cluster.cli(1, &words(&format!("restore {backup} --identity {key} --force {flags}"))).ok();
    cluster.start_and_wait(1);
    wait_pending_nodes(&cluster, 1, &[]);
    cluster.cli(1, &words("ca retire --yes --wait")).ok();
    assert_eq!(ca_file(&cluster, 1), ca_file(&cluster, 0));
}
