//! Machines through the admin port.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use async_trait::async_trait;
use fabric::ids::{Digest, MachineId, NodeId};
use fabric::model::{Desired, Labels, MachineRecord, MachineState, MachineStatus, Name};
use fabric::seams::random_bytes;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raft_store::command::{Command, LabelPatch, MachineUpdate, Outcome};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::MachineChange;
use smartnode_machines::observed::observe;
use smartnode_member::cluster::Cluster;
use smartnode_member::liveness::liveness;
use smartnode_runtime::Observed;
use smartnode_tend::rescheduler;
use smartnode_traffic::publish::conflicts;

use super::{NodeBackend, unexpected, views};

/// Maximum number of machines in the metrics.
const METRIC_MACHINES_MAX: usize = 1_000;

impl NodeBackend {
    pub(super) fn record(&self, tenant: &Name, name: &Name) -> Result<MachineRecord> {
        let found = self.cluster.ledger.read(|state| state.machine_by_name(tenant, name).cloned());
        found.ok_or_else(|| Failure::not_found("machine", name))
    }

    /// A machine's record and its present owner.
    pub(super) fn record_and_owner(&self, tenant: &Name, name: &Name) -> Result<(MachineRecord, NodeId)> {
        let record = self.record(tenant, name)?;
        let Some(placement) = record.placement else {
            let reason = record.wait_reason.clone().unwrap_or_else(|| "it has no node yet".into());
            return Err(Failure::new("not-placed", format!("machine {name} is not running anywhere: {reason}"))
                .hint(format!("smartnode machine inspect {name}")));
        };
        Ok((record, placement.node))
    }

    pub(super) async fn view(&self, record: MachineRecord) -> MachineView {
        let mut observed = observe(&self.cluster, &self.hosting, std::slice::from_ref(&record)).await;
        let status = observed.statuses.remove(&record.id);
        views::machine(&self.cluster, record, status)
    }

    /// The machine's record after a write. Uses `fallback` if the local replica is behind or the machine is already
    /// gone, since a successful write must not return an error.
    pub(super) fn written_record(&self, outcome: &Outcome, fallback: MachineRecord) -> MachineRecord {
        let found = self.cluster.ledger.read(|state| state.machines.get(&fallback.id).cloned());
        let is_gone = found.is_none() && fallback.desired == Desired::Deleted;
        let record = self.cluster.ledger.as_written(outcome, found.unwrap_or(fallback));
        MachineRecord { placement: record.placement.filter(|_| !is_gone), ..record }
    }

    /// Like [`Self::written_record`], with the machine's current status.
    pub(super) async fn written_view(&self, outcome: &Outcome, fallback: MachineRecord) -> MachineView {
        self.view(self.written_record(outcome, fallback)).await
    }

    /// The machine that a write addresses. A repeated request finds its machine even after that was deleted.
    pub(super) fn write_target(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineRecord> {
        self.record(tenant, name).or_else(|not_found| {
            let actor = self.actor(&write.caller)?;
            let matches = |record: &MachineRecord| record.tenant == *tenant && record.name == *name;
            write.idempotency.and_then(|key| self.cluster.ledger.written_with(&actor, key, matches)).ok_or(not_found)
        })
    }

    /// Places the machine from the node that received the request. If that node dies first, the rescheduler does it.
    async fn place(&self, id: MachineId) {
        let record = self.cluster.ledger.read(|state| state.machines.get(&id).cloned());
        if let Some(record) = record.filter(|record| record.placement.is_none() && record.desired == Desired::Running) {
            rescheduler::driver::place(&self.cluster, &self.hosting, &[id], &BTreeMap::from([(id, record)])).await;
        }
    }

    /// Digest of the image that has this name now.
    pub(super) fn digest_of(&self, tenant: &Name, image: &Name) -> Digest {
        let key = (tenant.clone(), image.clone());
        self.cluster.ledger.read(|state| state.images.get(&key).map(|image| image.digest).unwrap_or_default())
    }

    /// The machine's run number, if its owner reports that the run has exited. The ledger may learn of that exit later
    /// and must not attribute it to the run being requested now.
    async fn finished_run(&self, record: &MachineRecord) -> Option<u64> {
        let mut observed = observe(&self.cluster, &self.hosting, std::slice::from_ref(record)).await;
        let status = observed.statuses.remove(&record.id)?;
        has_finished(record, &status).then_some(record.restarts)
    }
}

#[async_trait]
impl MachineBackend for NodeBackend {
    async fn create_machine(&self, write: &Write, tenant: &Name, new: NewMachine) -> Result<MachineView> {
        self.check_protections(tenant, None, &new.spec)?;
        let command = Command::CreateMachine {
            id: MachineId(random_bytes(&*self.context.seams.entropy)),
            tenant: tenant.clone(),
            name: new.name.clone(),
            spec: Box::new(self.with_default_network(write, tenant, &new.spec).await?),
            desired: new.desired,
        };
        let outcome = self.write(write, command).await?;
        let Outcome::Created { id, .. } = outcome else { return Err(unexpected(&outcome)) };
        let (key, image) = ((id, tenant.clone(), new.name), self.digest_of(tenant, &new.spec.image));
        let created = MachineRecord::new(key, new.spec, image, self.cluster.now_ms());
        let fallback = MachineRecord { desired: new.desired, ..created };
        if write.dry_run {
            let waiting = Some("a dry run: nothing was made".into());
            return Ok(views::machine(&self.cluster, MachineRecord { wait_reason: waiting, ..fallback }, None));
        }
        self.place(id).await;
        Ok(self.written_view(&outcome, fallback).await)
    }

    async fn list_machines(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<MachineView>> {
        self.prepare_read(read).await?;
        let age = self.read_age();
        self.check_tenant(tenant)?;
        let node =
            query.node.as_deref().map(|node| views::find_node(&self.cluster, node)).transpose()?.map(|node| node.id);
        let wanted = |record: &&MachineRecord| {
            let is_on_node = node.is_none_or(|node| record.placement.is_some_and(|placement| placement.node == node));
            is_on_node && query.is_after_cursor(record.name.as_str()) && query.matches_labels(&record.spec.labels)
        };
        let records: Vec<MachineRecord> = self.cluster.ledger.read(|state| {
            let all = state.machines_of(tenant).filter(wanted);
            // State is only available after polling the owners, so filtering by it needs all machines.
            let bound = if query.state.is_some() { usize::MAX } else { query.limit + 1 };
            all.take(bound).cloned().collect()
        });
        let mut observed = observe(&self.cluster, &self.hosting, &records).await;
        let with_status = records.into_iter().map(|record| {
            let status = observed.statuses.remove(&record.id);
            (record, status)
        });
        let views = with_status.map(|(record, status)| views::machine(&self.cluster, record, status));
        let matching = views.filter(|view| {
            let state = view.status.as_ref().map_or(fabric::model::MachineState::Pending, |status| status.state);
            query.state.is_none_or(|wanted| wanted == state)
        });
        let views = matching.map(|view| (view.record.name.to_string(), view));
        let mut page = self.page(query, views.collect::<Vec<_>>().into_iter());
        (page.unreachable, page.staleness_ms) = (observed.unreachable, age.ms());
        Ok(page)
    }

    async fn machine(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<MachineView>> {
        self.prepare_read(read).await?;
        let age = self.read_age();
        let record = self.record(tenant, name)?;
        let mut observed = observe(&self.cluster, &self.hosting, std::slice::from_ref(&record)).await;
        let status = observed.statuses.remove(&record.id);
        let item = views::machine(&self.cluster, record, status);
        Ok(One { item, staleness_ms: age.ms(), unreachable: observed.unreachable })
    }

    async fn set_desired(&self, write: &Write, tenant: &Name, name: &Name, desired: Desired) -> Result<MachineView> {
        let record = self.write_target(write, tenant, name)?;
        let is_running = desired == Desired::Running && record.desired == Desired::Running;
        let finished = if is_running { self.finished_run(&record).await } else { None };
        let command = Command::SetDesired {
            machine: record.id,
            desired,
            exited_run: finished,
            expected_revision: write.if_revision,
        };
        let outcome = self.write(write, command).await?;
        if desired == Desired::Deleted
            && !write.dry_run
            && let Some(owner) = record.placement
            && liveness(&self.cluster, owner.node).0 == Liveness::Down
        {
            // If this fails, the rescheduler retries in its next sweep.
            rescheduler::driver::forget_lost(&self.cluster, record.id, owner.node, owner.epoch).await;
        }
        // The ledger removes a machine without a node at once. Its last view then comes from this record, and names no node.
        let placement = record.placement.filter(|_| desired != Desired::Deleted);
        Ok(self.written_view(&outcome, MachineRecord { desired, placement, ..record }).await)
    }

    async fn update_labels(&self, write: &Write, tenant: &Name, name: &Name, labels: Labels) -> Result<MachineView> {
        let record = self.write_target(write, tenant, name)?;
        let removed = record.spec.labels.keys().filter(|key| !labels.contains_key(*key)).cloned().collect();
        let patch = LabelPatch { set: labels, remove: removed };
        let command = Command::UpdateLabels { machine: record.id, patch, expected_revision: write.if_revision };
        let outcome = self.write(write, command).await?;
        // Labels are stored only in the ledger, so the owner is not polled.
        Ok(views::machine(&self.cluster, self.written_record(&outcome, record), None))
    }

    async fn update_machine(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        change: MachineChange,
    ) -> Result<MachineView> {
        let record = self.write_target(write, tenant, name)?;
        let MachineChange { spec, restart, pull, keep_disk } = change;
        let image = match spec.image == record.spec.image && !pull {
            true => record.image,
            false => self.digest_of(tenant, &spec.image),
        };
        if image != record.image && image != Default::default() && !keep_disk && record.epoch > 0 {
            super::guest_image::check_new_image("machine", name.as_str(), &record.spec, &spec)?;
        }
        let revision = write.if_revision.unwrap_or(record.revision);
        self.check_protections(tenant, Some(&record.spec), &spec)?;
        let wanted = self.with_default_network(write, tenant, &spec).await?;
        let update = Box::new(MachineUpdate { spec: wanted, restart, pull, keep_disk });
        let outcome = self.write(write, Command::UpdateMachine { machine: record.id, update, revision }).await?;
        let fallback = MachineRecord { spec, image, ..record };
        if write.dry_run {
            return Ok(views::machine(&self.cluster, fallback, None));
        }
        // A machine that fitted on no node may be smaller now.
        self.place(fallback.id).await;
        Ok(self.written_view(&outcome, fallback).await)
    }

    async fn restart(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView> {
        let record = self.write_target(write, tenant, name)?;
        let command = Command::RestartMachine { machine: record.id, expected_revision: write.if_revision };
        let outcome = self.write(write, command).await?;
        Ok(self.written_view(&outcome, record).await)
    }

    async fn closed_ports(&self, machine: &MachineRecord) -> Option<String> {
        conflicts::check_cluster(&self.cluster, &self.hosting, machine).await
    }
}

/// Labels of a machine's metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MachineLabels {
    tenant: String,
    machine: String,
}

/// Adds the CPU time and the memory of each machine that is up on this node.
pub(super) fn add_metrics(registry: &mut Registry, cluster: &Cluster, observed: &[Observed]) {
    let (cpu, memory) =
        (Family::<MachineLabels, Counter<f64, AtomicU64>>::default(), Family::<MachineLabels, Gauge>::default());
    cluster.ledger.read(|state| {
        for machine in observed.iter().filter(|machine| machine.is_up()).take(METRIC_MACHINES_MAX) {
            let Some(record) = state.machines.get(&machine.id) else { continue };
            let labels = MachineLabels { tenant: record.tenant.to_string(), machine: record.name.to_string() };
            cpu.get_or_create(&labels).inc_by(machine.status.cpu_micros as f64 / 1e6);
            memory.get_or_create(&labels).set(machine.status.memory_bytes as i64);
        }
    });
    registry.register("machine_cpu_seconds", "CPU time that a machine has used in its present run", cpu);
    registry.register("machine_memory_bytes", "Memory that a machine uses", memory);
}

/// Whether the owner reports that the most recently requested run has exited.
fn has_finished(record: &MachineRecord, status: &MachineStatus) -> bool {
    matches!(status.state, MachineState::Exited | MachineState::Failed)
        && record.placement.is_some_and(|placement| placement.epoch == status.epoch)
        && record.restarts == status.requested_restarts
}

#[cfg(test)]
mod tests {
    use super::*;
    use smartnode_member::fixtures;

    #[test]
    fn run_is_finished_only_without_pending_restart() {
        let record = fixtures::machine(1, Some(fixtures::placed(NodeId([1; 32]), 1)));
        let status = |state| fixtures::status(record.id, state);
        assert!(
            has_finished(&record, &status(MachineState::Exited))
                && has_finished(&record, &status(MachineState::Failed))
        );
        for state in [MachineState::Running, MachineState::Restarting, MachineState::Frozen, MachineState::Stopped] {
            assert!(!has_finished(&record, &status(state)), "{state:?}");
        }
        let exited = status(MachineState::Exited);
        assert!(!has_finished(&MachineRecord { restarts: 1, ..record.clone() }, &exited), "it is about to be started");
        assert!(!has_finished(&record, &MachineStatus { epoch: 2, ..exited.clone() }), "another placement");
        assert!(!has_finished(&MachineRecord { placement: None, ..record.clone() }, &exited));
    }
}
