//! A transfer and a tenant's UDP flood on a slow link with a deep queue. The Raft leader is behind that link, so every
//! heartbeat and every lease renewal of another node crosses it.

use anyhow::{Context, Result, ensure};
use smartnode_tests::Cluster;
use smartnode_tests::machines::HEARTBEAT;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::slow_link::{Conditions, SlowLink};

use super::{Endpoint, create_with_volume, rate_of};
use crate::ProgressLog;
use crate::nodes::until_image_everywhere;

const LINK: Conditions = Conditions::HOME;
const MEBIBYTES: usize = 12;
/// Longer than a lease.
const FLOOD_SECONDS: usize = 8;

fn row(id: &str, title: &str, unit: &str, goal: Goal, value: f64) -> Row {
    Row { ours: vec![value], ..Row::new(&format!("queue-{id}"), &format!("{title} ({LINK})"), unit, &[goal]) }
}

pub(crate) fn bench(log: &ProgressLog) -> Result<Vec<Row>> {
    let mut cluster = Cluster::with_hosts(3, "bqueue");
    let link = SlowLink::insert(&cluster, 0, LINK);
    cluster.form();
    cluster.pack_image(0);
    until_image_everywhere(&cluster);
    create_with_volume(&cluster, "moved", MEBIBYTES);
    let (near, far) = (Endpoint::machine(&cluster, 0, &[])?, Endpoint::machine(&cluster, 1, &[])?);
    near.wait_reachable(&far);
    let exclusive = cluster.create_machine(0, "exclusive", &["--node", "n3", "--exclusive"], HEARTBEAT);
    // A pinned machine needs no lease.
    cluster.cli(0, &["machine", "update", "exclusive", "--node", "none"]).ok();
    cluster.wait_machine(0, "exclusive", "needs a lease", |machine| machine["lease_waived"] != true);
    ensure!(cluster.leader(0) == 0, "n1 lost the leadership during the set-up");
    let term = || cluster.get(1, "/v1/status").and_then(|status| status["term"].as_f64()).context("missing Raft term");
    let first_term = term()?;

    let queue_ms = || link.take_queue_max().as_secs_f64() * 1e3;
    log.info(&format!("set-up: queue {:.0} ms", queue_ms()));
    let rate = rate_of(MEBIBYTES, || drop(cluster.cli(0, &["machine", "move", "moved", "--to", "n2", "--wait"]).ok()));
    let move_ms = queue_ms();
    let flood = near.send_to(&far, "--udp --bitrate 100M --length 1300", 0, FLOOD_SECONDS)?;
    let flood_ms = queue_ms();
    log.info(&format!(
        "move: {rate:.1} Mbit/s, queue {move_ms:.0} ms; flood: {flood:.1} Mbit/s, queue {flood_ms:.0} ms"
    ));
    let beats = cluster.heartbeats(2, exclusive["id"].as_str().context("missing machine id")?);
    let gap = beats.windows(2).map(|pair| pair[1] - pair[0]).max().context("the machine wrote no heartbeats")?;

    let at_most = |value| Goal::at_most(Statistic::Max, value);
    let rate_goal = Goal::at_least(Statistic::Median, 0.7 * f64::from(LINK.mbit));
    let gap_title = "Longest gap in an exclusive machine's 50 ms heartbeat during a move and a UDP flood";
    Ok(vec![
        row(
            "move",
            &format!("Rate of `machine move --wait` with {MEBIBYTES} MiB in a volume"),
            "Mbit/s",
            rate_goal,
            rate,
        ),
        row("move-delay", "Longest queueing delay during a move", "ms", at_most(200.0), move_ms),
        row("flood-delay", "Longest queueing delay during a UDP flood of 100 Mbit/s", "ms", at_most(200.0), flood_ms),
        row("elections", "Elections during a move and a UDP flood", "elections", at_most(0.0), term()? - first_term),
        row("pause", gap_title, "ms", at_most(200.0), gap as f64 * 10.0),
    ])
}
