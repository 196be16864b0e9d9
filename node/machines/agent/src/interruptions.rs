//! Counts the restarts that this node causes by stopping a machine. Its next supervisor counts from zero, and has no
//! record of the cause. The counts are lost when the daemon restarts.

use std::collections::BTreeMap;

use fabric::MachineId;
use fabric::model::{MachineRecord, MachineStatus};
use parking_lot::Mutex;
use smartnode_cluster::Cluster;

#[derive(Debug, Clone)]
struct Interruption {
    epoch: u64,
    requested_restarts: u64,
    count: u32,
    cause: String,
}

impl Interruption {
    /// A move or a requested restart resets the count, as it does a supervisor's.
    fn applies_to(&self, record: &MachineRecord) -> bool {
        (self.epoch, self.requested_restarts) == (record.epoch, record.restarts)
    }
}

#[derive(Debug, Default)]
pub struct Interruptions(Mutex<BTreeMap<MachineId, Interruption>>);

impl Interruptions {
    /// Records why this node stops a machine that should keep running, for the machine's status.
    pub fn record(&self, cluster: &Cluster, machine: MachineId, cause: String) {
        cluster.ledger().read(|state| {
            let mut all = self.0.lock();
            all.retain(|id, it| state.machines.get(id).is_some_and(|record| it.applies_to(record)));
            let Some(record) = state.machines.get(&machine) else { return };
            let count = all.get(&machine).map_or(0, |it| it.count).saturating_add(1);
            all.insert(
                machine,
                Interruption { epoch: record.epoch, requested_restarts: record.restarts, count, cause },
            );
        });
    }

    pub(crate) fn explain(&self, cluster: &Cluster, status: &mut MachineStatus) {
        let Some(found) = self.0.lock().get(&status.id).cloned() else { return };
        if cluster.ledger().read(|state| state.machines.get(&status.id).is_some_and(|it| found.applies_to(it))) {
            status.restarts = status.restarts.saturating_add(found.count);
            status.details.last_exit.get_or_insert(found.cause);
        }
    }
}
