//! Two linked sites on a slow WAN link: idle traffic, the downtime of a move, and the traffic of a standby.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use smartnode_lab::counter;
use smartnode_lab::external_client::ExternalClient;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::sites::{AMS, FRA, SITE_NAMES, TwoSites, WAN, other_site};
use smartnode_tests::{Cluster, poll};

use crate::ProgressLog;
use crate::nodes::{ms_since, until, until_image_everywhere};

const MOVES: usize = 10;
const PORT: u16 = 8080;
const IDLE_WINDOW: Duration = Duration::from_secs(20);
/// Together they cover the longest keepalive interval.
const IDLE_WINDOWS: usize = 3;
const SYNCS: usize = 3;
const FILL_SCRIPT: &str = "dd if=/dev/urandom of=/data/blob bs=1M count=64 conv=fsync";
/// Rewrites 1 MiB per second, and runs its arguments.
const WRITE_SCRIPT: &str = r#"
    while sleep 1; do
        dd if=/dev/urandom of=/data/blob bs=1M count=1 seek=$((part = (part + 1) % 64)) conv=notrunc 2> /dev/null
    done &
    trap exit TERM
    "$@" &
    wait
"#;

/// A way to change the file that [`FILL_SCRIPT`] writes.
struct Change {
    id: &'static str,
    title: &'static str,
    script: &'static str,
    bytes: u64,
}

const CHANGES: [Change; 2] = [
    Change {
        id: "sites-sync",
        title: "16 MiB in sequence",
        script: "dd if=/dev/urandom of=/data/blob bs=1M count=16 conv=notrunc,fsync",
        bytes: 16 << 20,
    },
    Change {
        id: "sites-sync-scattered",
        title: "256 scattered blocks of 4 KiB",
        script: "n=0; while [ $n -lt 256 ]; do
            dd if=/dev/urandom of=/data/blob bs=4k count=1 seek=$((n * 63)) conv=notrunc || exit; n=$((n + 1))
        done; dd if=/dev/null of=/data/blob conv=notrunc,fsync",
        bytes: 1 << 20,
    },
];

pub(crate) fn bench(log: &ProgressLog) -> Result<Vec<Row>> {
    let sites = TwoSites::linked(2, "bsites");
    let idle = measure_idle(log, &sites);
    pack_image(&sites);
    let syncs = measure_syncs(log, &sites);

    let title = format!("Downtime of a move between sites, 64 MiB in a volume and 1 MiB rewritten per second ({WAN})");
    let mut downtime = Row::new("sites-move", &title, "ms", &[Goal::at_most(Statistic::Max, 3_000.0)]);
    downtime.add_note(
        "The gap between the last write that a client at the source saw acknowledged, and the first at the \
         destination. The first move copies the whole volume; later ones update the copy that a move leaves behind",
    );
    downtime.ours = measure_moves(log, &sites, |from| drop(sites.move_machine(from, "counter").ok()))?;
    drop(sites);
    downtime.add_peer("smartnode, within one site (veth)", measure_local_moves(log));
    Ok([vec![downtime, idle], syncs].concat())
}

fn pack_image(cluster: &Cluster) {
    cluster.run_ok(&format!("image from-host {IMAGE} /bin/sh /bin/sleep /bin/dd {}", counter::INTERPRETER));
}

fn measure_idle(log: &ProgressLog, sites: &TwoSites) -> Row {
    let mut row = Row::new("sites-idle", "Traffic of an idle link between sites, both directions together", "B/s", &[]);
    row.add_note("IP packets with their headers, counted on the link");
    // The first window includes the end of the handshakes and path MTU discovery.
    for window in 0..=IDLE_WINDOWS {
        let (before, start) = (sites.wan.ipv4_bytes(), Instant::now());
        poll::holds_for("the link is idle", IDLE_WINDOW, || true);
        let rate = (sites.wan.ipv4_bytes() - before) as f64 / start.elapsed().as_secs_f64();
        log.info(&format!("idle: {rate:.0} B/s"));
        row.ours.extend((window > 0).then_some(rate));
    }
    row
}

fn measure_syncs(log: &ProgressLog, sites: &TwoSites) -> Vec<Row> {
    sites.run_ok("volume create synced --size 256MiB");
    sites.create_machine(FRA, "synced", &["--volume", "synced:/data"], IDLE);
    // Repeating the command runs one sync, and the schedule adds none.
    let write_and_sync = |script: &str| {
        let before = sites.wan.ipv4_bytes();
        sites.exec(FRA, "synced", &["/bin/sh", "-c", script]).ok();
        sites.run_ok(&format!("standby create synced --site {} --every 1h --wait", SITE_NAMES[AMS]));
        sites.wan.ipv4_bytes() - before
    };
    write_and_sync(FILL_SCRIPT);
    let measure = |change: &Change| {
        let title = format!("Bytes sent per byte changed, for a standby at another site ({})", change.title);
        let mut row = Row::new(change.id, &title, "x", &[]);
        row.add_note("Random data. Counts IP packets in both directions, with headers and retransmissions");
        row.ours = (0..SYNCS).map(|_| write_and_sync(change.script) as f64 / change.bytes as f64).collect();
        log.info(&format!("{}: {:.2?}", change.id, row.ours));
        row
    };
    CHANGES.iter().map(measure).collect()
}

/// Moves a counter back and forth between the first two hosts, and returns the downtimes in milliseconds.
fn measure_moves(log: &ProgressLog, cluster: &Cluster, move_from: impl Fn(usize)) -> Result<Vec<f64>> {
    cluster.run_ok("volume create data --size 256MiB --copies 0");
    let port = PORT.to_string();
    let line = format!("machine create counter --image {IMAGE} --volume data:/data --publish {port}:{port} --wait");
    let shell = ["--", "/bin/sh", "-c", WRITE_SCRIPT, "counter"];
    cluster
        .cli(0, &[&line.split(' ').collect::<Vec<_>>(), &shell[..], &counter::command(&port, "/data/count")].concat())
        .ok();
    cluster.exec(0, "counter", &["/bin/sh", "-c", FILL_SCRIPT]).ok();
    // A client on each host, so that no request crosses the WAN.
    let start_client = |at: usize| {
        let host = cluster.lab.host(at);
        ExternalClient::start(host.namespace().context("no namespace")?, vec![SocketAddr::new(host.address, PORT)])
            .context("failed to start a client")
    };
    let clients = [start_client(FRA)?, start_client(AMS)?];
    let wait_serving = |at: usize| {
        let now = Instant::now();
        until("the counter responds", || clients[at].first_response_after(now));
    };
    let (mut samples, mut from) = (Vec::new(), FRA);
    for _ in 0..MOVES {
        wait_serving(from);
        let start = Instant::now();
        move_from(from);
        let total = ms_since(start);
        from = other_site(from);
        wait_serving(from);
        let (last, first) = ExternalClient::longest_gap_of(&clients, start).context("no response before the move")?;
        ensure!(first.count > last.count, "lost write: the counter went from {} to {}", last.count, first.count);
        let downtime = (first.received_at - last.received_at).as_secs_f64() * 1e3;
        log.info(&format!("moved: downtime {downtime:.0} ms, total {total:.0} ms"));
        samples.push(downtime);
    }
    Ok(samples)
}

fn measure_local_moves(log: &ProgressLog) -> Result<Vec<f64>> {
    let cluster = Cluster::new(2, "blocal");
    pack_image(&cluster);
    until_image_everywhere(&cluster);
    // The machine must start on n1.
    cluster.run_ok("node cordon n2");
    measure_moves(log, &cluster, |from| {
        cluster.run_ok("node uncordon n2");
        cluster.run_ok(&format!("machine move counter --to n{} --wait", other_site(from) + 1));
    })
}
