//! Feeds this node's meter with samples, keeps it on the disk, and sends its closed records to the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use fabric::ids::MachineId;
use fabric::model::{Amounts, Billed, MachineRecord, MachineState, Meter, RaftRole, SERVICE_LABEL, UsageRecord};
use raft_store::command::{Command, PolicyAsk};
use raft_store::state::State;
use smartnode_machines::usage::{Billable, FILE, Running, Sample, UsageBatchV1, UsageMeter, held};
use smartnode_runtime::{AWAITING, Meters, Observed};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::NodeBackend;

/// Open records are written to the disk so often. A host that loses power loses the usage since.
const SAVE: Duration = Duration::from_secs(60);
/// The feature level from which the ledger takes usage.
const TAKEN_AT: u32 = 4;
/// A longer time between two samples does not count for volumes: another node has led meanwhile.
const LEADING_MS_MAX: u64 = 15_000;

/// What the last sample has read of the machines that are up.
pub type Readings = watch::Receiver<BTreeMap<MachineId, Meters>>;

fn source(machine: MachineId, epoch: u64) -> String {
    format!("{machine}-{epoch}")
}

fn running(record: &MachineRecord, observed: &Observed, meters: Meters) -> Option<Running> {
    // While a guest moves here, the node where it still runs counts it.
    if record.spec.options.is_vm() && observed.epoch == AWAITING {
        return None;
    }
    let (kind, name) =
        match record.spec.labels.get(SERVICE_LABEL).filter(|name| name.parse::<fabric::model::Name>().is_ok()) {
            Some(service) => (Billed::Service, service.clone()),
            None => (Billed::Machine, record.name.to_string()),
        };
    Some(Running {
        id: record.id,
        billable: Billable { source: source(record.id, observed.epoch), tenant: record.tenant.clone(), kind, name },
        reserved: (record.spec.resources.cpu_millis, record.spec.resources.memory_bytes),
        is_frozen: observed.status.state == MachineState::Frozen,
        started_ms: observed.status.started_ms?,
        meters,
    })
}

fn only(counted: &[(Meter, u64)]) -> Amounts {
    Meter::ALL.map(|meter| counted.iter().find(|(of, _)| *of == meter).map_or(0, |(_, amount)| *amount))
}

/// The sizes of all volumes, held for a time. `by` tells apart the nodes that count them.
fn volumes(state: &State, by: &str, ms: u64) -> Vec<(Billable, Amounts)> {
    let kept = state.volumes.values().filter(|volume| !volume.deleted && volume.home.is_some());
    let counted = kept.map(|volume| {
        let (source, tenant, name) = (format!("{}-{by}", volume.id), volume.tenant.clone(), volume.name.to_string());
        let one = held(volume.size_bytes, ms);
        let amounts = only(&[(Meter::Disk, one), (Meter::Copies, one.saturating_mul(volume.copies.len() as u64))]);
        (Billable { source, tenant, kind: Billed::Volume, name }, amounts)
    });
    counted.collect()
}

impl NodeBackend {
    pub(super) fn meter(&self) -> MutexGuard<'_, UsageMeter> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts one sample. Returns whether records were closed.
    fn count_usage(&self, listed: &[Observed], meters: &BTreeMap<MachineId, Meters>, elapsed_ms: Option<u64>) -> bool {
        let cluster = &self.cluster;
        // Tenants get these records, and do not learn which nodes there are.
        let by = blake3::hash(&cluster.me.0).to_hex()[..10].to_owned();
        let leads = elapsed_ms.filter(|ms| *ms < LEADING_MS_MAX && cluster.ledger.status().part == RaftRole::Leader);
        let mut sample = Sample {
            now_ms: cluster.ledger.now_ms(),
            stamp_ms: cluster.ledger.stamp_ms(),
            wall_ms: cluster.now_ms(),
            elapsed_ms,
            ..Sample::default()
        };
        let mut here: BTreeSet<String> = listed.iter().map(|it| source(it.id, it.epoch)).collect();
        cluster.ledger.read(|state| {
            let up = listed.iter().filter_map(|it| running(state.machines.get(&it.id)?, it, *meters.get(&it.id)?));
            sample.running = up.collect();
            sample.others = leads.map(|ms| volumes(state, &by, ms)).unwrap_or_default();
            here.extend(state.machines_on(cluster.me).filter_map(|it| Some(source(it.id, it.placement?.epoch))));
        });
        for ((tenant, host), count) in self.traffic.door.measures.take_requests() {
            let source = format!("{}-{by}", &blake3::hash(format!("{tenant}/{host}").as_bytes()).to_hex()[..32]);
            let billable = Billable { source, tenant, kind: Billed::Domain, name: host };
            sample.others.push((billable, only(&[(Meter::Requests, count)])));
        }
        let has_left =
            |it: &UsageRecord| matches!(it.kind, Billed::Machine | Billed::Service) && !here.contains(&it.source);
        self.meter().count(sample, has_left)
    }

    fn save_usage(&self) -> bool {
        let bytes = self.meter().encode();
        self.context
            .seams
            .disk
            .write(FILE, &bytes)
            .inspect_err(|error| tracing::debug!(%error, "usage is saved later"))
            .is_ok()
    }

    /// Sends closed records, which must be on the disk.
    async fn send_usage(&self) {
        while self.cluster.ledger.read(|state| state.settings.feature_level >= TAKEN_AT) {
            let Some(UsageBatchV1(batch, records)) = self.meter().closed.front().cloned() else { return };
            match self.cluster.submit(Command::Policy(Box::new(PolicyAsk::Usage { batch, records }))).await {
                Err(refusal) if refusal.code != fabric::codes::INVALID => return,
                _ => drop(self.meter().closed.pop_front()),
            }
        }
    }
}

/// Counts until the node stops.
pub async fn run(backend: NodeBackend, mut readings: Readings) {
    if let Ok(Some(bytes)) = backend.context.seams.disk.read(FILE) {
        match UsageMeter::decode(&bytes) {
            Some(meter) => *backend.meter() = meter,
            None => tracing::warn!(file = FILE, "this file is damaged: usage that the ledger has not got is lost"),
        }
    }
    let (mut last, mut saved, mut is_unsaved) = (None::<Instant>, Instant::now(), false);
    loop {
        let goes_on = tokio::select! {
            biased;
            () = backend.cluster.shutdown.cancelled() => false,
            changed = readings.changed() => changed.is_ok(),
        };
        if goes_on && let Ok(listed) = backend.hosting.runtime.list().await {
            let elapsed_ms = last.replace(Instant::now()).map(|last| last.elapsed().as_millis() as u64);
            is_unsaved |= backend.count_usage(&listed, &readings.borrow_and_update(), elapsed_ms);
        }
        let is_due = (!goes_on || saved.elapsed() >= SAVE) && !backend.meter().is_idle();
        if (is_unsaved || is_due) && backend.save_usage() {
            (saved, is_unsaved) = (Instant::now(), false);
        }
        if !goes_on {
            return;
        }
        if !is_unsaved {
            // What is not answered until the next sample is sent again then.
            let _ = tokio::time::timeout(SAVE / 8, backend.send_usage()).await;
        }
    }
}
