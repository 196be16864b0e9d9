//! The nodes that have access log lines without running an ingress, such as the successor of a departed ingress node.

use std::collections::BTreeSet;

use fabric::NodeId;

use super::put_or_delete;
use crate::command::{Command, Policy, PolicyKey, PolicyKind};
use crate::state::State;

impl State {
    /// May include nodes that have since been removed.
    pub fn access_log_holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.policies_of(PolicyKind::AccessLogHolder).filter_map(|record| record.key.name.parse().ok())
    }

    pub fn runs_ingress(&self, node: NodeId) -> bool {
        self.settings.extension.ingress_ports.get(&node).is_some_and(|ports| !ports.is_empty())
    }

    /// The members that a search of the access log must query.
    pub fn access_log_nodes(&self) -> BTreeSet<NodeId> {
        let ingresses = self.settings.extension.ingress_ports.keys().copied().filter(|node| self.runs_ingress(*node));
        ingresses.chain(self.access_log_holders()).filter(|node| self.nodes.contains_key(node)).collect()
    }
}

pub fn set_holder(node: NodeId, has_lines: bool) -> Command {
    let key = PolicyKey::new(PolicyKind::AccessLogHolder, None, &node.to_string());
    put_or_delete(key, has_lines.then_some(Policy::AccessLogHolder))
}
