//! Admin API for machines.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use fabric::model::{Desired, Labels, MachineRecord, MachineState, MachineStatus, Name};
use fabric::{MachineId, random_bytes};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raft_store::command::{Command, LabelPatch, MachineUpdate, Outcome};
use smartnode_api_types::backend::*;
use smartnode_api_types::types::MachineChange;
use smartnode_cluster::{Cluster, find_node, liveness, unexpected_outcome};
use smartnode_runtime::ObservedMachine;

use super::defaults::SpecOwner;
use super::views::machine_view;
use crate::agent::Agent;

/// Maximum number of machines for which metrics are exported.
const METRIC_MACHINES_MAX: usize = 1_000;
/// Maximum number of machines whose states a list request queries at once.
const LIST_BATCH_MAX: usize = 4_096;

impl Agent {
    pub async fn observed_view(&self, record: MachineRecord) -> MachineView {
        let mut observed = self.observe(std::slice::from_ref(&record)).await;
        let status = observed.statuses.remove(&record.id);
        machine_view(&self.cluster, record, status)
    }

    /// Like `Requests::written_record`, with the machine's current status.
    pub async fn view_after_write(&self, outcome: &Outcome, fallback: MachineRecord) -> MachineView {
        self.observed_view(self.requests.written_record(outcome, &fallback)).await
    }

    /// Marks the machines whose start waits for the verification of a volume, and shows its progress.
    async fn add_verification_waits(&self, views: &mut [MachineView]) {
        let Ok(volumes) = self.volumes() else { return };
        let records: Vec<&MachineRecord> = views.iter().map(|view| &view.record).collect();
        let mut reasons = volumes.verification_waits(&records).await;
        for view in views {
            if let Some(reason) = reasons.remove(&view.record.id) {
                (view.record.wait_reason, view.awaits_verification) = (Some(reason), true);
            }
        }
    }

    /// Schedules the machine right away, without waiting for the rescheduler. The rescheduler takes over if this node
    /// fails first.
    async fn place(&self, id: MachineId) {
        let record = self.cluster.ledger().read(|state| state.machines.get(&id).cloned());
        if let Some(record) = record.filter(|record| record.placement.is_none() && record.desired == Desired::Running) {
            self.scheduler.place(&[id], &BTreeMap::from([(id, record)])).await;
        }
    }

    /// The machine's current run number (`restarts`), if its node reports that this run has exited. A start request
    /// includes it, so that the ledger starts a new run even if the exit report has not arrived yet.
    async fn finished_run(&self, record: &MachineRecord) -> Option<u64> {
        let mut observed = self.observe(std::slice::from_ref(record)).await;
        let status = observed.statuses.remove(&record.id)?;
        has_finished(record, &status).then_some(record.restarts)
    }
}

impl Agent {
    /// Creates a machine and proposes a node for it.
    pub async fn create_machine(&self, write: &Write, tenant: &Name, mut new: NewMachine) -> Result<MachineView> {
        self.tenancy.check_protections(tenant, None, &new.spec)?;
        let id = MachineId(random_bytes(&*self.cluster.seams().entropy));
        let owner = SpecOwner { write, tenant, name: &new.name };
        self.apply_machine_defaults(owner, id, &mut new.spec, true).await?;
        if new.desired == Desired::Running {
            self.tenancy.check_default_network(&new.spec).await?;
        }
        let command = Command::CreateMachine {
            id,
            tenant: tenant.clone(),
            name: new.name.clone(),
            spec: Box::new(self.tenancy.with_default_network(write, tenant, &new.spec).await?),
            desired: new.desired,
        };
        let outcome = self.requests.write(write, command).await?;
        let Outcome::Created { id, .. } = outcome else { return Err(unexpected_outcome(&outcome)) };
        let (key, image) = ((id, tenant.clone(), new.name), self.requests.image_digest(tenant, &new.spec.image));
        let created = MachineRecord::new(key, new.spec, image, self.cluster.now_ms());
        let fallback = MachineRecord { desired: new.desired, ..created };
        if write.dry_run {
            let waiting = Some("not created (dry run)".into());
            return Ok(machine_view(&self.cluster, MachineRecord { wait_reason: waiting, ..fallback }, None));
        }
        self.place(id).await;
        Ok(self.view_after_write(&outcome, fallback).await)
    }

    /// Lists a tenant's machines, sorted by name.
    pub async fn list_machines(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<MachineView>> {
        self.requests.prepare_read(read).await?;
        let age = self.requests.read_age();
        self.requests.check_tenant(tenant)?;
        let node = query.node.as_deref().map(|node| find_node(&self.cluster, node)).transpose()?.map(|node| node.id);
        let wanted = |record: &&MachineRecord| {
            let is_on_node = node.is_none_or(|node| record.placement.is_some_and(|placement| placement.node == node));
            is_on_node
                && query.matches_labels(&record.spec.labels)
                && query.state.is_none_or(|it| may_be_in(record, it))
        };
        let (mut views, mut unreachable) = (Vec::new(), Vec::new());
        let (mut after, mut batch) = (query.cursor().to_owned(), query.limit + 1);
        // A clone is cheap, and keeps a long search from blocking writes.
        let state = Box::new(self.cluster.ledger().read(|state| state.clone()));
        // Only a machine's node knows its state, so a state filter may need several batches to fill the page.
        while views.len() <= query.limit {
            let records: Vec<MachineRecord> =
                state.machines_after(tenant, &after, &query.labels, node).filter(wanted).take(batch).cloned().collect();
            let next = records.get(batch - 1).map(|last| last.name.to_string());
            let mut observed = self.observe(&records).await;
            observed.unreachable.retain(|name| !unreachable.contains(name));
            unreachable.append(&mut observed.unreachable);
            for record in records {
                let status = observed.statuses.remove(&record.id);
                let view = machine_view(&self.cluster, record, status);
                let actual = view.status.as_ref().map_or(MachineState::Pending, |status| status.state);
                if query.state.is_none_or(|wanted| wanted == actual) {
                    views.push((view.record.name.to_string(), view));
                }
            }
            let Some(next) = next else { break };
            (after, batch) = (next, (batch * 4).min(LIST_BATCH_MAX));
        }
        let mut page = self.requests.paginate(query, views.into_iter());
        self.add_verification_waits(&mut page.items).await;
        Ok(Page { unreachable, staleness_ms: age.ms(), ..page })
    }

    pub async fn machine(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<MachineView>> {
        self.requests.prepare_read(read).await?;
        let age = self.requests.read_age();
        let record = self.requests.machine_record(tenant, name)?;
        let mut observed = self.observe(std::slice::from_ref(&record)).await;
        let status = observed.statuses.remove(&record.id);
        let mut item = machine_view(&self.cluster, record, status);
        item.lacks_requirement |= super::requirements::lacks_hypervisor(self, &item.record);
        self.add_verification_waits(std::slice::from_mut(&mut item)).await;
        Ok(One { item, staleness_ms: age.ms(), unreachable: observed.unreachable })
    }

    /// Sets the desired state, which starts, stops or deletes the machine.
    pub async fn set_desired(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        desired: Desired,
    ) -> Result<MachineView> {
        let record = self.requests.write_target(write, tenant, name)?;
        let is_running = desired == Desired::Running && record.desired == Desired::Running;
        let finished = if is_running { self.finished_run(&record).await } else { None };
        let command = Command::SetDesired {
            machine: record.id,
            desired,
            exited_run: finished,
            expected_revision: write.if_revision,
        };
        let outcome = self.requests.write(write, command).await?;
        if desired == Desired::Deleted
            && !write.dry_run
            && let Some(owner) = record.placement
            && liveness(&self.cluster, owner.node).0 == Liveness::Down
        {
            // If this fails, the rescheduler retries in its next sweep.
            self.scheduler.forget_lost(record.id, owner.node, owner.epoch).await;
        }
        // The ledger removes a deleted machine immediately if it has no node. The response is then built from this
        // fallback record, which must not show a node either.
        let placement = record.placement.filter(|_| desired != Desired::Deleted);
        Ok(self.view_after_write(&outcome, MachineRecord { desired, placement, ..record }).await)
    }

    /// Unlike [`Self::machine`], needs no response from the machine's node.
    pub async fn machine_labels(&self, read: &Read, tenant: &Name, name: &Name) -> Result<Labels> {
        self.requests.prepare_read(read).await?;
        let labels = self.cluster.ledger().read(|state| Some(state.machine_by_name(tenant, name)?.spec.labels.clone()));
        labels.ok_or_else(|| smartnode_api_types::failure::Failure::not_found("machine", name))
    }

    /// Replaces the labels.
    pub async fn update_labels(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        labels: Labels,
    ) -> Result<MachineView> {
        let record = self.requests.shared_write_target(write, tenant, name)?;
        let removed = record.spec.labels.keys().filter(|key| !labels.contains_key(*key)).cloned().collect();
        let patch = LabelPatch { set: labels, remove: removed };
        let command = Command::UpdateLabels { machine: record.id, patch, expected_revision: write.if_revision };
        let outcome = self.requests.write(write, command).await?;
        // Labels are stored only in the ledger, so the machine's node is not queried.
        Ok(machine_view(&self.cluster, self.requests.written_record(&outcome, &record), None))
    }

    /// Replaces the spec. The caller must derive the change from the spec at the write's `if_revision`.
    pub async fn update_machine(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        change: MachineChange,
    ) -> Result<MachineView> {
        let record = self.requests.write_target(write, tenant, name)?;
        let MachineChange { mut spec, needs_restart: restart, pull, keep_disk } = change;
        let image = match spec.image == record.spec.image && !pull {
            true => record.image,
            false => self.requests.image_digest(tenant, &spec.image),
        };
        if image != record.image && image != Default::default() && !keep_disk && record.epoch > 0 {
            super::guest_image::check_new_image("machine", name.as_str(), &record.spec, &spec)?;
        }
        let has_new_disk = image != record.image && !keep_disk;
        if !has_new_disk && self.cluster.ledger().read(|state| state.has_safe_defaults()) {
            super::defaults::check_disk_stays(&record, &spec)?;
        }
        let requested_mounts = spec.options.volumes.len();
        self.apply_machine_defaults(SpecOwner { write, tenant, name }, record.id, &mut spec, has_new_disk).await?;
        if record.epoch > 0 {
            super::defaults::check_files_stay(name, &record.spec, &spec.options.volumes[requested_mounts..])?;
        }
        let revision = write.if_revision.unwrap_or(record.revision);
        self.tenancy.check_protections(tenant, Some(&record.spec), &spec)?;
        let wanted = self.tenancy.with_default_network(write, tenant, &spec).await?;
        let update = Box::new(MachineUpdate { spec: wanted, restart, pull, keep_disk });
        let outcome =
            self.requests.write(write, Command::UpdateMachine { machine: record.id, update, revision }).await?;
        let fallback = MachineRecord { spec, image, ..record };
        if write.dry_run {
            return Ok(machine_view(&self.cluster, fallback, None));
        }
        // Retry scheduling: the update may have shrunk a machine that did not fit on any node.
        self.place(fallback.id).await;
        Ok(self.view_after_write(&outcome, fallback).await)
    }

    pub async fn restart(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView> {
        let record = self.requests.write_target(write, tenant, name)?;
        let command = Command::RestartMachine { machine: record.id, expected_revision: write.if_revision };
        let outcome = self.requests.write(write, command).await?;
        Ok(self.view_after_write(&outcome, record).await)
    }

    /// Stops a machine without a grace period, even if it is already shutting down.
    pub async fn force_stop(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineView> {
        let (record, desired) = (self.requests.write_target(write, tenant, name)?, Desired::Stopped);
        // The ledger lowers this to the current run, which the local replica may not show yet.
        let exited_run = Some(u64::MAX);
        let command =
            Command::SetDesired { machine: record.id, desired, exited_run, expected_revision: write.if_revision };
        let outcome = self.requests.write(write, command).await?;
        Ok(self.view_after_write(&outcome, MachineRecord { desired, ..record }).await)
    }

    /// Describes which nodes failed to open the machine's published ports, and why. Returns `None` if all are open.
    /// Waits for nodes that are still opening them.
    pub async fn closed_ports(&self, machine: &MachineRecord) -> Option<ClosedPorts> {
        self.network().ok()?.closed_ports(machine).await
    }
}

/// Whether the ledger's record allows a machine to be in this state.
fn may_be_in(record: &MachineRecord, state: MachineState) -> bool {
    let without_node = if record.exit_code.is_some() { MachineState::Exited } else { MachineState::Pending };
    record.placement.is_some() || state == without_node
}

/// Labels of a machine's metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MachineLabels {
    tenant: String,
    machine: String,
}

/// Adds the CPU time and the memory of each machine that is up on this node.
pub fn add_metrics(registry: &mut Registry, cluster: &Cluster, observed: &[ObservedMachine]) {
    let (cpu, memory) =
        (Family::<MachineLabels, Counter<f64, AtomicU64>>::default(), Family::<MachineLabels, Gauge>::default());
    cluster.ledger().read(|state| {
        for machine in observed.iter().filter(|machine| machine.is_up()).take(METRIC_MACHINES_MAX) {
            let Some(record) = state.machines.get(&machine.id) else { continue };
            let labels = MachineLabels { tenant: record.tenant.to_string(), machine: record.name.to_string() };
            cpu.get_or_create(&labels).inc_by(machine.status.cpu_micros as f64 / 1e6);
            memory.get_or_create(&labels).set(machine.status.memory_bytes as i64);
        }
    });
    registry.register("machine_cpu_seconds", "CPU time used by the machine since it last started", cpu);
    registry.register("machine_memory_bytes", "Memory used by the machine", memory);
}

/// Whether the machine's node reports that the most recently requested run has exited.
fn has_finished(record: &MachineRecord, status: &MachineStatus) -> bool {
    matches!(status.state, MachineState::Exited | MachineState::Failed)
        && record.placement.is_some_and(|placement| placement.epoch == status.epoch)
        && record.restarts == status.requested_restarts
}

#[cfg(test)]
mod tests {
    use super::*;
    use fabric::NodeId;
    use smartnode_cluster::fixtures;

    #[test]
    fn run_is_finished_only_without_pending_restart() {
        let record = fixtures::machine(1, Some(fixtures::placement_on(NodeId([1; 32]), 1)));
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
