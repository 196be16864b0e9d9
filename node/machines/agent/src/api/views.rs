//! Builds API views from records and observations.

use std::time::Duration;

use fabric::model::{Desired, MachineRecord, MachineState, MachineStatus, Name};
use fabric::{NodeId, human};
use raft_store::state::State;
use smartnode_api_types::backend::MachineView;
use smartnode_api_types::types::BUDGET_EXHAUSTED;
use smartnode_cluster::Cluster;
use smartnode_images::image_reference;
use smartnode_runtime::restart_reason;

use crate::mounts::{strict_wait_reason, volume_wait_reason};

fn node_name(state: &State, node: NodeId) -> Name {
    state.name_of(node).parse().expect("node names and hex ids are valid names")
}

/// Builds a machine's API view, resolving node ids to names.
pub fn machine_view(cluster: &Cluster, mut record: MachineRecord, status: Option<MachineStatus>) -> MachineView {
    let left_ms = if record.failures > 0 { record.not_before_ms.saturating_sub(cluster.ledger().now_ms()) } else { 0 };
    let lacks_requirement =
        super::requirements::failed_for_requirement(&record, || cluster.ledger().read(|state| state.nodes.len()));
    record.wait_reason = record.wait_message();
    // Show the retry time only during the backoff. After that, the machine is either being retried or waiting for
    // something else.
    if let Some(reason) = record.wait_reason.as_mut().filter(|_| left_ms > 0) {
        let left = human::duration(Duration::from_millis(left_ms));
        *reason = restart_reason::with_attempt(reason, record.failures + 1, &format!("in {left}"));
    }
    let (node, pinned, moving_to, image_reference, filling) = cluster.ledger().read(|state| {
        let placement = record.placement;
        (
            placement.map(|placement| node_name(state, placement.node)),
            record.spec.pinned.map(|node| node_name(state, node)),
            placement.and_then(|placement| placement.active_move).map(|moving| node_name(state, moving.to)),
            image_reference(state, &record.tenant, &record.spec.image),
            volume_wait_reason(state, &record),
        )
    });
    let is_over_budget = record.desired == Desired::Running
        && record.exit_code.is_none()
        && cluster.ledger().bounds_of(&record.tenant).is_some_and(|it| it.is_over_budget);
    let is_down = record.exit_code.is_none() && status.as_ref().is_none_or(|it| it.state != MachineState::Running);
    match record.desired {
        Desired::Running if is_over_budget => record.wait_reason = Some(BUDGET_EXHAUSTED.to_owned()),
        Desired::Deleted => record.wait_reason = node.as_ref().map(|node| format!("deleting; waiting for {node}")),
        Desired::Running if filling.is_some() => record.wait_reason = filling,
        Desired::Running if is_down && record.wait_reason.is_none() => {
            record.wait_reason = strict_wait_reason(cluster, &record);
        }
        _ => {}
    }
    let status = with_exit_status(&record, status);
    MachineView {
        record,
        node,
        pinned_node: pinned,
        moving_to,
        image_reference,
        status,
        lacks_requirement,
        is_over_budget,
        awaits_verification: false,
    }
}

/// Adds the exit code from the ledger to a machine's status. The node cannot report the code if it is down, or if the
/// machine moved there after it exited.
fn with_exit_status(record: &MachineRecord, status: Option<MachineStatus>) -> Option<MachineStatus> {
    let Some(code) = record.exit_code else { return status };
    let mut status = status.unwrap_or_else(|| MachineStatus {
        requested_restarts: record.restarts,
        ..MachineStatus::new(record.id, record.epoch, MachineState::Stopped)
    });
    if matches!(status.state, MachineState::Stopped | MachineState::Exited) {
        status.state = MachineState::Exited;
        status.exit_code = Some(code);
        status.reason.get_or_insert_with(|| format!("exited with code {code}"));
    }
    Some(status)
}
