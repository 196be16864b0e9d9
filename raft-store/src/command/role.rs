//! Commands that promote a worker or demote a voter.

use fabric::NodeId;
use rkyv::{Archive, Deserialize, Serialize};

/// The feature level that introduces role changes.
pub(super) const ROLE_CHANGE_LEVEL: u32 = 5;

/// One step of a node's role change.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RoleCommandV1 {
    pub node: NodeId,
    pub step: RoleStep,
    pub expected_revision: Option<u64>,
}
pub type RoleCommand = RoleCommandV1;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleStepV1 {
    /// Gives a worker the voter role, or cancels a demotion before the node has stepped down.
    Promote,
    /// Starts to remove a voter from the Raft group.
    Demote,
    /// Sent by a demoted node once it has left the Raft group and handed over its data.
    StepDown,
    /// Sent by the node once it has restarted in its new role.
    Finish,
}
pub type RoleStep = RoleStepV1;

impl RoleCommandV1 {
    pub(super) fn verb(&self) -> &'static str {
        match self.step {
            RoleStep::Promote => "promote-node",
            RoleStep::Demote => "demote-node",
            RoleStep::StepDown => "step-down",
            RoleStep::Finish => "finish-role-change",
        }
    }
}
