//! Monitors the host's free disk space and applies the decisions of [`smartnode_cluster::decide_disk_action`].
//!
//! The reserve is preallocated disk space that is released when the disk fills up, so that the daemon can still write.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::model::{MachineRecord, Name};
use fabric::{MachineId, NewEvent, NodeCapacity, human};
use smartnode_cluster::{
    DiskAction, DiskSample, Host, TenantDiskUsage, decide_disk_action, is_disk_full, machine_to_stop_for_space,
    worst_disk_offender,
};
use smartnode_data_io::space::{DiskSpace, watermarks};
use smartnode_runtime::ObservedMachine;
use smartnode_settings::limits::{DISK_MEASURE_DELAY, DISK_POLL_INTERVAL};
use tokio::time::Instant;

use crate::agent::Agent;
use crate::tenant_bounds;

/// Releases the reserve if a machine filled the disk while the daemon was not running. The daemon needs free space to
/// start, and must start in order to stop that machine.
pub fn release_reserve_if_full(host: &dyn Host) {
    let is_nearly_full = host.disk().is_some_and(|disk| disk.free_bytes < watermarks(disk.total_bytes).reserve / 2);
    if is_nearly_full && host.has_reserve() {
        let result = host.set_reserve(0);
        tracing::warn!(?result, "disk is full; releasing reserved space to start the daemon");
    }
}

fn describe_free(disk: DiskSpace) -> String {
    format!("{} of {} is free", human::bytes(disk.free_bytes), human::bytes(disk.total_bytes))
}

/// Checks the disk until the node stops.
pub(crate) async fn run(agent: Arc<Agent>) {
    let (monitor, mut retry_at) = (DiskMonitor { agent }, None);
    loop {
        if let Some(disk) = monitor.agent.host.disk() {
            monitor.check(disk, &mut retry_at).await;
        }
        if !smartnode_cluster::sleep_or_shutdown(&monitor.agent.cluster, DISK_POLL_INTERVAL).await {
            return;
        }
    }
}

/// Keeps the disk from filling up.
struct DiskMonitor {
    agent: Arc<Agent>,
}

impl DiskMonitor {
    /// Runs one check. After a failed attempt to create the reserve or find a machine to stop, neither is retried
    /// before `retry_at`.
    async fn check(&self, disk: DiskSpace, retry_at: &mut Option<Instant>) {
        let state = self.agent.disk_space.borrow().clone();
        let observed = match state.stopped.is_empty() {
            true => Vec::new(),
            false => self.agent.runtime.list().await.unwrap_or_default(),
        };
        let stopping = observed.iter().any(|machine| state.stopped.contains(&machine.id) && machine.is_up());
        let sample = DiskSample { disk, has_reserve: self.agent.host.has_reserve(), stopping };
        let step = decide_disk_action(&state, &sample);
        let full = is_disk_full(&state, &sample);
        // Remove the disks of replaced replicas, and then quarantined volume contents, before stopping any machine.
        if full && self.evict_retired_disk().await {
            return;
        }
        if full
            && let Ok(volumes) = self.agent.volumes()
            && let Some(event) = volumes.evict_retained().await
        {
            tracing::warn!("{}", event.message);
            self.agent.cluster.events().record(event);
            return;
        }
        if full && !state.full {
            self.record_event(
                "disk-full",
                format!("disk on {} is nearly full: {}", self.agent.cluster.name(), describe_free(disk)),
            );
        }
        self.agent.disk_space.send_if_modified(|state| std::mem::replace(&mut state.full, full) != full);
        match step {
            DiskAction::Wait => {}
            DiskAction::Resume => {
                self.agent.disk_space.send_modify(|state| state.stopped.clear());
                self.record_event(
                    "disk-room",
                    format!("disk space on {} has recovered: {}", self.agent.cluster.name(), describe_free(disk)),
                );
            }
            DiskAction::Reserve | DiskAction::Stop if retry_at.is_some_and(|retry_at| retry_at > Instant::now()) => {}
            DiskAction::Reserve => {
                if !self.set_reserve(watermarks(disk.total_bytes).reserve) {
                    *retry_at = Some(Instant::now() + DISK_MEASURE_DELAY);
                }
            }
            DiskAction::Release => drop(self.set_reserve(0)),
            DiskAction::Stop => match self.pick_victim(disk, sample.has_reserve).await {
                Some(machine) => self.request_stop(machine, disk),
                None => {
                    *retry_at = Some(Instant::now() + DISK_MEASURE_DELAY);
                    if sample.has_reserve {
                        self.set_reserve(0);
                    }
                }
            },
        }
    }

    /// Returns whether a disk was removed.
    async fn evict_retired_disk(&self) -> bool {
        let disk = match self.agent.runtime.evict_retired().await {
            Ok(Some(disk)) => disk,
            Ok(None) => return false,
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to remove a quarantined disk");
                return false;
            }
        };
        let machine = disk.launch.map_or_else(|| disk.machine.short(), |(tenant, name, _)| format!("{tenant}/{name}"));
        let node = self.agent.cluster.name();
        let message = format!(
            "disk on {node} is nearly full; removed quarantined disk {} of replaced machine {machine}",
            disk.id
        );
        self.record_event("kept-volume-removed", message);
        true
    }

    fn record_event(&self, kind: &'static str, message: String) {
        tracing::warn!("{message}");
        self.agent.cluster.events().record(NewEvent {
            kind,
            subject: self.agent.cluster.name().to_string(),
            message,
            data: vec![],
        });
    }

    /// Resizes the reserve; 0 releases it. Returns whether that succeeded.
    fn set_reserve(&self, bytes: u64) -> bool {
        let result = self.agent.host.set_reserve(bytes);
        match &result {
            Ok(()) if bytes == 0 => tracing::warn!("released reserved disk space"),
            Ok(()) => tracing::debug!(bytes, "reserved disk space"),
            Err(error) => tracing::warn!(%error, "failed to resize the disk space reserve"),
        }
        result.is_ok()
    }

    /// Returns the volume bytes attributed to each running machine. A shared volume is attributed to the first machine
    /// that writes to it.
    async fn volume_bytes(&self, running: &BTreeMap<MachineId, u64>) -> BTreeMap<MachineId, u64> {
        let stored = self.agent.volume_store.list_local().await.unwrap_or_default();
        let mut bytes_by_machine: BTreeMap<MachineId, u64> = BTreeMap::new();
        self.agent.cluster.ledger().read(|state| {
            for volume in state.volumes_on(self.agent.cluster.me()) {
                let writes = |user: &&MachineRecord| {
                    running.contains_key(&user.id) && user.spec.options.writes_to(Some(&volume.name))
                };
                let Some(writer) = state.users_of(volume).into_iter().find(writes) else { continue };
                *bytes_by_machine.entry(writer.id).or_default() +=
                    stored.get(&volume.id).map_or(0, |stored| stored.bytes);
            }
        });
        bytes_by_machine
    }

    /// Local disk usage of each top-level tenant. `machines` maps the running machines to their bytes.
    fn usage_by_tenant(&self, machines: &BTreeMap<MachineId, u64>) -> Vec<TenantDiskUsage> {
        let (ledger, stored) = (self.agent.cluster.ledger(), self.agent.images.store().local_images());
        let mut owned: Vec<(Name, Option<MachineId>, u64)> = Vec::new();
        ledger.read(|state| {
            let tenant = |id: &MachineId| state.machines.get(id).map(|record| record.tenant.clone());
            owned.extend(machines.iter().filter_map(|(id, bytes)| Some((tenant(id)?, Some(*id), *bytes))));
            let local = state.images.values().filter(|image| {
                state.variant_digests(&image.tenant, image.digest).iter().any(|it| stored.contains(it))
            });
            let unique: BTreeMap<_, _> = local.map(|image| ((&image.tenant, image.digest), image)).collect();
            let unique: Vec<_> = unique.into_values().collect();
            for images in unique.chunk_by(|one, other| one.tenant == other.tenant) {
                // Stored layers are shared, but each image that a machine uses is unpacked in full.
                let unpacked = images.iter().filter(|it| state.is_image_of_machine(it)).map(|it| it.size_bytes).sum();
                let stored = fabric::model::total_image_bytes(&mut images.iter().copied());
                owned.push((images[0].tenant.clone(), None, stored.max(unpacked)));
            }
        });
        let mut tenants: BTreeMap<Name, TenantDiskUsage> = BTreeMap::new();
        for (tenant, machine, bytes) in owned {
            let (top, share) = ledger.bounds_of(&tenant).map_or((tenant, None), |it| (it.root, it.node_disk_bytes));
            let tenant_usage = tenants.entry(top).or_default();
            tenant_usage.share_bytes = tenant_usage.share_bytes.or(share);
            match machine {
                Some(machine) => _ = tenant_usage.machines.insert(machine, bytes),
                None => tenant_usage.image_bytes = tenant_usage.image_bytes.saturating_add(bytes),
            }
        }
        tenants.into_values().collect()
    }

    /// Picks the running machine to stop. If a tenant exceeds its share of the disk, picks that tenant's largest
    /// machine. Otherwise prefers the tenant that uses the most space, and compares machines by disk size. If all their
    /// disks are small, compares them by volume size.
    ///
    /// Returns `None` if the tenant that exceeds its share runs no machine here and the reserve can still be released.
    async fn pick_victim(&self, disk: DiskSpace, has_reserve: bool) -> Option<MachineId> {
        let observed = self.agent.runtime.list().await.ok()?;
        let mut layers = BTreeMap::new();
        for machine in observed.iter().filter(|machine| machine.is_up()).map(|machine: &ObservedMachine| machine.id) {
            match self.agent.runtime.layer_bytes(machine).await {
                Ok(bytes) => drop(layers.insert(machine, bytes)),
                Err(error) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "failed to measure machine disk usage")
                }
            }
        }
        let volumes = self.volume_bytes(&layers).await;
        let totals = layers.iter().map(|(id, bytes)| (*id, bytes + volumes.get(id).unwrap_or(&0))).collect();
        let mut tenants = self.usage_by_tenant(&totals);
        tenants
            .retain(|tenant_usage| !tenant_usage.machines.is_empty() || (has_reserve && tenant_usage.is_above_share()));
        let offender = worst_disk_offender(&tenants)?;
        if offender.is_above_share() {
            return offender.machines.iter().max_by_key(|(id, bytes)| (**bytes, **id)).map(|(id, _)| *id);
        }
        let largest_of = |include: &dyn Fn(&MachineId) -> bool| {
            let select = |all: &BTreeMap<MachineId, u64>| {
                all.iter().filter(|(id, _)| include(id)).map(|(id, it)| (*id, *it)).collect()
            };
            machine_to_stop_for_space(&select(&layers), disk.total_bytes)
                .or_else(|| machine_to_stop_for_space(&select(&volumes), disk.total_bytes))
        };
        largest_of(&|id| offender.machines.contains_key(id)).or_else(|| largest_of(&|_| true))
    }

    /// Marks the machine for the reconciler to stop.
    fn request_stop(&self, machine: MachineId, disk: DiskSpace) {
        self.agent.disk_space.send_modify(|state| {
            state.stopped.insert(machine);
        });
        let (free, total) = (NodeCapacity::bytes(disk.free_bytes), NodeCapacity::bytes(disk.total_bytes));
        let reason = fabric::reason!(LargestDiskUser, self.agent.cluster.name(), free, total).to_string();
        self.agent.cluster.events().record(NewEvent {
            kind: "machine-disk-full",
            ..tenant_bounds::over_limit_event(&self.agent.cluster, machine, &reason)
        });
    }
}
