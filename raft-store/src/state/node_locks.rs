//! Prevents a node from overriding settings that an operator has changed on it: cordon, drain, zone and labels.

use fabric::model::{NodeRecord, Role};
use fabric::{Code, NodeId, Refusal, reason};

use super::State;
use super::violation::{Invariant, Violation};
use crate::command::{Actor, LabelPatch, NodePatch};

/// The feature level from which the ledger records whether an operator or the node itself changed a setting.
pub const NODE_LOCKS_LEVEL: u32 = 5;

/// Whether an update comes from the node itself and not from an operator. The root user on a voter counts as an
/// operator. Requests from a worker never do, because a worker can forge the actor's subject.
fn is_from_node_itself(actor: &Actor, node: &NodeRecord) -> bool {
    actor.node == node.id && (node.role != Role::Voter || actor.is_system())
}

impl State {
    /// For an operator's update, locks the changed settings. For the node's own update, checks that it changes no
    /// locked setting.
    pub(super) fn apply_node_locks(
        &mut self,
        actor: &Actor,
        patch: &NodePatch,
        new: &NodeRecord,
    ) -> Result<(), Refusal> {
        if self.settings.feature_level < NODE_LOCKS_LEVEL {
            return Ok(());
        }
        let old = self.node_of(new.id)?;
        if is_from_node_itself(actor, old) {
            self.check_node_locks(old, new)?;
            if !new.cordoned {
                self.settings.extension.self_cordoned.remove(&new.id);
            } else if !old.cordoned {
                self.settings.extension.self_cordoned.insert(new.id);
            }
            return Ok(());
        }
        let settings = &mut self.settings.extension;
        if patch.cordoned.is_some() {
            settings.self_cordoned.remove(&new.id);
        }
        if patch.zone.is_some() {
            settings.locked_zones.insert(new.id);
        }
        if patch.labels != LabelPatch::default() {
            let mut unapproved: Vec<String> = match settings.locked_labels.insert(new.id) {
                true => new.labels.keys().cloned().collect(),
                false => settings.unapproved_labels.remove(&new.id).unwrap_or_default(),
            };
            unapproved.retain(|key| new.labels.contains_key(key) && !patch.labels.set.contains_key(key));
            if !unapproved.is_empty() {
                settings.unapproved_labels.insert(new.id, unapproved);
            }
        }
        Ok(())
    }

    fn check_node_locks(&self, old: &NodeRecord, new: &NodeRecord) -> Result<(), Refusal> {
        let (settings, name) = (&self.settings.extension, &old.name);
        let reopens = !new.cordoned || (old.draining && !new.draining);
        let (setting, command) = if old.cordoned && reopens && !settings.self_cordoned.contains(&old.id) {
            ("cordon", format!("uncordon {name}"))
        } else if new.zone != old.zone && settings.locked_zones.contains(&old.id) {
            ("zone", format!("update {name} --zone ZONE"))
        } else if new.labels != old.labels && settings.locked_labels.contains(&old.id) {
            ("labels", format!("update {name} --label KEY=VALUE"))
        } else {
            return Ok(());
        };
        Err(Refusal::new(Code::Denied, reason!(NodeSettingLocked, name, setting)).hint(reason!(RunOnVoter, command)))
    }

    pub(super) fn remove_node_locks(&mut self, node: NodeId) {
        let settings = &mut self.settings.extension;
        settings.unapproved_labels.remove(&node);
        settings.architectures.remove(&node);
        settings.awaited_architectures.remove(&node);
        for nodes in [&mut settings.self_cordoned, &mut settings.locked_zones, &mut settings.locked_labels] {
            nodes.remove(&node);
        }
    }

    /// Part of [`State::check_invariants`].
    pub(super) fn check_node_lock_invariants(&self) -> Result<(), Violation> {
        let settings = &self.settings.extension;
        let is_uncordoned = |node: &&NodeId| !self.nodes.get(*node).is_some_and(|record| record.cordoned);
        if let Some(node) = settings.self_cordoned.iter().find(is_uncordoned) {
            return Err(Invariant::NodeLocks
                .violated(format!("node {node} is marked as having cordoned itself, but is not cordoned")));
        }
        match settings.locked_zones.iter().chain(&settings.locked_labels).find(|node| !self.nodes.contains_key(*node)) {
            Some(node) => Err(Invariant::NodeLocks.violated(format!("removed node {node} has locked settings"))),
            None => Ok(()),
        }
    }
}
