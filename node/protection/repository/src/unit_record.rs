//! The metadata that links the record of a unit backup and its parts. These types are a stored format.

use fabric::Digest;
use serde::{Deserialize, Serialize};

/// Prefix of the folders of units.
pub const UNIT_PREFIX: &str = "unit-";

/// Names a unit backup, which may not exist yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitLink {
    pub folder: String,
    pub id: String,
}

/// The backup of one of a unit's volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitPart {
    pub volume: String,
    pub folder: String,
    pub id: String,
    pub made_ms: u64,
    pub size_bytes: u64,
}

/// The facts of a unit backup that nodes can read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnitRecord {
    /// `KIND/NAME`.
    pub name: String,
    pub workloads: Vec<String>,
    pub parts: Vec<UnitPart>,
    /// The blocks of the document that describes all other content.
    pub root: Vec<Digest>,
}

impl UnitRecord {
    pub(super) fn covers(&self, other: &UnitRecord) -> bool {
        other.workloads.iter().all(|name| self.workloads.contains(name))
            && other.parts.iter().all(|part| self.parts.iter().any(|own| own.folder == part.folder))
    }
}
