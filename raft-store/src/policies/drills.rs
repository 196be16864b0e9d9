//! Drills whose clone may exist. A record is written before its clone, and is the only authority for removing one.

use fabric::model::Name;
use fabric::{NodeId, OperationId};
use serde::{Deserialize, Serialize};

use super::units::Unit;
use super::{Stored, put_or_delete, stored};
use crate::command::{Command, Policy, PolicyKey, PolicyKind};
use crate::state::State;

pub const ID_PREFIX: &str = "drill-";
pub const ID_DIGITS: usize = 8;

/// Whether a name has the form of those in a clone: a drill's id, alone or followed by a hyphen.
pub fn is_clone_name(name: &str) -> bool {
    let digits = name.strip_prefix(ID_PREFIX).and_then(|rest| rest.split('-').next());
    digits.is_some_and(|it| it.len() == ID_DIGITS && it.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drill {
    pub unit: Unit,
    /// The operation that runs the drill.
    pub operation: OperationId,
    /// The node of that operation.
    pub node: NodeId,
    pub resources: DrillResources,
}

/// The names of everything that a drill creates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrillResources {
    pub services: Vec<Name>,
    pub volumes: Vec<Name>,
    pub secrets: Vec<Name>,
    pub images: Vec<Name>,
    pub networks: Vec<Name>,
    /// Key-value stores. Each includes the additional stores of an app with that name.
    pub stores: Vec<Name>,
}

impl State {
    /// The drills of all tenants. The name of each key is the drill's id.
    pub fn drills(&self) -> impl Iterator<Item = Stored<'_, Drill>> {
        self.policies_of(PolicyKind::Drill).filter_map(|record| {
            let Policy::Drill(json) = &record.policy else { return None };
            Some(stored(record, serde_json::from_str(json).ok()?))
        })
    }
}

/// Sets or deletes a drill's record.
pub fn set(tenant: &Name, id: &str, drill: Option<&Drill>) -> Command {
    let to_json = |drill| serde_json::to_string(drill).expect("a struct with string keys serializes to JSON");
    put_or_delete(PolicyKey::new(PolicyKind::Drill, Some(tenant), id), drill.map(to_json).map(Policy::Drill))
}
