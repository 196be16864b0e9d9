//! Samples cluster time on the leader, for [`crate::invariants::cluster_time`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_store::ledger::Ledger;

use crate::actor::{Boot, HostId};
use crate::invariants::cluster_time::{ClusterTimeChecker, Sample};
use crate::software::roster::Roster;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Time that a node needs to learn cluster time after it starts or is elected.
const WARM_UP_US: u64 = 3_000_000;

/// Checks cluster time throughout a run. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct ClockObserver(Arc<Mutex<ClusterTimeChecker>>);

fn voters_compare_clocks(ledger: &Ledger) -> bool {
    ledger.status().voters.len() > 1
}

impl ClockObserver {
    /// Records that a host's wall clock was set. `ledger` is that host's replica, if it has one.
    pub fn record_jump(&self, host: HostId, ledger: Option<&Ledger>) {
        self.0.lock().record_jump(host);
        if !ledger.is_some_and(voters_compare_clocks) {
            self.0.lock().record_unprotected();
        }
    }

    /// Samples cluster time whenever this node is the leader. Returns only after a violation.
    pub async fn watch(&self, boot: &Boot, ledger: &Ledger, roster: &Roster) {
        let mut since_us = boot.recorder.world_us();
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let now_us = boot.recorder.world_us();
            if ledger.status().leader != Some(ledger.node()) {
                since_us = now_us;
            } else if !voters_compare_clocks(ledger) {
                since_us = now_us;
                self.0.lock().record_unprotected();
            } else if now_us >= since_us + WARM_UP_US {
                let sample = Sample {
                    time_ms: ledger.confirmed_time().as_millis() as u64,
                    now_us,
                    comparing_since_us: since_us,
                    calm_start_us: boot.calm_us,
                };
                if let Some(violation) = self.0.lock().check(sample) {
                    return boot.recorder.violation(&violation);
                }
                if sample.is_after_recovery() && ledger.read(|state| state.stamp_offset_ms() > 0) {
                    roster.record_coverage("time-recovered");
                }
            }
        }
    }
}
