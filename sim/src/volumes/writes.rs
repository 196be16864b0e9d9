//! In every step, each running machine writes the current time to its writable volumes. Invariant I32 (`lost_writes`)
//! compares those writes with the ledger's reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::model::{EpochOrigin, VolumeRecord, VolumeRepair};
use fabric::{MachineId, NodeId, VolumeId};
use raft_store::state::State;

use super::sites::volume_of_device;
use super::{AllVolumes, COUNTER_BITS, StoredVolume, VolumeStore};
use crate::ids::HostId;
use crate::invariants::lost_writes::{LossReport, Version, WRITE_INTERVAL_MS, WriteLog};
use crate::kernel::{FakeRuntime, RunningMachine};

#[derive(Debug, Default)]
struct TrackedVolume {
    name: String,
    log: WriteLog,
    epoch: u64,
    settled_epoch: u64,
    revision: u64,
}

#[derive(Debug, Default)]
pub(super) struct Writes {
    pub now_ms: u64,
    pub runtimes: BTreeMap<NodeId, Arc<FakeRuntime>>,
    /// The machines that ran in the last step, and the volumes that they write to.
    running: Vec<(HostId, MachineId)>,
    mounted: Vec<(NodeId, VolumeId)>,
    volumes: BTreeMap<VolumeId, TrackedVolume>,
    /// The index of the newest ledger state that was observed.
    index: u64,
}

fn version_of(stored: &StoredVolume) -> Version {
    Version { epoch: stored.epoch, written_ms: stored.content % (1 << COUNTER_BITS) }
}

/// The other volumes that a requested repair of `volume` rolls back. The request leaves their records unchanged if they
/// were already marked as lost.
fn rolled_back_siblings<'a>(state: &'a State, volume: &VolumeRecord) -> Vec<&'a VolumeRecord> {
    if volume.repair() != Some(VolumeRepair::FromCopy) {
        return Vec::new();
    }
    let mut siblings = state.resume_plan(volume).rolled_back;
    siblings.retain(|sibling| sibling.primary.is_some_and(|primary| primary.lost));
    siblings
}

impl Writes {
    /// Whether a rollback discarded `content` before `other` was written, so that `other` does not include it.
    pub(super) fn has_diverged(&self, volume: VolumeId, content: u64, other: u64) -> bool {
        let [written_ms, other_ms] = [content, other].map(|content| content % (1 << COUNTER_BITS));
        let mut rollbacks = self.volumes.get(&volume).into_iter().flat_map(|it| &it.log.rollbacks);
        rollbacks.any(|it| it.lost_ms.contains(&written_ms) && other_ms > *it.lost_ms.end())
    }

    fn observe(&mut self, volume: &VolumeRecord) {
        let Some(primary) = volume.primary else { return };
        let tracked = self.volumes.entry(volume.id).or_default();
        if std::mem::replace(&mut tracked.epoch, primary.epoch) != primary.epoch {
            tracked.name = format!("{}/{}", volume.tenant, volume.name);
            let is_restore = matches!(primary.origin, EpochOrigin::Volume(_));
            if is_restore {
                tracked.log.exempt_epochs.insert(primary.epoch.saturating_sub(1));
            }
        }
        if std::mem::replace(&mut tracked.revision, volume.revision) != volume.revision {
            let VolumeRecord { revision, copies, options, .. } = volume;
            let (name, failover, losses) = (&tracked.name, &options.failover, &options.losses);
            tracing::info!(name, revision, ?primary, ?copies, ?failover, ?losses, "volume changed");
        }
        if primary.settled {
            tracked.settled_epoch = primary.epoch;
        }
        for loss in &volume.options.losses {
            let span_ms = loss.until_ms.saturating_sub(loss.synced_ms);
            let max_ms = volume.max_loss_ms().filter(|_| !loss.is_accepted);
            tracked.log.reports.insert(loss.epoch, LossReport { span_ms, max_ms });
        }
    }

    /// A repair rolls back the volumes that its entry has changed. The entry may already have started their next epoch.
    fn observe_repairs(&mut self, state: &State) {
        let entries = state.audit.iter().rev().take_while(|entry| entry.index > self.index);
        for entry in
            entries.filter(|entry| entry.verb == "repair-volume" && entry.result.split(':').next() == Some("ok"))
        {
            let of_tenant = state.volumes.values().filter(|volume| entry.tenant.as_ref() == Some(&volume.tenant));
            for volume in of_tenant.filter(|volume| volume.revision >= entry.index) {
                for member in std::iter::once(volume).chain(rolled_back_siblings(state, volume)) {
                    let tracked = self.volumes.entry(member.id).or_default();
                    tracked.log.exempt_epochs.insert(tracked.epoch);
                }
            }
        }
    }
}

impl AllVolumes {
    /// Finds the rollbacks of volumes that no machine has written to since.
    fn read_primaries(&mut self, state: &State) {
        for volume in state.volumes.values().filter(|volume| !volume.deleted) {
            let Some(primary) = volume.primary.filter(|primary| primary.settled && !primary.lost) else { continue };
            let stored = self.disks.get(&primary.node).and_then(|disk| disk.get(&volume.id));
            let found = stored.map_or(Version { epoch: primary.epoch, written_ms: 0 }, version_of);
            let log = &mut self.writes.volumes.entry(volume.id).or_default().log;
            // The state may be behind a move, and a removed node may have deleted its data.
            if primary.epoch >= log.last_epoch() && !self.lost_nodes.contains(&primary.node) {
                log.read(found);
            }
        }
    }
}

impl VolumeStore {
    /// Performs the writes of one step.
    pub fn write_all(&self, running: &[(HostId, RunningMachine)], node_of: impl Fn(HostId) -> Option<NodeId>) {
        let AllVolumes { writes, disks, is_multi_site: false, .. } = &mut *self.lock() else { return };
        writes.now_ms += WRITE_INTERVAL_MS;
        let machines = running.iter().map(|(host, machine)| (*host, machine.id));
        if !machines.clone().eq(writes.running.iter().copied()) {
            writes.running = machines.collect();
            writes.mounted.clear();
            for (node, machine) in writes.running.iter().filter_map(|(host, id)| Some((node_of(*host)?, *id))) {
                let devices = writes.runtimes.get(&node).map(|it| it.writable_devices(machine)).unwrap_or_default();
                writes.mounted.extend(devices.iter().filter_map(|device| Some((node, volume_of_device(device)?))));
            }
        }
        for (node, volume) in &writes.mounted {
            let stored = disks.entry(*node).or_default().entry(*volume).or_default();
            writes.volumes.entry(*volume).or_default().log.write(version_of(stored), writes.now_ms);
            (stored.content, stored.stamp) = (stored.content_id() << COUNTER_BITS | writes.now_ms, None);
        }
    }

    /// Records the loss reports and the requested rollbacks in a full ledger replica.
    pub fn observe(&self, state: &State) {
        let AllVolumes { writes, listed, .. } = &mut *self.lock();
        if state.settings.index > writes.index {
            writes.observe_repairs(state);
            writes.index = state.settings.index;
            listed.clear();
            for volume in state.volumes.values() {
                writes.observe(volume);
                let nodes = volume.copies.iter().map(|copy| copy.node).chain(volume.primary.map(|it| it.node));
                listed.extend(nodes.map(|node| (volume.id, node)));
            }
        }
    }

    /// Checks invariant I32 at the end of a run.
    pub fn check_lost_writes(&self, state: &State) -> Option<String> {
        let mut all = self.lock();
        all.read_primaries(state);
        if all.writes.volumes.values().any(|it| !it.log.rollbacks.is_empty() && !it.log.reports.is_empty()) {
            all.record_coverage("loss-reported");
        }
        all.writes.volumes.values().find_map(|volume| volume.log.check(&volume.name, volume.settled_epoch))
    }

    /// Reports any write that was lost so far, even one that I32 allows.
    pub fn check_latest_writes(&self, state: &State) -> Option<String> {
        let mut all = self.lock();
        all.read_primaries(state);
        all.writes.volumes.values().find_map(|TrackedVolume { name, log, .. }| {
            Some(format!("volume {name} lost the writes of {:?} ms", log.rollbacks.first()?.lost_ms))
        })
    }
}
