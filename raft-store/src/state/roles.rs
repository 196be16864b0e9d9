//! Promotion and demotion of nodes.
//!
//! A promotion changes the node's role at once, so that it can get a voter certificate. A demotion changes the role
//! only after the node has left the Raft group. Both end when the node reports its restart in the new role; until then
//! it is not chosen as a voter or standby.

use fabric::model::{NodeRecord, Role};
use fabric::{Code, NodeId, Refusal, reason};

use super::{RoleRecord, State, check_revision};
use crate::command::{Command, Outcome, RoleCommand, RoleStep, SettingCommand};

impl From<RoleCommand> for Command {
    fn from(command: RoleCommand) -> Self {
        Command::Setting(Box::new(SettingCommand::Role(Box::new(command))))
    }
}

impl Command {
    /// The node whose role change this command advances by `step`.
    pub(crate) fn node_of_role_step(&self, step: RoleStep) -> Option<NodeId> {
        let Command::Setting(setting) = self else { return None };
        let SettingCommand::Role(command) = &**setting else { return None };
        (command.step == step).then_some(command.node)
    }
}

impl State {
    /// `None` if the node has always had the role that it joined with.
    pub fn role_record(&self, node: NodeId) -> Option<RoleRecord> {
        self.settings.extension.roles.iter().find(|record| record.node == node).copied()
    }

    /// The target of the node's unfinished role change.
    pub fn pending_role(&self, node: NodeId) -> Option<Role> {
        self.role_record(node)?.pending
    }

    pub(super) fn change_role(&mut self, command: &RoleCommand, term: u64) -> Result<Outcome, Refusal> {
        let node = self.node_of(command.node)?.clone();
        check_revision(command.expected_revision, node.revision)?;
        if self.is_witness(node.id) {
            return Err(Refusal::new(Code::Conflict, reason!(WitnessRole, node.name)).hint(reason!(RejoinInOtherRole)));
        }
        let (mut role, revision) = (node.role, self.revision());
        let mut record = self.role_record(node.id).unwrap_or(RoleRecord { node: node.id, ..RoleRecord::default() });
        match (command.step, role, record.pending) {
            (RoleStep::Promote, Role::Worker, None) => (role, record.pending) = (Role::Voter, Some(Role::Voter)),
            (RoleStep::Promote, Role::Voter, Some(Role::Worker)) => record.pending = None,
            (RoleStep::Demote, Role::Voter, None) => {
                self.check_not_last_voter(node.id).map_err(|_| {
                    Refusal::new(Code::LastVoter, reason!(DemoteLastVoter, node.name)).hint(reason!(PromoteFirst))
                })?;
                record.pending = Some(Role::Worker);
            }
            (RoleStep::Promote, Role::Worker, Some(_)) | (RoleStep::Demote, Role::Voter, Some(Role::Voter)) => {
                return Err(
                    Refusal::new(Code::Conflict, reason!(RoleChanging, node.name)).hint(reason!(StartNodeFirst))
                );
            }
            (RoleStep::StepDown, Role::Voter, Some(Role::Worker)) => {
                (role, record.step_down_term, record.step_down_index) = (Role::Worker, term, revision);
            }
            (RoleStep::Finish, _, Some(target)) if target == role => {
                (record.pending, record.revoked_before) = (None, record.step_down_index);
            }
            // The step was repeated, or its change was cancelled.
            _ => return Ok(Outcome::Done { revision: node.revision }),
        }
        let records = &mut self.settings.extension.roles;
        records.retain(|other| other.node != node.id);
        records.push(record);
        self.nodes.insert(node.id, NodeRecord { role, revision, ..node });
        Ok(Outcome::Done { revision })
    }
}
