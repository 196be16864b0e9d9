//! Backup and restore of volumes in use, and of the cluster itself.
#![expect(clippy::disallowed_methods, reason = "creates the backup directory")]

use std::net::TcpListener;
use std::process::Stdio;

use serde_json::Value;
use smartnode_tests::bucket::{ACCESS, BUCKET, REGION, Server, ServerOptions};
use smartnode_tests::machines::owner;
use smartnode_tests::{Cluster, CommandOutput, poll};

/// A script that writes incompressible data, then appends consecutive numbers to the volume with an fsync after each,
/// like a database.
const WRITER_SCRIPT: &str = "dd if=/dev/urandom of=/data/noise bs=1M count=8 2>/dev/null; n=0; while :; do n=$((n+1)); \
     echo $n | dd of=/data/count oflag=append conv=notrunc,fsync 2>/dev/null; sleep 0.05; done";

/// Counts the lines that the writer script has appended, and asserts that no number is missing.
fn line_count(cluster: &Cluster, machine: &str) -> u64 {
    let text = cluster.exec(0, machine, &["/bin/cat", "/data/count"]).stdout;
    let numbers: Vec<u64> = text.lines().filter_map(|line| line.parse().ok()).collect();
    assert!(numbers.iter().copied().eq(1..=numbers.len() as u64), "{text}");
    numbers.len() as u64
}

#[test]
#[ignore = "needs root and namespaces"]
fn volume_is_restored_from_backup() {
    let cluster = Cluster::with_image(2, "backups");
    let primary = owner(&cluster.create_machine(0, "db", &["--volume", "data:/data"], WRITER_SCRIPT)).unwrap();
    let [target, key] = ["place", "key"].map(|name| cluster.path(name).display().to_string());
    cluster.cli(0, &["volume", "backups", "key", &key]).ok();
    let back_up = |flags: &[&str]| {
        let args = ["volume", "backup", "data", "--to", target.as_str(), "--key", key.as_str()];
        cluster.cli(1 - primary, &[&args[..], flags].concat())
    };
    back_up(&[]).expect(1, &["not found on this host; mount or create it first"]);
    back_up(&["--every", "1d"]).expect_failure("not found on this host");
    cluster.run(&format!("backup --to {target} --key {key} --every 1d")).expect_failure("not found on this host");
    std::fs::create_dir(&target).unwrap();
    let (written, _) =
        poll::until("the machine writes", || Some(line_count(&cluster, "db")).filter(|count| *count > 0));
    back_up(&[]).ok();
    back_up(&[]).ok();

    let backups =
        |verb: &str| cluster.cli(0, &["volume", "backups", verb, "--from", &target, "--key", &key, "-o", "json"]);
    let list = backups("list").ok().json();
    let sent: Vec<u64> =
        list["items"].as_array().unwrap().iter().filter_map(|one| one["sent_bytes"].as_u64()).collect();
    assert!(sent.len() == 2 && sent[1] * 2 < sent[0], "the second backup is incremental: {list}");
    backups("verify").ok();

    cluster.cli(0, &["volume", "restore", "again", "--from", &target, "--key", &key]).ok();
    cluster.create_machine(0, "reader", &["--volume", "again:/data"], "while :; do sleep 60; done");
    assert!(line_count(&cluster, "reader") >= written, "data written before the backup is restored");

    back_up(&["--every", "1d", "--keep", "1"]).ok();
    let last_backup = || {
        let volume: Value = cluster.get(0, "/v1/tenants/default/volumes/data")?;
        volume["backups"]["last_ms"].as_u64()
    };
    poll::until("the first scheduled backup completes", last_backup);
    assert_eq!(backups("list").ok().json()["items"].as_array().unwrap().len(), 1, "old backups are pruned");

    // A stored schedule opens and accepts changes while its target is missing.
    std::fs::rename(&target, cluster.path("unmounted")).unwrap();
    cluster.run_ok("volume backup data --every 12h");
}

/// An S3 server for backups. It listens on the first host's address, which all hosts can reach.
struct BackupBucket<'a> {
    cluster: &'a Cluster,
    server: Server,
    url: String,
    key: String,
}

impl<'a> BackupBucket<'a> {
    fn new(cluster: &'a Cluster, options: ServerOptions) -> Self {
        let address = (cluster.lab.host(0).address, 9000);
        let listener = cluster.in_network(Some(0), || TcpListener::bind(address).expect("a free port"));
        let key = cluster.path("key").display().to_string();
        cluster.cli(0, &["volume", "backups", "key", &key]).ok();
        BackupBucket { cluster, server: Server::start(listener, options), url: format!("s3://{BUCKET}/of/mine"), key }
    }

    /// Runs a command that uses the bucket.
    fn cli(&self, args: &[&str]) -> CommandOutput {
        let mut command = self.cluster.client(0, args);
        command.env("AWS_ACCESS_KEY_ID", ACCESS.0).env("AWS_SECRET_ACCESS_KEY", ACCESS.1).env("AWS_REGION", REGION);
        command.env("AWS_ENDPOINT_URL", &self.server.endpoint).env("SMARTNODE_BACKUP_KEY", &self.key);
        CommandOutput::from_output(&command.stdin(Stdio::null()).output().expect("the CLI runs"))
    }

    /// Number of complete backups. The command fails if any is incomplete.
    fn verified_count(&self) -> u64 {
        let report = self.cli(&["volume", "backups", "verify", "--from", &self.url, "-o", "json"]).ok().json();
        report["items"].as_array().unwrap().iter().filter_map(|one| one["whole"].as_u64()).sum()
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn pruning_a_bucket_keeps_remaining_backups_intact() {
    let cluster = Cluster::with_image(2, "bucket");
    cluster.create_machine(0, "db", &["--volume", "data:/data"], WRITER_SCRIPT);
    let target = BackupBucket::new(
        &cluster,
        ServerOptions { page_size: 3, is_locked: true, fails_every: 50, ..ServerOptions::STANDARD },
    );
    let back_up =
        |flags: &[&str]| target.cli(&[&["volume", "backup", "data", "--to", &target.url][..], flags].concat());
    back_up(&["--every", "1d", "--endpoint", "ftp://127.0.0.1"]).expect_failure("invalid endpoint");
    for _ in 0..4 {
        back_up(&[]).ok();
    }
    // Add delete markers, which count towards a list page and so produce empty pages.
    let mut bucket = target.server.bucket();
    for name in bucket.names() {
        (0..7).for_each(|at| drop(bucket.objects.insert(format!("{name}-{at}"), None)));
    }
    drop(bucket);
    back_up(&["--keep", "2"]).ok();
    assert_eq!(target.verified_count(), 2);

    target.server.bucket().options.may_delete = false;
    back_up(&[]).ok();
    back_up(&["--keep", "1"])
        .expect(4, &["backup created, but a later step failed: failed to prune old backups", "AccessDenied"]);
    assert_eq!(target.verified_count(), 4);
    target.server.bucket().options.may_delete = true;
    target.cli(&["volume", "backups", "prune", "--from", &target.url, "--keep", "1"]).ok();
    assert_eq!(target.verified_count(), 1);

    let hooked = ["--before", "cat /data/count > /data/noted", "--after", "echo over >> /over"];
    back_up(&hooked).ok();
    let failing = ["--before", "echo it is full >&2; exit 3", "--after", "echo over >> /over"];
    back_up(&failing).expect(5, &["backup aborted", "exit code 3; its last output: it is full"]);
    assert_eq!(cluster.exec(0, "db", &["/bin/cat", "/over"]).stdout, "over\nover\n", "the --after command always runs");
    assert_eq!(target.verified_count(), 2);
    target.cli(&["volume", "restore", "again", "--from", &target.url]).ok();
    cluster.create_machine(0, "reader", &["--volume", "again:/data"], "while :; do sleep 60; done");
    let hooked = cluster.exec(0, "reader", &["/bin/cat", "/data/noted"]).stdout.lines().count() as u64;
    assert!(hooked > 0 && line_count(&cluster, "reader") >= hooked);
}

/// Sends a request for an app's KV key to a host's admin port.
pub(crate) fn kv_request(cluster: &Cluster, at: usize, curl_args: &[&str]) -> String {
    let socket = cluster.lab.host(at).admin_socket().display().to_string();
    let url = "http://n/v1/tenants/default/kv/shop/value?key=order";
    cluster.run_on(at, "curl", &[&["-sS", "--unix-socket", &socket, url][..], curl_args].concat()).ok().stdout
}

#[test]
#[ignore = "needs root and namespaces"]
fn cluster_backup_includes_app_kv_data() {
    let mut cluster = Cluster::with_first_node(2, "itself");
    kv_request(&cluster, 0, &["-X", "PUT", "--data-binary", "three apples"]);
    let (to, listen) = {
        let target = BackupBucket::new(&cluster, ServerOptions { page_size: 3, ..ServerOptions::STANDARD });
        target.cli(&["backup", "--to", &target.url]).ok();
        target.cli(&["backup", "--to", &target.url, "--every", "1d", "--keep", "1"]).ok();
        let last_backup = || {
            let schedule: Value = cluster.get(0, "/v1/backup")?;
            assert_eq!(schedule["problem"], Value::Null);
            schedule["last_ms"].as_u64()
        };
        poll::until("the first scheduled backup completes", last_backup);
        assert_eq!(target.verified_count(), 1, "old backups are pruned");
        let contents = target.cli(&["restore", "--from", &target.url, "--check", "-o", "json"]).ok().json();
        assert_eq!(contents["stores"][0], "default/shop");
        // Back up to a directory as well, since the bucket is on the host that is about to be killed.
        let directory = cluster.path("place").display().to_string();
        std::fs::create_dir(&directory).unwrap();
        target.cli(&["backup", "--to", &directory]).ok();
        (directory, format!("{}:7420", cluster.lab.host(1).address))
    };
    cluster.kill_host(0);
    let (data, secret) =
        (cluster.lab.host(1).data_dir.display().to_string(), cluster.path("key").display().to_string());
    let args = ["restore", "--from", &to, "--key", &secret, "--data-dir", &data, "--name", "n2", "--listen", &listen];
    cluster.cli(1, &args).ok();
    cluster.start_and_wait(1);
    assert_eq!(kv_request(&cluster, 1, &[]), "three apples");
}
