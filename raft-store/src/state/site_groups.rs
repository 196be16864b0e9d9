//! Groups of machines that exist at two sites. [`crate::ownership`] has the protocol.
//!
//! Outside the phase `Primary`, the machines' desired state is `Stopped` and no command can change that. So they are not
//! placed, started or failed over.

use std::collections::BTreeSet;
use std::sync::Arc;

use fabric::model::{Desired, GROUP_MACHINES_MAX, MachineRecord, Name, VolumePrimary, VolumeRecord, VolumeSiteRole};
use fabric::{Code, MoveId, NodeId, Reason, Refusal, reason};

use super::{PolicyRecord, State, check_name};
use crate::command::{Actor, Ownership, Phase, Policy, PolicyKey, PolicyKind, SiteAction, SiteGroup, StandbyOffer};
use crate::ownership::GENERATION_MAX;

mod guards;
mod homes;
mod lineage;
mod members;
mod overflow;
mod volumes;
mod workloads;

/// Maximum volumes of a group, so that one sync can commit them together.
pub const SITE_GROUP_VOLUMES_MAX: usize = 64;

fn conflict(message: Reason) -> Refusal {
    Refusal::new(Code::InUse, message)
}

fn limit_error() -> Refusal {
    Refusal::new(Code::Limit, reason!(SiteGroupLimit, GROUP_MACHINES_MAX, SITE_GROUP_VOLUMES_MAX))
}

fn wrong_phase(key: &PolicyKey) -> Refusal {
    Refusal::new(Code::StaleEpoch, reason!(SiteGroupChanged, key.name)).hint(reason!(ListStandbys))
}

fn new_group(id: MoveId, site: &Name, ownership: Ownership, machines: Vec<Name>, volumes: Vec<Name>) -> SiteGroup {
    SiteGroup {
        id,
        site: site.clone(),
        ownership,
        machines,
        running: Vec::new(),
        volumes,
        stopped_epochs: Vec::new(),
        interval_ms: 0,
        has_diverged: false,
        is_forced: false,
        changed_ms: 0,
    }
}

impl State {
    /// The record of the group that includes a machine, a service or a replica.
    pub(crate) fn site_group_of(&self, tenant: &Name, name: &Name) -> Option<&Arc<PolicyRecord>> {
        let machine = self.workload_name(tenant, name);
        let mut groups = self.policies_in(PolicyKind::SiteGroup, Some(tenant)).into_iter();
        groups.find(|record| record.site_group().is_some_and(|group| group.machines.contains(machine)))
    }

    /// Whether the machine belongs to a group of which this site is not the primary.
    pub fn is_standby(&self, machine: &MachineRecord) -> bool {
        let group = self.site_group_of(&machine.tenant, &machine.name).and_then(|record| record.site_group());
        group.is_some_and(|group| group.ownership.phase != Phase::Primary)
    }

    /// The name and site of the standby that has a copy of this volume.
    pub fn standby_of(&self, volume: &VolumeRecord) -> Option<(&str, &Name)> {
        volume.options.site.as_ref().filter(|site| site.role == VolumeSiteRole::Source && !volume.deleted)?;
        self.policies_in(PolicyKind::SiteGroup, Some(&volume.tenant)).into_iter().find_map(|record| {
            let group = record.site_group().filter(|group| group.volumes.contains(&volume.name))?;
            Some((record.key.name.as_str(), &group.site))
        })
    }

    pub fn site_volumes(&self, tenant: &Name, group: &SiteGroup) -> Vec<&VolumeRecord> {
        group.volumes.iter().filter_map(|name| self.volume_by_name(tenant, name)).collect()
    }

    /// The one node that has the group's volumes and machines; `None` if it has no volumes and has never run here.
    ///
    /// # Errors
    /// While a volume has no content, or a move or failover within this site is in progress.
    pub fn site_group_node(&self, tenant: &Name, group: &SiteGroup) -> Result<Option<NodeId>, Refusal> {
        let mut nodes = BTreeSet::new();
        for volume in self.site_volumes(tenant, group) {
            let is_usable = |it: &VolumePrimary| it.settled && !it.lost && self.nodes.contains_key(&it.node);
            let primary = volume.primary.filter(is_usable);
            nodes.insert(primary.ok_or_else(|| conflict(reason!(VolumeNotReady, volume.name)))?.node);
        }
        for machine in self.site_machines(tenant, group) {
            let Some(placement) = machine.placement.filter(|it| self.nodes.contains_key(&it.node)) else { continue };
            nodes.insert(placement.node);
            if nodes.len() > 1 || placement.active_move.is_some() || super::unsettled_move(&placement).is_some() {
                return Err(super::placement::unsettled_move_error(machine));
            }
        }
        match nodes.len() {
            0 | 1 => Ok(nodes.pop_first()),
            _ => Err(conflict(reason!(SiteVolumesApart))),
        }
    }

    pub(super) fn apply_site_group(
        &mut self,
        actor: &Actor,
        (tenant, key): (&Name, &PolicyKey),
        action: &SiteAction,
    ) -> Result<(), Refusal> {
        let existing = self.policies.get(key).and_then(|record| record.site_group()).cloned();
        let mut group = match (action, existing) {
            (SiteAction::Begin { id, site, machine, interval_ms }, existing) => {
                let group = self.group_to_begin((tenant, key), existing, (*id, site, machine))?;
                return self.add_site_group(actor, tenant, key, SiteGroup { interval_ms: *interval_ms, ..group });
            }
            (SiteAction::Offer(offer), existing) => return self.accept_offer(actor, (tenant, key), existing, offer),
            (_, existing) => existing.ok_or_else(|| super::policies::policy_not_found(key))?,
        };
        let own = group.ownership;
        match (action, own.phase) {
            (SiteAction::Stop, Phase::Primary) => self.begin_transfer(tenant, &mut group)?,
            (SiteAction::Abort { attempt }, Phase::Stopping) if *attempt == own.attempt => {
                group.ownership.phase = Phase::Primary;
            }
            (SiteAction::Prepare { id, peer, running }, Phase::Standby | Phase::Prepared) => {
                let is_current = own.phase == Phase::Standby || peer.attempt >= own.attempt;
                let is_offered = *id == group.id && peer.phase == Phase::Stopping && peer.generation == own.generation;
                if !is_offered || !is_current || group.has_diverged {
                    return Err(wrong_phase(key));
                }
                group.running = group.machines.iter().filter(|name| running.contains(name)).cloned().collect();
                group.ownership = peer.with_phase(Phase::Prepared);
                self.check_site_capacity(tenant, &group)?;
            }
            (SiteAction::Release { attempt }, Phase::Stopping) if *attempt == own.attempt => {
                self.check_release((tenant, key), &group)?;
                group.ownership = Ownership { generation: own.generation + 1, ..own.with_phase(Phase::Released) };
            }
            (SiteAction::Observe { id, peer, is_fresh }, _) if *id == group.id => {
                group.ownership = self.observed_ownership(&group, *peer, *is_fresh);
                group.has_diverged |= own.phase.is_owner() && !group.ownership.phase.is_owner();
            }
            // Retention empties the volumes.
            (SiteAction::Force { .. }, _) if group.has_diverged => return Err(wrong_phase(key)),
            (SiteAction::Force { above }, Phase::Standby | Phase::Prepared | Phase::Released | Phase::Unconfirmed) => {
                (group.ownership, group.is_forced) = (self.forced_ownership(tenant, &group, *above)?, true);
            }
            (SiteAction::Activate { generation, node, epochs }, Phase::Starting) if *generation == own.generation => {
                self.activate_volumes((tenant, key), &group, *node, epochs)?;
                (group.ownership.phase, group.has_diverged) = (Phase::Primary, false);
            }
            (SiteAction::Retained { generation }, Phase::Standby) if *generation == own.generation => {
                group.has_diverged = false;
            }
            (SiteAction::Remove { id }, Phase::Primary | Phase::Standby | Phase::Deleting) if *id == group.id => {
                let is_empty = group.volumes.is_empty() && self.site_workloads(tenant, &group).is_empty();
                if own.phase == Phase::Primary || is_empty {
                    self.dissolve_site_group(tenant, key, &group);
                    return Ok(());
                }
                group.ownership.phase = Phase::Deleting;
            }
            _ => self.maintain_site_group((tenant, key), &mut group, action)?,
        }
        self.put_site_group(tenant, key, group);
        Ok(())
    }

    /// Applies the actions that are not steps of a transfer.
    fn maintain_site_group(
        &mut self,
        (tenant, key): (&Name, &PolicyKey),
        group: &mut SiteGroup,
        action: &SiteAction,
    ) -> Result<(), Refusal> {
        let own = group.ownership;
        match (action, own.phase) {
            (SiteAction::Configure(settings), Phase::Standby) if group.volumes.contains(&settings.volume) => {
                self.configure_standby_volume(tenant, settings)?;
            }
            (SiteAction::SetOptions(options), Phase::Primary | Phase::Standby) => {
                self.set_standby_options(tenant, group, *options);
            }
            (SiteAction::Extend, Phase::Primary) => self.add_joining_volumes(tenant, group),
            (SiteAction::Suspend, Phase::Primary) => group.ownership.phase = Phase::Unconfirmed,
            (SiteAction::Relocate { generation, node }, Phase::Standby)
                if *generation == own.generation && group.has_diverged =>
            {
                self.relocate_site_volumes(tenant, group, *node)?;
            }
            _ => return Err(wrong_phase(key)),
        }
        Ok(())
    }

    /// `above` is the other site's generation, or 0 if it did not respond.
    fn forced_ownership(&self, tenant: &Name, group: &SiteGroup, above: u64) -> Result<Ownership, Refusal> {
        let own = group.ownership;
        if own.phase != Phase::Unconfirmed || !self.has_site_safety() {
            self.check_site_machines(tenant, group)?;
        } else if above == 0 {
            // This ledger is out of date, so it must lose to any promotion that the other site has had meanwhile.
            return Ok(own.with_phase(Phase::Primary));
        }
        let phase = if own.phase == Phase::Unconfirmed { Phase::Primary } else { Phase::Starting };
        Ok(Ownership { generation: own.generation.max(above).min(GENERATION_MAX) + 1, phase, ..own })
    }

    /// The group's state once it has seen the other site's.
    pub fn observed_ownership(&self, group: &SiteGroup, peer: Ownership, is_fresh: bool) -> Ownership {
        let cluster = self.site_link(group.site.as_str()).and_then(|link| link.cluster);
        group.ownership.after_observing(peer, Some(self.settings.cluster_id) > cluster, is_fresh)
    }

    fn check_release(&self, (tenant, key): (&Name, &PolicyKey), group: &SiteGroup) -> Result<(), Refusal> {
        self.check_site_waivers(tenant, group)?;
        // After a failover, the volumes are no longer the ones that were sent.
        let is_unchanged =
            self.site_group_node(tenant, group).is_ok() && self.volume_epochs(tenant, group) == group.stopped_epochs;
        if is_unchanged { Ok(()) } else { Err(wrong_phase(key)) }
    }

    fn volume_epochs(&self, tenant: &Name, group: &SiteGroup) -> Vec<u64> {
        self.site_volumes(tenant, group).iter().map(|volume| volume.primary.map_or(0, |it| it.epoch)).collect()
    }

    fn group_to_begin(
        &self,
        (tenant, key): (&Name, &PolicyKey),
        existing: Option<SiteGroup>,
        (id, site, name): (MoveId, &Name, &Name),
    ) -> Result<SiteGroup, Refusal> {
        self.check_linked(site)?;
        if let Some(mut group) = existing {
            if !group.machines.contains(name) && self.site_group_sharing(tenant, name) == Some(key.name.as_str()) {
                self.add_member_workload(tenant, &mut group, name)?;
            }
            return match group.ownership.phase {
                _ if group.site != *site || !group.machines.contains(name) => Err(guards::linked_error(name, &group)),
                Phase::Primary => Ok(group),
                _ => Err(wrong_phase(key)),
            };
        }
        let (machines, volumes) = self.connected_workloads(tenant, name)?;
        if volumes.len() > SITE_GROUP_VOLUMES_MAX {
            return Err(limit_error());
        }
        let ownership = Ownership { generation: 1, phase: Phase::Primary, attempt: 0 };
        let group = new_group(id, site, ownership, machines, volumes);
        self.site_group_node(tenant, &group)?;
        Ok(group)
    }

    /// The group that a first move of a workload would create.
    pub fn preview_site_group(&self, tenant: &Name, name: &Name, site: &Name) -> Result<SiteGroup, Refusal> {
        let key = crate::policies::sites::group_key(tenant, name);
        self.group_to_begin((tenant, &key), None, (MoveId::default(), site, name))
    }

    /// Fails until the group's node has returned its lease waivers, which it does after stopping the machines. With a
    /// waiver, a restarted node could start a machine from an outdated copy of the ledger.
    pub fn check_site_waivers(&self, tenant: &Name, group: &SiteGroup) -> Result<(), Refusal> {
        let waived = self.site_machines(tenant, group).into_iter().find(|machine| self.is_lease_waived(machine));
        waived.map_or(Ok(()), |machine| Err(conflict(reason!(SiteLeaseWaived, machine.name))))
    }

    fn begin_transfer(&self, tenant: &Name, group: &mut SiteGroup) -> Result<(), Refusal> {
        self.site_group_node(tenant, group)?;
        if self.has_site_safety() {
            let present = self.site_workloads(tenant, group);
            if let Some(name) = group.machines.first().filter(|_| present.is_empty()) {
                return Err(Refusal::new(Code::NotFound, reason!(MachineNotFound, name)));
            }
            group.machines = present;
            if let Some(name) = self.pending_site_volumes(tenant, group).first() {
                return Err(conflict(reason!(VolumeNotReady, name)));
            }
        }
        group.machines.iter().try_for_each(|name| self.check_transferable(tenant, name))?;
        let members = self.site_machines(tenant, group);
        let has_ended = |user: &MachineRecord| user.desired != Desired::Running || user.exit_code.is_some();
        let is_obstacle = |user: &&MachineRecord| {
            members.iter().all(|it| it.id != user.id) && !(self.is_site_guest(tenant, &user.spec) && has_ended(user))
        };
        for volume in self.site_volumes(tenant, group) {
            if let Some(user) = self.users_of(volume).into_iter().find(is_obstacle) {
                return Err(conflict(reason!(VolumeAlsoUsed, user.name, volume.name)).hint(self.delete_hint(user)));
            }
        }
        (group.running, group.stopped_epochs) =
            (self.running_workloads(tenant, group), self.volume_epochs(tenant, group));
        let attempt = group.ownership.attempt.saturating_add(1);
        group.ownership = Ownership { attempt, ..group.ownership.with_phase(Phase::Stopping) };
        Ok(())
    }

    fn check_site_machines(&self, tenant: &Name, group: &SiteGroup) -> Result<(), Refusal> {
        let present = self.site_workloads(tenant, group);
        match group.machines.iter().find(|name| !present.contains(name)) {
            Some(name) => Err(conflict(reason!(StandbyIncomplete, name)).hint(reason!(ListStandbys))),
            None => Ok(()),
        }
    }

    /// Checks that a standby's machines exist, and could start now.
    pub fn check_site_capacity(&self, tenant: &Name, group: &SiteGroup) -> Result<(), Refusal> {
        self.check_site_machines(tenant, group)?;
        let Some(first) = group.running.first() else { return Ok(()) };
        let mut started = self.clone();
        self.site_group_of(tenant, first).into_iter().for_each(|record| drop(started.policies.remove(&record.key)));
        started.switch_workloads(
            tenant,
            &SiteGroup { ownership: group.ownership.with_phase(Phase::Primary), ..group.clone() },
        );
        group.running.iter().try_for_each(|name| started.add_missing_replicas(tenant, name))?;
        let machines = started.site_machines(tenant, group);
        let Some(machine) = machines.iter().find(|machine| machine.desired == Desired::Running) else { return Ok(()) };
        let candidates: Vec<NodeId> = match self.site_group_node(tenant, group)? {
            // A stopped machine keeps its reservation.
            Some(_) if machines.iter().all(|machine| machine.placement.is_some()) => return Ok(()),
            Some(node) => vec![node],
            None => self.nodes.keys().copied().collect(),
        };
        let needed = match self.has_site_safety() && machines.iter().all(|it| it.placement.is_none()) {
            // Machines that only read their volumes form no placement group, but need the same node.
            true => started.joint_group(machines.iter().copied().filter(|it| it.desired == Desired::Running).collect()),
            false => started.scheduling_group(machine),
        };
        started.first_fit(&needed, &candidates, None).map(drop)
    }

    fn accept_offer(
        &mut self,
        actor: &Actor,
        (tenant, key): (&Name, &PolicyKey),
        existing: Option<SiteGroup>,
        offer: &StandbyOffer,
    ) -> Result<(), Refusal> {
        let ownership = Ownership { generation: offer.generation, phase: Phase::Standby, attempt: 0 };
        let existing = existing.map(|group| match self.is_replaceable_standby(&group, offer) {
            true => SiteGroup { id: offer.id, ownership, ..group },
            false => group,
        });
        self.check_offer((tenant, key), existing.as_ref(), offer)?;
        let group = existing.unwrap_or_else(|| new_group(offer.id, &offer.site, ownership, Vec::new(), Vec::new()));
        let group = SiteGroup {
            machines: offer.machines.clone(),
            running: offer.machines.iter().filter(|name| offer.running.contains(name)).cloned().collect(),
            volumes: offer.volumes.iter().map(|volume| volume.name.clone()).collect(),
            interval_ms: offer.interval_ms,
            ..group
        };
        let mut volumes = self.site_volumes(tenant, &group).into_iter();
        let node = volumes.find_map(|it| Some(it.primary?.node).filter(|node| self.nodes.contains_key(node)));
        // Any volume can be rejected, and a rejected command must change nothing.
        let mut next = self.clone();
        for volume in &offer.volumes {
            next.put_standby_volume(tenant, volume, node.unwrap_or(offer.node))?;
        }
        next.add_site_group(actor, tenant, key, group)?;
        *self = next;
        Ok(())
    }

    /// A group without volumes ends with its primary's machines. Its standby has no data, so a new group of the same
    /// site may take it over.
    fn is_replaceable_standby(&self, group: &SiteGroup, offer: &StandbyOffer) -> bool {
        let is_successor = group.id != offer.id && group.site == offer.site && offer.generation <= GENERATION_MAX;
        self.has_site_safety() && is_successor && group.ownership.phase == Phase::Standby && group.volumes.is_empty()
    }

    fn check_offer(
        &self,
        (tenant, key): (&Name, &PolicyKey),
        existing: Option<&SiteGroup>,
        offer: &StandbyOffer,
    ) -> Result<(), Refusal> {
        self.check_linked(&offer.site)?;
        if !(1..=GROUP_MACHINES_MAX).contains(&offer.machines.len()) || offer.volumes.len() > SITE_GROUP_VOLUMES_MAX {
            return Err(limit_error());
        }
        match existing {
            Some(group) if (group.id, &group.site) != (offer.id, &offer.site) => {
                return Err(Refusal::new(Code::Exists, reason!(StandbyExists, key.name)).hint(reason!(ListStandbys)));
            }
            Some(group)
                if (group.ownership.phase, group.ownership.generation) != (Phase::Standby, offer.generation) =>
            {
                return Err(wrong_phase(key));
            }
            // Dropping a volume from the group would leave its foreign content unguarded.
            Some(group) if group.volumes.iter().any(|name| offer.volumes.iter().all(|it| it.name != *name)) => {
                return Err(conflict(reason!(StandbyDiffers, key.name)).hint(reason!(DeleteStandby, key.name)));
            }
            None if offer.generation > GENERATION_MAX => return Err(wrong_phase(key)),
            _ => {}
        }
        for name in offer.machines.iter().filter(|name| existing.is_none_or(|group| !group.machines.contains(name))) {
            check_name("name", name)?;
            self.check_no_service(tenant, name)?;
            if self.machine_by_name(tenant, name).is_some() || self.site_group_of(tenant, name).is_some() {
                return Err(Refusal::new(Code::Exists, reason!(MachineExists, tenant, name)));
            }
        }
        let is_new = |name: &Name| existing.is_none_or(|group| !group.volumes.contains(name));
        match offer.volumes.iter().find(|it| is_new(&it.name) && self.volume_by_name(tenant, &it.name).is_some()) {
            Some(volume) => Err(Refusal::new(Code::Exists, reason!(VolumeExists, tenant, volume.name))),
            None => Ok(()),
        }
    }

    /// Like [`State::put_site_group`], for a group that may be new.
    fn add_site_group(
        &mut self,
        actor: &Actor,
        tenant: &Name,
        key: &PolicyKey,
        group: SiteGroup,
    ) -> Result<(), Refusal> {
        let known = self.policies.get(key).and_then(|record| record.site_group());
        let group = SiteGroup { changed_ms: known.map_or(self.now_ms(), |known| known.changed_ms), ..group };
        let was_synced = known.is_some_and(|known| known.interval_ms > 0);
        if known != Some(&group) {
            self.put_policy(actor, key, &Policy::SiteGroup(Box::new(group.clone())))?;
        }
        if !was_synced {
            self.record_group_home(key, &group);
        }
        self.mark_site_volumes(tenant, &group);
        Ok(())
    }

    /// Stores a changed group, and starts or stops its machines if its phase has changed.
    fn put_site_group(&mut self, tenant: &Name, key: &PolicyKey, mut group: SiteGroup) {
        let Some(record) = self.policies.get(key).cloned().filter(|it| it.site_group() != Some(&group)) else { return };
        let (before, phase) = (record.site_group().map(|it| it.ownership.phase), group.ownership.phase);
        if before == Some(Phase::Primary) && phase != Phase::Primary {
            group.running = self.running_workloads(tenant, &group);
        }
        if before.is_some_and(Phase::is_owner) && !phase.is_owner() && self.has_site_safety() {
            self.hand_over_origins(tenant, &group);
        }
        // A standby from version 0.5 has no home yet.
        if let Some(first) = record.site_group().filter(|it| it.ownership.generation == 1) {
            self.record_group_home(key, first);
        }
        group.is_forced &= phase.is_owner();
        if before != Some(phase) {
            group.changed_ms = self.now_ms();
            self.switch_workloads(tenant, &group);
            if phase != Phase::Primary && self.has_site_safety() {
                self.stop_site_outsiders(tenant, &group);
            }
        }
        self.mark_site_volumes(tenant, &group);
        let (policy, revision) = (Policy::SiteGroup(Box::new(group)), self.revision());
        let changed = PolicyRecord { policy, revision, problem: None, ..PolicyRecord::clone(&record) };
        self.policies.insert(key.clone(), changed.into());
    }

    /// Keeps a workload stopped once its suspended group is confirmed or forced.
    pub(super) fn cancel_site_start(&mut self, tenant: &Name, name: &Name) {
        let Some(record) = self.site_group_of(tenant, name).filter(|_| self.has_site_safety()) else { return };
        let Some(group) = record.site_group().filter(|it| it.ownership.phase == Phase::Unconfirmed) else { return };
        let (key, mut group) = (record.key.clone(), group.clone());
        group.running.retain(|it| it != name);
        self.put_site_group(tenant, &key, group);
    }

    fn dissolve_site_group(&mut self, tenant: &Name, key: &PolicyKey, group: &SiteGroup) {
        for mut volume in self.site_volumes(tenant, group).into_iter().cloned().collect::<Vec<_>>() {
            volume.options.site = None;
            self.put_volume(volume);
        }
        self.forget_group_home(key);
        self.policies.remove(key);
    }

    /// Stops the groups that this site owned, because a recovery or restore may have lost their release.
    pub(crate) fn suspend_site_groups(&mut self) {
        for record in self.policies_of(PolicyKind::SiteGroup).cloned().collect::<Vec<_>>() {
            let (Some(tenant), Some(group)) = (&record.key.tenant, record.site_group()) else { continue };
            let ownership = group.ownership.after_recovery(self.settings.epoch);
            let before = self.clone_tables();
            self.put_site_group(tenant, &record.key, SiteGroup { ownership, ..group.clone() });
            self.update_tallies(&before);
        }
    }
}
