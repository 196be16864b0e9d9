//! Volumes: each volume's primary, and the nodes with good copies.
//!
//! A volume's content is on one node, its primary. When the machines that write to the volume move to another node, the
//! same log entry makes that node the primary. This starts a new epoch of the volume and records which content the
//! epoch starts from, so no node can mistake stale or missing content for the current one.
//!
//! A new primary is *settled* once it confirms that it has the content. A copy is *good* if it is from the primary's
//! epoch. Until the primary has settled, a copy from the previous epoch is good too, since nothing has relied on later
//! writes.
//!
//! Volumes require feature level 3. Machines without volumes behave the same at every level.

pub(super) mod backups;
mod constraints;
mod copy_sets;
mod damage;
mod deletion;
mod external;
mod failover;
mod group_snapshots;
mod last_copy;
mod lost;
mod maintenance;
mod peers;
mod primaries;
pub(super) mod removal_impact;
mod replication;
mod restore;
mod scheduled_snapshots;
mod standbys;

use std::collections::BTreeSet;

use fabric::model::{
    Desired, EpochOrigin, InlineFile, MachineRecord, MachineSpec, Name, Quota, QuotaExtension, VOLUME_BYTES_DEFAULT,
    VOLUME_COPIES_MAX, VOLUME_SYNC_INTERVAL_MS, VolumeCopy, VolumeMount, VolumePrimary, VolumeRecord, check_volume,
};
use fabric::{Code, MachineId, NodeId, Reason, Refusal, VolumeId, reason};

use self::deletion::Retention;
use super::groups::good_copies;
use super::placement::{unsettled_move, unsettled_move_error};
use super::violation::{Invariant, Violation};
use super::{PlacementGroup, State, check_name, check_revision, units};
use crate::command::{Actor, Outcome, VolumeCommand};

/// Maximum volumes in the cluster, including snapshots.
pub(super) const VOLUMES_MAX: usize = 120_000;
const VOLUMES_MAX_LEVEL_4: usize = 20_000;
/// From this feature level on, a machine's new volumes get as many copies as its root disk volume.
const INHERITED_COPIES_LEVEL: u32 = 5;
/// From this feature level on, a snapshot or clone that can no longer read its source does not pin it.
const STRANDED_CLONES_LEVEL: u32 = 6;

/// The nodes that store data of a volume: its primary, its previous primary and its copies.
pub(super) fn holder_nodes(volume: &VolumeRecord) -> impl Iterator<Item = NodeId> + '_ {
    let primary = volume.primary.iter().flat_map(|primary| std::iter::once(primary.node).chain(primary.previous_node));
    primary.chain(volume.copy_nodes())
}

/// The primary record for the next epoch. If `last` never settled, the new epoch starts from the same content as `last`
/// did.
fn next_primary(last: Option<VolumePrimary>, node: NodeId, since_ms: u64) -> VolumePrimary {
    let (origin, from) = (EpochOrigin::Empty, None);
    let primary = VolumePrimary { node, epoch: 1, origin, previous_node: from, settled: false, lost: false, since_ms };
    let Some(last) = last else { return primary };
    VolumePrimary {
        epoch: last.epoch + 1,
        origin: if last.settled { EpochOrigin::Epoch(last.epoch) } else { last.origin },
        previous_node: if last.settled { (!last.lost).then_some(last.node) } else { last.previous_node },
        ..primary
    }
}

/// The volume that this one is being cloned or restored from.
fn pending_source(volume: &VolumeRecord) -> Option<VolumeId> {
    match volume.primary.filter(|primary| !primary.settled && !volume.deleted)?.origin {
        EpochOrigin::Volume(source) => Some(source),
        EpochOrigin::Empty | EpochOrigin::Epoch(_) => None,
    }
}

/// The size of a volume plus that of its copies.
fn total_bytes(size_bytes: u64, copies: u32) -> u64 {
    size_bytes.saturating_mul(1 + u64::from(copies))
}

/// Copies the settings that decide how a volume is synced and fails over.
fn inherit_replication(volume: &mut VolumeRecord, from: &VolumeRecord) {
    let (new, old) = (&mut volume.options, &from.options);
    (new.max_loss, new.verify_first, new.no_throttle) = (old.max_loss, old.verify_first, old.no_throttle);
}

/// Marks the primary as settled and drops copies from older epochs.
fn mark_settled(mut volume: VolumeRecord) -> VolumeRecord {
    volume.finish_failover();
    if let Some(primary) = &mut volume.primary {
        (primary.settled, primary.previous_node, primary.lost) = (true, None, false);
        let (node, epoch) = (primary.node, primary.epoch);
        volume.copies.retain(|copy| copy.epoch == epoch && copy.node != node);
    }
    volume
}

/// Removes a node from a volume's record. If the node is the primary of a volume that is not deleted, it stays recorded
/// as primary, to show where the content was.
fn without_node(mut volume: VolumeRecord, node: NodeId) -> VolumeRecord {
    volume.copies.retain(|copy| copy.node != node);
    volume.options.sync.iter_mut().for_each(|sync| copy_sets::remove_copy(sync, node));
    volume.primary = volume.primary.filter(|primary| primary.node != node || !volume.deleted);
    if let Some(primary) = &mut volume.primary {
        primary.previous_node = primary.previous_node.filter(|from| *from != node);
    }
    volume
}

/// Makes a spec exclusive if it writes to a volume, so that a lease prevents writes from two nodes at once.
pub(super) fn with_required_lease(spec: MachineSpec) -> MachineSpec {
    MachineSpec { exclusive: spec.exclusive || spec.options.writes_to(None), ..spec }
}

impl State {
    pub fn volume_by_name(&self, tenant: &Name, name: &Name) -> Option<&VolumeRecord> {
        self.volumes.get(self.index.volume_names.get(&(tenant.clone(), name.clone()))?)
    }

    /// A tenant's volumes and snapshots, sorted by name. Excludes those of sub-tenants.
    pub fn volumes_of(&self, tenant: &Name) -> impl Iterator<Item = &VolumeRecord> + '_ {
        self.volumes_after(tenant, "")
    }

    /// The volumes that have data on a node, including deleted ones.
    pub fn volumes_on(&self, node: NodeId) -> impl Iterator<Item = &VolumeRecord> + '_ {
        let volumes = self.index.volumes_on.get(&node);
        volumes.into_iter().flatten().filter_map(move |id| self.volumes.get(id))
    }

    /// The volumes that a machine uses, each with its mount.
    pub fn mounts_of<'a>(
        &'a self,
        machine: &'a MachineRecord,
    ) -> impl Iterator<Item = (VolumeMount, &'a VolumeRecord)> + 'a {
        machine.spec.options.mounts().filter_map(move |mount| {
            let volume = self.volume_by_name(&machine.tenant, &mount.volume()?)?;
            Some((mount, volume))
        })
    }

    /// The machines that use a volume.
    pub fn users_of(&self, volume: &VolumeRecord) -> Vec<&MachineRecord> {
        let users = self.index.volume_users.get(&(volume.tenant.clone(), volume.name.clone()));
        // The index is keyed by name, and a new volume may have reused a deleted volume's name.
        let users = users.filter(|_| !volume.deleted);
        users.into_iter().flatten().filter_map(|id| self.machines.get(id)).collect()
    }

    /// Checks that a machine's volumes, and the machines that share them, can move to another node.
    pub fn check_volume_migration(&self, machine: &MachineRecord, to: NodeId) -> Result<(), Refusal> {
        let group = self.migration_group(machine);
        group.machines().iter().try_for_each(|machine| self.check_host_dirs(machine, to))?;
        let owner = machine.placement.map(|placement| placement.node);
        for volume in group.volumes() {
            let Some(primary) = volume.primary.filter(|primary| primary.node != to) else { continue };
            if primary.lost && Some(primary.node) == owner {
                // The source has lost the content, so the destination must already have a copy.
                self.check_target_has_copy((machine, &group), volume, to)?;
                continue;
            }
            let refuse = |message: Reason| Err(Refusal::new(Code::InUse, message).field("machine", &machine.name));
            if Some(primary.node) != owner {
                let message = reason!(MachineVolumeElsewhere, volume.name, self.name_of(primary.node));
                return refuse(message)
                    .map_err(|refusal| refusal.hint(reason!(MoveMachineTo, machine.name, self.name_of(primary.node))));
            }
            if let Some(other) = self.blocking_machine(&group, volume) {
                let message = reason!(VolumeAlsoUsed, other.name, volume.name);
                return refuse(message).map_err(|refusal| refusal.hint(self.release_hint(other)));
            }
            self.check_not_clone_source(volume)?;
        }
        Ok(())
    }

    /// A machine that has started on `source` during the move of `group`, and would lose a volume that both only read.
    pub(super) fn reader_left_behind(&self, group: &PlacementGroup<'_>, source: NodeId) -> Option<&MachineRecord> {
        if !self.has_safe_defaults() {
            return None;
        }
        let is_on_source = |volume: &&VolumeRecord| volume.primary.is_some_and(|it| it.node == source && !it.lost);
        group.volumes().filter(is_on_source).find_map(|volume| self.blocking_machine(group, volume))
    }

    /// A machine outside `group` that uses the volume and so prevents it from moving.
    fn blocking_machine(&self, group: &PlacementGroup<'_>, volume: &VolumeRecord) -> Option<&MachineRecord> {
        let ids = group.ids();
        let stays = |user: &&MachineRecord| {
            let writes = self.may_write(user, volume);
            // An unscheduled machine does not block the move: it is later placed wherever the volume is.
            let is_on_primary =
                !self.has_groups() || user.placement.map(|at| at.node) == volume.primary.map(|primary| primary.node);
            let uses = user.desired == Desired::Running || (user.placement.is_some() && writes);
            uses && is_on_primary && !ids.contains(&user.id)
        };
        self.users_of(volume).into_iter().find(stays)
    }

    /// The hint to show when `machine` prevents a volume from moving.
    fn release_hint(&self, machine: &MachineRecord) -> Reason {
        match machine.desired {
            Desired::Deleted if self.has_groups() => reason!(WaitForDeletion),
            _ => reason!(StopMachineFirst, machine.name),
        }
    }

    /// Fails while the volume is the source of a clone or restore, which pins it to its node.
    fn check_not_clone_source(&self, volume: &VolumeRecord) -> Result<(), Refusal> {
        let node = volume.primary.map(|primary| primary.node);
        let is_stranded = |other: &VolumeRecord| {
            self.settings.feature_level >= STRANDED_CLONES_LEVEL
                && other.primary.is_some_and(|it| it.epoch == 1 && (it.lost || Some(it.node) != node))
        };
        let targets = self.index.pending_clones.get(&volume.id).into_iter().flatten();
        let mut targets = targets.filter_map(|other| self.volumes.get(other));
        match targets.find(|other| !is_stranded(other) && !self.is_disposable_snapshot(other)) {
            Some(other) => {
                let message = reason!(CloneInProgress, other.name, volume.name);
                let is_damaged = |volume: &VolumeRecord| volume.damage().is_some();
                let is_stuck = is_damaged(volume) || self.sibling_volumes(volume).into_iter().any(is_damaged);
                // Suggest deleting the target only if it is a new clone (epoch 1), not a volume that is being restored.
                let hint = match is_stuck && other.primary.is_some_and(|primary| primary.epoch == 1) {
                    true => reason!(CancelClone, other.name),
                    false => reason!(WaitForClone),
                };
                Err(volume_error(Code::InUse, &volume.name, message).hint(hint))
            }
            None => Ok(()),
        }
    }

    /// Checks that a machine can mount its volumes. If it is already scheduled, they must be on its `current_node`.
    pub(super) fn check_volumes(
        &self,
        (id, tenant): (MachineId, &Name),
        spec: &MachineSpec,
        current_node: Option<NodeId>,
    ) -> Result<(), Refusal> {
        external::check_no_replica_volumes(spec)?;
        let mut new = BTreeSet::new();
        for mount in spec.options.mounts() {
            let Some(name) = mount.volume() else { continue };
            let Some(volume) = self.volume_by_name(tenant, &name) else {
                new.insert(name);
                continue;
            };
            if let Some(external) = &volume.options.outside {
                self.check_external_mount(&mount, external, current_node)?;
                continue;
            }
            let refuse = |message: Reason, hint: Reason| Err(volume_error(Code::InUse, &name, message).hint(hint));
            let elsewhere = volume.primary.filter(|primary| primary.settled || primary.origin != EpochOrigin::Empty);
            if let (Some(primary), Some(current_node)) = (elsewhere, current_node)
                && primary.node != current_node
            {
                let owner = self.name_of(primary.node);
                return refuse(reason!(MountElsewhere, name, owner), reason!(MoveToVolume, owner));
            }
            if mount.read_only {
                continue;
            }
            if volume.snapshot_of.is_some() {
                let message = reason!(SnapshotReadOnly, name);
                return refuse(message, reason!(CloneOrMountReadOnly, name));
            }
            let is_disk =
                |user: &MachineRecord| user.spec.options.root_disk().is_some_and(|disk| disk.source == mount.source);
            // A root disk volume has a special layout, so no other machine may write to it.
            let is_exclusive = |user: &MachineRecord| !self.has_groups() || mount.is_root_disk() || is_disk(user);
            let writes = |user: &&MachineRecord| user.id != id && user.spec.options.writes_to(Some(&name));
            if let Some(other) = self.users_of(volume).into_iter().filter(writes).find(|user| is_exclusive(user)) {
                let message = match self.has_groups() {
                    false => reason!(VolumeHasWriter, other.name, name),
                    true if is_disk(other) => reason!(VolumeIsDisk, name, other.name),
                    true => reason!(DiskHasWriter, other.name, name),
                };
                return refuse(message, reason!(MountReadOnly, name));
            }
        }
        self.check_volume_count(new.len())?;
        let (copies, _) = self.inherited_copies(tenant, spec);
        let new_bytes = new.iter().map(|name| total_bytes(self.initial_bytes(spec, name), copies)).sum();
        self.check_volume_quota(tenant, 0, new_bytes)
    }

    /// The size of a volume that is created because a machine mounts it.
    fn initial_bytes(&self, spec: &MachineSpec, name: &Name) -> u64 {
        let is_store = spec.options.mounts().any(|mount| mount.is_file_store() && mount.source == name.as_str());
        if is_store && self.has_safe_defaults() { InlineFile::STORE_BYTES } else { VOLUME_BYTES_DEFAULT }
    }

    /// Copy count and sync interval for a machine's new volumes. They are taken from a synchronous volume or its root
    /// disk volume, because a single volume without a copy would prevent failover.
    fn inherited_copies(&self, tenant: &Name, spec: &MachineSpec) -> (u32, u64) {
        if let Some(synchronous) = self.synchronous_mount(tenant, spec) {
            return (synchronous.desired_copies, synchronous.interval_ms);
        }
        let disk = spec.options.root_disk().and_then(|mount| self.volume_by_name(tenant, &mount.volume()?));
        disk.filter(|_| self.settings.feature_level >= INHERITED_COPIES_LEVEL)
            .map_or((0, VOLUME_SYNC_INTERVAL_MS), |disk| (disk.stated_copies().unwrap_or(0), disk.interval_ms))
    }

    /// Like [`State::check_volumes`], for a machine whose spec changes.
    pub(super) fn check_volume_changes(&self, machine: &MachineRecord, spec: &MachineSpec) -> Result<(), Refusal> {
        let changed = || MachineRecord { spec: spec.clone(), ..machine.clone() };
        if spec.options.volumes == machine.spec.options.volumes {
            return if spec.pinned == machine.spec.pinned { Ok(()) } else { self.check_group(&changed()) };
        }
        if machine
            .placement
            .is_some_and(|placement| placement.active_move.is_some() || unsettled_move(&placement).is_some())
        {
            return Err(unsettled_move_error(machine));
        }
        let at = machine.placement.map(|placement| placement.node);
        self.check_volumes((machine.id, &machine.tenant), spec, at)?;
        let changed = changed();
        self.check_group(&changed)?;
        self.migrating_peer(&changed).map_or(Ok(()), |other| Err(unsettled_move_error(other)))
    }

    fn check_volume_count(&self, new: usize) -> Result<(), Refusal> {
        let limit = if self.has_large_tables() { VOLUMES_MAX } else { VOLUMES_MAX_LEVEL_4 };
        if self.volumes.len() + new <= limit {
            return Ok(());
        }
        Err(Refusal::new(Code::Limit, reason!(VolumeLimit, limit)).hint(reason!(DeleteVolumes)))
    }

    /// Creates any volumes that the machine mounts and that do not exist yet.
    pub(super) fn create_missing_volumes(&mut self, machine: MachineId, tenant: &Name, spec: &MachineSpec) {
        let names: BTreeSet<Name> = spec.options.mounts().filter_map(|mount| mount.volume()).collect();
        for name in names {
            if self.volume_by_name(tenant, &name).is_some() {
                continue;
            }
            // Derive the id deterministically. The entry's index gives a reused name a different id.
            let mut hash = blake3::Hasher::new();
            hash.update(&machine.0).update(&self.revision().to_le_bytes()).update(name.as_str().as_bytes());
            let mut id = VolumeId::default();
            id.0.copy_from_slice(&hash.finalize().as_bytes()[..16]);
            let size_bytes = self.initial_bytes(spec, &name);
            let key = (id, tenant.clone(), name);
            let mut volume = VolumeRecord::new(key, size_bytes, self.inherited_copies(tenant, spec), self.now_ms());
            let disk = spec.options.root_disk().and_then(|mount| self.volume_by_name(tenant, &mount.volume()?));
            if let Some(disk) = disk {
                inherit_replication(&mut volume, disk);
            }
            if let Some(synchronous) = self.synchronous_mount(tenant, spec) {
                volume.options.replication = synchronous.options.replication;
            }
            self.put_volume(volume);
        }
    }

    /// Whether a volume's primary should move to `node` with `machine`. False if another writer stays on a different
    /// node.
    fn primary_follows(&self, machine: &MachineRecord, volume: &VolumeRecord, node: NodeId) -> bool {
        let stays = |user: &MachineRecord| match user.placement {
            // A machine that is being deleted does not start again.
            Some(at) if self.has_groups() => at.node != node && user.desired != Desired::Deleted,
            placement => placement.is_some(),
        };
        let mut others = self.users_of(volume).into_iter().filter(|user| user.id != machine.id && stays(user));
        !others.any(|user| self.may_write(user, volume))
    }

    /// Makes a machine's new owner the primary of its volumes. Machines that share those volumes must already have been
    /// assigned to that node.
    pub(super) fn move_primaries(&mut self, id: MachineId, node: NodeId) {
        let Some(machine) = self.machines.get(&id) else { return };
        let is_elsewhere = |volume: &&VolumeRecord| {
            volume.options.outside.is_none() && volume.primary.is_none_or(|primary| primary.node != node)
        };
        let volumes = self.mounts_of(machine).map(|(_, volume)| volume);
        let moved = volumes.filter(is_elsewhere).filter(|volume| self.primary_follows(machine, volume, node));
        let moved: Vec<VolumeRecord> = moved.cloned().collect();
        for volume in moved {
            self.clear_start_backoffs(&volume);
            self.put_volume(self.handed_over(&volume, node));
        }
    }

    fn handed_over(&self, volume: &VolumeRecord, to: NodeId) -> VolumeRecord {
        let primary = next_primary(restore::failover_primary(volume), to, self.now_ms());
        VolumeRecord { primary: Some(primary), ..volume.clone() }
    }

    /// Marks a machine's volumes as settled when its node confirms that the machine runs. Also clears `lost`, since the
    /// machine could not have started without the volume.
    ///
    /// Skips volumes that were assigned after the placement. The node may not have seen them yet, and reports them
    /// separately.
    pub(super) fn settle_volumes(&mut self, id: MachineId) {
        let Some(machine) = self.machines.get(&id) else { return };
        let Some(placement) = machine.placement else { return };
        let unsettled = |volume: &VolumeRecord| {
            let needs_settling =
                |primary: VolumePrimary| primary.lost || (!primary.settled && primary.since_ms <= placement.since_ms);
            volume.primary.is_some_and(|primary| primary.node == placement.node && needs_settling(primary))
        };
        let volumes = self.mounts_of(machine).map(|(_, volume)| volume);
        let unsettled: Vec<VolumeRecord> = volumes.filter(|volume| unsettled(volume)).cloned().collect();
        unsettled.into_iter().for_each(|volume| self.put_volume(mark_settled(volume)));
    }

    pub(super) fn apply_volume(&mut self, sender: &Actor, command: &VolumeCommand) -> Result<Outcome, Refusal> {
        let actor = sender.node;
        if let VolumeCommand::SetPrimary { volume, epoch, to } = *command
            && self.is_movable_standby(volume)
        {
            return self.move_standby(actor, (volume, epoch), to);
        }
        self.check_target_not_external(command)?;
        match command {
            VolumeCommand::Create { .. } => self.create_volume(command),
            VolumeCommand::Change { tenant, name, size_bytes, copies, sync_interval_ms, expected_revision } => {
                let volume = self.require_volume(tenant, name, *expected_revision)?;
                let changed = VolumeRecord {
                    size_bytes: size_bytes.unwrap_or(volume.size_bytes),
                    interval_ms: sync_interval_ms.unwrap_or(volume.interval_ms),
                    ..self.with_stated_copies(volume.clone(), *copies)
                };
                self.change_volume(changed)
            }
            VolumeCommand::Restore { tenant, name, from, expected_revision } => {
                self.restore_volume((tenant, name), from, *expected_revision)
            }
            VolumeCommand::Delete { tenant, name, expected_revision } => {
                self.delete_volume(tenant, name, *expected_revision)
            }
            VolumeCommand::ReportCopies { volume, epoch, copies } => {
                self.record_copies(actor, (*volume, *epoch), copies)
            }
            VolumeCommand::Settle { volume, epoch } => self.settle_volume(actor, *volume, *epoch),
            VolumeCommand::Import { .. } => self.import_volume(actor, command),
            VolumeCommand::CreateTenantWithVolumeQuota { name, parent, quota, volume_bytes } => {
                let extension = QuotaExtension { volume_bytes: Some(*volume_bytes) };
                self.create_tenant(name, parent.as_ref(), Quota { later: extension, ..*quota })
            }
            VolumeCommand::Schedule { tenant, name, plan, expected_revision } => {
                self.schedule_backups((tenant, name), plan.as_deref(), *expected_revision)
            }
            VolumeCommand::BackedUp { volume, epoch, created_ms, problem } => {
                self.record_backup(actor, (*volume, *epoch), *created_ms, problem.as_deref())
            }
            VolumeCommand::Damaged { volume, epoch, reason, is_mountable } => {
                self.report_damage(actor, (*volume, *epoch), reason.as_deref(), *is_mountable)
            }
            VolumeCommand::Repair { tenant, name, accept_damage, to, expected_revision } => {
                self.repair_volume((tenant, name), *accept_damage, *to, *expected_revision)
            }
            VolumeCommand::Lost { volume, epoch } => self.record_content_loss(actor, *volume, *epoch),
            VolumeCommand::Resume { volume, epoch, as_of_ms } => {
                self.resume_from_copy(actor, (*volume, *epoch), *as_of_ms)
            }
            VolumeCommand::Failover(request) => self.apply_failover(actor, request),
            VolumeCommand::Maintenance(request) => self.apply_maintenance(sender, request),
            VolumeCommand::Sync(request) => self.apply_sync(actor, request),
            VolumeCommand::SetPrimary { volume, epoch, to } => self.set_volume_primary(actor, (*volume, *epoch), *to),
            VolumeCommand::RestoreRetained(ask) => self.restore_retained(ask),
            VolumeCommand::Configure(request) => self.configure_volume(request),
            VolumeCommand::SetOrigin(request) => self.set_origin(request),
            VolumeCommand::Group(request) => self.apply_volume_group(request),
            VolumeCommand::Mount(ask) => self.create_external_volume(ask),
            VolumeCommand::Forget { volume } => self.release_deleted_volume(actor, *volume, Retention::Done),
            VolumeCommand::PassRetention { volume } => self.release_deleted_volume(actor, *volume, Retention::Failed),
            VolumeCommand::Undelete(request) => self.undelete_volume(request),
        }
    }

    fn require_volume(&self, tenant: &Name, name: &Name, expected: Option<u64>) -> Result<&VolumeRecord, Refusal> {
        check_name("volume", name)?;
        let volume = self.volume_by_name(tenant, name).ok_or_else(|| {
            volume_error(Code::NotFound, name, reason!(VolumeNotFound, tenant, name)).hint(reason!(ListVolumes))
        })?;
        check_revision(expected, volume.revision)?;
        Ok(volume)
    }

    /// Checks that the cluster has a separate node for each copy, besides the primary.
    fn check_copy_count(&self, copies: u32) -> Result<(), Refusal> {
        let others = self.nodes.len().saturating_sub(1);
        if copies as usize <= others {
            return Ok(());
        }
        let message = reason!(TooFewNodesForCopies, copies, others);
        Err(Refusal::new(Code::Capacity, message).field("copies", copies).hint(reason!(ReduceCopies)))
    }

    /// Checks that a volume with this name can be created.
    fn check_new_volume(&self, id: VolumeId, (tenant, name): (&Name, &Name), copies: u32) -> Result<(), Refusal> {
        self.check_volume_name_free((tenant, name), self.volumes.contains_key(&id))?;
        self.check_copy_count(copies)
    }

    fn check_volume_name_free(&self, (tenant, name): (&Name, &Name), is_id_taken: bool) -> Result<(), Refusal> {
        check_name("name", name)?;
        self.tenant_of(tenant)?;
        if self.volume_by_name(tenant, name).is_some() || is_id_taken {
            return Err(
                volume_error(Code::Exists, name, reason!(VolumeExists, tenant, name)).hint(reason!(RenameOrDelete))
            );
        }
        self.check_volume_count(1)
    }

    pub(super) fn create_volume(&mut self, command: &VolumeCommand) -> Result<Outcome, Refusal> {
        let VolumeCommand::Create {
            id,
            tenant,
            name,
            size_bytes,
            copies,
            sync_interval_ms,
            source: source_name,
            snapshot,
        } = command
        else {
            return Err(Refusal::internal("expected a command that creates a volume"));
        };
        self.check_new_volume(*id, (tenant, name), *copies)?;
        let source =
            source_name.as_ref().map(|source_name| self.require_volume(tenant, source_name, None)).transpose()?;
        let size_bytes = source.map_or(*size_bytes, |source| source.size_bytes);
        check_volume(size_bytes, *copies, *sync_interval_ms)?;
        self.check_volume_quota(tenant, 0, total_bytes(size_bytes, *copies))?;
        let primary = source.map(|source| self.primary_for_clone(source)).transpose()?.flatten();
        let snapshot_of = source.filter(|_| *snapshot).map(|source| source.id);
        let key = (*id, tenant.clone(), name.clone());
        let mut volume = VolumeRecord::new(key, size_bytes, (*copies, *sync_interval_ms), self.now_ms());
        if let Some(source) = source {
            inherit_replication(&mut volume, source);
            volume.options.grow_to_bytes = source.options.grow_to_bytes;
            volume.options.constraints.clone_from(&source.options.constraints);
            volume.options.preferences.clone_from(&source.options.preferences);
        }
        self.put_volume(VolumeRecord { snapshot_of, primary, ..volume });
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// The initial primary of a clone. It is on the same node as the source, where the content is read. `None` if the
    /// source has no content yet.
    fn primary_for_clone(&self, source: &VolumeRecord) -> Result<Option<VolumePrimary>, Refusal> {
        let Some(primary) = source.primary.filter(|primary| primary.settled || primary.origin != EpochOrigin::Empty)
        else {
            return Ok(None);
        };
        if !primary.settled || primary.lost || !self.nodes.contains_key(&primary.node) {
            let message = reason!(VolumeDataPending, source.name);
            return Err(volume_error(Code::InUse, &source.name, message).hint(reason!(WaitForVolume)));
        }
        if source.damage().is_some() {
            return Err(volume_error(Code::InUse, &source.name, reason!(VolumeDamaged, source.name))
                .hint(reason!(RepairVolume, source.name)));
        }
        let origin = EpochOrigin::Volume(source.id);
        Ok(Some(VolumePrimary {
            epoch: 1,
            origin,
            previous_node: None,
            settled: false,
            since_ms: self.now_ms(),
            ..primary
        }))
    }

    pub(super) fn change_volume(&mut self, mut changed: VolumeRecord) -> Result<Outcome, Refusal> {
        let Some(volume) = self.volumes.get(&changed.id).filter(|volume| **volume != changed) else {
            return Ok(Outcome::Done { revision: changed.revision });
        };
        if changed.size_bytes < volume.size_bytes {
            let message = reason!(VolumeShrink, volume.name, units::bytes(volume.size_bytes, false));
            return Err(Refusal::new(Code::Invalid, message)
                .field("size", units::bytes(changed.size_bytes, false))
                .hint(reason!(CopyToSmallerVolume)));
        }
        check_volume(changed.size_bytes, changed.desired_copies, changed.interval_ms)?;
        if changed.desired_copies > volume.desired_copies {
            self.check_copy_count(changed.desired_copies)?;
        }
        self.check_copy_removal(volume, changed.desired_copies)?;
        if volume.desired_copies == 0 {
            changed.options.replication = self.inherited_mode(&changed);
        }
        replication::check_has_copy(&changed)?;
        let [before, after] = [volume, &changed].map(|volume| total_bytes(volume.size_bytes, volume.desired_copies));
        if after > before {
            self.check_volume_quota(&volume.tenant, before, after)?;
        }
        self.put_volume(changed);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Returns the volume. Fails unless `actor` is its primary in `epoch`.
    fn volume_on_primary(&self, actor: NodeId, id: VolumeId, epoch: u64) -> Result<&VolumeRecord, Refusal> {
        let is_primary = |volume: &&VolumeRecord| {
            volume.primary.is_some_and(|primary| (primary.node, primary.epoch) == (actor, epoch))
        };
        let volume = self.volumes.get(&id).filter(is_primary).filter(|volume| !volume.deleted);
        volume.ok_or_else(|| {
            let message = reason!(NotPrimary, id.short(), epoch);
            Refusal::new(Code::StaleEpoch, message).field("epoch", epoch)
        })
    }

    fn settle_volume(&mut self, actor: NodeId, id: VolumeId, epoch: u64) -> Result<Outcome, Refusal> {
        let volume = self.volume_on_primary(actor, id, epoch)?;
        if volume.primary.is_some_and(|primary| primary.settled) {
            return Ok(Outcome::Done { revision: volume.revision });
        }
        self.check_siblings_intact(volume)?;
        self.record_copies(actor, (id, epoch), &[])
    }

    fn record_copies(
        &mut self,
        actor: NodeId,
        (id, epoch): (VolumeId, u64),
        copies: &[NodeId],
    ) -> Result<Outcome, Refusal> {
        let volume = self.volume_on_primary(actor, id, epoch)?;
        if copies.len() > VOLUME_COPIES_MAX as usize {
            return Err(
                Refusal::new(Code::Invalid, reason!(CopyLimit, VOLUME_COPIES_MAX)).field("copies", copies.len())
            );
        }
        let others: BTreeSet<NodeId> =
            copies.iter().copied().filter(|node| *node != actor && self.nodes.contains_key(node)).collect();
        if others.is_empty() && self.keeps_copies_for_repair(volume) {
            return Ok(Outcome::Done { revision: volume.revision });
        }
        let copies = others.into_iter().map(|node| VolumeCopy { node, epoch }).collect();
        let updated = VolumeRecord { copies, ..mark_settled(volume.clone()) };
        if updated == *volume {
            return Ok(Outcome::Done { revision: volume.revision });
        }
        self.put_volume(updated);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Stores a changed record, or removes it if the volume is deleted and no node has its data any more.
    fn put_or_drop_volume(&mut self, volume: VolumeRecord) {
        if volume.deleted {
            self.volume_origins.remove(&volume.id);
        }
        if volume.deleted && holder_nodes(&volume).next().is_none() {
            self.drop_volume(volume.id);
        } else {
            self.put_volume(volume);
        }
    }

    /// Adds or replaces a record and updates the index. The record gets the entry's index as its revision.
    pub(super) fn put_volume(&mut self, volume: VolumeRecord) {
        let mut volume = self.with_current_set(volume);
        volume.options.trails_sync_peer = self.trails_sync_peer(&volume);
        volume.options.lineage = self.backup_lineage();
        if self.index.pending_clones.contains_key(&volume.id)
            && self.volumes.get(&volume.id).is_some_and(|old| scheduled_snapshots::ends_snapshots(old, &volume))
        {
            self.cancel_scheduled_snapshots(volume.id);
        }
        self.drop_volume(volume.id);
        self.charge_volume(&volume, true);
        let volume = VolumeRecord { revision: self.revision(), ..volume };
        if !volume.deleted {
            self.index.volume_names.insert((volume.tenant.clone(), volume.name.clone()), volume.id);
        }
        for node in holder_nodes(&volume) {
            self.index.volumes_on.entry(node).or_default().insert(volume.id);
        }
        if let Some(source) = pending_source(&volume) {
            self.index.pending_clones.entry(source).or_default().insert(volume.id);
        }
        self.volumes.insert(volume.id, volume);
    }

    pub(super) fn drop_volume(&mut self, id: VolumeId) {
        let Some(volume) = self.volumes.remove(&id) else { return };
        self.charge_volume(&volume, false);
        let name = (volume.tenant.clone(), volume.name.clone());
        if self.index.volume_names.get(&name) == Some(&id) {
            self.index.volume_names.remove(&name);
        }
        for node in holder_nodes(&volume) {
            let Some(on_node) = self.index.volumes_on.get_mut(&node) else { continue };
            on_node.remove(&id);
            if on_node.is_empty() {
                self.index.volumes_on.remove(&node);
            }
        }
        if let Some(source) = pending_source(&volume)
            && let Some(clones) = self.index.pending_clones.get_mut(&source)
        {
            clones.remove(&id);
            if clones.is_empty() {
                self.index.pending_clones.remove(&source);
            }
        }
    }

    /// Adds or subtracts a volume's size in the usage of its tenant and that tenant's ancestors.
    fn charge_volume(&mut self, volume: &VolumeRecord, add: bool) {
        if volume.deleted {
            return;
        }
        let bytes = total_bytes(volume.size_bytes, volume.desired_copies);
        self.update_usage(&volume.tenant, |usage| {
            usage.volume_bytes =
                if add { usage.volume_bytes.saturating_add(bytes) } else { usage.volume_bytes.saturating_sub(bytes) };
        });
    }

    /// Adds or removes a machine as a user of its volumes.
    pub(super) fn index_volume_user(&mut self, machine: &MachineRecord, add: bool) {
        let detached = machine.spec.options.history.detached_volumes().iter().cloned();
        for name in machine.spec.options.mounts().filter_map(|mount| mount.volume()).chain(detached) {
            let key = (machine.tenant.clone(), name);
            let users = self.index.volume_users.entry(key.clone()).or_default();
            if add {
                users.insert(machine.id);
            } else {
                users.remove(&machine.id);
            }
            if users.is_empty() {
                self.index.volume_users.remove(&key);
            }
        }
    }

    /// Checks the volume invariants, including that all writers are on the primary. Below feature level 4, a volume has
    /// at most one writer.
    pub(super) fn check_volume_invariants(&self) -> Result<(), Violation> {
        for (id, volume) in &self.volumes {
            let name = &volume.name;
            if volume.id != *id
                || volume.primary.is_some_and(|primary| primary.settled && primary.previous_node.is_some())
            {
                return Err(Invariant::Volumes.violated(format!(
                    "volume {name} is stored under the wrong key, or still lists a previous primary after a \
                     completed handover"
                )));
            }
            if !volume.deleted && self.volume_by_name(&volume.tenant, name).map(|found| found.id) != Some(*id) {
                return Err(
                    Invariant::Volumes.violated(format!("two volumes of tenant {} are named {name}", volume.tenant))
                );
            }
            if volume.options.outside.is_some() {
                external::check_invariants(volume)?;
                continue;
            }
            let writes = |user: &&MachineRecord| user.spec.options.writes_to(Some(name));
            let writers: Vec<&MachineRecord> = self.users_of(volume).into_iter().filter(writes).collect();
            let are_too_many = writers.len() > 1 && !self.has_groups();
            if are_too_many || writers.iter().any(|writer| !writer.spec.exclusive) {
                return Err(Invariant::Volumes
                    .violated(format!("volume {name} has too many writers, or has a writer that holds no lease")));
            }
            // A machine that is being deleted stays behind when the rest of its group moves.
            let writers = writers.iter().filter(|writer| !self.has_groups() || writer.desired != Desired::Deleted);
            let mut owners = writers.filter_map(|writer| Some(writer.placement?.node));
            // The primary may already have changed if the machine's node was removed.
            let is_elsewhere = |owner: NodeId| {
                self.nodes.contains_key(&owner) && volume.primary.is_none_or(|primary| primary.node != owner)
            };
            if owners.any(is_elsewhere) {
                return Err(
                    Invariant::Volumes.violated(format!("volume {name} has a writer on a node other than its primary"))
                );
            }
        }
        Ok(())
    }
}

fn volume_error(code: Code, name: &Name, message: Reason) -> Refusal {
    Refusal::new(code, message).field("volume", name)
}
