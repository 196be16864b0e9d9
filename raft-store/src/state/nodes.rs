//! Nodes: admission, changes, planned absence, removal.

use std::net::SocketAddr;

use fabric::human::count;
use fabric::limits::{ABSENCE_MAX, LABELS_MAX, NODES_MAX};
use fabric::model::{Capacity, Desired, Labels, Name, NodeRecord, Role, Tombstone};
use fabric::{Code, Digest, MachineId, NodeId, Refusal, TokenId, reason};

use super::cluster::millis;
use super::{AbsenceRecord, FormerNodeRecord, State, check_name, check_revision, units};
use crate::command::{Actor, LabelPatch, NodePatch, Outcome};
use crate::limits::TOMBSTONES_MAX;

/// Number of removed nodes whose names are kept.
pub(super) const FORMER_NODES_MAX: usize = 1_000;

impl State {
    /// Checks a node's record before it is accepted.
    pub(super) fn check_node(&self, node: &NodeRecord) -> Result<(), Refusal> {
        check_name("name", &node.name)?;
        if node.id != NodeId::from_public_key(&node.public_key) {
            return Err(Refusal::new(Code::Invalid, reason!(NodeIdMismatch)).field("id", node.id));
        }
        fabric::model::check_labels(&node.labels)?;
        fabric::model::check_zone(&node.zone)?;
        check_address(&node.address)?;
        check_capacity(&node.capacity)
    }

    /// Whether a node was admitted as a witness. Witnesses are permanently cordoned.
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.settings.extension.witnesses.contains(&node)
    }

    pub(super) fn insert_node(&mut self, node: &NodeRecord, role: Role) -> Outcome {
        let is_witness = role == Role::Witness;
        if is_witness {
            self.settings.extension.witnesses.insert(node.id);
        } else {
            self.await_architecture(node.id);
        }
        let record = NodeRecord {
            role: if is_witness { Role::Worker } else { role },
            cordoned: is_witness,
            draining: false,
            absent_until_ms: None,
            admitted_ms: self.now_ms(),
            revision: self.revision(),
            ..node.clone()
        };
        self.index.node_names.insert(record.name.clone(), record.id);
        self.nodes.insert(record.id, record.clone());
        Outcome::Admitted { node: Box::new(record) }
    }

    pub(super) fn admit_node(
        &mut self,
        token: TokenId,
        secret_hash: Digest,
        node: &NodeRecord,
    ) -> Result<Outcome, Refusal> {
        self.check_node(node)?;
        if self.tombstones.contains_key(&node.id) {
            return Err(Refusal::new(Code::NodeRemoved, reason!(JoinAfterRemoval, node.name))
                .field("node", node.id)
                .hint(reason!(RejoinWithNewIdentity)));
        }
        let record = self.check_token(token, secret_hash)?;
        let admitted_before = record.admitted.contains(&node.id);
        let role = record.role;
        if let (true, Some(existing)) = (admitted_before, self.nodes.get(&node.id)) {
            return Ok(Outcome::Admitted { node: Box::new(existing.clone()) });
        }
        if record.expires_ms <= self.now_ms() {
            return Err(Refusal::new(Code::TokenExpired, reason!(JoinTokenExpired))
                .field("token", token)
                .hint(reason!(CreateJoinToken)));
        }
        if let Some(existing) = self.nodes.get(&node.id) {
            // Already admitted with another token, so do not consume a use.
            return Ok(Outcome::Admitted { node: Box::new(existing.clone()) });
        }
        if record.admitted.len() >= record.max_uses as usize {
            let uses = count(record.max_uses as usize, "node");
            return Err(Refusal::new(Code::TokenUsedUp, reason!(JoinTokenUsedUp, uses))
                .field("token", token)
                .hint(reason!(CreateJoinToken)));
        }
        self.check_name_is_free(node)?;
        if self.nodes.len() >= NODES_MAX {
            return Err(Refusal::new(Code::Limit, reason!(NodeLimit, NODES_MAX)));
        }
        let revision = self.revision();
        if let Some(record) = self.tokens.get_mut(&token) {
            record.admitted.insert(node.id);
            record.revision = revision;
        }
        Ok(self.insert_node(node, role))
    }

    fn check_name_is_free(&self, node: &NodeRecord) -> Result<(), Refusal> {
        match self.node_by_name(&node.name) {
            Some(other) if other.id != node.id => Err(Refusal::new(Code::Exists, reason!(NodeExists, node.name))
                .field("name", &node.name)
                .hint(reason!(ChooseNodeName))),
            _ => Ok(()),
        }
    }

    pub(super) fn node_of(&self, id: NodeId) -> Result<&NodeRecord, Refusal> {
        if let Some(node) = self.nodes.get(&id) {
            return Ok(node);
        }
        let (code, what) = match self.tombstones.contains_key(&id) {
            true => (Code::NodeRemoved, reason!(WasRemoved)),
            false => (Code::NotFound, reason!(IsNotInCluster)),
        };
        Err(Refusal::new(code, reason!(NamedNodeState, self.name_of(id), what))
            .field("node", id)
            .hint(reason!(ListNodes)))
    }

    pub(super) fn update_node(
        &mut self,
        actor: &Actor,
        id: NodeId,
        patch: &NodePatch,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let node = self.node_of(id)?;
        check_revision(expected, node.revision)?;
        let labels = patch_labels(&node.labels, &patch.labels)?;
        patch.zone.as_deref().map_or(Ok(()), fabric::model::check_zone)?;
        patch.address.as_deref().map_or(Ok(()), check_address)?;
        if let Some(capacity) = &patch.capacity {
            check_capacity(capacity)?;
            self.check_claims_fit(node, capacity)?;
        }
        let new = NodeRecord {
            labels,
            cordoned: patch.cordoned.unwrap_or(node.cordoned) || self.is_witness(id),
            draining: patch.draining.unwrap_or(node.draining),
            zone: patch.zone.clone().unwrap_or_else(|| node.zone.clone()),
            address: patch.address.clone().unwrap_or_else(|| node.address.clone()),
            capacity: patch.capacity.unwrap_or(node.capacity),
            ..node.clone()
        };
        let is_unchanged = new == *node;
        self.apply_node_locks(actor, patch, &new)?;
        if is_unchanged {
            return Ok(Outcome::Done { revision: new.revision });
        }
        let revision = self.revision();
        self.nodes.insert(id, NodeRecord { revision, ..new });
        Ok(Outcome::Done { revision })
    }

    /// Checks that the resources guaranteed to a node's machines fit in its new capacity (invariant I4).
    fn check_claims_fit(&self, node: &NodeRecord, capacity: &Capacity) -> Result<(), Refusal> {
        let Some(claims) = self.index.claims.get(&node.id) else { return Ok(()) };
        if claims.cpu_millis <= u64::from(capacity.cpu_millis) && claims.memory_bytes <= capacity.memory_bytes {
            return Ok(());
        }
        let guaranteed = format!("{} and {}", units::cores(claims.cpu_millis), units::bytes(claims.memory_bytes, true));
        Err(Refusal::new(Code::InUse, reason!(CapacityInUse, guaranteed, node.name))
            .field("capacity", units::bytes(capacity.memory_bytes, false))
            .hint(reason!(DrainFirst)))
    }

    pub(super) fn plan_absence(&mut self, id: NodeId, for_ms: u64) -> Result<Outcome, Refusal> {
        self.node_of(id)?;
        if !(1..=millis(ABSENCE_MAX)).contains(&for_ms) {
            return Err(Refusal::new(Code::Invalid, reason!(AbsenceRange, ABSENCE_MAX.as_secs()))
                .field("for", format!("{} s", for_ms / 1000)));
        }
        // Keeps a longer absence that was never ended, since the node may still rely on it.
        let for_ms = self.absences.get(&id).map_or(for_ms, |before| before.duration_ms.max(for_ms));
        let until = self.now_ms().saturating_add(for_ms);
        self.absences.insert(id, AbsenceRecord { node: id, duration_ms: for_ms });
        Ok(self.set_absence(id, Some(until)))
    }

    pub(super) fn end_absence(&mut self, id: NodeId) -> Result<Outcome, Refusal> {
        let node = self.node_of(id)?;
        if node.absent_until_ms.is_none() {
            return Ok(Outcome::Done { revision: node.revision });
        }
        self.absences.remove(&id);
        Ok(self.set_absence(id, None))
    }

    fn set_absence(&mut self, id: NodeId, until: Option<u64>) -> Outcome {
        let revision = self.revision();
        if let Some(node) = self.nodes.get_mut(&id) {
            node.absent_until_ms = until;
            node.revision = revision;
        }
        Outcome::Done { revision }
    }

    pub(super) fn remove_node(
        &mut self,
        id: NodeId,
        tombstone: &Tombstone,
        force: bool,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        if self.tombstones.contains_key(&id) {
            return Ok(Outcome::Removed);
        }
        let node = self.node_of(id)?;
        check_revision(expected, node.revision)?;
        if tombstone.node != id || tombstone.signature.len() != 64 {
            return Err(Refusal::new(Code::Invalid, reason!(TombstoneMismatch)).field("tombstone", id));
        }
        self.check_not_last_voter(id)?;
        let name = node.name.clone();
        if !force {
            self.check_node_empty(node)?;
            self.unplace_standby_machines(self.idle_standby_machines(id));
        }
        let claims = self.index.claims.get(&id).cloned().unwrap_or_default();
        self.index.node_names.remove(&name);
        self.nodes.remove(&id);
        self.settings.extension.witnesses.remove(&id);
        self.settings.extension.roles.retain(|record| record.node != id);
        self.remove_node_locks(id);
        if claims.owned.is_empty() {
            // Only remove the absence record if the node owns no machines. Machines may keep running until the absence
            // ends, and a new leader needs the record to delay their takeover.
            self.absences.remove(&id);
        }
        self.placement_revisions.remove(&id);
        self.remove_node_from_volumes(id);
        self.add_tombstone(tombstone);
        self.record_former_node(id, name);
        self.detach_removed_node(&claims.owned.into_iter().chain(claims.reserved).collect::<Vec<_>>(), id);
        Ok(Outcome::Removed)
    }

    /// Fails with `last-voter` if no other node could hold the ledger.
    pub fn check_not_last_voter(&self, id: NodeId) -> Result<(), Refusal> {
        let counts = |node: NodeId| node == id || self.pending_role(node).is_none();
        let mut voters = self.nodes.values().filter(|node| node.role == Role::Voter && counts(node.id));
        match (voters.next(), voters.next()) {
            (Some(last), None) if last.id == id => Err(Refusal::new(Code::LastVoter, reason!(LastVoter, last.name))
                .field("node", id)
                .hint(reason!(AddVoterFirst))),
            _ => Ok(()),
        }
    }

    /// Updates the machines of a removed node. The node keeps owning them until a takeover, because its lease may still
    /// be valid. Moves to and from the node are aborted. Machines marked for deletion are removed immediately, since
    /// the node will never confirm their cleanup.
    fn detach_removed_node(&mut self, machines: &[MachineId], removed: NodeId) {
        for id in machines {
            let Some(machine) = self.machines.get(id) else { continue };
            let owned = machine.placement.is_some_and(|p| p.node == removed);
            if owned && machine.desired == Desired::Deleted {
                self.delete_machine(*id);
            } else {
                self.change_machine(*id, |machine| {
                    if let Some(placement) = &mut machine.placement {
                        placement.active_move = placement.active_move.filter(|m| m.to != removed && !owned);
                    }
                });
            }
        }
    }

    /// Records the name of a removed node, from feature level 4 on.
    fn record_former_node(&mut self, node: NodeId, name: Name) {
        if self.settings.feature_level < 4 {
            return;
        }
        let removed_ms = self.now_ms();
        self.former_nodes.insert(node, FormerNodeRecord { node, name, removed_ms });
        if self.former_nodes.len() > FORMER_NODES_MAX {
            let oldest = self.former_nodes.values().map(|former| (former.removed_ms, former.node)).min();
            oldest.map(|(_, node)| self.former_nodes.remove(&node));
        }
    }

    fn add_tombstone(&mut self, tombstone: &Tombstone) {
        self.tombstones.insert(tombstone.node, tombstone.clone());
        if self.tombstones.len() > TOMBSTONES_MAX {
            let oldest = self.tombstones.values().map(|t| (t.removed_ms, t.node)).min();
            if let Some((_, node)) = oldest {
                self.tombstones.remove(&node);
                self.absences.remove(&node);
            }
        }
    }
}

/// Applies a label patch and validates the result.
pub(super) fn patch_labels(labels: &Labels, patch: &LabelPatch) -> Result<Labels, Refusal> {
    if patch.remove.len() > LABELS_MAX {
        return Err(
            Refusal::new(Code::Invalid, reason!(LabelRemovalLimit, LABELS_MAX)).field("labels", patch.remove.len())
        );
    }
    fabric::model::check_labels(&patch.set)?;
    let mut labels = labels.clone();
    for key in &patch.remove {
        labels.remove(key);
    }
    labels.extend(patch.set.iter().map(|(key, value)| (key.clone(), value.clone())));
    fabric::model::check_labels(&labels)?;
    Ok(labels)
}

fn check_address(address: &str) -> Result<(), Refusal> {
    match address.parse::<SocketAddr>() {
        Ok(_) => Ok(()),
        Err(_) => Err(Refusal::new(Code::Invalid, reason!(InvalidNodeAddress)).field("address", address)),
    }
}

fn check_capacity(capacity: &Capacity) -> Result<(), Refusal> {
    // These limits exceed any real host, but are small enough that sums cannot overflow.
    if capacity.cpu_millis <= 1_024_000_000 && capacity.memory_bytes <= 1 << 50 && capacity.disk_bytes <= 1 << 60 {
        return Ok(());
    }
    Err(Refusal::new(Code::Invalid, reason!(InvalidCapacity))
        .field("capacity", units::bytes(capacity.memory_bytes, false)))
}
