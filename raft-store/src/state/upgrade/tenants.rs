//! Restricts the tenants from before feature level 4, which have no policy.

use std::collections::BTreeSet;

use fabric::model::{Bound, Name};

use super::{State, UpgradeImpact};
use crate::command::TenantChange;
use crate::state::TenantPolicyRecord;

/// The operator's own tenant, which is unrestricted in a new cluster too.
const DEFAULT_TENANT: &str = "default";

fn becomes_restricted(state: &State, tenant: &Name) -> bool {
    tenant.as_str() != DEFAULT_TENANT && !state.tenant_policies.contains_key(tenant)
}

/// The tenants that run machines or open connections, as an image pull or a sink does, and their ancestors.
fn active_tenants(state: &State) -> BTreeSet<Name> {
    let mut owners: BTreeSet<&Name> = BTreeSet::new();
    owners.extend(state.machines.values().map(|machine| &machine.tenant));
    owners.extend(state.services.values().map(|service| &service.tenant));
    owners.extend(state.images.values().map(|image| &image.tenant));
    owners.extend(state.policies.keys().filter_map(|key| key.tenant.as_ref()));
    owners.into_iter().flat_map(|tenant| state.self_and_ancestors(tenant)).collect()
}

pub(super) fn impacts(state: &State) -> Vec<UpgradeImpact> {
    let mut affected: Vec<&Name> = state.tenants.keys().filter(|tenant| becomes_restricted(state, tenant)).collect();
    if !affected.is_empty() {
        let active = active_tenants(state);
        affected.retain(|tenant| active.contains(*tenant));
    }
    let impact = |tenant: &Name| UpgradeImpact {
        resource: format!("tenant {tenant}"),
        change: "becomes restricted: private addresses are blocked, and the default limits and isolation apply"
            .to_owned(),
        hint: format!(
            "smartnode tenant update {tenant} --restricted=false (or --restricted --allow-egress SUBNET, to restrict \
             it now with an exception)"
        ),
    };
    affected.into_iter().map(impact).collect()
}

pub(super) fn convert(state: &mut State) {
    let affected: Vec<Name> =
        state.tenants.keys().filter(|tenant| becomes_restricted(state, tenant)).cloned().collect();
    let revision = state.revision();
    for tenant in affected {
        if let Some(record) = state.tenants.get_mut(&tenant) {
            record.revision = revision;
        }
        state.tenant_policies.insert(tenant.clone(), TenantPolicyRecord::new(tenant, true));
    }
}

impl State {
    /// Completes a request to leave a tenant unrestricted, so that the upgrade respects it.
    ///
    /// Level 6 stores no policy for a change without an effect. The request therefore also states a limit's default.
    pub fn keep_stated_restriction(&self, tenant: &Name, change: &mut TenantChange) {
        if change.is_restricted == Some(false) && self.tenants.contains_key(tenant) && becomes_restricted(self, tenant)
        {
            change.limits.insert(0, (Bound::TrafficBytes, Bound::TrafficBytes.default_limit()));
        }
    }
}
