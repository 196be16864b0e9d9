//! Starts and stops the leader's loops.

use std::sync::Arc;
use std::time::Duration;

use raft_store::state::{State, Topic};
use smartnode_cluster::poll_delay;

use crate::handle::Protect;
use crate::{backups, declarations, drills, standbys, survival};

/// Changes of leadership are polled for, and only while something is declared.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Protect {
    /// Runs the controllers while this node is the leader and something is declared.
    pub(crate) async fn supervise(self: &Arc<Self>) {
        let mut ledger = self.cluster.ledger().watch(&[Topic::Policies]);
        let is_leader = || self.cluster.ledger().status().leader == Some(self.cluster.me());
        let is_due = || is_leader() && self.read(State::has_protection);
        loop {
            if is_due() {
                let controllers = async {
                    tokio::join!(
                        declarations::run(self),
                        survival::run(self),
                        backups::run(self),
                        standbys::run(self),
                        drills::run(self)
                    )
                };
                let until_relieved = async {
                    while is_due() {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = until_relieved => {}
                    _ = controllers => {}
                }
            }
            tokio::select! {
                biased;
                changed = ledger.changed() => if changed.is_err() { return },
                () = poll_delay(&self.cluster, POLL_INTERVAL), if self.read(State::has_protection) => {}
            }
        }
    }
}
