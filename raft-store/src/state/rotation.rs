//! CA rotation: the ledger holds both CAs until an operator retires the old one, and tracks which nodes are up to date.

use fabric::human::count;
use fabric::model::NodeRecord;
use fabric::{Code, Digest, NodeId, Refusal, TokenId, reason};

use super::{CaRecord, CaRotation, State, retain};
use crate::command::{Ca, CaCommand, Command, Outcome, SettingCommand};

/// Maximum nodes listed in an error message.
const NAMED_NODES_MAX: usize = 5;

impl From<CaCommand> for Command {
    fn from(command: CaCommand) -> Self {
        Command::Setting(Box::new(SettingCommand::Ca(Box::new(command))))
    }
}

impl State {
    /// The newest CA and its fingerprint.
    pub fn current_ca(&self) -> Option<(&Digest, &CaRecord)> {
        self.cas.iter().max_by_key(|(_, ca)| ca.revision)
    }

    /// The CA that is being replaced, if a rotation is in progress.
    pub fn previous_ca(&self) -> Option<(&Digest, &CaRecord)> {
        self.cas.iter().min_by_key(|(_, ca)| ca.revision).filter(|_| self.cas.len() > 1)
    }

    /// The nodes that have not confirmed the last CA change.
    pub fn nodes_pending_ca(&self) -> impl Iterator<Item = NodeId> + '_ {
        let pending = self.settings.extension.ca_rotation.iter().flat_map(|rotation| &rotation.pending);
        pending.copied().filter(|node| self.nodes.contains_key(node))
    }

    /// When the cluster was created, Unix milliseconds.
    pub(crate) fn cluster_created_ms(&self) -> u64 {
        match &self.settings.extension.ca_rotation {
            Some(rotation) => rotation.founded_ms,
            None => self.cas.values().map(|ca| ca.added_ms).min().unwrap_or(0),
        }
    }

    /// Marks a joining node as needing a CA update, because a lagging voter may have issued the node's certificate
    /// under the old CA.
    pub(crate) fn mark_pending_ca(&mut self, node: NodeId) {
        if let Some(rotation) = &mut self.settings.extension.ca_rotation {
            rotation.pending.insert(node);
        }
    }

    pub(super) fn join_node(&mut self, token: TokenId, secret: Digest, node: &NodeRecord) -> Result<Outcome, Refusal> {
        self.admit_node(token, secret, node).inspect(|_| self.mark_pending_ca(node.id))
    }

    pub(super) fn change_ca(&mut self, command: &CaCommand) -> Result<Outcome, Refusal> {
        match command {
            CaCommand::Rotate(ca) => self.rotate_ca(ca)?,
            CaCommand::Retire { ca, force } => self.retire_ca(*ca, *force)?,
            CaCommand::Confirm { revision, nodes } => {
                if let Some(rotation) =
                    self.settings.extension.ca_rotation.as_mut().filter(|it| it.revision == *revision)
                {
                    rotation.pending.retain(|node| !nodes.contains(node) && self.nodes.contains_key(node));
                }
            }
        }
        Ok(Outcome::Done { revision: self.revision() })
    }

    fn rotate_ca(&mut self, ca: &Ca) -> Result<(), Refusal> {
        if self.previous_ca().is_some() || self.cas.contains_key(&Digest::of(&ca.cert_der)) {
            return Ok(());
        }
        let rotation = CaRotation { old_tokens: self.tokens.keys().copied().collect(), ..self.new_rotation_record() };
        self.add_ca(ca)?;
        self.reencrypt();
        self.settings.extension.ca_rotation = Some(rotation);
        Ok(())
    }

    fn retire_ca(&mut self, ca: Digest, force: bool) -> Result<(), Refusal> {
        if self.previous_ca().is_none_or(|(previous, _)| *previous != ca) {
            return Err(Refusal::new(Code::Conflict, reason!(CaNotRotating, ca.short())).hint(reason!(ShowRotation)));
        }
        let pending = self.nodes_pending_ca().count();
        if pending > 0 && !force {
            let names: Vec<_> = self.nodes_pending_ca().take(NAMED_NODES_MAX).map(|node| self.name_of(node)).collect();
            let message = reason!(CaNotInstalled, count(pending, "node"), names.join(", "));
            return Err(Refusal::new(Code::InUse, message).hint(reason!(StartOrRemoveNodes)));
        }
        // Nodes that had not seen the new CA yet may have written values with the old key.
        self.reencrypt();
        let change = self.new_rotation_record();
        if let Some(rotation) = self.settings.extension.ca_rotation.replace(change) {
            retain(&mut self.tokens, |id, _| !rotation.old_tokens.contains(id));
        }
        self.cas.remove(&ca);
        Ok(())
    }

    fn new_rotation_record(&self) -> CaRotation {
        CaRotation {
            revision: self.revision(),
            pending: self.nodes.keys().copied().collect(),
            old_tokens: Vec::new(),
            founded_ms: self.cluster_created_ms(),
        }
    }

    /// Rejects commands prepared with an old CA key. Once that CA is retired, values encrypted with it could not be
    /// read, and a tombstone signed by it would no longer keep the removed node out.
    pub(super) fn check_ca_key(&self, command: &Command) -> Result<(), Refusal> {
        let is_current = match command {
            _ if self.settings.extension.ca_rotation.is_none() => true,
            Command::RemoveNode { tombstone, .. } => self.current_ca().is_some_and(|(ca, _)| *ca == tombstone.ca),
            command => self.can_decrypt(command),
        };
        match is_current {
            true => Ok(()),
            false => Err(Refusal::new(Code::OtherKey, reason!(CaRotated)).hint(reason!(TryAgain))),
        }
    }
}
