//! Matches nodes against placement constraints.
//!
//! A node can declare any zone and labels, so a required constraint matches only values that an operator has set or
//! approved. That includes `!=`, which a node could otherwise satisfy by omitting a value. A worker's part of the ledger
//! has no approvals. A CPU architecture needs none, since it implies no trust.

use fabric::model::{Constraint, MachineRecord, MachineSpec, NodeRecord};
use fabric::{Code, NodeId, Reason, Refusal, reason};

use super::State;

/// A placement requirement that a node does not meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mismatch {
    pub requirement: Reason,
    /// The node would match if an operator approved the values that it declares.
    pub needs_approval: bool,
}

impl Mismatch {
    /// Phrased to follow the node's name.
    pub fn reason(&self) -> Reason {
        match self.needs_approval {
            true => reason!(MatchesUnapproved, self.requirement),
            false => reason!(DoesNotMatch, self.requirement),
        }
    }
}

impl State {
    /// Whether an operator controls a node's label, or its zone if `label` is `None`.
    fn is_approved(&self, node: NodeId, label: Option<&str>) -> bool {
        let settings = &self.settings.extension;
        let Some(label) = label else { return settings.locked_zones.contains(&node) };
        settings.locked_labels.contains(&node)
            && !settings.unapproved_labels.get(&node).is_some_and(|keys| keys.iter().any(|key| key == label))
    }

    /// The values that only the node itself has declared, as `zone` and `labels.KEY`.
    pub fn unapproved_settings(&self, node: &NodeRecord) -> Vec<String> {
        let zone = (!node.zone.is_empty() && !self.is_approved(node.id, None)).then(|| "zone".to_owned());
        let labels = node.labels.keys().filter(|key| !self.is_approved(node.id, Some(key.as_str())));
        zone.into_iter().chain(labels.map(|key| format!("labels.{key}"))).collect()
    }

    /// Whether a node has the same zone, labels and approvals in `other`, or is missing from both states.
    pub fn meets_same_constraints(&self, other: &State, node: NodeId) -> bool {
        let [own, others] = [self, other].map(|state| {
            let settings = &state.settings.extension;
            let locks = (settings.locked_zones.contains(&node), settings.locked_labels.contains(&node));
            (state.nodes.get(&node).map(|it| (&it.zone, &it.labels)), locks, settings.unapproved_labels.get(&node))
        });
        own == others && self.architecture_of(node) == other.architecture_of(node)
    }

    fn declares_match(&self, node: NodeId, constraint: &str) -> bool {
        if let Some(name) = Constraint::architecture(constraint) {
            return self.architecture_of(node) == Some(name);
        }
        let pair = Constraint::parse(constraint).zip(self.nodes.get(&node));
        pair.is_some_and(|(constraint, node)| constraint.matches(&node.zone, &node.labels))
    }

    /// A required constraint that the node does not meet.
    pub fn find_mismatch(&self, node: NodeId, constraints: &[String]) -> Option<Mismatch> {
        let is_approved = |text: &str| {
            Constraint::architecture(text).is_some()
                || Constraint::parse(text).is_some_and(|it| self.is_approved(node, it.label))
        };
        let unmet = constraints.iter().find(|text| !self.declares_match(node, text));
        let text = unmet.or_else(|| constraints.iter().find(|text| !is_approved(text)))?;
        Some(Mismatch { requirement: reason!(RequiredConstraint, text), needs_approval: unmet.is_none() })
    }

    /// Like [`State::find_mismatch`], for machines that must share a node. Also checks the CPU architecture.
    pub fn find_group_mismatch(&self, node: NodeId, machines: &[&MachineRecord]) -> Option<Mismatch> {
        machines.iter().find_map(|machine| {
            self.find_mismatch(node, &machine.spec.options.constraints)
                .or_else(|| self.architecture_mismatch(node, &machine.tenant, &machine.spec, machine.image))
        })
    }

    /// Counts the preferred constraints that a node does not meet. Preferences need no approval.
    pub fn missed_preferences(&self, node: NodeId, preferences: &[String]) -> usize {
        preferences.iter().filter(|text| !self.declares_match(node, text)).count()
    }

    /// Refuses new constraints that exclude the machine's node, or either end of its move.
    pub(super) fn check_new_constraints(&self, machine: &MachineRecord, spec: &MachineSpec) -> Result<(), Refusal> {
        let constraints = &spec.options.constraints;
        // A machine that waits for a failover may be redirected to other nodes.
        let is_checked =
            *constraints != machine.spec.options.constraints && (machine.wait_reason.is_none() || machine.failures > 0);
        let Some(placement) = machine.placement.filter(|_| is_checked) else { return Ok(()) };
        let mut nodes = super::index::reserved_nodes(&placement).chain([placement.node]);
        let Some(mismatch) = nodes.find_map(|node| self.find_mismatch(node, constraints)) else { return Ok(()) };
        Err(Refusal::new(Code::Placed, reason!(ConstraintExcludesOwner, machine.name, mismatch.reason()))
            .hint(reason!(MoveBeforeConstraining)))
    }
}
