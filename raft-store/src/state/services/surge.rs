//! Admits a replacement replica although its tenant's quota is full.
//!
//! The tenant must be within all limits again as soon as any one member of the service is deleted. The excess is
//! therefore at most one machine, and no other request can use it. The service's controller limits its duration.

use fabric::model::{Name, RolloutState, ServiceMember, ServiceRecord};
use fabric::{Code, MachineId, Refusal};

use super::{ServiceKey, State};
use crate::state::machines::QuotaCheck;

const SURGE_LEVEL: u32 = 5;

/// Whether `new` replaces an outdated or evicted member instead of adding to the service.
fn is_replacement(service: &ServiceRecord, new: &ServiceMember) -> bool {
    let is_rolling = matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack);
    let is_complete = service.spec.every_node || service.members.len() >= service.replicas() as usize;
    let has_outdated = service.members.values().any(|old| old.node == new.node && old.template != new.template);
    (is_rolling && is_complete && has_outdated)
        || service.options.evictions.iter().any(|eviction| eviction.replacement == Some(new.number))
}

impl State {
    /// Whether a replacement exceeds a quota anywhere under the tenant's top-level tenant.
    pub fn has_surge(&self, tenant: &Name) -> bool {
        let root = self.root_tenant(tenant);
        self.services.values().any(|service| service.options.surge.is_some() && self.is_within(&service.tenant, &root))
    }

    /// Adds a member within the tenant's limits or, if it is a replacement, above them.
    pub(super) fn admit_member(&mut self, key: &ServiceKey, member: ServiceMember) -> Result<(), Refusal> {
        match self.add_within_limits(key, member) {
            Err(refusal) if refusal.code == Code::Quota && self.may_surge(key, member) => {}
            result => return result,
        }
        let before = self.clone();
        self.add_member(key, member, QuotaCheck::Skip)?;
        self.update_tallies(&before);
        if let Some(service) = self.services.get_mut(key) {
            service.options.surge = service.members.keys().copied().find(|id| !before.machines.contains_key(id));
        }
        Ok(())
    }

    fn may_surge(&self, key: &ServiceKey, member: ServiceMember) -> bool {
        let Some(service) = self.services.get(key) else { return false };
        if self.settings.feature_level < SURGE_LEVEL
            || service.options.surge.is_some()
            || !is_replacement(service, &member)
        {
            return false;
        }
        // Members of the same size free the same resources, so one of each size is enough.
        let (mut sizes, mut samples) = (Vec::new(), Vec::<MachineId>::new());
        for machine in service.members.keys().filter_map(|id| self.machines.get(id)) {
            let size = (machine.spec.resources, &machine.spec.networks);
            if !sizes.contains(&size) {
                sizes.push(size);
                samples.push(machine.id);
            }
        }
        !samples.is_empty()
            && samples.iter().all(|old| self.without_machine(*old).add_within_limits(key, member).is_ok())
    }
}
