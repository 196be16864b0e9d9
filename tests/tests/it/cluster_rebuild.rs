//! `restore --all`: a cluster comes back from its repository and key alone.
#![expect(clippy::disallowed_methods, reason = "creates the repository, damages it, and erases a host")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::Stdio;

use serde_json::Value;
use smartnode_lab::processes;
use smartnode_tests::bucket::{ACCESS, BUCKET, REGION, Server, ServerOptions};
use smartnode_tests::guards::DetachedDaemon;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

use crate::image_retention::{push_tag, start_registry};

const IDLE: &str = "trap exit TERM; sleep 9999 & wait";
const APP: &str = "export default { async fetch(_, env) { return new Response(await env.KV.get('order')); } };";

struct Site {
    cluster: Cluster,
}

impl Site {
    /// Replaces `@NAME` with a path in the test's directory, and `NODE` with the options of the new node.
    fn expand(&self, line: &str) -> String {
        let host = self.cluster.lab.host(0);
        let node = format!("--data-dir {} --name n1 --listen {}:7420", host.data_dir.display(), host.address);
        line.replace("NODE", &node).replace('@', &self.cluster.path("").display().to_string())
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.cluster.cli(0, &words(&self.expand(line)))
    }

    fn run_with(&self, bucket: &Server, line: &str) -> CommandOutput {
        let mut command = self.cluster.client(0, &words(&self.expand(line)));
        command.env("AWS_ACCESS_KEY_ID", ACCESS.0).env("AWS_SECRET_ACCESS_KEY", ACCESS.1);
        command.env("AWS_REGION", REGION).env("AWS_ENDPOINT_URL", &bucket.endpoint);
        CommandOutput::from_output(&command.stdin(Stdio::null()).output().unwrap())
    }

    fn shell(&self, machine: &str, script: &str) -> String {
        self.cluster.exec(0, machine, &["/bin/sh", "-c", script]).ok().stdout
    }

    fn write(&self, word: &str) {
        self.shell("db", &format!("for v in data wal; do echo {word} | dd of=/$v/word conv=fsync; done"));
    }

    fn create_workloads(&self, pulled: &str) {
        let cluster = &self.cluster;
        for volume in ["data", "wal", "cache"] {
            self.run(&format!("volume create {volume} --size 32MiB")).ok();
        }
        cluster.create_machine(0, "db", &["-v", "data:/data", "-v", "wal:/wal", "--node", "n2"], IDLE);
        cluster.create_machine(0, "waiter", &["--on-loss", "wait"], IDLE);
        cluster.create_machine(0, "cached", &["-v", "cache:/cache"], IDLE);
        self.run(&format!("service create web --image {pulled} --node n1 --wait -- /bin/sleep 9999")).ok();
        fs::write(cluster.path("app.js"), APP).unwrap();
        self.run("app deploy @app.js --name shop --port 8282").ok();
        self.run("app kv put shop order apples").ok();
    }

    /// Makes two backups of the group, and deletes the content list of one volume in the second.
    fn back_up(&self) {
        fs::create_dir(self.cluster.path("repository")).unwrap();
        self.run("volume backups key @key").ok();
        self.write("first");
        self.run("volume backup data --group --to @repository --key @key --every 1d --wait").ok();
        self.write("second");
        self.run("volume backup data").ok();
        let list = self.run("volume backups list --from @repository --key @key --volume wal -o json").ok().json();
        let [folder, id] = ["volume_id", "id"].map(|field| list["items"][1][field].as_str().unwrap());
        fs::remove_file(self.cluster.path(&format!("repository/{folder}/pieces/{id}"))).unwrap();

        let backup = "backup --to @repository --key @key";
        self.run(&format!("{backup} --images=none")).expect(0, &["no registry has: default/app-shop-1, default/base"]);
        self.run("restore --check --from @repository --key @key").expect(0, &["image default/base: its files"]);
        self.run(backup).expect(0, &["omits 1 pulled image", "no schedule backs up 1 volume: default/cache"]);
    }

    fn lose_all_hosts(&mut self) {
        (0..2).for_each(|at| self.cluster.kill_host(at));
        let data_dir = &self.cluster.lab.host(0).data_dir;
        processes::remove_leftovers(data_dir);
        fs::remove_dir_all(data_dir).unwrap();
    }

    fn bad_input_changes_nothing(&self) {
        self.run("volume backups key @other").ok();
        self.run("restore --all --from @repository --key @other NODE").expect_failure("key");
        let check = self.run("restore --check --from @repository --key @key").ok();
        check.expect(0, &["volume default/cache: no complete backup", "backup default/wal"]);
        assert!(!check.stderr.contains("image default"), "{check:?}");
        let refused = self.run("restore --all --from @repository --key @key NODE");
        refused.expect(1, &["volume default/cache", "backup default/wal", "nothing was changed", "--partial"]);
        self.run("restore --all --from @repository --key @key --partial --dry-run NODE").ok();
        assert!(!self.cluster.lab.host(0).data_dir.exists());
    }

    /// Kills the command between the two volumes of the group.
    fn interrupt(&self, line: &str) {
        let mut command = self.cluster.client(0, &words(&self.expand(line)));
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut seen = Vec::new();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
        let is_reached = lines.by_ref().inspect(|line| seen.push(line.clone())).any(|it| it.ends_with("default/wal"));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(is_reached, "{seen:#?}");
    }
}

/// The rows of a report with this outcome, as `KIND NAME`.
fn rows(report: &Value, outcome: &str) -> Vec<String> {
    let items = report["items"].as_array().unwrap().iter().filter(|item| item["outcome"] == outcome);
    items.map(|item| format!("{} {}", item["kind"].as_str().unwrap(), item["name"].as_str().unwrap())).collect()
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_lost_cluster_is_rebuilt_by_one_command_that_resumes() {
    let mut site = Site { cluster: Cluster::new(2, "rebuild") };
    let registry = start_registry(&site.cluster);
    site.create_workloads(&push_tag(&site.cluster, &registry, 1));
    site.back_up();
    site.lose_all_hosts();
    let _daemon = DetachedDaemon::on(site.cluster.lab.host(0));
    site.bad_input_changes_nothing();

    let rebuild = "restore --all --from @repository --key @key --partial -o json NODE";
    site.interrupt(rebuild);
    site.run(&format!("{rebuild} --at 1s")).expect(5, &["another --at"]);
    let output = site.run(rebuild);
    output.expect(1, &["the rebuild is incomplete"]);
    let missing = ["volume default/cache", "backup default/wal", "machine default/cached"];
    assert_eq!(rows(&output.json(), "missing"), missing, "{output:?}");
    assert_eq!(site.shell("db", "cat /data/word /wal/word"), "first\nfirst\n", "the last complete group backup");
    let done = rows(&output.json(), "done");
    for row in ["disk default/waiter", "machine default/waiter", "machine default/web-"] {
        assert!(done.iter().any(|done| done.starts_with(row)), "{row}: {output:?}");
    }
    let url = format!("http://{}:8282/", site.cluster.lab.host(0).address);
    assert_eq!(site.cluster.run_on(0, "curl", &["-sS", "--retry", "5", "--retry-all-errors", &url]).stdout, "apples");
    let is_paused = || site.run("volume backup data --schedule -o json").ok().json()["paused"] == true;
    assert!(is_paused());

    site.write("third");
    site.run(&format!("{rebuild} --resume")).expect(1, &["volume default/cache"]);
    assert_eq!(site.shell("db", "cat /data/word /wal/word"), "third\nthird\n", "a volume with data is never replaced");
    assert!(!is_paused());

    site.run("machine delete cached --yes --wait").ok();
    site.run("volume delete cache --yes").ok();
    let output = site.run(rebuild).ok();
    assert_eq!(rows(&output.json(), "accepted"), ["backup default/wal"], "{output:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_named_target_alone_rebuilds_the_cluster() {
    let mut site = Site { cluster: Cluster::with_first_node(2, "named") };
    site.cluster.pack_image(0);
    site.cluster.create_machine(0, "db", &["-v", "data:/data", "-v", "wal:/wal"], IDLE);
    site.run("service create log --image base -v log:/log -e V=1 --wait -- /bin/sleep 9999").ok();
    site.write("saved");
    let address = (site.cluster.lab.host(0).address, 9000);
    let listener = site.cluster.in_network(Some(0), || TcpListener::bind(address).unwrap());
    let bucket = Server::start(listener, ServerOptions::STANDARD);
    let url = format!("s3://{BUCKET}/all");
    site.run("volume backups key @key").ok();
    site.run_with(&bucket, &format!("protect target set nightly --to {url} --key @key"))
        .expect(0, &["also scheduled cluster backups"]);
    poll::until_true("the cluster has a backup", || {
        site.run("backup --schedule -o json").ok().json()["last_ms"].is_u64()
    });

    // The cluster backup lacks the app, the service's update and the declarations.
    fs::write(site.cluster.path("app.js"), APP).unwrap();
    site.run("app deploy @app.js --name shop --port 8282").ok();
    site.run("app kv put shop order apples").ok();
    site.run("service update log --env V=2 --wait").ok();
    for unit in ["db", "shop", "log"] {
        site.run(&format!("protect set {unit} --backup nightly")).ok();
    }
    poll::until_true("all units have a backup", || {
        site.run("protect backups -o name").ok().stdout.lines().count() == 3
    });
    site.lose_all_hosts();

    let _daemon = DetachedDaemon::on(site.cluster.lab.host(0));
    let rebuild = format!("restore --all --from {url} --key @key --resume -o json NODE");
    let planned = site.run_with(&bucket, &format!("{rebuild} --dry-run")).ok();
    assert!(planned.stdout.contains("2 volumes, 1 workload, 1 image, 0 key-value stores"), "{planned:?}");
    let output = site.run_with(&bucket, &rebuild);
    output.expect(0, &["rebuilt the cluster"]);
    let done = rows(&output.json(), "done");
    assert!(
        ["unit default/machine/db", "unit default/app/shop"].iter().all(|row| done.iter().any(|it| it == row)),
        "{output:?}"
    );
    assert_eq!(site.shell("db", "cat /data/word /wal/word"), "saved\nsaved\n");
    assert_eq!(site.run("service inspect log -o json").ok().json()["spec"]["machine"]["env"]["V"], "2");
    assert_eq!(site.run("app kv get shop order").ok().stdout.trim(), "apples");
    site.run_with(&bucket, &rebuild).expect(5, &["already belongs to a cluster"]);
}
