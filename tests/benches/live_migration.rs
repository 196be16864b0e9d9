//! Live migration of a VM, as seen by a client on its network.

use anyhow::{Context, Result, ensure};
use smartnode_tests::Cluster;
use smartnode_tests::guests::tiny_disk;
use smartnode_tests::machines::owner;
use smartnode_tests::report::{Goal, Row, Statistic};

use crate::ProgressLog;

const MOVES: usize = 20;

/// Measures the outage that the nodes report, and a client's longest wait.
pub(crate) fn bench_live_moves(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "VM live migration downtime, from pause to confirmation by the destination (veth)";
    let mut reported = Row::new("move-live", title, "ms", &[Goal::at_most(Statistic::P95, 130.0)]);
    let mut observed = Row::new("move-live-client", "Longest client echo delay during a VM live migration", "ms", &[]);
    let cluster = Cluster::new(3, "blive");
    cluster.run_ok("node cordon n1");
    cluster.run_ok(&format!(
        "machine create db --kind vm --image {} --memory 256MiB --disk 128MiB --wait",
        tiny_disk().display()
    ));
    cluster.run_ok("node uncordon n1");
    cluster.exec_in_guest(0, "db", "(while :; do date >> /disk/log; sleep 0.1; done) > /dev/null 2>&1 &");
    cluster.start_echo_client("db");
    for _ in 0..MOVES {
        let (source, before) = (
            cluster.inspect(0, "db").as_ref().and_then(owner).context("the machine has no node")?,
            cluster.echo_log().len(),
        );
        let moved = cluster.run_ok(&format!("machine move db --to n{} --wait -o json", 4 - source)).json();
        cluster.exec_in_guest(0, "db", "sleep 1");
        let calls = cluster.echo_log();
        ensure!(!calls.contains("ended"), "the client lost its connection");
        let waits = calls[before..].lines().filter_map(|line| line.strip_prefix("late ")?.parse::<f64>().ok());
        reported.ours.push(moved["outage_ms"].as_f64().context("missing outage_ms in the response")?);
        observed.ours.push(waits.fold(50.0, f64::max));
        log.info(&format!("{:?} ms, {:?} ms for the client", reported.ours.last(), observed.ours.last()));
    }
    reported.add_note(
        "The guest is emulated, has 256 MiB of memory and writes to disk 10 times per second. QEMU's downtime \
         limit is 30 ms",
    );
    observed.add_note(
        "A third node sends one byte every 10 ms over a single TCP connection, which survived all migrations. Delays \
         below 50 ms count as 50 ms. TCP retransmits after 200 ms, then after 400 ms",
    );
    Ok(vec![reported, observed])
}
