//! Secret commands. The receiving node encrypts each value before it proposes the command.

use fabric::model::Name;
use rkyv::{Archive, Deserialize, Serialize};

/// The rotating input to the key that encrypts secrets. That key is derived from this random part and the CA key.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, derive_more::Debug)]
// The key must never be printed to a log.
#[debug("SecretKey({}, part: {})", self.number, self.part.is_some())]
pub struct SecretKeyV1 {
    /// The key's version, starting at 1.
    pub number: u64,
    /// The random key material. `None` on nodes outside the Raft group, which must not have it.
    pub part: Option<[u8; 32]>,
}
pub type SecretKey = SecretKeyV1;

/// A value that was encrypted again with a newer key.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ResealedV1 {
    pub tenant: Name,
    pub name: Name,
    pub version: u64,
    /// The encrypted value.
    pub sealed: Vec<u8>,
}
pub type Resealed = ResealedV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum SecretCommandV1 {
    /// Sets the value of a secret.
    Set {
        tenant: Name,
        /// Unique among the tenant's secrets.
        name: Name,
        /// The [`SecretKeyV1::number`] of the key that encrypted the value; 0 before the first rotation.
        key: u64,
        /// The value, encrypted.
        sealed: Vec<u8>,
        expected_revision: Option<u64>,
    },
    Delete {
        tenant: Name,
        name: Name,
        expected_revision: Option<u64>,
    },
    /// Switches to a new encryption key for all values set from now on.
    Rotate(SecretKey),
    /// Stores values that were re-encrypted after a key rotation.
    Reseal {
        /// The [`SecretKeyV1::number`] of the key that encrypted the values.
        key: u64,
        values: Vec<Resealed>,
    },
    /// Like `Set`, but keeps the unused versions, so that a restore can recreate a secret's history.
    Append {
        tenant: Name,
        name: Name,
        key: u64,
        sealed: Vec<u8>,
    },
}
pub type SecretCommand = SecretCommandV1;

impl SecretCommandV1 {
    /// The command's name in the audit log.
    pub fn verb(&self) -> &'static str {
        match self {
            SecretCommandV1::Set { .. } | SecretCommandV1::Append { .. } => "set-secret",
            SecretCommandV1::Delete { .. } => "delete-secret",
            SecretCommandV1::Rotate(_) => "rotate-secrets",
            SecretCommandV1::Reseal { .. } => "encrypt-secrets",
        }
    }

    /// Tenant and name of the secret; none when the request is about all secrets.
    pub fn qualified_name(&self) -> Option<(&Name, &Name)> {
        match self {
            SecretCommandV1::Set { tenant, name, .. }
            | SecretCommandV1::Append { tenant, name, .. }
            | SecretCommandV1::Delete { tenant, name, .. } => Some((tenant, name)),
            SecretCommandV1::Rotate(_) | SecretCommandV1::Reseal { .. } => None,
        }
    }

    pub fn audit_target(&self) -> String {
        match self {
            SecretCommandV1::Rotate(SecretKeyV1 { number, .. }) | SecretCommandV1::Reseal { key: number, .. } => {
                format!("with key {number}")
            }
            SecretCommandV1::Set { name, .. }
            | SecretCommandV1::Append { name, .. }
            | SecretCommandV1::Delete { name, .. } => name.to_string(),
        }
    }
}
