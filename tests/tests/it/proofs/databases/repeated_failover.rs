//! Kills the database's node ten times while copies are damaged and the volume grows. One node of the cluster is too
//! small to take the database over.

use std::fs::OpenOptions;
use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Stdio;

use smartnode_tests::CommandOutput;
use smartnode_tests::bucket::{ACCESS, BUCKET, REGION, Server, ServerOptions};
use smartnode_tests::hosts::SmallDisk;

use super::postgres::POSTGRES;
use super::*;

const FAILOVERS: usize = 10;
/// Disk size, in MiB, of the node that is too small for the database's image.
const SMALL_DISK_MIB: u32 = 64;
const MIB: u64 = 1 << 20;

/// Damage applied to one copy before a failover.
#[derive(Debug, Clone, Copy)]
enum Damage {
    None,
    Truncated,
    /// One MiB in the middle is overwritten.
    Corrupted,
}

const DAMAGES: [Damage; 3] = [Damage::Truncated, Damage::Corrupted, Damage::None];

fn get_volume(cluster: &Cluster, at: usize) -> Option<Value> {
    cluster.get(at, "/v1/tenants/default/volumes/data")
}

/// The hosts that have complete copies.
fn copy_hosts(cluster: &Cluster, at: usize) -> Vec<usize> {
    let volume = get_volume(cluster, at).expect("the volume");
    let copies = volume["copies"].as_array().expect("its copies").iter().filter(|copy| copy["complete"] == true);
    let number = |copy: &Value| copy["node"].as_str()?.strip_prefix('n')?.parse::<usize>().ok();
    copies.filter_map(number).map(|number| number - 1).collect()
}

/// Damages the copy on a host while the host's daemon is stopped.
fn damage_copy(cluster: &mut Cluster, at: usize, victim: usize, damage: Damage) {
    let id = get_volume(cluster, at).expect("the volume")["id"].as_str().expect("its id").to_owned();
    let image: PathBuf = cluster.lab.host(victim).data_dir.join("volumes").join(id).join("image");
    cluster.kill_daemon(victim);
    let file = OpenOptions::new().write(true).open(&image).expect("the copy's file");
    let size = file.metadata().expect("its size").len();
    match damage {
        Damage::None => {}
        Damage::Truncated => file.set_len(size / 8).expect("a shorter file"),
        Damage::Corrupted => file.write_all_at(&vec![0xa5; MIB as usize], size / 2 / MIB * MIB).expect("another block"),
    }
    cluster.start_and_wait(victim);
}

/// Starts an S3 mock with short list pages in the first host's network.
fn start_bucket(cluster: &Cluster) -> Server {
    let address = (cluster.lab.host(0).address, 9000);
    let listener = cluster.in_network(Some(0), || TcpListener::bind(address).expect("a free port"));
    cluster.cli(0, &["volume", "backups", "key", cluster.path("key").to_str().expect("a text")]).ok();
    Server::start(listener, ServerOptions { page_size: 3, is_locked: true, fails_every: 50, ..ServerOptions::STANDARD })
}

/// Runs a command that uses the bucket.
fn cli_with_bucket(cluster: &Cluster, at: usize, server: &Server, args: &[&str]) -> CommandOutput {
    let mut command = cluster.client(at, args);
    command.env("AWS_ACCESS_KEY_ID", ACCESS.0).env("AWS_SECRET_ACCESS_KEY", ACCESS.1).env("AWS_REGION", REGION);
    command.env("AWS_ENDPOINT_URL", &server.endpoint).env("SMARTNODE_BACKUP_KEY", cluster.path("key"));
    CommandOutput::from_output(&command.stdin(Stdio::null()).output().expect("the CLI runs"))
}

#[test]
#[ignore = "needs root, namespaces and PostgreSQL"]
fn database_survives_ten_failovers_with_damaged_copies() {
    let mut cluster = Cluster::with_hosts(4, "day");
    let small = cluster.lab.host(3).data_dir.clone();
    std::fs::create_dir_all(&small).expect("a directory");
    SmallDisk::mount(&small, SMALL_DISK_MIB);
    cluster.form();
    cluster.cli(0, &["volume", "create", "data", "--size", "1GiB", "--copies", "2", "--every", "1s"]).ok();
    POSTGRES.create(&cluster);
    let (mut stored, mut size) = (LastWrites::new(), 1024);
    let (server, target) = (start_bucket(&cluster), format!("s3://{BUCKET}/day"));
    for number in 0..FAILOVERS {
        let dead = db_node(&cluster, 0);
        let at = cluster.other_than(&[dead]);
        let clients = start_clients(&cluster, &POSTGRES, at, number as u32);
        wait_copy(&cluster, at, now_ms());
        let victim = copy_hosts(&cluster, at).into_iter().find(|copy| *copy != at);
        let kind = DAMAGES[number % DAMAGES.len()];
        if let Some(victim) = victim {
            damage_copy(&mut cluster, at, victim, kind);
        }
        let as_of_ms = wait_copy(&cluster, at, now_ms());
        size += 64;
        let grown = cluster.cli(at, &["volume", "grow", "data", &format!("{size}MiB")]);
        cluster.kill_host(dead);
        let acks = clients.join().expect("clients exit when their connections close");
        let (next, took) = cluster.wait_elsewhere(at, "db", dead);
        stored = expect_writes(&cluster, &POSTGRES, at, stored, &acks, as_of_ms.saturating_sub(CLOCK_SLACK_MS));
        assert_ne!(next, 3, "the volume does not fit on n4");
        eprintln!(
            "failover {number}: {kind:?} on {victim:?}, grow exited with code {}: on n{} after {took:.1?}",
            grown.code,
            next + 1
        );
        cluster.start_and_wait(dead);
        cluster.wait_members(4);
        cluster.wait_tolerance(at);
        cli_with_bucket(&cluster, at, &server, &["volume", "backup", "data", "--to", &target, "--keep", "2"]).ok();
        let report = ["volume", "backups", "verify", "--from", &target, "-o", "json"];
        let report = cli_with_bucket(&cluster, at, &server, &report).ok().json();
        let verified: u64 =
            report["items"].as_array().expect("a list").iter().filter_map(|one| one["whole"].as_u64()).sum();
        assert_eq!(verified, (number as u64 + 1).min(2), "{report}");
    }
}
