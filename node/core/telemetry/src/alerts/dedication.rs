//! Alerts for tenants whose dedicated nodes do not isolate them.

use fabric::model::{Name, NodeRecord};
use raft_store::state::State;
use smartnode_api_types::types::AlertKind;

use super::Alert;
use crate::state::watchlist::Watchlist;

pub(crate) fn alerts(state: &State, watchlist: &Watchlist) -> Vec<Alert> {
    let nodes = watchlist.nodes.iter().filter_map(|node| misplaced_alert(state, state.nodes.get(node)?));
    nodes.chain(watchlist.tenants.iter().filter_map(|tenant| empty_pool_alert(state, tenant))).collect()
}

pub(super) fn tenants_without_nodes(state: &State) -> Vec<Name> {
    if !state.has_pools() {
        return Vec::new();
    }
    state.tenants.keys().filter(|tenant| empty_pool_alert(state, tenant).is_some()).cloned().collect()
}

fn misplaced_alert(state: &State, node: &NodeRecord) -> Option<Alert> {
    let resources = state.describe_misplaced(node.id)?;
    let reason = match state.dedicated_to(node.id) {
        Some(tenant) => format!("misplaced: {resources} on a node dedicated to {tenant}"),
        None => format!("misplaced: {resources} on a shared node"),
    };
    let (name, hint) = (node.name.to_string(), format!("smartnode node relocate {}", node.name));
    Some(Alert { kind: AlertKind::Node, tenant: None, name, code: "misplaced", reason, since_ms: None, hint })
}

fn empty_pool_alert(state: &State, tenant: &Name) -> Option<Alert> {
    let (code, reason) = if state.dedicated_count(tenant) > 0 {
        return None;
    } else if state.requires_dedicated(tenant) {
        ("no-dedicated-node", "cannot schedule machines: the tenant requires dedicated nodes and has none")
    } else if state.tenant_policies.get(tenant).is_some_and(|policy| !policy.dedicated_nodes.is_empty()) {
        ("isolation-ended", "isolation ended: the tenant's last dedicated node was removed")
    } else {
        return None;
    };
    Some(Alert {
        kind: AlertKind::Tenant,
        tenant: Some(tenant.clone()),
        name: "dedicated nodes".to_owned(),
        code,
        reason: reason.to_owned(),
        since_ms: None,
        hint: format!(
            "smartnode node dedicate NODE --tenant {tenant}; or accept shared nodes: \
             smartnode tenant update {tenant} --require-dedicated=false"
        ),
    })
}
