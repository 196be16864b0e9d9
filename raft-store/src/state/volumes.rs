//! Volumes: the nodes with the content of each volume, and the nodes with good copies.
//!
//! The content of a volume is on one node, its home. The home follows the machines that write to the volume: every change of
//! their owner also changes the home, in the same entry, and says with which content the new epoch begins. So no node can
//! take an older content, or none, for the present one. A copy is good if it is from the home's epoch. Until the new home is
//! settled, a copy from the epoch before is good, too, since no node has relied on later writes.
//!
//! Volumes need feature level 3. Machines without volumes are treated as before at every level.

pub(super) mod backups;
mod damage;
mod deletion;
mod group;
mod homes;
pub(super) mod impact;
mod last;
mod lost;
mod outside;
mod peers;
mod restore;

use std::collections::BTreeSet;

use fabric::ids::{MachineId, NodeId, VolumeId};
use fabric::model::{
    Beginning, Desired, LaterQuota, MachineRecord, MachineSpec, Name, Quota, VOLUME_BYTES, VOLUME_COPIES_MAX,
    VOLUME_EVERY_MS, VolumeCopy, VolumeHome, VolumeMount, VolumeRecord, check_volume,
};
use fabric::rpc::Refusal;

use self::deletion::Retention;
use super::groups::good_copies;
use super::placing::{not_settled, unsettled};
use super::{Company, State, check_name, check_revision, words};
use crate::codes;
use crate::command::{Outcome, VolumeCommand};

/// Most volumes, including snapshots.
pub(super) const VOLUMES_MAX: usize = 20_000;
/// From this feature level on, a machine's new volumes get as many copies as its disk.
const INHERITED_COPIES_LEVEL: u32 = 5;

/// The nodes that hold any part of a volume, according to the ledger.
fn holders(volume: &VolumeRecord) -> impl Iterator<Item = NodeId> + '_ {
    let home = volume.home.iter().flat_map(|home| std::iter::once(home.node).chain(home.from));
    home.chain(volume.copies.iter().map(|copy| copy.node))
}

/// The home that follows another one. If the last epoch was never settled, no node has relied on its content.
fn next_home(last: Option<VolumeHome>, node: NodeId, since_ms: u64) -> VolumeHome {
    let (begins, from) = (Beginning::Empty, None);
    let home = VolumeHome { node, epoch: 1, begins, from, settled: false, lost: false, since_ms };
    let Some(last) = last else { return home };
    VolumeHome {
        epoch: last.epoch + 1,
        begins: if last.settled { Beginning::Epoch(last.epoch) } else { last.begins },
        from: if last.settled { Some(last.node).filter(|_| !last.lost) } else { last.from },
        ..home
    }
}

/// The volume from whose content this one is being made.
fn source_of(volume: &VolumeRecord) -> Option<VolumeId> {
    match volume.home.filter(|home| !home.settled && !volume.deleted)?.begins {
        Beginning::Volume(source) => Some(source),
        Beginning::Empty | Beginning::Epoch(_) => None,
    }
}

/// Bytes that a volume may use on all its nodes together.
fn space(size_bytes: u64, copies: u32) -> u64 {
    size_bytes.saturating_mul(1 + u64::from(copies))
}

/// The volume once its home has settled: older copies are no longer good.
fn settled(mut volume: VolumeRecord) -> VolumeRecord {
    if let Some(home) = &mut volume.home {
        (home.settled, home.from, home.lost) = (true, None, false);
        let (node, epoch) = (home.node, home.epoch);
        volume.copies.retain(|copy| copy.epoch == epoch && copy.node != node);
    }
    volume
}

/// The volume without the parts on a node. A home stays unless the volume is deleted, since it says where the content was.
fn without(mut volume: VolumeRecord, node: NodeId) -> VolumeRecord {
    volume.copies.retain(|copy| copy.node != node);
    volume.home = volume.home.filter(|home| home.node != node || !volume.deleted);
    if let Some(home) = &mut volume.home {
        home.from = home.from.filter(|from| *from != node);
    }
    volume
}

/// A machine that writes to a volume needs a lease, so that no other machine can write to it at the same time.
pub(super) fn leased(spec: MachineSpec) -> MachineSpec {
    MachineSpec { exclusive: spec.exclusive || spec.options.writes_to(None), ..spec }
}

impl State {
    /// The tenant's volume with that name.
    pub fn volume_by_name(&self, tenant: &Name, name: &Name) -> Option<&VolumeRecord> {
        self.volumes.get(self.index.volume_names.get(&(tenant.clone(), name.clone()))?)
    }

    /// The volumes of a tenant by name, including snapshots, without those of tenants below it.
    pub fn volumes_of(&self, tenant: &Name) -> impl Iterator<Item = &VolumeRecord> + '_ {
        let tenant = tenant.clone();
        // The smallest possible name, so that the range begins with the tenant's first volume.
        let first: Option<Name> = "0".parse().ok();
        first.into_iter().flat_map(move |first| {
            let owner = tenant.clone();
            self.index
                .volume_names
                .range((tenant.clone(), first)..)
                .take_while(move |((t, _), _)| *t == owner)
                .filter_map(move |(_, id)| self.volumes.get(id))
        })
    }

    /// The volumes of which a node holds any part, including deleted ones.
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
        // Another volume may have the name of a deleted one.
        let users = users.filter(|_| !volume.deleted);
        users.into_iter().flatten().filter_map(|id| self.machines.get(id)).collect()
    }

    /// Checks that a machine can take its volumes along to another node, with the machines that share them.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn check_travel(&self, machine: &MachineRecord, to: NodeId) -> Result<(), Refusal> {
        let company = self.moved_with(machine);
        company.machines().iter().try_for_each(|machine| self.check_folders(machine, to))?;
        let at = machine.placement.map(|placement| placement.node);
        for volume in company.volumes() {
            let Some(home) = volume.home.filter(|home| home.node != to) else { continue };
            if home.lost && Some(home.node) == at {
                // The node has no content that could be sent.
                self.check_copy((machine, &company), volume, to)?;
                continue;
            }
            let refuse = |words: String| Err(Refusal::new(codes::IN_USE, words).field("machine", &machine.name));
            if Some(home.node) != at {
                let words = format!("its volume {} is on {}", volume.name, self.name_of(home.node));
                return refuse(words).map_err(|refusal| {
                    refusal.hint(format!("smartnode machine move {} --to {}", machine.name, self.name_of(home.node)))
                });
            }
            if let Some(other) = self.staying_user(&company, volume) {
                let words = format!("machine {} uses the volume {}, too", other.name, volume.name);
                return refuse(words).map_err(|refusal| refusal.hint(self.how_to_free(other)));
            }
            self.check_unread(volume)?;
        }
        Ok(())
    }

    /// A machine that keeps a volume on its node, because it uses the volume and does not move with these machines.
    fn staying_user(&self, company: &Company<'_>, volume: &VolumeRecord) -> Option<&MachineRecord> {
        let along = company.ids();
        let stays = |user: &&MachineRecord| {
            let writes = user.spec.options.writes_to(Some(&volume.name));
            // A machine that has no node yet follows the volume.
            let is_there = !self.has_groups() || user.placement.map(|at| at.node) == volume.home.map(|home| home.node);
            let uses = user.desired == Desired::Running || (user.placement.is_some() && writes);
            uses && is_there && !along.contains(&user.id)
        };
        self.users_of(volume).into_iter().find(stays)
    }

    /// The command by which a user lets a volume leave its node, if this machine keeps it there.
    fn how_to_free(&self, machine: &MachineRecord) -> String {
        match machine.desired {
            Desired::Deleted if self.has_groups() => "it is being deleted: try again in a moment".to_owned(),
            _ => format!("stop it first: smartnode machine stop {}", machine.name),
        }
    }

    /// Refuses while another volume is being made from this one, which must stay on its node until then.
    fn check_unread(&self, volume: &VolumeRecord) -> Result<(), Refusal> {
        let made = self.index.made_from.get(&volume.id).and_then(BTreeSet::first);
        match made.and_then(|other| self.volumes.get(other)) {
            Some(other) => {
                let words = format!("{} is being made from volume {}", other.name, volume.name);
                let is_damaged = |volume: &VolumeRecord| volume.damage().is_some();
                let is_stuck = is_damaged(volume) || self.volumes_beside(volume).into_iter().any(is_damaged);
                // A restore also reads from another volume, but its target must not be deleted.
                let hint = match is_stuck && other.home.is_some_and(|home| home.epoch == 1) {
                    true => format!("damaged data cannot be copied; to cancel: smartnode volume delete {}", other.name),
                    false => "try again when that is done".to_owned(),
                };
                Err(refused(codes::IN_USE, &volume.name, words).hint(hint))
            }
            None => Ok(()),
        }
    }

    /// Refuses a machine whose volumes cannot be provided. `at` is its owner, which must already have them.
    pub(super) fn check_volumes(
        &self,
        (id, tenant): (MachineId, &Name),
        spec: &MachineSpec,
        at: Option<NodeId>,
    ) -> Result<(), Refusal> {
        outside::check_named(spec)?;
        let mut new = BTreeSet::new();
        for mount in spec.options.mounts() {
            let Some(name) = mount.volume() else { continue };
            let Some(volume) = self.volume_by_name(tenant, &name) else {
                new.insert(name);
                continue;
            };
            if let Some(outside) = &volume.options.outside {
                self.check_use(&mount, outside, at)?;
                continue;
            }
            let refuse = |words: String, hint: String| Err(refused(codes::IN_USE, &name, words).hint(hint));
            let elsewhere = volume.home.filter(|home| home.settled || home.begins != Beginning::Empty);
            if let (Some(home), Some(at)) = (elsewhere, at)
                && home.node != at
            {
                let owner = self.name_of(home.node);
                return refuse(
                    format!("the volume {name} is on {owner}"),
                    format!("move the machine to {owner} first"),
                );
            }
            if mount.read_only {
                continue;
            }
            if volume.snapshot_of.is_some() {
                let words = format!("{name} is a snapshot, and only to be read");
                return refuse(words, format!("smartnode volume clone {name} NEW-NAME, or {name}:PATH:ro"));
            }
            let is_disk =
                |user: &MachineRecord| user.spec.options.disk().is_some_and(|disk| disk.source == mount.source);
            // A machine's disk has a layout of its own, into which no other machine may write.
            let is_alone = |user: &MachineRecord| !self.has_groups() || mount.is_disk() || is_disk(user);
            let writes = |user: &&MachineRecord| user.id != id && user.spec.options.writes_to(Some(&name));
            if let Some(other) = self.users_of(volume).into_iter().filter(writes).find(|user| is_alone(user)) {
                let words = match self.has_groups() {
                    false => format!("machine {} writes to the volume {name}, and only one machine can", other.name),
                    true if is_disk(other) => format!("the volume {name} is the disk of machine {}", other.name),
                    true => format!(
                        "machine {} writes to the volume {name}, so it cannot be the disk of another one",
                        other.name
                    ),
                };
                return refuse(words, format!("others can read it: {name}:PATH:ro"));
            }
        }
        self.check_count(new.len())?;
        let (copies, _) = self.inherited_copies(tenant, spec);
        self.check_space(tenant, 0, space(VOLUME_BYTES, copies) * new.len() as u64)
    }

    /// Copy count and sync interval for a machine's new volumes. They match its disk, because one volume without a copy
    /// would prevent the failover.
    fn inherited_copies(&self, tenant: &Name, spec: &MachineSpec) -> (u32, u64) {
        let disk = spec.options.disk().and_then(|mount| self.volume_by_name(tenant, &mount.volume()?));
        disk.filter(|_| self.settings.feature_level >= INHERITED_COPIES_LEVEL)
            .map_or((0, VOLUME_EVERY_MS), |disk| (disk.copies_wanted, disk.every_ms))
    }

    /// The same for a machine that gets another spec.
    pub(super) fn check_new_volumes(&self, machine: &MachineRecord, spec: &MachineSpec) -> Result<(), Refusal> {
        let changed = || MachineRecord { spec: spec.clone(), ..machine.clone() };
        if spec.options.volumes == machine.spec.options.volumes {
            return if spec.pinned == machine.spec.pinned { Ok(()) } else { self.check_group(&changed()) };
        }
        if machine.placement.is_some_and(|placement| placement.moving.is_some() || unsettled(&placement).is_some()) {
            return Err(not_settled(machine));
        }
        let at = machine.placement.map(|placement| placement.node);
        self.check_volumes((machine.id, &machine.tenant), spec, at)?;
        let changed = changed();
        self.check_group(&changed)?;
        self.on_its_way(&changed).map_or(Ok(()), |other| Err(not_settled(other)))
    }

    fn check_count(&self, new: usize) -> Result<(), Refusal> {
        if self.volumes.len() + new <= VOLUMES_MAX {
            return Ok(());
        }
        Err(Refusal::new(codes::LIMIT, format!("there are {VOLUMES_MAX} volumes and snapshots, and no more fit"))
            .hint("delete some: `smartnode volume list`, `smartnode volume delete NAME`"))
    }

    /// Creates the volumes of a machine that do not exist yet.
    pub(super) fn make_volumes(&mut self, machine: MachineId, tenant: &Name, spec: &MachineSpec) {
        let names: BTreeSet<Name> = spec.options.mounts().filter_map(|mount| mount.volume()).collect();
        for name in names {
            if self.volume_by_name(tenant, &name).is_some() {
                continue;
            }
            // No random numbers are drawn here. With the entry's index, a volume whose name is used again gets another id.
            let mut hash = blake3::Hasher::new();
            hash.update(&machine.0).update(&self.revision().to_le_bytes()).update(name.as_str().as_bytes());
            let mut id = VolumeId::default();
            id.0.copy_from_slice(&hash.finalize().as_bytes()[..16]);
            let key = (id, tenant.clone(), name);
            self.put_volume(VolumeRecord::new(key, VOLUME_BYTES, self.inherited_copies(tenant, spec), self.now_ms()));
        }
    }

    /// Whether a volume's home follows a machine to its new node: no other machine that writes to the volume stays
    /// elsewhere. If the machine only reads, the home follows those that write.
    fn follows(&self, machine: &MachineRecord, volume: &VolumeRecord, node: NodeId) -> bool {
        let stays = |user: &MachineRecord| match user.placement {
            // A machine that is being deleted does not start again.
            Some(at) if self.has_groups() => at.node != node && user.desired != Desired::Deleted,
            placement => placement.is_some(),
        };
        let mut others = self.users_of(volume).into_iter().filter(|user| user.id != machine.id && stays(user));
        !others.any(|user| user.spec.options.writes_to(Some(&volume.name)))
    }

    /// Makes the new owner of a machine the home of its volumes. Machines that share them must have that owner, too.
    pub(super) fn bring_volumes(&mut self, id: MachineId, node: NodeId) {
        let Some(machine) = self.machines.get(&id) else { return };
        let away = |volume: &&VolumeRecord| {
            volume.options.outside.is_none() && volume.home.is_none_or(|home| home.node != node)
        };
        let volumes = self.mounts_of(machine).map(|(_, volume)| volume);
        let brought = volumes.filter(away).filter(|volume| self.follows(machine, volume, node));
        let brought: Vec<VolumeRecord> = brought.cloned().collect();
        let since_ms = self.now_ms();
        for volume in brought {
            self.end_back_offs(&volume);
            let home = next_home(restore::failover_home(&volume), node, since_ms);
            self.put_volume(VolumeRecord { home: Some(home), ..volume });
        }
    }

    /// The owner of a machine has it in its desired state. This settles volumes whose homes moved there with it, or earlier; the
    /// owner reports later ones itself, since it may not know them yet. A lost volume is back, or the machine would not start.
    pub(super) fn settle_volumes(&mut self, id: MachineId) {
        let Some(machine) = self.machines.get(&id) else { return };
        let Some(placement) = machine.placement else { return };
        let open = |volume: &VolumeRecord| {
            let is_open = |home: VolumeHome| home.lost || (!home.settled && home.since_ms <= placement.since_ms);
            volume.home.is_some_and(|home| home.node == placement.node && is_open(home))
        };
        let volumes = self.mounts_of(machine).map(|(_, volume)| volume);
        let open: Vec<VolumeRecord> = volumes.filter(|volume| open(volume)).cloned().collect();
        open.into_iter().for_each(|volume| self.put_volume(settled(volume)));
    }

    /// Carries out a request about a volume.
    pub(super) fn volume(&mut self, actor: NodeId, command: &VolumeCommand) -> Result<Outcome, Refusal> {
        self.check_asked(command)?;
        match command {
            VolumeCommand::Create { .. } => self.create_volume(command),
            VolumeCommand::Change { tenant, name, size_bytes, copies, every_ms, expected_revision } => {
                let volume = self.volume_named(tenant, name, *expected_revision)?;
                let changed = VolumeRecord {
                    size_bytes: size_bytes.unwrap_or(volume.size_bytes),
                    copies_wanted: copies.unwrap_or(volume.copies_wanted),
                    every_ms: every_ms.unwrap_or(volume.every_ms),
                    ..volume.clone()
                };
                self.change_volume(changed)
            }
            VolumeCommand::Restore { tenant, name, from, expected_revision } => {
                self.restore_volume((tenant, name), from, *expected_revision)
            }
            VolumeCommand::Delete { tenant, name, expected_revision } => {
                self.delete_volume(tenant, name, *expected_revision)
            }
            VolumeCommand::Settle { volume, epoch, copies } => self.settle_volume(actor, (*volume, *epoch), copies),
            VolumeCommand::Import { .. } => self.import_volume(actor, command),
            VolumeCommand::LimitTenant { name, parent, quota, volume_bytes } => {
                let later = LaterQuota { volume_bytes: Some(*volume_bytes) };
                self.create_tenant(name, parent.as_ref(), Quota { later, ..*quota })
            }
            VolumeCommand::Schedule { tenant, name, plan, expected_revision } => {
                self.schedule_backups((tenant, name), plan.as_deref(), *expected_revision)
            }
            VolumeCommand::BackedUp { volume, epoch, made_ms, problem } => {
                self.note_backup(actor, (*volume, *epoch), *made_ms, problem.as_deref())
            }
            VolumeCommand::Damaged { volume, epoch, reason, is_mountable } => {
                self.report_damage(actor, (*volume, *epoch), reason.as_deref(), *is_mountable)
            }
            VolumeCommand::Repair { tenant, name, accept_damage, to, expected_revision } => {
                self.repair_volume((tenant, name), *accept_damage, *to, *expected_revision)
            }
            VolumeCommand::Lost { volume, epoch } => self.lose_content(actor, *volume, *epoch),
            VolumeCommand::Resume { volume, epoch, .. } => {
                let revision = self.volume_at_home(actor, *volume, *epoch)?.revision;
                Ok(Outcome::Done { revision })
            }
            VolumeCommand::Rehome { volume, epoch, to } => self.rehome_volume(actor, (*volume, *epoch), *to),
            VolumeCommand::RestoreKept(ask) => self.restore_kept(ask),
            VolumeCommand::SetOrigin(request) => self.set_origin(request),
            VolumeCommand::Group(request) => self.volume_group(request),
            VolumeCommand::Mount(ask) => self.mount_volume(ask),
            VolumeCommand::Forget { volume } => self.release_deleted(actor, *volume, Retention::Done),
            VolumeCommand::PassRetention { volume } => self.release_deleted(actor, *volume, Retention::Failed),
            VolumeCommand::Undelete(request) => self.undelete_volume(request),
        }
    }

    fn volume_named(&self, tenant: &Name, name: &Name, expected: Option<u64>) -> Result<&VolumeRecord, Refusal> {
        check_name("volume", name)?;
        let volume = self.volume_by_name(tenant, name).ok_or_else(|| {
            refused(codes::NOT_FOUND, name, format!("tenant {tenant} has no volume {name}"))
                .hint("`smartnode volume list` shows its volumes, `smartnode volume create` makes one")
        })?;
        check_revision(expected, volume.revision)?;
        Ok(volume)
    }

    /// Checks that there are enough nodes, since each copy needs its own.
    fn check_copies(&self, copies: u32) -> Result<(), Refusal> {
        let others = self.nodes.len().saturating_sub(1);
        if copies as usize <= others {
            return Ok(());
        }
        let words = format!("{copies} copies need {copies} nodes beside the volume's own, and there are {others}");
        Err(Refusal::new(codes::CAPACITY, words).field("copies", copies).hint("ask for fewer, or let more nodes join"))
    }

    /// Checks that a volume with this name can be created.
    fn check_new(&self, id: VolumeId, (tenant, name): (&Name, &Name), copies: u32) -> Result<(), Refusal> {
        self.check_available((tenant, name), self.volumes.contains_key(&id))?;
        self.check_copies(copies)
    }

    fn check_available(&self, (tenant, name): (&Name, &Name), is_id_taken: bool) -> Result<(), Refusal> {
        check_name("name", name)?;
        self.tenant_of(tenant)?;
        if self.volume_by_name(tenant, name).is_some() || is_id_taken {
            return Err(refused(codes::EXISTS, name, format!("tenant {tenant} has a volume {name} already"))
                .hint("choose another name, or delete that one first"));
        }
        self.check_count(1)
    }

    fn create_volume(&mut self, command: &VolumeCommand) -> Result<Outcome, Refusal> {
        let VolumeCommand::Create { id, tenant, name, size_bytes, copies, every_ms, of, snapshot } = command else {
            return Err(Refusal::internal("another command makes no volume"));
        };
        self.check_new(*id, (tenant, name), *copies)?;
        let source = of.as_ref().map(|of| self.volume_named(tenant, of, None)).transpose()?;
        let size_bytes = source.map_or(*size_bytes, |source| source.size_bytes);
        check_volume(size_bytes, *copies, *every_ms)?;
        self.check_space(tenant, 0, space(size_bytes, *copies))?;
        let home = source.map(|source| self.copied_at(source)).transpose()?.flatten();
        let snapshot_of = source.filter(|_| *snapshot).map(|source| source.id);
        let key = (*id, tenant.clone(), name.clone());
        let volume = VolumeRecord::new(key, size_bytes, (*copies, *every_ms), self.now_ms());
        self.put_volume(VolumeRecord { snapshot_of, home, ..volume });
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// The home of the volume from which another one is made; none when it has no content yet. That node reads the content.
    fn copied_at(&self, source: &VolumeRecord) -> Result<Option<VolumeHome>, Refusal> {
        let Some(home) = source.home.filter(|home| home.settled || home.begins != Beginning::Empty) else {
            return Ok(None);
        };
        if !home.settled || home.lost || !self.nodes.contains_key(&home.node) {
            let words = format!("the content of volume {} is not there yet", source.name);
            return Err(refused(codes::IN_USE, &source.name, words).hint("try again when it is: smartnode volume list"));
        }
        if source.damage().is_some() {
            return Err(refused(codes::IN_USE, &source.name, format!("volume {} is damaged", source.name))
                .hint(format!("smartnode volume repair {}", source.name)));
        }
        let begins = Beginning::Volume(source.id);
        Ok(Some(VolumeHome { epoch: 1, begins, from: None, settled: false, since_ms: self.now_ms(), ..home }))
    }

    fn change_volume(&mut self, changed: VolumeRecord) -> Result<Outcome, Refusal> {
        let Some(volume) = self.volumes.get(&changed.id).filter(|volume| **volume != changed) else {
            return Ok(Outcome::Done { revision: changed.revision });
        };
        if changed.size_bytes < volume.size_bytes {
            let words = format!("volume {} has {}", volume.name, words::bytes(volume.size_bytes, false));
            return Err(Refusal::new(codes::INVALID, format!("{words}, and volumes only grow"))
                .field("size", words::bytes(changed.size_bytes, false))
                .hint("copy what it holds to a smaller one"));
        }
        check_volume(changed.size_bytes, changed.copies_wanted, changed.every_ms)?;
        if changed.copies_wanted > volume.copies_wanted {
            self.check_copies(changed.copies_wanted)?;
        }
        let [before, after] = [volume, &changed].map(|volume| space(volume.size_bytes, volume.copies_wanted));
        if after > before {
            self.check_space(&volume.tenant, before, after)?;
        }
        self.put_volume(changed);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// The volume, if the reporting node is its home in this epoch.
    fn volume_at_home(&self, actor: NodeId, id: VolumeId, epoch: u64) -> Result<&VolumeRecord, Refusal> {
        let is_home =
            |volume: &&VolumeRecord| volume.home.is_some_and(|home| (home.node, home.epoch) == (actor, epoch));
        let volume = self.volumes.get(&id).filter(is_home).filter(|volume| !volume.deleted);
        volume.ok_or_else(|| {
            let words = format!("this node is not the home of volume {} in epoch {epoch}", id.short());
            Refusal::new(codes::STALE_EPOCH, words).field("epoch", epoch)
        })
    }

    fn settle_volume(
        &mut self,
        actor: NodeId,
        (id, epoch): (VolumeId, u64),
        copies: &[NodeId],
    ) -> Result<Outcome, Refusal> {
        let volume = self.volume_at_home(actor, id, epoch)?;
        if copies.len() > VOLUME_COPIES_MAX as usize {
            return Err(Refusal::new(codes::INVALID, format!("a volume has at most {VOLUME_COPIES_MAX} copies"))
                .field("copies", copies.len()));
        }
        let others: BTreeSet<NodeId> =
            copies.iter().copied().filter(|node| *node != actor && self.nodes.contains_key(node)).collect();
        let copies = others.into_iter().map(|node| VolumeCopy { node, epoch }).collect();
        let told = VolumeRecord { copies, ..settled(volume.clone()) };
        if told == *volume {
            return Ok(Outcome::Done { revision: volume.revision });
        }
        self.put_volume(told);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Stores a changed record. A deleted volume is removed once no node holds any part of it.
    fn keep_volume(&mut self, volume: VolumeRecord) {
        if volume.deleted {
            self.volume_origins.remove(&volume.id);
        }
        if volume.deleted && holders(&volume).next().is_none() {
            self.drop_volume(volume.id);
        } else {
            self.put_volume(volume);
        }
    }

    /// Adds or replaces a record and updates the index. The record gets the entry's index as its revision.
    pub(super) fn put_volume(&mut self, volume: VolumeRecord) {
        self.drop_volume(volume.id);
        self.charge_volume(&volume, true);
        let volume = VolumeRecord { revision: self.revision(), ..volume };
        if !volume.deleted {
            self.index.volume_names.insert((volume.tenant.clone(), volume.name.clone()), volume.id);
        }
        for node in holders(&volume) {
            self.index.volumes_on.entry(node).or_default().insert(volume.id);
        }
        if let Some(source) = source_of(&volume) {
            self.index.made_from.entry(source).or_default().insert(volume.id);
        }
        self.volumes.insert(volume.id, volume);
    }

    fn drop_volume(&mut self, id: VolumeId) {
        let Some(volume) = self.volumes.remove(&id) else { return };
        self.charge_volume(&volume, false);
        let name = (volume.tenant.clone(), volume.name.clone());
        if self.index.volume_names.get(&name) == Some(&id) {
            self.index.volume_names.remove(&name);
        }
        for node in holders(&volume) {
            let Some(there) = self.index.volumes_on.get_mut(&node) else { continue };
            there.remove(&id);
            if there.is_empty() {
                self.index.volumes_on.remove(&node);
            }
        }
        if let Some(source) = source_of(&volume)
            && let Some(made) = self.index.made_from.get_mut(&source)
        {
            made.remove(&id);
            if made.is_empty() {
                self.index.made_from.remove(&source);
            }
        }
    }

    /// Adds or subtracts a volume for its tenant and all tenants above.
    fn charge_volume(&mut self, volume: &VolumeRecord, up: bool) {
        if volume.deleted {
            return;
        }
        let bytes = space(volume.size_bytes, volume.copies_wanted);
        self.charge(&volume.tenant, |usage| {
            usage.volume_bytes =
                if up { usage.volume_bytes.saturating_add(bytes) } else { usage.volume_bytes.saturating_sub(bytes) };
        });
    }

    /// Adds or removes a machine as a user of its volumes.
    pub(super) fn use_volumes(&mut self, machine: &MachineRecord, uses: bool) {
        for name in machine.spec.options.mounts().filter_map(|mount| mount.volume()) {
            let key = (machine.tenant.clone(), name);
            let users = self.index.volume_users.entry(key.clone()).or_default();
            if uses {
                users.insert(machine.id);
            } else {
                users.remove(&machine.id);
            }
            if users.is_empty() {
                self.index.volume_users.remove(&key);
            }
        }
    }

    /// Checks that all machines that write to a volume are on its home. Below the level of groups there is one at most.
    pub(super) fn check_volume_rules(&self) -> Result<(), String> {
        for (id, volume) in &self.volumes {
            let name = &volume.name;
            if volume.id != *id || volume.home.is_some_and(|home| home.settled && home.from.is_some()) {
                return Err(format!("volume {name} is under another id, or settled and not"));
            }
            if !volume.deleted && self.volume_by_name(&volume.tenant, name).map(|known| known.id) != Some(*id) {
                return Err(format!("two volumes of tenant {} are named {name}", volume.tenant));
            }
            if volume.options.outside.is_some() {
                outside::check_rules(volume)?;
                continue;
            }
            let writes = |user: &&MachineRecord| user.spec.options.writes_to(Some(name));
            let writers: Vec<&MachineRecord> = self.users_of(volume).into_iter().filter(writes).collect();
            let are_too_many = writers.len() > 1 && !self.has_groups();
            if are_too_many || writers.iter().any(|writer| !writer.spec.exclusive) {
                return Err(format!("volume {name} has too many writers, or one without a lease"));
            }
            // A machine that is being deleted stays behind when the others of its group move.
            let writers = writers.iter().filter(|writer| !self.has_groups() || writer.desired != Desired::Deleted);
            let mut owners = writers.filter_map(|writer| Some(writer.placement?.node));
            // The home of a volume may have changed already when the node of its machine was removed.
            let is_elsewhere =
                |owner: NodeId| self.nodes.contains_key(&owner) && volume.home.is_none_or(|home| home.node != owner);
            if owners.any(is_elsewhere) {
                return Err(format!("volume {name} is not where a machine is that writes to it"));
            }
        }
        Ok(())
    }
}

/// A refusal that names the volume.
fn refused(code: &str, name: &Name, words: String) -> Refusal {
    Refusal::new(code, words).field("volume", name)
}
