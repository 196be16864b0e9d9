//! The demo's measurements.

use std::time::Duration;

use fabric::human;
use serde::Serialize;

/// The results of one run, in milliseconds. Steps that cannot run on this host are `None` and listed in `left_out`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    /// `namespaces` or `loopback`.
    pub isolation: String,
    pub nodes: usize,
    /// From `init` until the admin port responds.
    pub init_ms: u64,
    /// From `join` until the first node can place machines on the new one: the slower of two joins.
    pub join_ms: u64,
    /// From the last join until the cluster tolerates the loss of any single node.
    pub tolerance_ms: u64,
    /// Duration of `image from-host`.
    pub image_ms: Option<u64>,
    /// From `machine create` until the process runs.
    pub machine_start_ms: Option<u64>,
    /// From the kill until both survivors consider the node dead.
    pub detect_ms: u64,
    /// From the kill until the machine first responds from another node. Measured by an external client that sends a
    /// request every 10 ms.
    pub failover_ms: Option<u64>,
    /// From the kill until the survivors confirm a write.
    pub write_failover_ms: u64,
    /// From the `start` of the dead node until both survivors consider it alive.
    pub return_ms: u64,
    /// Duration of `machine move`.
    pub move_ms: Option<u64>,
    /// Downtime seen by the external client: from its last response before the move to its first response afterwards.
    pub move_outage_ms: Option<u64>,
    /// Parts that cannot run on this host, with the reason.
    pub left_out: Vec<String>,
}

impl Report {
    /// Rows of the table that is printed at the end.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let mut rows = Vec::new();
        let mut row = |what: &str, millis: Option<u64>| {
            let time = millis.map_or_else(|| "skipped".into(), format_ms);
            rows.push(vec![what.to_owned(), time]);
        };
        row("create a cluster (until ready)", Some(self.init_ms));
        row("join a node (until schedulable; slower of 2 joins)", Some(self.join_ms));
        row("tolerate the loss of any one node (after the last join)", Some(self.tolerance_ms));
        row("pack an image from this host", self.image_ms);
        row("start a machine (until running)", self.machine_start_ms);
        row("detect a dead node (until both survivors report it)", Some(self.detect_ms));
        row("resume writes after the node is killed", Some(self.write_failover_ms));
        row("fail over (from the kill until another node responds)", self.failover_ms);
        row("restart the node (until all nodes report it as up)", Some(self.return_ms));
        row("move the machine (total time)", self.move_ms);
        row("downtime during the move (seen by a client)", self.move_outage_ms);
        rows
    }
}

/// Formats a duration. Below ten seconds it has millisecond precision.
pub(crate) fn format_ms(millis: u64) -> String {
    if millis < 10_000 { format!("{millis} ms") } else { human::duration(Duration::from_millis(millis)) }
}
