//! Explains in `status` why draining nodes still have machines.

use fabric::NodeId;
use smartnode_api_types::backend::OperationState;
use smartnode_api_types::types::{BlockedDrain, DrainNode};

use crate::budget::is_running_job;
use crate::migrator::Migrator;

const REASONS_MAX: usize = 20;

impl Migrator {
    /// The causes that keep machines on draining nodes. Sends no RPC.
    pub fn blocked_drains(&self) -> Vec<BlockedDrain> {
        let draining: Vec<NodeId> = self.cluster.ledger().read(|state| {
            let nodes = state.nodes.values().filter(|node| node.draining && state.machine_count_on(node.id) > 0);
            nodes.map(|node| node.id).collect()
        });
        let blocked = draining.into_iter().flat_map(|id| {
            let node = self.cluster.node_name(id);
            let reasons = self.reported_blockers(&node).unwrap_or_else(|| self.predicted_blockers(id));
            reasons.into_iter().map(move |reason| BlockedDrain { node: node.clone(), reason })
        });
        blocked.take(REASONS_MAX).collect()
    }

    /// The causes in the phase of the latest drain. `None` unless this node is running that drain.
    fn reported_blockers(&self, node: &str) -> Option<Vec<String>> {
        let operations = self.requests.operations().list().into_iter();
        let running = operations.filter(|it| it.kind == "drain" && it.state == OperationState::Running);
        let latest = running.filter(|it| it.subject == node).max_by_key(|it| it.created_ms)?;
        Some(Vec::from_iter(latest.phase.strip_prefix("waiting: ").map(str::to_owned)))
    }

    /// The causes that follow from the ledger. It lacks the drain's options, so pinned machines may be meant to stay.
    fn predicted_blockers(&self, node: NodeId) -> Vec<String> {
        let mut reasons: Vec<String> = self.cluster.ledger().read(|state| {
            let jobs = state.machines_on(node).filter(|machine| is_running_job(state, machine));
            jobs.map(|job| format!("{}/{}: the job is still running", job.tenant, job.name)).collect()
        });
        let options = DrainNode { keep_pinned: true, ..DrainNode::default() };
        for planned in self.plan_drain(node, options) {
            reasons.extend(planned.reason.map(|reason| format!("{}/{}: {reason}", planned.tenant, planned.machine)));
        }
        reasons
    }
}
