//! Restarting, stopping and starting services and projects, by each of their names.
#![expect(clippy::disallowed_methods, reason = "writes compose files")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use serde_json::json;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, CommandOutput, poll};

/// Runs a command in a subdirectory of the test's directory.
fn cli_in(cluster: &Cluster, folder: &str, line: &str) -> CommandOutput {
    let mut command = cluster.client(0, &line.split(' ').collect::<Vec<_>>());
    command.current_dir(cluster.path(folder)).stdin(Stdio::null());
    CommandOutput::from_output(&command.output().expect("the CLI runs"))
}

fn write_project(cluster: &Cluster, name: &str, secret: &str) {
    let db = json!({
        "image": IMAGE, "command": ["/bin/sh", "-c", format!("echo complaint >&2; {IDLE}")], "network_mode": "none",
        "deploy": {"update_config": {"monitor": "100ms"}}
    });
    let mut web = db.clone();
    web["container_name"] = json!(format!("my_{name}"));
    web["depends_on"] = json!(["db"]);
    web["secrets"] = json!(["word"]);
    web["ulimits"] = json!({"nofile": 4_000_000_000_u64});
    let file = json!({"services": {"db": db, "web": web}, "secrets": {"word": {"file": "word"}}});
    fs::create_dir_all(cluster.path(name)).expect("a folder");
    fs::write(cluster.path(name).join("compose.yaml"), file.to_string()).expect("a compose file");
    fs::write(cluster.path(name).join("word"), secret).expect("a secret");
}

#[test]
#[ignore = "needs root and namespaces"]
fn projects_stop_and_start_in_order_and_keep_their_disks() {
    let cluster = Cluster::with_image(1, "stops");
    let (inside, outside) = (|line| cli_in(&cluster, "shop", line), |line| cli_in(&cluster, "", line));
    write_project(&cluster, "shop", "one");
    inside("up").expect(0, &["shop-web-1 has lower ulimits than requested (nofile="]);
    inside("exec web dd count=0 of=/kept").ok();
    for line in ["logs shop-web", "logs my_shop", "service logs db"] {
        poll::until_true(line, || outside(line).ok().stdout.contains("| complaint"));
    }
    let steps = |output: CommandOutput| {
        let text = output.ok().stderr;
        text.lines().filter_map(|line| line.strip_prefix("service shop-")).collect::<Vec<_>>().join(", ")
    };
    assert_eq!(steps(inside("projects stop")), "web stopped, db stopped");
    for line in ["exec web true", "restart web", "start shop-web-1", "projects restart"] {
        inside(line).expect(5, &["is stopped"]);
    }
    assert_eq!(steps(outside("projects start shop")), "db started, web started");
    outside("exec my_shop ls /kept").ok();
    inside("stop web --wait").ok();
    let list = |path: &str| cluster.get(0, &format!("/v1/tenants/default/{path}")).unwrap()["items"].clone();
    poll::until_true("the steady service is skipped", || list("services?steady=false")[0]["name"] == "shop-web");
    inside("up").expect(0, &["service shop-web started"]);
    outside("exec shop-web ls /kept").ok();

    write_project(&cluster, "blog", "one");
    cli_in(&cluster, "blog", "stop web").expect(3, &[]);
    cli_in(&cluster, "blog", "up db").ok();
    outside("stop db").expect(5, &["blog-db, shop-db"]);
    assert_eq!(inside("scale db=2").ok().stdout, "shop-db\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_rolled_back_secret_returns_only_with_a_restart() {
    let cluster = Cluster::with_image(1, "restarts");
    let cli = |line: &str| cli_in(&cluster, "shop", line).ok();
    let secret = || cli("exec web cat /run/secrets/word").stdout;
    for value in ["one", "two"] {
        write_project(&cluster, "shop", value);
        cli("up --wait --stable-for=0s");
    }
    cli("up --rollback --wait").expect(0, &["secret shop-word keeps its current value"]);
    assert_eq!(secret(), "two");
    cli("up --rollback --restore-secrets --wait");
    write_project(&cluster, "shop", "one");
    let token = cli("token create --api --role deployer --tenant default").stdout;
    fs::write(cluster.path("token"), token).expect("a token file");
    fs::set_permissions(cluster.path("token"), fs::Permissions::from_mode(0o600)).expect("a private file");
    cli("up --wait --token-file ../token").expect(0, &["shop-web unchanged", "stays at version 1"]);
    cli("run --token-file ../token --rm -T web ls /");
    cli("exec web dd count=0 of=/old");
    cli("service restart web --keep-secrets --wait");
    assert_eq!(secret(), "one");
    cli("projects restart --token-file ../token");
    assert_eq!(secret(), "two");
    cli("exec web ls /old");
    cli("service restart web --recreate --wait");
    assert!(!cli("exec web ls /").stdout.contains("old"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_forced_stop_ends_a_shutdown_and_volumes_can_be_added() {
    let cluster = Cluster::with_image(1, "forced");
    let cli = |line| cli_in(&cluster, "", line).ok();
    let flags = ["--stop-signal", "SIGCONT", "--stop-timeout", "10m", "--device", "/dev/net:/dev/mine"];
    cluster.create_machine(0, "slow", &flags, IDLE);
    cli("stop slow");
    assert_eq!(cli("exec slow ls /dev/mine").stdout, "tun\n");
    assert!(!cli("stop slow --force --wait --timeout 2m").stderr.contains("warning"));
    cli("machine update slow -v data:/data");
    cli("start slow --wait");
    assert!(cli("exec slow cat /proc/mounts").stdout.contains(" /data ext4"));
    cli("stop slow --force --wait --timeout 2m");
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn a_virtual_machine_that_ignores_the_power_button_stops_when_forced() {
    let cluster = Cluster::new(1, "hardstop");
    let cli = |line| cli_in(&cluster, "", line).ok();
    // A boot sector that disables interrupts and halts.
    let mut disk = vec![0_u8; 1 << 20];
    disk[..4].copy_from_slice(&[0xfa, 0xf4, 0xeb, 0xfd]);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(cluster.path("disk.raw"), disk).expect("a disk image");
    cli("image import disk.raw --name disk");
    cli("machine create vm --kind vm --image disk --network none --memory 128m --stop-timeout 10m --wait");
    cli_in(&cluster, "", "stop vm --wait --timeout 2s").expect(6, &[]);
    cli("stop vm --force --wait --timeout 2m");
    // The forced stop does not apply to the next run.
    cli("start vm --wait");
    cli_in(&cluster, "", "stop vm --wait --timeout 2s").expect(6, &[]);
    cli("stop vm --force --wait --timeout 2m");
}
