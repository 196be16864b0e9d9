//! Invariant I36: a node that leaves has reported all machine time that it metered. `bills` checks that reported usage
//! is never lost.
//!
//! Source: docs/operations/tenants.md.

use smartnode_daemon::Node;

/// Checks a node that has just left.
pub fn check(node: &Node) -> Option<String> {
    let (name, lost_ms) = (node.cluster().name(), node.telemetry().unreported_machine_ms());
    (lost_ms > 0).then(|| format!("I36: {name} left with {lost_ms} machine-ms of unreported usage"))
}
