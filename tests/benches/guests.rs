//! Live moves of a virtual machine, as a client in its network meets them.

use anyhow::{Context, Result, ensure};
use smartnode_tests::Cluster;
use smartnode_tests::guests::tiny;
use smartnode_tests::machines::owner;
use smartnode_tests::report::{Aim, Row, Statistic};

use crate::Voice;

const MOVES: usize = 20;

/// The outage by the nodes' own measure, and the longest wait of a client.
pub fn moves(voice: &Voice) -> Result<Vec<Row>> {
    let what = "outage of a virtual machine's live move, from its pause to its destination's confirmation";
    let mut own = Row::new("move-live", what, "ms", &[Aim::at_most(Statistic::P95, 130.0)]);
    let mut met = Row::new("move-live-client", "the longest wait for an echo during such a move", "ms", &[]);
    let cluster = Cluster::of(3, "blive");
    cluster.say("node cordon n1");
    cluster
        .say(&format!("machine create db --kind vm --image {} --memory 256MiB --disk 128MiB --wait", tiny().display()));
    cluster.say("node uncordon n1");
    cluster.in_guest(0, "db", "(while :; do date >> /disk/log; sleep 0.1; done) > /dev/null 2>&1 &");
    cluster.call("db");
    for _ in 0..MOVES {
        let (home, before) =
            (cluster.inspect(0, "db").as_ref().and_then(owner).context("its node")?, cluster.calls().len());
        let moved = cluster.say(&format!("machine move db --to n{} --wait -o json", 4 - home)).json();
        cluster.in_guest(0, "db", "sleep 1");
        let calls = cluster.calls();
        ensure!(!calls.contains("ended"), "the client has lost its connection");
        let waits = calls[before..].lines().filter_map(|line| line.strip_prefix("late ")?.parse::<f64>().ok());
        own.ours.push(moved["outage_ms"].as_f64().context("its outage")?);
        met.ours.push(waits.fold(50.0, f64::max));
        voice.say(&format!("{:?} ms, {:?} ms for the client", own.ours.last(), met.ours.last()));
    }
    own.note("an emulated guest of 256 MiB that writes to its disk ten times a second. The aim is 100 ms beyond the 30 ms that QEMU is given");
    met.note("a byte every 10 ms over one TCP connection from a third node, which no move has ended. Waits below 50 ms count as 50; TCP repeats a lost byte after 200 ms, and then after 400");
    Ok(vec![own, met])
}
