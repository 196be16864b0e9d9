//! Feeds each change of this node's machines to the run log.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::MachineId;
use fabric::limits::LEASE_FREEZE_MARGIN;
use fabric::model::{BilledKind, MachineRecord, MachineState, Name, SERVICE_LABEL};
use smartnode_runtime::{INCOMING_EPOCH, ObservedMachine};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::handle::Telemetry;
use crate::state::usage::runs::{Observed, RunLog, Window};
use crate::state::usage::{Billable, HostTime};

/// Limits the work when many machines change at once.
const OBSERVE_INTERVAL_MIN: Duration = Duration::from_millis(50);

pub(super) fn source_id(machine: MachineId, epoch: u64) -> String {
    format!("{machine}-{epoch}")
}

fn to_billable(record: &MachineRecord, epoch: u64) -> Option<Billable> {
    // Skip an incoming VM: the migration's source node still meters it.
    if record.spec.options.is_vm() && epoch == INCOMING_EPOCH {
        return None;
    }
    let (kind, name) = match record.spec.labels.get(SERVICE_LABEL).filter(|name| name.parse::<Name>().is_ok()) {
        Some(service) => (BilledKind::Service, service.clone()),
        None => (BilledKind::Machine, record.name.to_string()),
    };
    Some(Billable { source: source_id(record.id, epoch), tenant: record.tenant.clone(), kind, name })
}

fn to_observed(machine: &ObservedMachine, boottime: Duration) -> Observed {
    let state = machine.status.state;
    let freeze_at =
        machine.lease_deadline.filter(|_| machine.exclusive).map(|at| at.saturating_sub(LEASE_FREEZE_MARGIN));
    Observed {
        id: machine.id,
        epoch: machine.epoch,
        started_ms: machine.status.started_ms.filter(|_| matches!(state, MachineState::Running | MachineState::Frozen)),
        is_frozen: state == MachineState::Frozen,
        expired_for_ms: freeze_at.map_or(0, |at| boottime.saturating_sub(at).as_millis() as u64),
        ..Observed::default()
    }
}

/// Changes whenever a run may have ended.
#[derive(PartialEq, Eq)]
struct RunKey {
    state: MachineState,
    started_ms: Option<u64>,
    restarts: u32,
}

/// The result of an observation.
pub(super) struct Listing {
    pub machines: Vec<ObservedMachine>,
    pub time: HostTime,
}

#[derive(Default)]
pub(super) struct Observer {
    pub log: RunLog,
    observed_at: Option<Instant>,
    keys: BTreeMap<MachineId, RunKey>,
}

impl Observer {
    /// Brings the log up to date. Returns `None` if the machines cannot be listed.
    pub(super) async fn observe(&mut self, telemetry: &Telemetry) -> Option<Listing> {
        let (cluster, machines) = (&telemetry.cluster, telemetry.runtime.list().await.ok()?);
        let (now, boottime) = (Instant::now(), cluster.seams().clock.boottime());
        let time = HostTime { wall_ms: cluster.now_ms(), boot_ms: boottime.as_millis() as u64 };
        let (keys, mut observed) = (std::mem::take(&mut self.keys), Vec::new());
        for machine in &machines {
            let (status, mut entry) = (&machine.status, to_observed(machine, boottime));
            let key = RunKey { state: status.state, started_ms: status.started_ms, restarts: status.restarts };
            if keys.get(&machine.id) != Some(&key) {
                let runs = telemetry.runtime.past_runs(machine.id).await;
                entry.past_runs = runs.iter().map(|run| (run.started_ms, run.ended_ms)).collect();
            }
            self.keys.insert(machine.id, key);
            observed.push(entry);
        }
        cluster.ledger().read(|state| {
            for entry in &mut observed {
                // An instance that has been superseded runs until the agent stops it.
                if let Some(record) = state.machines.get(&entry.id)
                    && record.placement.is_some_and(|at| at.node == cluster.me())
                {
                    entry.billable = to_billable(record, entry.epoch);
                    entry.reserved = (record.spec.resources.cpu_millis, record.spec.resources.memory_bytes);
                }
            }
        });
        let elapsed_ms = self.observed_at.map(|at| now.duration_since(at).as_millis() as u64);
        // Advances by whole milliseconds, so that rounding loses no time.
        self.observed_at = Some(self.observed_at.map_or(now, |at| at + Duration::from_millis(elapsed_ms.unwrap_or(0))));
        let length_ms = elapsed_ms.unwrap_or_else(|| telemetry.meter().downtime_ms(time));
        self.log.observe(observed, Window { wall_ms: time.wall_ms, length_ms, is_downtime: elapsed_ms.is_none() });
        Some(Listing { machines, time })
    }
}

/// Observes the machines at once, and then after each change. Never returns.
pub(super) async fn run(telemetry: &Telemetry, observer: &Mutex<Observer>) {
    let mut changes = telemetry.runtime.watch();
    loop {
        observer.lock().await.observe(telemetry).await;
        sleep(OBSERVE_INTERVAL_MIN).await;
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
