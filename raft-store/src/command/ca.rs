//! Commands that rotate the cluster CA.

use fabric::human::count;
use fabric::{Digest, NodeId};
use rkyv::{Archive, Deserialize, Serialize};

use super::Ca;

/// The feature level that introduces CA rotation.
pub const CA_ROTATION_LEVEL: u32 = 5;

/// A step of a CA rotation.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CaCommandV1 {
    /// Adds a second CA and re-encrypts stored values with its key. Does nothing if a rotation is in progress.
    Rotate(Ca),
    /// Records that `nodes` have saved their certificates for a CA change.
    Confirm {
        /// Ledger index of that change.
        revision: u64,
        nodes: Vec<NodeId>,
    },
    /// Removes the old CA.
    Retire {
        /// Fingerprint of the old CA, so that a delayed request cannot end a later rotation.
        ca: Digest,
        /// Retire the old CA even if some nodes have no certificate from the new one.
        force: bool,
    },
}
pub type CaCommand = CaCommandV1;

impl CaCommandV1 {
    pub(super) fn verb(&self) -> &'static str {
        match self {
            CaCommandV1::Rotate(_) => "rotate-ca",
            CaCommandV1::Confirm { .. } => "install-ca",
            CaCommandV1::Retire { .. } => "retire-ca",
        }
    }

    pub(super) fn audit_target(&self) -> String {
        match self {
            CaCommandV1::Confirm { nodes, .. } => count(nodes.len(), "node"),
            CaCommandV1::Rotate(_) | CaCommandV1::Retire { .. } => "the cluster".to_owned(),
        }
    }
}
