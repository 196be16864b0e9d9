//! Samples each replica's bills for the invariant in `invariants::bills`.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::Meter;
use parking_lot::Mutex;
use smartnode_cluster::Cluster;
use smartnode_telemetry::shown_total;

use crate::actor::Boot;
use crate::invariants::bills::{BillChecker, Billed};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Sampling ends this long after the faults, so that the last sample has time to replicate.
const SAMPLES_IN_CALM_US: u64 = 3_000_000;

/// Clones share state.
#[derive(Clone, Default)]
pub struct BillObserver(Arc<Mutex<BillChecker>>);

fn billed(cluster: &Cluster) -> Billed {
    cluster.ledger().read(|state| Billed {
        in_ledger_ms: state.metering.lines.values().map(|amounts| amounts[Meter::Machine as usize]).sum(),
        total_ms: shown_total(state, cluster.merge_store())[Meter::Machine as usize],
    })
}

impl BillObserver {
    pub async fn watch(&self, boot: &Boot, cluster: &Cluster) {
        while boot.recorder.world_us() < boot.calm_us + SAMPLES_IN_CALM_US {
            if cluster.merge_store().is_replica() {
                let (voters, is_calm) =
                    (cluster.ledger().raft_group().voters, boot.recorder.world_us() >= boot.calm_us);
                self.0.lock().record(cluster.me(), billed(cluster), &voters, is_calm);
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    pub fn final_violation(&self, cluster: &Cluster) -> Option<String> {
        // A node that has only just joined Raft is not ready yet.
        cluster.merge_store().is_ready().then(|| self.0.lock().check(cluster.me(), billed(cluster)))?
    }
}
