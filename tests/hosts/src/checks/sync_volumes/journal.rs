//! Faults under a machine that appends records to a file, and logs each one after flushing it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::sleep_until;
use super::{
    HANGS, assert_server_is_protected, check_and_delete, find_server, other_voter, until_in_sync, volume_directory,
};
use crate::cluster::{Cluster, NODES};
use crate::host::Host;
use crate::shell::{quote, until};

/// Records are `RUN:NUMBER`, with a new run at each start. The writer does not exit after an error, so only the node
/// can restart it.
const WRITER: &str = r#"run=$(/bin/cat /proc/sys/kernel/random/uuid) number=1
    while echo $run:$number >> /data/run-$run && /bin/sync /data/run-$run; do
        echo flushed $run:$number; number=$((number + 1))
    done
    exec /bin/sleep 1d"#;
const FLUSHES_MIN: usize = 20;
/// In real time. On the hosts' slow clock, it still exceeds the 5 s after which a stalled copy is dropped.
const BLOCKED_WAIT: Duration = Duration::from_secs(40);

/// Creates a volume, and a machine of the same name that writes to it on `n1`. Returns the primary.
fn create_writer(cluster: &Cluster, volume: &str, mode: &str) -> usize {
    cluster.ensure_image("shell", "/bin/{sh,cat,sleep,sync}");
    cluster.hosts[0].run(&format!(
        "sn volume create {volume} --size 64MiB --copies 1 --replication {mode}
        sn machine create {volume} --image shell --network none -v {volume}:/data --node n1 --wait -- /bin/sh -c {}",
        quote(WRITER)
    ));
    let primary = until_in_sync(cluster, &[volume]);
    let host = &cluster.hosts[primary];
    // Until then, a slow host could kill the machine for a lost lease.
    until("the lease is waived", || host.json(&format!("machine inspect {volume}")), |it| it["lease_waived"] == true);
    until("the writer flushes", || flushed_records(host, volume).len(), |count| *count >= FLUSHES_MIN);
    assert_server_is_protected(host, &volume_directory(host, volume));
    primary
}

fn flushed_records(host: &Host, machine: &str) -> BTreeSet<String> {
    let log = host.until("the writer's log is available", &format!("sn machine logs {machine}"));
    log.lines().filter_map(|line| line.trim().strip_prefix("flushed ")).map(str::to_owned).collect()
}

fn runs(records: &BTreeSet<String>) -> BTreeSet<&str> {
    records.iter().filter_map(|record| record.split(':').next()).collect()
}

/// Waits until a run that is not in `earlier` flushes, and checks that the volume has every logged record.
#[track_caller]
fn assert_restarts_without_loss(host: &Host, machine: &str, earlier: &BTreeSet<String>) {
    let has_new_run = |records: &BTreeSet<String>| !runs(records).is_subset(&runs(earlier));
    let later = until("the writer has restarted", || flushed_records(host, machine), has_new_run);
    // A file's unflushed end may lack its newline.
    let read =
        format!("sn machine exec {machine} -- /bin/sh -ec 'for run in /data/run-*; do /bin/cat $run; echo; done'");
    let files = host.until("the records are readable", &read);
    let stored: BTreeSet<&str> = files.lines().collect();
    let missing: Vec<&String> = earlier.union(&later).filter(|record| !stored.contains(record.as_str())).collect();
    assert!(missing.is_empty(), "flushed records are missing: {missing:?}");
    println!("    all {} flushed records are present", earlier.union(&later).count());
}

/// Before Linux 6.9, a crash of the block server restarts the machine.
pub(crate) fn server_crash(cluster: &Cluster) {
    let host = &cluster.hosts[create_writer(cluster, "crash", "sync")];
    let (directory, earlier) = (volume_directory(host, "crash"), flushed_records(host, "crash"));
    host.run(&format!("{}; kill -KILL $server", find_server(&directory)));
    assert_restarts_without_loss(host, "crash", &earlier);
    check_and_delete(cluster, "crash", &["crash"]);
    cluster.assert_consoles_lack(HANGS);
}

/// A host powers off although its machine is blocked in a flush, since the only copy of a strict volume is down.
pub(crate) fn strict_power_off(cluster: &Cluster) {
    let primary = create_writer(cluster, "strict", "strict");
    let (host, copy) = (&cluster.hosts[primary], other_voter(primary));
    cluster.cut_power(&[copy]);
    let inspect_copy = || host.json(&format!("node inspect {}", NODES[copy]));
    until("the copy's node is down", inspect_copy, |node| node["liveness"] == "down");
    let earlier = flushed_records(host, "strict");
    sleep_until(Instant::now() + BLOCKED_WAIT);
    assert_eq!(flushed_records(host, "strict").len(), earlier.len(), "a flush returned without the copy");
    host.until("the writer is blocked in a flush", "pgrep --exact sync");

    let started = Instant::now();
    host.power_off();
    println!("    the power-off took {} s of real time", started.elapsed().as_secs());
    assert!(cluster.console(primary).contains("reboot: Power down"), "QEMU exited without a power-off");
    cluster.assert_consoles_lack(HANGS);

    cluster.boot(&[primary, copy]);
    cluster.until_tolerant();
    assert_restarts_without_loss(host, "strict", &earlier);
    check_and_delete(cluster, "strict", &["strict"]);
    cluster.assert_consoles_lack(HANGS);
}
