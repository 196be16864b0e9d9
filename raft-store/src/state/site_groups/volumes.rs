//! The records of a group's volumes: their role, options, node and epoch.

use fabric::model::{
    EpochOrigin, Name, StandbyOptions, VolumeLineage, VolumePrimary, VolumeRecord, VolumeSite, VolumeSiteRole,
};
use fabric::{NodeId, Refusal};

use super::wrong_phase;
use crate::command::{Phase, PolicyKey, SiteGroup, StandbySettings, StandbyVolume, VolumeCommand};
use crate::state::State;

fn volume_role(group: &SiteGroup) -> VolumeSiteRole {
    match group.ownership.phase {
        Phase::Primary | Phase::Stopping | Phase::Unconfirmed => VolumeSiteRole::Source,
        Phase::Standby if !group.has_diverged => VolumeSiteRole::Receiving,
        _ => VolumeSiteRole::Held,
    }
}

impl State {
    /// The options of a group. One without volumes has the defaults.
    pub fn standby_options(&self, tenant: &Name, group: &SiteGroup) -> StandbyOptions {
        let mut volumes = self.site_volumes(tenant, group).into_iter();
        volumes.find_map(|volume| Some(volume.options.site.as_ref()?.options)).unwrap_or_default()
    }

    pub(super) fn set_standby_options(&mut self, tenant: &Name, group: &SiteGroup, options: StandbyOptions) {
        for mut volume in self.site_volumes(tenant, group).into_iter().cloned().collect::<Vec<_>>() {
            let Some(site) = volume.options.site.as_mut().filter(|site| site.options != options) else { continue };
            site.options = options;
            self.put_volume(volume);
        }
    }

    /// Gives a former primary's diverged volumes another node, which then retains its copies of them. The lost node
    /// retains its own content if it returns.
    pub(super) fn relocate_site_volumes(
        &mut self,
        tenant: &Name,
        group: &SiteGroup,
        node: NodeId,
    ) -> Result<(), Refusal> {
        self.node_of(node)?;
        self.check_volume_node(tenant, node)?;
        self.check_site_waivers(tenant, group)?;
        let mut machines = self.site_machines(tenant, group);
        machines.retain(|machine| machine.placement.is_some_and(|placement| placement.node != node));
        let machines = machines.iter().map(|machine| machine.id).collect();
        self.unplace_standby_machines(machines);
        for mut volume in self.site_volumes(tenant, group).into_iter().cloned().collect::<Vec<_>>() {
            let epoch = volume.primary.map_or(0, |primary| primary.epoch).saturating_add(1);
            (volume.options.damage, volume.options.failover) = (None, None);
            let primary = Some(self.settled_primary(node, epoch));
            self.put_volume(VolumeRecord { primary, copies: Vec::new(), ..volume });
        }
        Ok(())
    }

    pub(super) fn configure_standby_volume(
        &mut self,
        tenant: &Name,
        settings: &StandbySettings,
    ) -> Result<(), Refusal> {
        let Some(mut volume) = self.volume_by_name(tenant, &settings.volume).cloned() else { return Ok(()) };
        (volume.interval_ms, volume.options.max_loss) = (settings.interval_ms, settings.max_loss);
        self.change_volume(volume).map(drop)
    }

    pub(super) fn put_standby_volume(
        &mut self,
        tenant: &Name,
        volume: &StandbyVolume,
        node: NodeId,
    ) -> Result<(), Refusal> {
        let (name, copies) = (volume.name.clone(), volume.copies.min(self.nodes.len().saturating_sub(1) as u32));
        match self.volume_by_name(tenant, &name).cloned() {
            Some(known) => {
                let size_bytes = known.size_bytes.max(volume.size_bytes);
                // A site with fewer nodes reports fewer copies, which must not reduce this site's.
                let desired_copies = copies.max(known.desired_copies);
                self.change_volume(VolumeRecord { size_bytes, desired_copies, ..known })?
            }
            None => self.create_volume(&VolumeCommand::Create {
                id: volume.id,
                tenant: tenant.clone(),
                name: name.clone(),
                size_bytes: volume.size_bytes,
                copies,
                sync_interval_ms: volume.interval_ms,
                source: None,
                snapshot: false,
            })?,
        };
        let record = self.volume_by_name(tenant, &name).filter(|it| it.primary.is_none_or(|it| it.node != node));
        if let Some(record) = record.cloned() {
            self.node_of(node)?;
            self.check_volume_node(tenant, node)?;
            let epoch = record.primary.map_or(1, |primary| primary.epoch + 1);
            self.put_volume(VolumeRecord { primary: Some(self.settled_primary(node, epoch)), ..record });
        }
        Ok(())
    }

    fn settled_primary(&self, node: NodeId, epoch: u64) -> VolumePrimary {
        let (origin, since_ms) = (EpochOrigin::Epoch(epoch - 1), self.now_ms());
        VolumePrimary { node, epoch, origin, previous_node: None, settled: true, lost: false, since_ms }
    }

    pub(super) fn activate_volumes(
        &mut self,
        (tenant, key): (&Name, &PolicyKey),
        group: &SiteGroup,
        node: Option<NodeId>,
        epochs: &[u64],
    ) -> Result<(), Refusal> {
        let volumes: Vec<VolumeRecord> = self.site_volumes(tenant, group).into_iter().cloned().collect();
        let is_next = |(volume, epoch): (&VolumeRecord, &u64)| {
            volume.primary.is_some_and(|primary| Some(primary.node) == node && primary.epoch < *epoch)
        };
        if volumes.len() != epochs.len() || !volumes.iter().zip(epochs).all(is_next) {
            return Err(wrong_phase(key));
        }
        for (mut volume, epoch) in volumes.into_iter().zip(epochs) {
            if let Some(site) = volume.options.site.as_mut().filter(|_| self.has_site_safety()) {
                // After a planned transfer, this site has every write of the other.
                site.lineage = Some(if group.is_forced { self.new_lineage(*epoch) } else { VolumeLineage::default() });
            }
            let primary = node.map(|node| self.settled_primary(node, *epoch));
            self.put_volume(VolumeRecord { primary, copies: Vec::new(), ..volume });
        }
        Ok(())
    }

    pub(super) fn mark_site_volumes(&mut self, tenant: &Name, group: &SiteGroup) {
        let options = self.standby_options(tenant, group);
        for mut volume in self.site_volumes(tenant, group).into_iter().cloned().collect::<Vec<_>>() {
            let lineage = volume.options.site.as_ref().and_then(|site| site.lineage);
            let site = VolumeSite { name: group.site.clone(), role: volume_role(group), lineage, options };
            if volume.options.site.as_ref() == Some(&site) {
                continue;
            }
            if site.role == VolumeSiteRole::Receiving {
                // Syncs from the other site do not update local copies.
                volume.copies.clear();
                volume.options.damage = None;
                volume.primary = volume.primary.map(|primary| self.settled_primary(primary.node, primary.epoch));
            }
            volume.options.site = Some(site);
            self.put_volume(volume);
        }
    }
}
