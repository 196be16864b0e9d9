//! A volume in use is backed up, and restored as another one. The same for the cluster itself.
#![expect(clippy::disallowed_methods, reason = "makes the place of the backups")]

use std::net::TcpListener;
use std::process::Stdio;

use serde_json::Value;
use smartnode_tests::bucket::{ACCESS, BUCKET, Manner, REGION, Server};
use smartnode_tests::machines::owner;
use smartnode_tests::{Cluster, Reply, poll};

/// A script that writes incompressible data, and then counts on the volume like a database, syncing each number.
const WRITE: &str = "dd if=/dev/urandom of=/data/noise bs=1M count=8 2>/dev/null; n=0; while :; do n=$((n+1)); \
     echo $n | dd of=/data/count oflag=append conv=notrunc,fsync 2>/dev/null; sleep 0.05; done";

/// Number of lines on the volume of a machine. Asserts that no number is missing.
fn counted(cluster: &Cluster, machine: &str) -> u64 {
    let text = cluster.exec(0, machine, &["/bin/cat", "/data/count"]).stdout;
    let numbers: Vec<u64> = text.lines().filter_map(|line| line.parse().ok()).collect();
    assert!(numbers.iter().copied().eq(1..=numbers.len() as u64), "{text}");
    numbers.len() as u64
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_volume_comes_back_from_its_backup() {
    let cluster = Cluster::of(2, "backups");
    cluster.pack(0);
    let home = owner(&cluster.create(0, "db", &["--volume", "data:/data"], WRITE)).unwrap();
    let [place, key] = ["place", "key"].map(|name| cluster.path(name).display().to_string());
    cluster.cli(0, &["volume", "backups", "key", &key]).ok();
    let back_up = |flags: &[&str]| {
        let words = ["volume", "backup", "data", "--to", place.as_str(), "--key", key.as_str()];
        cluster.cli(1 - home, &[&words[..], flags].concat())
    };
    back_up(&[]).expect(1, &["is no directory of this host: mount or make it first"]);
    std::fs::create_dir(&place).unwrap();
    let (least, _) = poll::until("the machine writes", || Some(counted(&cluster, "db")).filter(|count| *count > 0));
    back_up(&[]).ok();
    back_up(&[]).ok();

    let look = |verb: &str| cluster.cli(0, &["volume", "backups", verb, "--from", &place, "--key", &key, "-o", "json"]);
    let found = look("list").ok().json();
    let sent: Vec<u64> =
        found["items"].as_array().unwrap().iter().filter_map(|one| one["sent_bytes"].as_u64()).collect();
    assert!(sent.len() == 2 && sent[1] * 2 < sent[0], "the second one sends what has changed alone: {found}");
    look("verify").ok();

    cluster.cli(0, &["volume", "restore", "again", "--from", &place, "--key", &key]).ok();
    cluster.create(0, "reader", &["--volume", "again:/data"], "while :; do sleep 60; done");
    assert!(counted(&cluster, "reader") >= least, "what was on the disk before the backup is there");

    back_up(&["--every", "1d", "--keep", "1"]).ok();
    let made = || {
        let volume: Value = cluster.get(0, "/v1/tenants/default/volumes/data")?;
        volume["backups"]["last_ms"].as_u64()
    };
    poll::until("the volume's node makes the first backup by itself", made);
    assert_eq!(look("list").ok().json()["items"].as_array().unwrap().len(), 1, "older ones are gone");
}

/// A bucket for backups in the network of the first host, which all hosts can reach.
struct BackupBucket<'a> {
    cluster: &'a Cluster,
    server: Server,
    to: String,
    key: String,
}

impl<'a> BackupBucket<'a> {
    fn new(cluster: &'a Cluster, manner: Manner) -> Self {
        let address = (cluster.lab.host(0).address, 9000);
        let listener = cluster.in_network(Some(0), || TcpListener::bind(address).expect("a free port"));
        let key = cluster.path("key").display().to_string();
        cluster.cli(0, &["volume", "backups", "key", &key]).ok();
        BackupBucket { cluster, server: Server::on(listener, manner), to: format!("s3://{BUCKET}/of/mine"), key }
    }

    /// Runs a command that uses the bucket.
    fn cli(&self, words: &[&str]) -> Reply {
        let mut command = self.cluster.client(0, words);
        command.env("AWS_ACCESS_KEY_ID", ACCESS.0).env("AWS_SECRET_ACCESS_KEY", ACCESS.1).env("AWS_REGION", REGION);
        command.env("AWS_ENDPOINT_URL", &self.server.endpoint).env("SMARTNODE_BACKUP_KEY", &self.key);
        Reply::of(&command.stdin(Stdio::null()).output().expect("the CLI runs"))
    }

    /// Number of complete backups. The command fails if any is incomplete.
    fn whole(&self) -> u64 {
        let report = self.cli(&["volume", "backups", "verify", "--from", &self.to, "-o", "json"]).ok().json();
        report["items"].as_array().unwrap().iter().filter_map(|one| one["whole"].as_u64()).sum()
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn backups_in_a_bucket_stay_whole_while_old_ones_go() {
    let cluster = Cluster::of(2, "bucket");
    cluster.pack(0);
    cluster.create(0, "db", &["--volume", "data:/data"], WRITE);
    let place = BackupBucket::new(&cluster, Manner { page: 3, is_locked: true, fails_every: 50, ..Manner::default() });
    let back_up = |flags: &[&str]| place.cli(&[&["volume", "backup", "data", "--to", &place.to][..], flags].concat());
    for _ in 0..4 {
        back_up(&[]).ok();
    }
    // Deleted objects leave their names, which gives pages without an object.
    let mut bucket = place.server.bucket();
    for name in bucket.names() {
        (0..7).for_each(|at| drop(bucket.objects.insert(format!("{name}-{at}"), None)));
    }
    drop(bucket);
    back_up(&["--keep", "2"]).ok();
    assert_eq!(place.whole(), 2);

    place.server.bucket().manner.may_delete = false;
    back_up(&[]).ok();
    back_up(&["--keep", "1"]).expect(4, &["the backup is made, but older ones stay", "AccessDenied"]);
    assert_eq!(place.whole(), 4);
    place.server.bucket().manner.may_delete = true;
    place.cli(&["volume", "backups", "prune", "--from", &place.to, "--keep", "1"]).ok();
    assert_eq!(place.whole(), 1);

    let noted = ["--before", "cat /data/count > /data/noted", "--after", "echo over >> /over"];
    back_up(&noted).ok();
    let failing = ["--before", "echo it is full >&2; exit 3", "--after", "echo over >> /over"];
    back_up(&failing).expect(5, &["there is no backup", "exit code 3: it is full"]);
    assert_eq!(cluster.exec(0, "db", &["/bin/cat", "/over"]).stdout, "over\nover\n", "the last one runs in any case");
    assert_eq!(place.whole(), 2);
    place.cli(&["volume", "restore", "again", "--from", &place.to]).ok();
    cluster.create(0, "reader", &["--volume", "again:/data"], "while :; do sleep 60; done");
    let noted = cluster.exec(0, "reader", &["/bin/cat", "/data/noted"]).stdout.lines().count() as u64;
    assert!(noted > 0 && counted(&cluster, "reader") >= noted);
}

/// Sends a request about a key of an app to a host's admin port.
fn key(cluster: &Cluster, at: usize, more: &[&str]) -> String {
    let socket = cluster.lab.host(at).admin_socket().display().to_string();
    let url = "http://n/v1/tenants/default/kv/shop/value?key=order";
    cluster.run_on(at, "curl", &[&["-sS", "--unix-socket", &socket, url][..], more].concat()).ok().stdout
}

#[test]
#[ignore = "needs root and namespaces"]
fn the_cluster_backs_itself_up_with_what_apps_keep() {
    let mut cluster = Cluster::hosts(2, "itself");
    cluster.init();
    key(&cluster, 0, &["-X", "PUT", "--data-binary", "three apples"]);
    let (to, listen) = {
        let place = BackupBucket::new(&cluster, Manner { page: 3, ..Manner::default() });
        place.cli(&["backup", "--to", &place.to]).ok();
        place.cli(&["backup", "--to", &place.to, "--every", "1d", "--keep", "1"]).ok();
        let made = || {
            let planned: Value = cluster.get(0, "/v1/backup")?;
            assert_eq!(planned["problem"], Value::Null);
            planned["last_ms"].as_u64()
        };
        poll::until("the cluster makes the first backup by itself", made);
        assert_eq!(place.whole(), 1, "older ones are gone");
        let held = place.cli(&["restore", "--from", &place.to, "--check", "-o", "json"]).ok().json();
        assert_eq!(held["stores"][0], "default/shop");
        // The backup that is used after the host's death must be in a place that survives it.
        let directory = cluster.path("place").display().to_string();
        std::fs::create_dir(&directory).unwrap();
        place.cli(&["backup", "--to", &directory]).ok();
        (directory, format!("{}:7420", cluster.lab.host(1).address))
    };
    cluster.kill_host(0);
    let (data, secret) =
        (cluster.lab.host(1).data_dir.display().to_string(), cluster.path("key").display().to_string());
    let words = ["restore", "--from", &to, "--key", &secret, "--data-dir", &data, "--name", "n2", "--listen", &listen];
    cluster.cli(1, &words).ok();
    cluster.start(1);
    cluster.wait_ready(1);
    assert_eq!(key(&cluster, 1, &[]), "three apples");
}
