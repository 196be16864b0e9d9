//! Power cuts under PostgreSQL, whose data and write-ahead log (WAL) are on separate volumes.
//!
//! A cut discards a host's memory. The emulated disks keep every completed write, even if it was not flushed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use super::sleep_until;
use super::{
    HANGS, Random, assert_server_is_protected, check_and_delete, inspect, is_in_sync, other_voter, until_in_sync,
    volume_directory,
};
use crate::cluster::{ALL_MEMBERS, Cluster, NODES, WITNESS};
use crate::network::CLUSTER_HOSTS;
use crate::postgres::{Connection, PORT};
use crate::shell::{quote, until};

const VOLUMES: &[&str] = &["data", "wal"];
const IMAGE_PATHS: &str = "/bin/{sh,mkdir,chown,mv,rm,sync} /usr/bin/setpriv /etc/{passwd,group} \
    /usr/lib/postgresql/*/{bin/{postgres,initdb},lib/{plpgsql,dict_snowball,amcheck}.so} \
    /usr/share/postgresql/[0-9]* /usr/share/zoneinfo";
/// Initializes the database if needed, and serves it. The small WAL causes frequent checkpoints.
const SERVE: &str = r#"set -e; cd /tmp; bin=$(echo /usr/lib/postgresql/*/bin)
    as="/usr/bin/setpriv --reuid=postgres --regid=postgres --clear-groups"
    if [ ! -d /data/db ]; then
        /bin/rm -rf /data/new /wal/log; /bin/mkdir /data/new /wal/log; /bin/chown postgres /data/new /wal/log
        TZ=UTC $as $bin/initdb --pgdata=/data/new --waldir=/wal/log --wal-segsize=1 --data-checksums --no-sync \
            --auth=trust --no-locale --encoding=UTF8
        echo "host all all all trust" >> /data/new/pg_hba.conf
        /bin/sync -f /data /wal; /bin/mv /data/new /data/db; /bin/sync /data
    fi
    exec $as $bin/postgres -D /data/db -h "*" -c unix_socket_directories= -c shared_buffers=16MB \
        -c min_wal_size=2MB -c max_wal_size=4MB -c checkpoint_timeout=30s -c recovery_init_sync_method=syncfs"#;
const ACCOUNTS: u64 = 2000;
const WRITERS: usize = 4;
/// A connection to a host without power is never closed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
const QUERY_TIMEOUT: Duration = Duration::from_secs(300);
/// Leaves CPU time for booting hosts, while copies still rejoin under load.
const PACED_INTERVAL: Duration = Duration::from_secs(1);
/// More than the acknowledgements that can be in flight at a cut.
const PROGRESS_COMMITS: usize = 5 * WRITERS;
const CUT_DELAY_MS_MAX: u64 = 5000;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Cut {
    Primary,
    Copy,
    All,
    /// Cuts all hosts, and boots the primary last. The database then recovers from the copy's disk alone.
    AllWithLatePrimary,
}

/// Every five cuts are these, in a seeded order.
const CUTS: [Cut; 5] = [Cut::Primary, Cut::Primary, Cut::Copy, Cut::All, Cut::AllWithLatePrimary];

#[derive(Default)]
struct Commits {
    /// Ids are never reused, so a later commit cannot hide a lost one.
    next_id: AtomicU64,
    acknowledged: Mutex<Vec<u64>>,
    is_paced: AtomicBool,
    is_stopped: AtomicBool,
}

impl Commits {
    /// Commits through one host's published port, until that fails.
    fn write_through(&self, ip: &str) {
        let Ok(mut connection) = Connection::open(ip, COMMIT_TIMEOUT) else { return };
        while !self.is_stopped.load(Ordering::SeqCst) {
            let id = self.next_id.fetch_add(1, Ordering::SeqCst);
            // The prime spreads consecutive updates over the table's pages.
            let account = id * 97 % ACCOUNTS;
            let transaction = format!(
                "INSERT INTO commits VALUES ({id}); UPDATE accounts SET balance = balance + 1 WHERE id = {account}"
            );
            if connection.query(&transaction).is_err() {
                return;
            }
            self.acknowledged.lock().unwrap().push(id);
            if self.is_paced.load(Ordering::SeqCst) {
                sleep_until(Instant::now() + PACED_INTERVAL);
            }
        }
    }
}

/// Clients that keep committing until this is dropped.
struct Load(Arc<Commits>);

impl Load {
    fn start() -> Self {
        let load = Self(Arc::default());
        for writer in 0..WRITERS {
            let commits = load.0.clone();
            thread::spawn(move || {
                let mut voter = writer % 2;
                while !commits.is_stopped.load(Ordering::SeqCst) {
                    commits.write_through(CLUSTER_HOSTS[voter]);
                    voter = other_voter(voter);
                    sleep_until(Instant::now() + PACED_INTERVAL);
                }
            });
        }
        load
    }

    fn count(&self) -> usize {
        self.0.acknowledged.lock().unwrap().len()
    }

    fn set_paced(&self, is_paced: bool) {
        self.0.is_paced.store(is_paced, Ordering::SeqCst);
    }

    #[track_caller]
    fn until_progress(&self) {
        let goal = self.count() + PROGRESS_COMMITS;
        until("the database commits", || self.count(), |count| *count >= goal);
    }

    #[track_caller]
    fn assert_nothing_is_lost(&self, voter: usize) {
        let acknowledged = self.0.acknowledged.lock().unwrap().clone();
        let stored: BTreeSet<u64> =
            query(voter, "SELECT id FROM commits").iter().map(|id| id.parse().unwrap()).collect();
        let missing: Vec<&u64> = acknowledged.iter().filter(|id| !stored.contains(*id)).collect();
        assert!(missing.is_empty(), "{} acknowledged commits are missing: {missing:?}", missing.len());
        let difference = query(voter, "SELECT (SELECT sum(balance) FROM accounts) - (SELECT count(*) FROM commits)");
        assert_eq!(difference, ["0"], "a transaction is partly applied");
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::SeqCst);
    }
}

/// Repeats statements until they succeed.
#[track_caller]
fn query(voter: usize, statements: &str) -> Vec<String> {
    let attempt = || Connection::open(CLUSTER_HOSTS[voter], QUERY_TIMEOUT).and_then(|mut it| it.query(statements));
    until("the database responds", attempt, Result::is_ok).unwrap()
}

fn create_database(cluster: &Cluster) {
    cluster.ensure_image("postgres", IMAGE_PATHS);
    cluster.hosts[0].run(&format!(
        "for name in data wal; do sn volume create $name --size 128MiB --copies 1 --replication sync; done
        sn machine create db --image postgres --network none --memory 256MiB -v data:/data -v wal:/wal \
            -p {PORT}:{PORT} --stop-signal SIGINT --stop-timeout 2m --wait -- /bin/sh -c {}",
        quote(SERVE)
    ));
    query(
        0,
        &format!(
            "CREATE TABLE IF NOT EXISTS commits (id bigint PRIMARY KEY);
            CREATE TABLE IF NOT EXISTS accounts (id int PRIMARY KEY, balance int, filler char(500));
            INSERT INTO accounts SELECT generate_series(0, {ACCOUNTS} - 1), 0, '' ON CONFLICT DO NOTHING"
        ),
    );
    let host = &cluster.hosts[until_in_sync(cluster, VOLUMES)];
    assert_server_is_protected(host, &volume_directory(host, "wal"));
}

/// Waits until the database commits on the copy's host. Returns false if the failover is blocked because the copy was
/// dropped just before the cut, as a stalled emulator can cause.
fn until_failed_over(cluster: &Cluster, load: &Load, copy: usize) -> bool {
    let goal = load.count() + PROGRESS_COMMITS;
    let observe = || {
        let views = VOLUMES.iter().map(|volume| inspect(&cluster.hosts[copy], volume));
        let blocked = views.filter(|view| view["failover"]["blocked"] == true && !is_in_sync(view)).count();
        (load.count() >= goal, blocked > 0)
    };
    until("the database has failed over", observe, |(commits, is_blocked)| *commits || *is_blocked).0
}

/// Checks the database while hosts are still off, and boots them. Returns false if a failover was blocked.
fn recover(cluster: &Cluster, load: &Load, cut: Cut, primary: usize) -> bool {
    let copy = other_voter(primary);
    match cut {
        Cut::All => {
            cluster.boot(&ALL_MEMBERS);
            true
        }
        Cut::Copy => {
            load.until_progress();
            cluster.boot(&[copy]);
            true
        }
        Cut::Primary | Cut::AllWithLatePrimary => {
            if cut == Cut::AllWithLatePrimary {
                cluster.boot(&[copy, WITNESS]);
            }
            let has_failed_over = until_failed_over(cluster, load, copy);
            if has_failed_over {
                load.assert_nothing_is_lost(copy);
            }
            cluster.boot(&[primary]);
            has_failed_over
        }
    }
}

pub(crate) fn power_cuts(cluster: &Cluster) {
    create_database(cluster);
    let (load, mut random, mut remaining) = (Load::start(), Random(cluster.settings.seed), Vec::<Cut>::new());
    let (cuts, mut blocked, mut lost_caches) = (cluster.settings.cuts, 0_u64, 0_u64);
    for number in 1..=cuts {
        if remaining.is_empty() {
            remaining = CUTS.to_vec();
        }
        let position = random.below(remaining.len() as u64) as usize;
        let cut = remaining.swap_remove(position);
        load.set_paced(false);
        load.until_progress();
        let primary = until_in_sync(cluster, VOLUMES);
        let victims = match cut {
            Cut::Primary => vec![primary],
            Cut::Copy => vec![other_voter(primary)],
            Cut::All | Cut::AllWithLatePrimary => ALL_MEMBERS.to_vec(),
        };
        // This file shows that the cut discards unflushed data.
        let victim = &cluster.hosts[victims[0]];
        victim.run(&format!("echo cached > unflushed-{number}"));
        sleep_until(Instant::now() + Duration::from_millis(random.below(CUT_DELAY_MS_MAX)));
        println!("    cut {number}/{cuts}: {cut:?}, with the primary on {}", NODES[primary]);
        cluster.cut_power(&victims);
        load.set_paced(true);
        blocked += u64::from(!recover(cluster, &load, cut, primary));
        lost_caches += u64::from(victim.run(&format!("grep -s cached unflushed-{number} || true")).is_empty());
        cluster.until_tolerant();
        load.until_progress();
        load.assert_nothing_is_lost(until_in_sync(cluster, VOLUMES));
        cluster.assert_consoles_lack(HANGS);
        println!("    cut {number}/{cuts}: all {} acknowledged commits are present", load.count());
    }
    println!(
        "    {cuts} cuts, {} commits, {blocked} blocked failovers, {lost_caches} unflushed files lost",
        load.count()
    );
    drop(load);
    cluster.hosts[0].run(
        "/usr/lib/postgresql/*/bin/pg_amcheck --install-missing --heapallindexed --parent-check \
        --host=127.0.0.1 --username=postgres postgres",
    );
    check_and_delete(cluster, "db", VOLUMES);
    cluster.assert_consoles_lack(HANGS);
    assert!(lost_caches > 0, "no cut discarded unflushed data");
    assert!(blocked <= cuts / 5, "too many failovers were blocked by a dropped copy");
}
