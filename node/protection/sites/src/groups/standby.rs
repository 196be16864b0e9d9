//! Serves the other site's requests about a group.

use std::time::Duration;

use fabric::model::{MachineRecord, MachineSpec, MaxLoss, Name, StandbyOptions, VolumeRecord};
use fabric::{Code, Digest, MachineId, NodeId, VolumeId, random_bytes};
use raft_store::command::{
    Command, Ownership, Phase, SiteAction, StandbyOffer, StandbySettings, StandbyVolume, VolumeCommand,
};
use raft_store::policies::sites::group_key;
use raft_store::state::Topic;
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::parse_name;
use smartnode_cluster::wait_for_topics;
use smartnode_scheduler::rank_nodes;
use smartnode_volumes::Ancestry;

use super::record::Group;
use crate::grant::Granted;
use crate::handle::Sites;
use crate::jobs::JobKind;
use crate::pipe::{truncate, within};
use crate::protocol::{Checkpoint, GroupRef, GroupRequest, NodeRequest, Offer, Report, VolumeOffer};
use crate::serve::{Continuation, reply};

const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A response waits this long for a promotion, which saves the old primary from polling.
const ACTIVATION_WAIT: Duration = Duration::from_secs(2);
const CONSTRAINTS_MAX: usize = 1_024;

fn not_receiving(group: &Group) -> Failure {
    let state = if group.record.has_diverged {
        "is still retaining its diverged data"
    } else {
        "is not waiting for this primary"
    };
    Failure::new(Code::StaleEpoch, format!("standby {} {state}", group.key.name)).hint("smartnode standby list")
}

/// The standby may have further volumes: one that the primary has deleted stays while a stopped machine mounts it.
fn has_final_checkpoints(stored: &[(Name, u64)], expected: &[(Name, u64)]) -> bool {
    expected.iter().all(|checkpoint| stored.contains(checkpoint)) && expected.is_empty() == stored.is_empty()
}

impl Sites {
    pub(crate) async fn serve_group(
        &self,
        granted: &Granted,
        reference: &GroupRef,
        request: GroupRequest,
    ) -> Result<Continuation> {
        let (site, tenant, write) = (granted.site(), granted.tenant(), granted.write());
        let GroupRef { name, id, .. } = reference;
        let (key, missing) = (group_key(tenant, name), || Failure::not_found("standby", name));
        let group =
            self.group(&key).ok().filter(|group| group.reference.id == *id && group.site() == site).ok_or_else(missing);
        Ok(match request {
            GroupRequest::Offer { offer, may_create } => {
                let before = if may_create { group.ok() } else { Some(group?) };
                reply(self.accept_offer(&write, (site, reference), before, offer).await?)
            }
            GroupRequest::Exchange { ownership, age_ms, spec_error } => {
                let group = group?;
                let own = group.record.ownership;
                if let (Some(age_ms), Phase::Standby, true) =
                    (age_ms, own.phase, own.generation == ownership.generation)
                {
                    self.record_sync(&group, Duration::from_millis(age_ms), spec_error.as_deref().map(truncate));
                }
                reply(self.observe(&write, group, ownership).await?)
            }
            GroupRequest::CheckCapacity => {
                let group = group?;
                reply(self.read(|state| state.check_site_capacity(tenant, &group.record))?)
            }
            GroupRequest::Holdings => reply(self.holdings(&group?).await),
            GroupRequest::RetainCheckpoints => {
                let group = group?;
                let (node, local) = self.read(|state| (group.storage_node(state), group.local(state)));
                let node = if group.phase() == Phase::Standby { node } else { None };
                let request = NodeRequest::RetainCheckpoints(local);
                Continuation::Splice(
                    self.open_node::<()>(node.ok_or_else(|| not_receiving(&group))?, &request).await?.1,
                )
            }
            GroupRequest::CheckOffer(offer) => reply(self.choose_node(reference, &offer).map(drop)?),
            GroupRequest::Prepare { ownership, running, checkpoints } => {
                self.check_checkpoints(&group?, &checkpoints).await?;
                reply(self.write(&write, &key, SiteAction::Prepare { id: *id, peer: ownership, running }).await?)
            }
            GroupRequest::Volume { generation, name, ancestry } => {
                Continuation::Splice(self.open_receiver(&group?, generation, &name, ancestry).await?)
            }
            GroupRequest::Handover => Continuation::Splice(self.start_job(&group?, JobKind::transfer(None)).await?),
            GroupRequest::LimitedHandover { max_outage_ms } => {
                Continuation::Splice(self.start_job(&group?, JobKind::transfer(Some(max_outage_ms))).await?)
            }
            GroupRequest::Remove { is_from_primary } => {
                let group = group?;
                // If both sites are standbys, this one may have the only current data.
                if is_from_primary == (group.phase() == Phase::Primary)
                    || (is_from_primary && group.record.has_diverged)
                {
                    return Err(not_receiving(&group));
                }
                reply(self.write(&write, &key, SiteAction::Remove { id: *id }).await?)
            }
        })
    }

    /// The node on which the standby's machines would be scheduled now.
    pub(super) fn choose_node(&self, reference: &GroupRef, offer: &Offer) -> Result<NodeId> {
        let mut spec = MachineSpec::new(reference.name.clone());
        (spec.resources.cpu_millis, spec.resources.memory_bytes) = (offer.cpu_millis, offer.memory_bytes);
        spec.options.constraints = offer.constraints.iter().take(CONSTRAINTS_MAX).cloned().collect();
        let key = (MachineId(reference.id.0), reference.tenant.clone(), reference.name.clone());
        let machine = MachineRecord::new(key, spec, Digest::default(), 0);
        let ranked = rank_nodes(machine.id, &machine.spec, &self.parts.scheduler.inventory(&machine));
        let ranked = ranked.map_err(|error| Failure::new(Code::Capacity, error.reason()))?;
        ranked.first().copied().ok_or_else(|| Failure::new(Code::Capacity, "no node can run the machines"))
    }

    /// Returns the machines that have left the group.
    async fn accept_offer(
        &self,
        write: &Write,
        (site, reference): (&str, &GroupRef),
        before: Option<Group>,
        offer: Offer,
    ) -> Result<Vec<Name>> {
        if let Some(group) = before.as_ref().filter(|it| it.phase() == Phase::Standby && self.lost_volume(it).is_some())
        {
            // The volumes get a new node now, but have no content until the sync ends.
            self.record_lost_copy(group).await;
        }
        let known =
            self.read(|state| before.as_ref()?.storage_node(state).filter(|node| state.nodes.contains_key(node)));
        let node = match known {
            Some(node) => node,
            None if offer.volumes.is_empty() => self.cluster.me(),
            None => self.choose_node(reference, &offer)?,
        };
        let kept = match &before {
            Some(group) => self.delete_withdrawn_volumes(write, group, &offer).await?,
            None => Vec::new(),
        };
        let Offer { generation, machines, running, volumes, interval_ms, options, .. } = offer;
        let removed = before
            .into_iter()
            .flat_map(|group| group.record.machines)
            .filter(|name| !machines.contains(name))
            .collect();
        let records = volumes.iter().map(|volume| StandbyVolume {
            id: VolumeId(random_bytes(&*self.cluster.seams().entropy)),
            name: volume.name.clone(),
            size_bytes: volume.size_bytes,
            copies: volume.copies,
            interval_ms: volume.interval_ms,
        });
        let (id, site) = (reference.id, parse_name("site", site)?);
        let (records, key) = (records.chain(kept).collect(), group_key(&reference.tenant, &reference.name));
        let offer = StandbyOffer { id, site, generation, machines, running, volumes: records, interval_ms, node };
        self.write(write, &key, SiteAction::Offer(offer)).await?;
        self.set_options(write, &self.group(&key)?, options).await?;
        self.record_offered_modes(&self.group(&key)?, &volumes).await;
        for volume in volumes {
            self.configure_volume(write, reference, volume).await?;
        }
        Ok(removed)
    }

    /// Writes nothing if the options are unchanged, or the group has no volume to store them with.
    pub(crate) async fn set_options(&self, write: &Write, group: &Group, options: StandbyOptions) -> Result<()> {
        if group.record.volumes.is_empty() || self.options_of(group) == options {
            return Ok(());
        }
        self.write(write, &group.key, SiteAction::SetOptions(options)).await
    }

    pub(crate) fn options_of(&self, group: &Group) -> StandbyOptions {
        self.read(|state| state.standby_options(group.tenant(), &group.record))
    }

    /// Like [`Sites::set_options`], for one option and on this node's own behalf.
    pub(crate) async fn set_wait_for_peer(&self, group: &Group, waits_for_peer: bool) -> Result<()> {
        let current = self.options_of(group);
        if group.record.volumes.is_empty() || current.waits_for_peer == waits_for_peer {
            return Ok(());
        }
        self.submit(&group.key, SiteAction::SetOptions(StandbyOptions { waits_for_peer, ..current })).await.map(drop)
    }

    /// Deletes the standby's volumes that the primary no longer has, which retains them for seven days. Returns those
    /// that a spec here still mounts.
    async fn delete_withdrawn_volumes(
        &self,
        write: &Write,
        group: &Group,
        offer: &Offer,
    ) -> Result<Vec<StandbyVolume>> {
        let (own, tenant, mut kept) = (group.record.ownership, group.tenant(), Vec::new());
        let is_current =
            (own.phase, own.generation) == (Phase::Standby, offer.generation) && !group.record.has_diverged;
        if !is_current {
            return Ok(kept);
        }
        let withdrawn: Vec<(VolumeRecord, bool)> = self.read(|state| {
            let is_mounted = |volume: &VolumeRecord| {
                let mut mounts = state.services_of(tenant).flat_map(|service| service.spec.machine.options.mounts());
                !state.users_of(volume).is_empty() || mounts.any(|mount| mount.source == volume.name.as_str())
            };
            let mut volumes = state.site_volumes(tenant, &group.record);
            volumes.retain(|volume| offer.volumes.iter().all(|offered| offered.name != volume.name));
            volumes.into_iter().map(|volume| (volume.clone(), is_mounted(volume))).collect()
        });
        for (VolumeRecord { id, name, size_bytes, desired_copies, interval_ms, .. }, is_mounted) in withdrawn {
            if is_mounted {
                kept.push(StandbyVolume { id, name, size_bytes, copies: desired_copies, interval_ms });
                continue;
            }
            let delete = VolumeCommand::Delete { tenant: tenant.clone(), name, expected_revision: None };
            self.parts.requests.write(write, Command::Volume(Box::new(delete))).await?;
        }
        Ok(kept)
    }

    async fn configure_volume(&self, write: &Write, group: &GroupRef, offer: VolumeOffer) -> Result<()> {
        let VolumeOffer { name, interval_ms, max_loss, .. } = offer;
        let Some(max_loss) = max_loss.as_deref().and_then(MaxLoss::parse) else { return Ok(()) };
        let is_changed = self.read(|state| {
            let current = state.volume_by_name(&group.tenant, &name).map(|it| (it.interval_ms, it.options.max_loss));
            current != Some((interval_ms, max_loss))
        });
        if !is_changed {
            return Ok(());
        }
        let settings = Box::new(StandbySettings { volume: name, interval_ms, max_loss });
        self.write(write, &group_key(&group.tenant, &group.name), SiteAction::Configure(settings)).await
    }

    async fn observe(&self, write: &Write, group: Group, peer: Ownership) -> Result<Report> {
        let (own, key) = (group.record.ownership, &group.key);
        if self.read(|state| state.observed_ownership(&group.record, peer, false)) != own {
            self.write(write, key, SiteAction::Observe { id: group.reference.id, peer, is_fresh: false }).await?;
        }
        if own.phase == Phase::Prepared && self.group(key)?.phase() == Phase::Starting {
            self.record_sync(&group, Duration::ZERO, None);
        }
        let is_settled =
            |state: &raft_store::state::State| Group::read(state, key).map_or(true, |it| it.phase() != Phase::Starting);
        let _ =
            tokio::time::timeout(ACTIVATION_WAIT, wait_for_topics(&self.cluster, &[Topic::Policies], is_settled)).await;
        let now = self.group(key)?;
        let specs = Some(self.read(|state| now.spec_version(state)));
        let (has_lost_volume, volume_count) = (self.lost_volume(&now).is_some(), now.record.volumes.len());
        Ok(Report { ownership: now.record.ownership, has_lost_volume, specs, volume_count })
    }

    /// The checkpoint of each of the group's volumes at this site; `None` for one that is incomplete.
    pub(crate) async fn checkpoints(&self, group: &Group) -> Result<Vec<Option<Checkpoint>>> {
        let (node, local) = self.read(|state| (group.storage_node(state), group.local(state)));
        let Some(node) = node else { return Ok(Vec::new()) };
        within(INSPECT_TIMEOUT, "the standby's node", self.call_node(node, &NodeRequest::Inspect(local))).await
    }

    /// Checks that the volumes are at the checkpoints that the primary sent last.
    async fn check_checkpoints(&self, group: &Group, expected: &[(Name, u64)]) -> Result<()> {
        let deadline = tokio::time::Instant::now() + INSPECT_TIMEOUT * 4;
        loop {
            let stored = group.record.volumes.iter().zip(self.checkpoints(group).await?);
            let stored: Vec<(Name, u64)> = stored.filter_map(|(name, it)| Some((name.clone(), it?.nonce))).collect();
            if stored.len() == group.record.volumes.len() && has_final_checkpoints(&stored, expected) {
                return Ok(());
            }
            if tokio::time::Instant::now() >= deadline {
                return Err(Failure::new(Code::Conflict, "the standby does not have the final checkpoint")
                    .hint("retry the move"));
            }
            // A checkpoint is acknowledged before it is applied.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn open_receiver(
        &self,
        group: &Group,
        generation: u64,
        name: &Name,
        ancestry: Option<Ancestry>,
    ) -> Result<crate::pipe::Pipe> {
        let own = group.record.ownership;
        if (own.phase, own.generation) != (Phase::Standby, generation) || group.record.has_diverged {
            return Err(not_receiving(group));
        }
        let (node, local) = self.read(|state| (group.storage_node(state), group.local(state)));
        let volume = local.volumes.iter().find(|(_, other)| other == name).map(|(id, _)| *id);
        let (node, volume) = node.zip(volume).ok_or_else(|| Failure::not_found("volume", name))?;
        // The copy for a move keeps no earlier checkpoints.
        let options = (group.record.interval_ms > 0).then(|| self.options_of(group));
        let opened =
            self.open_node(node, &NodeRequest::Receive { index: local.index, volume, ancestry, options }).await;
        opened.map(|((), pipe)| pipe).map_err(|failure| match self.is_alive(node) {
            true => failure,
            false => Failure::unreachable(
                "the standby's node is down; if it is lost, `smartnode node remove --force` there rebuilds the standby",
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_needs_every_final_checkpoint_of_the_primary() {
        let at = |name: &str, nonce: u64| (name.parse::<Name>().unwrap(), nonce);
        let stored = [at("data", 2), at("deleted", 1)];
        assert!(has_final_checkpoints(&stored, &[at("data", 2)]) && has_final_checkpoints(&[], &[]));
        assert!(!has_final_checkpoints(&stored, &[at("data", 3)]) && !has_final_checkpoints(&stored, &[]));
        assert!(!has_final_checkpoints(&stored, &[at("data", 2), at("new", 2)]));
    }
}
