//! Synchronous volumes keep every acknowledged write through failures and maintenance.
#![expect(clippy::disallowed_methods, reason = "reads and changes the files of real nodes")]

mod commands;
mod corruption;
mod failover;
mod maintenance;
mod processes;
mod refusals;
mod sync_call;

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

/// The hosts of [`Database::start_on_last_host`].
const OBSERVER: usize = 0;
const COPY: usize = 1;
const PRIMARY: usize = 2;

/// Records of the form `RUN.NUMBER`. Each start of the writer has a new run id, so it cannot recreate a lost record.
type Records = BTreeSet<String>;

/// Hosts that allow synchronous volumes without `CAP_SYS_RESOURCE`, and run no daemon yet.
fn waived_hosts(count: usize, tag: &str) -> Cluster {
    let cluster = Cluster::with_hosts(count, tag);
    fs::write(cluster.path("smartnode.toml"), "unprotected_sync_volumes = true\n").unwrap();
    cluster
}

fn waived_cluster(count: usize, tag: &str) -> Cluster {
    let mut cluster = waived_hosts(count, tag);
    cluster.form();
    cluster.pack_image(0);
    cluster
}

fn volume(cluster: &Cluster, at: usize, name: &str) -> Value {
    poll::until("the node responds", || cluster.get(at, &format!("/v1/tenants/default/volumes/{name}"))).0
}

/// Waits until a volume meets a condition, and returns it.
fn wait_volume(cluster: &Cluster, at: usize, name: &str, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let check = || Some(volume(cluster, at, name)).filter(&condition);
    poll::until_or(check, || format!("{what}: {}", volume(cluster, at, name))).0
}

fn in_sync_hosts(view: &Value) -> Vec<usize> {
    let copies = view["copies"].as_array().into_iter().flatten().filter(|copy| copy["in_sync"] == true);
    copies.map(|copy| copy["node"].as_str().unwrap()[1..].parse::<usize>().unwrap() - 1).collect()
}

fn has_alert(cluster: &Cluster, at: usize, code: &str) -> bool {
    let list = poll::until("the node responds", || cluster.get(at, "/v1/alerts")).0;
    list["items"].as_array().into_iter().flatten().any(|alert| alert["code"] == code)
}

/// Runs a script in a machine until it succeeds, since the machine may be restarting. Returns its output.
fn shell(cluster: &Cluster, at: usize, machine: &str, script: &str) -> String {
    let run = || cluster.exec(at, machine, &["/bin/sh", "-c", script]);
    poll::until_or(|| Some(run()).filter(|output| output.code == 0), || format!("{script}: {:?}", run())).0.stdout
}

/// An append that was never synced may leave zeros.
fn parse_records(text: &str) -> Records {
    text.split(['\n', '\0']).filter(|record| !record.is_empty()).map(str::to_owned).collect()
}

fn run_count(records: &Records) -> usize {
    records.iter().filter_map(|record| Some(record.split_once('.')?.0)).collect::<BTreeSet<_>>().len()
}

/// The records on a volume that a machine has mounted at `/VOLUME`.
fn stored_records(cluster: &Cluster, at: usize, machine: &str, volume: &str) -> Records {
    parse_records(&shell(cluster, at, machine, &format!("cat /{volume}/log")))
}

/// Asserts that a machine finds all `expected` records on a volume.
fn expect_stored(cluster: &Cluster, at: usize, machine: &str, volume: &str, expected: &Records) {
    let stored = stored_records(cluster, at, machine, volume);
    let lost: Vec<&String> = expected.difference(&stored).collect();
    assert!(!expected.is_empty() && lost.is_empty(), "{volume} lacks {lost:?} of {} records", expected.len());
}

/// Like [`expect_stored`], for a volume that no machine uses.
fn expect_restored(cluster: &Cluster, volume: &str, expected: &Records) {
    cluster.create_machine(0, "reader", &["--volume", &format!("{volume}:/{volume}")], IDLE);
    expect_stored(cluster, 0, "reader", volume, expected);
}

/// The machine `db`, which syncs each record to all of its volumes. It then appends the record to `/acked` on its own
/// disk, or to `/failed` after an I/O error. The test reads those files from the host, even if that is dead.
struct Database {
    cluster: Cluster,
    machine_id: String,
    volumes: &'static [&'static str],
}

impl Database {
    /// Creates the volumes with one copy each, and starts the writer. Returns it with its host.
    fn start(cluster: Cluster, volumes: &'static [&'static str], mode: &str) -> (Self, usize) {
        let mut mounts = String::new();
        for name in volumes {
            cluster.run_ok(&format!("volume create {name} --size 16MiB --copies 1 --every 1s --replication {mode}"));
            mounts += &format!(" --volume {name}:/{name}");
        }
        let names = volumes.join(" ");
        let script = format!(
            "trap exit TERM; read run < /proc/sys/kernel/random/uuid; n=0
            while :; do
                sleep 0.05; n=$((n+1)); result=acked
                for volume in {names}; do
                    echo $run.$n | dd of=/$volume/log oflag=append conv=notrunc,fsync status=none || result=failed
                done
                echo $run.$n >> /$result
            done"
        );
        let machine = cluster.create_machine(0, "db", &words(&mounts), &script);
        let database = Database { cluster, machine_id: machine["id"].as_str().unwrap().to_owned(), volumes };
        (database, owner(&machine).unwrap())
    }

    /// Starts the writer on [`PRIMARY`], with the volume `data` in sync on [`COPY`]. No host can replace that copy.
    fn start_on_last_host(tag: &str, mode: &str) -> Self {
        let cluster = waived_cluster(3, tag);
        cluster.run_ok("node drain n1 --yes --wait");
        let (database, host) = Database::start(cluster, &["data"], mode);
        database.wait_in_sync(OBSERVER);
        if host != PRIMARY {
            database.move_to(PRIMARY);
        }
        assert_eq!(database.wait_in_sync(OBSERVER), COPY);
        database.wait_writes(PRIMARY);
        database
    }

    fn reported(&self, host: usize, file: &str) -> Records {
        let disk = self.cluster.lab.host(host).data_dir.join("machines").join(&self.machine_id).join("upper");
        parse_records(&fs::read_to_string(disk.join(file)).unwrap_or_default())
    }

    /// The records whose syncs have returned, according to the machine's disk on `host`.
    fn acknowledged(&self, host: usize) -> Records {
        self.reported(host, "acked")
    }

    /// Waits until the writer has acknowledged a few more records, and returns all of them.
    fn wait_writes(&self, host: usize) -> Records {
        let (before, _) = poll::until("the writer starts", || Some(self.acknowledged(host).len()).filter(|n| *n > 0));
        let check = || Some(self.acknowledged(host)).filter(|records| records.len() >= before + 5);
        poll::until("the writer continues", check).0
    }

    /// Asserts that the writer has had neither an I/O error nor more than `runs` starts, and that it continues.
    fn expect_uninterrupted(&self, host: usize, runs: usize) {
        assert_eq!(run_count(&self.wait_writes(host)), runs, "the machine has restarted");
        assert_eq!(self.reported(host, "failed"), Records::new());
    }

    /// Waits until every volume has exactly one in-sync copy. Returns the host of the first volume's copy.
    fn wait_in_sync(&self, at: usize) -> usize {
        let is_in_sync = |view: &Value| view["ready"] == true && in_sync_hosts(view).len() == 1;
        let wait = |name: &&str| wait_volume(&self.cluster, at, name, "one copy is in sync", is_in_sync);
        let views: Vec<Value> = self.volumes.iter().map(wait).collect();
        in_sync_hosts(&views[0])[0]
    }

    fn expect_records(&self, at: usize, expected: &Records) {
        for name in self.volumes {
            expect_stored(&self.cluster, at, "db", name, expected);
        }
    }

    /// Moves the machine with its disk, and checks that all records have arrived.
    fn move_to(&self, host: usize) {
        self.cluster.run_ok(&format!("machine move db --to n{} --wait", host + 1));
        self.cluster.wait_running_on(0, "db", host);
        self.expect_records(0, &self.wait_writes(host));
    }
}
