//! Adds a primary's tasks, write limit and scrub times to the view of its volume.

use fabric::{Code, NodeId};
use smartnode_api_types::types::{Volume, VolumeTask, VolumeTaskKind};
use smartnode_cluster::{ByteProgressV1, Cluster};

use crate::activity::throttles::write_limit;
use crate::activity::{ActivityV1, TaskKindV1};
use crate::copy_lag::CopyStatus;

fn task_view(cluster: &Cluster, kind: TaskKindV1, progress: ByteProgressV1) -> VolumeTask {
    let (kind, node) = match kind {
        TaskKindV1::Fill => (VolumeTaskKind::Fill, None),
        TaskKindV1::Move(node) => (VolumeTaskKind::Move, Some(node)),
        TaskKindV1::Copy(node) => (VolumeTaskKind::Copy, Some(node)),
        TaskKindV1::Standby => (VolumeTaskKind::Standby, None),
        TaskKindV1::Backup => (VolumeTaskKind::Backup, None),
        TaskKindV1::Verification => (VolumeTaskKind::Verification, None),
    };
    VolumeTask { kind, node: node.map(|node| cluster.node_name(node).into()), progress: progress.into() }
}

/// `tracked` are the copies as the primary reports them.
pub(super) fn add_activity(cluster: &Cluster, view: &mut Volume, activity: &ActivityV1, tracked: &[CopyStatus]) {
    view.tasks = activity.tasks.iter().map(|(kind, progress)| task_view(cluster, *kind, *progress)).collect();
    view.tasks.sort_by_key(|task| task.kind);
    view.write_limit = activity.throttle.map(|throttle| write_limit(cluster, throttle));
    let oldest_ms = view.max_loss_ms.map(|max_ms| cluster.ledger().now_ms().saturating_sub(max_ms));
    for copy in &mut view.copies {
        let is_own = |node: NodeId| cluster.node_name(node) == copy.node.as_str();
        let scrubbed = activity.scrubbed_ms.iter().find(|(node, _)| is_own(*node));
        let lag = tracked.iter().find(|it| is_own(it.node)).and_then(|it| it.lag.as_ref());
        copy.scrubbed_ms = Some(scrubbed.map_or(0, |(_, at_ms)| *at_ms));
        // The throttle explains this lag, and bounds it.
        if activity.throttle.is_some() && lag.is_some_and(|lag| lag.code == Code::Busy) && copy.as_of_ms >= oldest_ms {
            copy.problem = None;
        }
    }
}
