//! pgbench on a synchronous volume and its three alternatives.

use std::path::Path;

use anyhow::{Result, ensure};
use fabric::testing::deadline;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::soak::SyncCluster;
use smartnode_tests::volume_loads::unix_ms;

use super::native::{self, NativePair};
use super::setup::{ASYNC, ASYNC_PEER, COPY, OBSERVER, PRIMARY, SYNC};
use crate::ProgressLog;
use crate::volumes::run_pgbench;

/// The machine whose database is in a plain directory.
pub(super) const PLAIN: &str = "plain";
const CLIENTS: [u32; 3] = [1, 8, 32];
const ROUNDS: usize = 3;
const ROUND_SECONDS: u32 = 4;
const METHOD: &str = "pgbench has scale 10 and connects through Unix sockets. Rounds of 4 s alternate between the four \
                      databases, which share one physical disk. PostgreSQL's replicating pair runs outside machines, \
                      and the asynchronous volume is replicated every 5 s";

/// The link between the primary and the copy.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    pub id: &'static str,
    pub title: &'static str,
    pub round_trip_ms: f64,
    /// The target for the rate relative to a plain directory.
    pub plain_ratio_min: Option<f64>,
}

/// The transaction rates of one round.
struct Rates {
    synchronous: f64,
    asynchronous: f64,
    native: f64,
    plain: f64,
}

fn measure_round(cluster: &SyncCluster, pair: &NativePair, clients: u32) -> Result<Rates> {
    let measure = |socket_dir: &Path| {
        let mut load = cluster.pgbench(PRIMARY, native::PORT);
        load.env("PGHOST", socket_dir).arg("--no-vacuum").arg(format!("--time={ROUND_SECONDS}"));
        run_pgbench(load.arg(format!("--client={clients}")).arg(format!("--jobs={}", clients.min(2))))
    };
    let measure_machine = |name: &str| measure(&cluster.machine_root(OBSERVER, name).join("tmp"));
    let asynchronous = measure_machine(ASYNC)?;
    // The volume's next sync would otherwise slow another database.
    cluster.wait_copies_after(OBSERVER, ASYNC, unix_ms(), deadline());
    let (native, plain) = (measure(pair.socket_dir())?, measure_machine(PLAIN)?);
    ensure!(cluster.is_in_sync(SYNC, COPY), "the synchronous copy was dropped before a round");
    let synchronous = measure_machine(SYNC)?;
    ensure!(cluster.is_in_sync(SYNC, COPY), "the synchronous copy was dropped during a round");
    Ok(Rates { synchronous, asynchronous, native, plain })
}

fn to_rows(link: Link, clients: u32, rounds: &[Rates]) -> Vec<Row> {
    let samples = |value: fn(&Rates) -> f64| rounds.iter().map(value).collect::<Vec<f64>>();
    let id = format!("sync-pgbench-{}-{clients}", link.id);
    let plural = if clients == 1 { "" } else { "s" };
    let title = format!("pgbench transaction rate on a synchronous volume ({clients} client{plural}, {})", link.title);
    let mut rate = Row::new(&id, &title, "1/s", &[]);
    rate.ours = samples(|rates| rates.synchronous);
    rate.add_peer(native::NAME, Ok(samples(|rates| rates.native)));
    rate.add_peer("a plain directory", Ok(samples(|rates| rates.plain)));
    rate.add_peer(ASYNC_PEER, Ok(samples(|rates| rates.asynchronous)));
    rate.add_note(METHOD);
    rate.add_note(format!("The idle link had a median round trip of {:.2} ms", link.round_trip_ms));
    let ratio = |suffix: &str, peer: &str, min: f64, ours: Vec<f64>| {
        let goals = [Goal::at_least(Statistic::Median, min)];
        Row { ours, ..Row::new(&format!("{id}-{suffix}"), &format!("{title}, relative to {peer}"), "x", &goals) }
    };
    let mut rows = vec![rate, ratio("native", native::NAME, 1.0, samples(|rates| rates.synchronous / rates.native))];
    if let Some(min) = link.plain_ratio_min {
        rows.push(ratio("plain", "a plain directory", min, samples(|rates| rates.synchronous / rates.plain)));
    }
    rows
}

pub(super) fn measure(log: &ProgressLog, cluster: &SyncCluster, pair: &NativePair, link: Link) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for clients in CLIENTS {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let rates = measure_round(cluster, pair, clients)?;
            let Rates { synchronous, asynchronous, native, plain } = rates;
            log.info(&format!(
                "{}, clients: {clients}; sync {synchronous:.0}/s, PostgreSQL's replication {native:.0}/s, directory \
                 {plain:.0}/s, async {asynchronous:.0}/s",
                link.title
            ));
            rounds.push(rates);
        }
        rows.extend(to_rows(link, clients, &rounds));
    }
    Ok(rows)
}
