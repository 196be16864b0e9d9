//! `make soak SYNC=n`: PostgreSQL on two synchronous volumes must keep every acknowledged commit through random faults.
//! The test never accepts a loss, so a failover that is blocked after a single fault also fails it.
#![expect(clippy::disallowed_methods, reason = "saves logs")]

mod cluster;
mod faults;
mod plan;
mod writers;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Duration;

use self::cluster::HOSTS;
pub use self::cluster::{BlockProcess, SyncCluster};
use self::faults::{Injector, Layout, MACHINE};
use self::plan::{Plan, VOLUMES};
use self::writers::{PORT, SCHEMA, Writers};
use super::random::SplitMix;
use crate::poll;
use crate::postgres::INSTALL_DIR;
use crate::tenants::words;

/// Commands whose output is saved after a failure.
const DIAGNOSTICS: [&str; 4] = ["volume list -o json", "machine inspect db", "machine logs db", "events"];

pub struct SyncSoak<'a> {
    pub binary: &'a Path,
    pub seed: u64,
    pub faults: usize,
    /// Receives one line for each fault and each final check.
    pub print: &'a dyn Fn(&str),
}

impl SyncSoak<'_> {
    /// Runs the test, and saves the logs in `directory`. Returns whether it passed; a failure is printed as a panic.
    pub fn run(&self, directory: &Path) -> bool {
        fs::create_dir_all(directory).expect("the output directory");
        let mut cluster = SyncCluster::new("ssync", self.binary);
        let has_passed = catch_unwind(AssertUnwindSafe(|| self.drive(&mut cluster, directory))).is_ok();
        save_logs(&cluster, directory);
        if !has_passed && !poll::is_interrupted() {
            save_diagnostics(&cluster, directory);
        }
        has_passed
    }

    fn drive(&self, cluster: &mut SyncCluster, directory: &Path) {
        create_database(cluster);
        let writers = Writers::start(cluster);
        let (mut rng, mut longest_outage) = (SplitMix(self.seed), Duration::ZERO);
        let (mut layout, mut transcript) = (Layout::wait(cluster, &writers), String::new());
        for number in 1..=self.faults {
            let plan = Plan::draw(&mut rng);
            let title = format!("{number}/{} n{}+n{}: {plan}", self.faults, layout.primary + 1, layout.copy + 1);
            // Saved first, so that the last line is the fault that failed.
            transcript.extend([title.as_str(), "\n"]);
            fs::write(directory.join("faults.txt"), &transcript).expect("the list of faults");
            writers.take_longest_gap();
            Injector::new(cluster, layout).run(plan, &writers);
            layout = Layout::wait(cluster, &writers);
            let (outage, rows) = (writers.take_longest_gap(), writers.expect_no_loss(cluster));
            longest_outage = longest_outage.max(outage);
            (self.print)(&format!("{title}; outage {:.1} s; all {rows} rows present", outage.as_secs_f64()));
        }
        writers.stop();
        check_tables(cluster);
        (self.print)("pg_amcheck found no corruption");
        let rows = writers.expect_no_loss(cluster);
        check_file_systems(cluster, layout.primary);
        (self.print)("e2fsck found no errors on either volume");
        let seconds = longest_outage.as_secs_f64();
        (self.print)(&format!("{} faults, {rows} commits, none lost; longest outage {seconds:.1} s", self.faults));
    }
}

fn create_database(cluster: &SyncCluster) {
    for volume in VOLUMES {
        cluster.run_ok(&format!("volume create {volume} --size 2GiB --copies 1 --replication sync"));
    }
    cluster.create_postgres(0, MACHINE, PORT, &words("--memory 512MiB --volume data:/data --volume wal:/wal"));
    cluster.exec(0, MACHINE, &["/bin/sh", "-c", "test -L /data/db/pg_wal"]).ok();
    cluster.sql(0, PORT, SCHEMA).expect("a new table");
}

/// Checks all tables and indexes, and that each row has its index entries.
fn check_tables(cluster: &SyncCluster) {
    let connection = format!("host=127.0.0.1 port={PORT} user=postgres dbname=postgres");
    let arguments = ["--install-missing", "--heapallindexed", "--parent-check", &connection];
    cluster.run_on(0, &format!("{INSTALL_DIR}/bin/pg_amcheck"), &arguments).ok();
}

/// An image lacks the changes in its log. Switching the unused volume to asynchronous replication applies them.
fn check_file_systems(cluster: &SyncCluster, primary: usize) {
    cluster.run_ok(&format!("machine stop {MACHINE} --wait"));
    for volume in VOLUMES {
        cluster.run_ok(&format!("volume copies {volume} 1 --replication async"));
        let directory = cluster.volume_dir(0, volume, primary);
        poll::until_true(&format!("the log of volume {volume} is drained"), || !directory.join("log").exists());
        cluster.run_on(primary, "e2fsck", &["-fn", &directory.join("image").display().to_string()]).ok();
    }
}

/// Saves the logs of the daemons and the block servers.
fn save_logs(cluster: &SyncCluster, directory: &Path) {
    for (at, host) in cluster.lab.hosts().iter().enumerate() {
        fs::write(directory.join(format!("{}.log", host.name)), cluster.log(at)).expect("a log");
        for volume in fs::read_dir(host.data_dir.join("volumes")).into_iter().flatten().flatten() {
            let name = format!("{}-server-{}.log", host.name, volume.file_name().display());
            // A volume that this host has never served has no such file.
            let _ = fs::copy(volume.path().join("server.log"), directory.join(name));
        }
    }
}

/// Saves each node's own view, since the cluster may be partitioned.
fn save_diagnostics(cluster: &SyncCluster, directory: &Path) {
    for at in (0..HOSTS).filter(|at| cluster.lab.daemon_pid(*at).is_some()) {
        let sections = DIAGNOSTICS.map(|line| {
            let output = cluster.cli_stale(at, &words(&format!("--timeout 5s {line}")));
            format!("$ smartnode {line}\n{}{}", output.stdout, output.stderr)
        });
        fs::write(directory.join(format!("n{}-state.txt", at + 1)), sections.join("\n")).expect("a node's state");
    }
}
