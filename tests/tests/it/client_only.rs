//! The client-only binary, on a host without a node.
#![expect(clippy::disallowed_methods, reason = "uses the client's files")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use fabric::testing::deadline;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, smartnode};

const COMPOSE_FILE: &str = "
name: shop
services:
  web:
    image: base
    command: [/bin/sleep, infinity]
    volumes: ['./site:/site']
";

fn client_binary() -> String {
    let binary = smartnode().with_file_name("smartnode-client");
    assert!(binary.exists(), "{} is not built: cargo build -p smartnode-client", binary.display());
    binary.display().to_string()
}

fn run(mut client: Command, home: &Path, line: &str) -> CommandOutput {
    client.current_dir(home).env("HOME", home).env_remove("XDG_CONFIG_HOME").stdin(Stdio::null());
    client.arg(format!("--timeout={}s", deadline().as_secs())).args(words(line));
    CommandOutput::from_output(&client.output().unwrap())
}

#[test]
fn client_refuses_and_hides_node_commands() {
    let home = tempfile::tempdir().unwrap();
    let client = |line: &str| run(Command::new(client_binary()), home.path(), &format!("--data-dir data {line}"));
    let help = client("--help").ok().stdout;
    assert!(help.contains("\n  status ") && help.contains("context login"), "{help}");
    let join = "join 127.0.0.1:1 --token x";
    for line in ["init", join, "start", "unit install --unit-dir .", "doctor", "debug bundle", "restore file", "demo"] {
        client(line).expect(2, &["has no node commands"]);
        assert!(!help.contains(&format!("\n  {} ", words(line)[0])), "{line}: {help}");
    }
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);
    client("status").expect(7, &["log in to a cluster"]);
    assert!(client("version").ok().stdout.contains("client only"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn client_logs_in_deploys_and_copies_files() {
    let mut cluster = Cluster::with_hosts(2, "laptop");
    cluster.lab.start_daemon(0, &words("init --admin-listen 10.77.0.1:7421")).unwrap();
    cluster.wait_ready(0);
    cluster.pack_image(0);
    let created = cluster.run_ok("token create --api --role operator -o json").json();
    let (_, fingerprint) = created["login"].as_str().unwrap().split_once("--fingerprint").unwrap();

    let home = cluster.path("laptop");
    fs::create_dir_all(home.join("site")).unwrap();
    fs::write(home.join("site/index.html"), "hello").unwrap();
    fs::write(home.join("compose.yaml"), COMPOSE_FILE).unwrap();
    fs::write(home.join("token"), created["token"].as_str().unwrap()).unwrap();
    fs::set_permissions(home.join("token"), fs::Permissions::from_mode(0o600)).unwrap();
    let client = |line: &str| run(cluster.command_on(1, &client_binary()), &home, line);

    client(&format!("context login https://10.77.0.1:7421 --token-file token --fingerprint {fingerprint}")).ok();
    client("up --wait").ok();
    assert_eq!(client("exec shop-web-1 /bin/cat /site/index.html").ok().stdout, "hello");
    client("machine cp compose.yaml shop-web-1:/site").ok();
    client("machine cp shop-web-1:/site copy").ok();
    assert_eq!(fs::read_to_string(home.join("copy/compose.yaml")).unwrap(), COMPOSE_FILE);
    client("node add 10.77.0.2").expect(2, &["--binary"]);
}
