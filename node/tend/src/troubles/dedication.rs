//! Alerts for tenants whose dedicated nodes do not isolate them.

use fabric::model::{Name, NodeRecord};
use raft_store::state::State;
use smartnode_api::types::TroubleKind;

use super::Trouble;

pub fn troubles(state: &State) -> Vec<Trouble> {
    if !state.has_pools() {
        return Vec::new();
    }
    let nodes = state.nodes.values().filter_map(|node| misplaced(state, node));
    nodes.chain(state.tenants.keys().filter_map(|tenant| empty_pool(state, tenant))).collect()
}

fn misplaced(state: &State, node: &NodeRecord) -> Option<Trouble> {
    let resources = state.describe_misplaced(node.id)?;
    let reason = match state.dedicated_to(node.id) {
        Some(tenant) => format!("misplaced: {resources} on a node dedicated to {tenant}"),
        None => format!("misplaced: {resources} on a shared node"),
    };
    let (name, next) = (node.name.to_string(), format!("smartnode node relocate {}", node.name));
    Some(Trouble { kind: TroubleKind::Node, tenant: None, name, code: "misplaced", reason, since_ms: None, next })
}

fn empty_pool(state: &State, tenant: &Name) -> Option<Trouble> {
    let (code, reason) = if state.dedicated_count(tenant) > 0 {
        return None;
    } else if state.requires_dedicated(tenant) {
        ("no-dedicated-node", "cannot schedule machines: the tenant requires dedicated nodes and has none")
    } else if state.walls.get(tenant).is_some_and(|walls| !walls.nodes.is_empty()) {
        ("isolation-ended", "isolation ended: the tenant's last dedicated node was removed")
    } else {
        return None;
    };
    Some(Trouble {
        kind: TroubleKind::Tenant,
        tenant: Some(tenant.clone()),
        name: "dedicated nodes".to_owned(),
        code,
        reason: reason.to_owned(),
        since_ms: None,
        next: format!(
            "smartnode node dedicate NODE --tenant {tenant}; or accept shared nodes: \
             smartnode tenant update {tenant} --require-dedicated=false"
        ),
    })
}
