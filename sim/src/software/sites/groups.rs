//! The history of one group at both of its sites: its writes, its owners, and what each transfer must deliver.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use fabric::{MachineId, NodeId, VolumeId};
use raft_store::command::{Phase, SiteGroup};
use raft_store::state::State;

use super::setup::{self, SHARED_TENANT, name};
use crate::invariants::site_generations::{Change, Generations};
use crate::invariants::site_owner::{self, Instance};
use crate::invariants::{site_convergence, site_overwrites, site_writes};
use crate::site::Site;
use crate::volumes::{LastWrite, VolumeStore};

/// A group in one site's ledger.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct GroupView {
    /// The lone machine, or those of the service.
    pub machines: Vec<MachineId>,
    pub volumes: Vec<VolumeId>,
    /// The primary of the first volume.
    pub node: Option<NodeId>,
    pub record: Option<SiteGroup>,
}

impl GroupView {
    pub(super) fn read(state: &State, group: &str) -> Self {
        let (tenant, lone) = (name(SHARED_TENANT), setup::machine(state, SHARED_TENANT, group));
        let replicas = state.machines_of(&tenant).filter(|machine| machine.spec.service() == Some(group));
        let spec = lone.map(|it| &it.spec).or_else(|| Some(&state.service(&tenant, &name(group))?.spec.machine));
        let mounts = spec.into_iter().flat_map(|spec| spec.options.mounts());
        let volumes: Vec<_> = mounts.filter_map(|mount| state.volume_by_name(&tenant, &mount.volume()?)).collect();
        GroupView {
            machines: lone.into_iter().chain(replicas).map(|machine| machine.id).collect(),
            volumes: volumes.iter().map(|volume| volume.id).collect(),
            node: volumes.first().and_then(|volume| Some(volume.primary?.node)),
            record: state.site_group_containing(&name(SHARED_TENANT), &name(group)).map(|it| it.value.clone()),
        }
    }

    pub(super) fn phase(&self) -> Option<Phase> {
        self.record.as_ref().map(|record| record.ownership.phase)
    }
}

#[derive(Debug, Default)]
struct SideHistory {
    view: GroupView,
    /// The last generation in which the site owned the group.
    generation: u64,
    /// The last write since the site became the owner.
    last_write: Option<LastWrite>,
    /// Forced promotions that operators requested, and that the ledger has not applied.
    force_requests: u32,
    /// The writes that failovers within the site have lost.
    discarded: Vec<RangeInclusive<u64>>,
    /// The node and the last write of the standby, while the site has that role.
    standby: Option<(NodeId, u64)>,
}

#[derive(Debug)]
pub(super) struct GroupHistory {
    pub name: &'static str,
    store: VolumeStore,
    sides: [SideHistory; 2],
    generations: Generations,
    /// The number of the last write at either site.
    sequence: u64,
    /// `sequence` when the faults stopped.
    calm_sequence: Option<u64>,
    /// The last write before each release, by the new generation and its owner.
    released: BTreeMap<(u64, Site), Option<u64>>,
    /// The last writes of owners that lost to a forced promotion.
    diverged: BTreeSet<(Site, u64)>,
}

impl GroupHistory {
    pub(super) fn new(name: &'static str, store: VolumeStore) -> Self {
        let (sides, generations, released, diverged) = Default::default();
        GroupHistory { name, store, sides, generations, sequence: 0, calm_sequence: None, released, diverged }
    }

    pub(super) fn view(&self, site: Site) -> &GroupView {
        &self.sides[site as usize].view
    }

    /// Whether the site has a standby whose creation the primary has given up.
    pub(super) fn is_orphaned(&self, site: Site) -> bool {
        let id = |site| self.view(site).record.as_ref().map(|record| record.id);
        site != Site::Lon && self.view(site).phase() == Some(Phase::Standby) && id(site) != id(site.peer())
    }

    pub(super) fn request_force(&mut self, site: Site) {
        self.sides[site as usize].force_requests += 1;
    }

    pub(super) fn begin_calm(&mut self) {
        self.calm_sequence.get_or_insert(self.sequence);
    }

    /// The last write in each of the site's volumes on a node.
    fn writes(&self, site: Site, node: Option<NodeId>) -> Vec<Option<u64>> {
        self.view(site).volumes.iter().map(|volume| Some(self.store.last_write(node?, *volume)?.sequence)).collect()
    }

    /// The write that all of the site's volumes have.
    pub(super) fn checkpoint(&self, site: Site) -> Option<u64> {
        self.writes(site, self.view(site).node).into_iter().min()?
    }

    /// Records a site's newest view, and checks the change.
    pub(super) fn update(&mut self, site: Site, view: GroupView) -> Option<String> {
        let side = &mut self.sides[site as usize];
        let before = std::mem::replace(&mut side.view, view).record;
        let after = side.view.record.clone()?;
        let own = after.ownership;
        if own.phase.is_owner() {
            side.generation = own.generation;
        }
        let Some(before) = before.filter(|before| before.id == after.id) else {
            // A group that was dissolved and created again has a new id, and starts at the first generation.
            if own.phase.is_owner() {
                self.generations = Generations::default();
            }
            return None;
        };
        if before.has_diverged && !after.has_diverged && own.phase == Phase::Standby {
            self.diverged.extend(side.last_write.take().map(|write| (site, write.sequence)));
        }
        if before.ownership == own {
            return None;
        }
        let is_requested = after.is_forced && own.generation > before.ownership.generation && side.force_requests > 0;
        side.force_requests -= u32::from(is_requested);
        let (peer, before) = (site.peer().name(), before.ownership);
        let change = Change { site: site.name(), peer, before, after: own, is_requested };
        let violation = self.generations.check(self.name, change);
        let (name, writes) = (self.name, self.writes(site, self.view(site).node));
        violation.or(match (before.phase, own.phase) {
            (_, Phase::Released) => {
                let last_write = self.take_acknowledged(site);
                self.released.insert((own.generation, site.peer()), last_write);
                None
            }
            (Phase::Starting, Phase::Primary) if after.is_forced => {
                site_writes::check_checkpoint(name, site.name(), &writes)
            }
            (Phase::Starting, Phase::Primary) => {
                let last_write = self.released.get(&(own.generation, site)).copied().flatten();
                site_writes::check_transfer(name, site.name(), &writes, last_write)
            }
            _ => None,
        })
    }

    /// The last write that a transfer must deliver. A failover within the site may have discarded later ones.
    fn take_acknowledged(&mut self, site: Site) -> Option<u64> {
        let side = &mut self.sides[site as usize];
        let written = side.last_write.take();
        let stored = self.store.last_write(side.view.node?, *side.view.volumes.first()?)?;
        Some(written.filter(|written| written.epoch == stored.epoch).unwrap_or(stored).sequence)
    }

    /// Lets each running instance write once.
    pub(super) fn write(&mut self, running: &[(Site, NodeId)]) -> Option<String> {
        let instance = |site: Site| Instance { site: site.name(), generation: self.sides[site as usize].generation };
        let mut violation = running.windows(2).find_map(|pair| {
            site_owner::check(self.name, instance(pair[0].0), instance(pair[1].0), &self.generations.forced)
        });
        for (site, node) in running.iter().copied() {
            let writes = self.writes(site, Some(node));
            violation = violation.or(site_writes::check_checkpoint(self.name, site.name(), &writes));
            self.sequence += 1;
            let side = &mut self.sides[site as usize];
            if let Some((stored, last)) = writes.first().copied().flatten().zip(side.last_write)
                && stored < last.sequence
            {
                side.discarded.push(stored + 1..=last.sequence);
            }
            side.view.volumes.iter().for_each(|volume| self.store.write(node, *volume, self.sequence));
            side.last_write = side.view.volumes.first().and_then(|volume| self.store.last_write(node, *volume));
        }
        violation.or(Site::PAIR.into_iter().find_map(|site| self.check_standby(site)))
    }

    /// Checks a change of the standby's checkpoint.
    fn check_standby(&mut self, site: Site) -> Option<String> {
        let is_receiving = |it: &SiteGroup| it.ownership.phase == Phase::Standby && !it.has_diverged;
        let node = self.view(site).node.filter(|_| self.view(site).record.as_ref().is_some_and(is_receiving));
        let current = node.and_then(|node| Some((node, self.checkpoint(site)?)));
        let (old_node, old) = std::mem::replace(&mut self.sides[site as usize].standby, current)?;
        let (_, new) = current.filter(|(node, new)| *node == old_node && *new != old)?;
        let is_retained =
            self.view(site).volumes.iter().all(|it| self.store.has_write(*it, old) || self.store.was_evicted(*it, old));
        site_overwrites::check_sync(self.name, (old, new), &self.sides[site.peer() as usize].discarded, is_retained)
    }

    pub(super) fn check_settled(&self, is_running: impl Fn(MachineId) -> bool) -> Option<String> {
        let sides = Site::PAIR.map(|site| site_convergence::Side {
            site: site.name(),
            record: self.view(site).record.clone(),
            is_running: self.view(site).machines.iter().copied().any(&is_running),
            write: self.checkpoint(site),
        });
        site_convergence::check_group(self.name, &sides, self.calm_sequence.unwrap_or(0))
    }

    pub(super) fn check_retained(&self, full_disks: &BTreeSet<Site>) -> Option<String> {
        self.diverged.iter().find_map(|(site, write)| {
            let is_evicted = |volume| full_disks.contains(site) && self.store.was_evicted(volume, *write);
            let is_stored =
                self.view(*site).volumes.iter().all(|it| self.store.has_write(*it, *write) || is_evicted(*it));
            site_convergence::check_retained(self.name, site.name(), *write, is_stored)
        })
    }
}
