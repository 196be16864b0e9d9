//! Records that only the ledger uses. Records shared with other packages are in `fabric::model`.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{BackupPlan, Name, Role};
use fabric::{ClusterId, Digest, IdempotencyKey, MachineId, NodeId, TokenId, records};
use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};

use crate::command::CommandResponse;

/// Cluster settings added after the first format. Older binaries drop unknown fields, so each new field needs a feature
/// level.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct SettingsExtension {
    /// How long the nodes must be unbalanced before automatic rebalancing; `None` disables it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balance_after_ms: Option<u64>,
    /// Recently rebalanced machines, with the cluster time of each move.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub balanced: BTreeMap<MachineId, u64>,
    /// Scheduled backups of the cluster itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<Box<BackupPlan>>,
    /// Read it through [`super::State::backup_schedule`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_backup_paused: bool,
    /// Read it through [`super::State::is_level_held`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_level_held: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "doors")]
    pub ingress_ports: BTreeMap<NodeId, Vec<u16>>,
    /// Hours of usage data lost by restoring a backup, by month. Only a restore sets this, never a log entry.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub usage_gaps: BTreeMap<u32, u32>,
    /// The backup lineages that restores have started, oldest first. Only a restore sets this, never a log entry.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lineages: Vec<String>,
    /// By site. Empty until this cluster or a linked one is restored.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub link_claims: BTreeMap<String, super::LinkClaims>,
    /// The id under which the merge store holds the ledger's former bill lines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage_export: Option<u64>,
    /// Workers that were admitted as witnesses.
    #[serde(skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    pub witnesses: std::collections::BTreeSet<NodeId>,
    /// Workers that cordoned themselves, and may therefore uncordon themselves.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub self_cordoned: BTreeSet<NodeId>,
    /// Nodes whose zone an operator has set.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub locked_zones: BTreeSet<NodeId>,
    /// Nodes whose labels an operator has set.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub locked_labels: BTreeSet<NodeId>,
    /// Keys of the locked labels that a node declared itself, and that no operator has set since.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unapproved_labels: BTreeMap<NodeId, Vec<String>>,
    /// Tenants whose machines are never scheduled on shared nodes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub require_dedicated: BTreeSet<Name>,
    /// Tenants that may run image builders, as may their descendants.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub allow_builds: BTreeSet<Name>,
    /// The latest corrections of cluster time, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub time_corrections: Vec<TimeCorrection>,
    /// The last change of the CAs; `None` before the first rotation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_rotation: Option<CaRotation>,
    /// One record for each node that has ever been promoted or demoted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<RoleRecord>,
    /// Set from the upgrade to feature level 5 until the audit entries that sinks need are in the telemetry store.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_sink_backlog: bool,
    /// The index of the last audit entry about an alert before feature level 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ledger_alert: Option<u64>,
    /// `None` disables DNS-01 challenges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_dns: Option<Box<super::AcmeDns>>,
    /// The ACME server of the ingress nodes that name none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_default: Option<Box<super::AcmeDefault>>,
    /// The digests of the certificate keys that were sent to workers and are still in use, by tenant and domain.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exposed_keys: BTreeMap<Name, BTreeMap<String, Digest>>,
    /// The CPU architecture that each node has reported.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub architectures: BTreeMap<NodeId, String>,
    /// New nodes that have yet to report their architecture.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited_architectures: BTreeSet<NodeId>,
    /// By registry.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub registry_mirrors: BTreeMap<String, crate::command::RegistryMirror>,
    /// `HOST[:PORT]` of the cluster's own image registry. `None` disables it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_address: Option<String>,
}

/// A node's current role change and its last demotion.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize,
)]
pub struct RoleRecord {
    pub node: NodeId,
    /// The new role, until the node has restarted in it.
    pub pending: Option<Role>,
    /// Raft term of the entry with which the node last stepped down, or 0.
    pub step_down_term: u64,
    /// Index of that entry, or 0.
    pub step_down_index: u64,
    /// Certificates for earlier revisions of the node give only worker rights.
    pub revoked_before: u64,
}

/// A change of the trusted CAs: the start of a rotation, or the retirement of the old CA.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct CaRotation {
    /// Ledger index of the change.
    pub revision: u64,
    /// Nodes that have not confirmed the change. May include removed nodes.
    pub pending: BTreeSet<NodeId>,
    /// Join tokens that pin the old CA.
    pub old_tokens: Vec<TokenId>,
    /// When the cluster's first CA was created, Unix milliseconds.
    pub founded_ms: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct TimeCorrection {
    /// First log entry timestamp that this correction applies to.
    pub from_stamp_ms: u64,
    /// How far log entry timestamps are ahead of cluster time.
    pub offset_ms: u64,
}

/// Cluster-wide settings, and the position of the last applied log entry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingsV1 {
    /// All zero before `InitCluster`.
    pub cluster_id: ClusterId,
    /// Incremented by recovery from permanent quorum loss, which fences off nodes of the previous epoch.
    pub epoch: u64,
    /// The cluster's feature level, which selects the behaviour of `apply`.
    pub feature_level: u32,
    /// Index of the last command that was applied.
    pub index: u64,
    /// Highest uncorrected entry timestamp, in Unix milliseconds. `State::now_ms` applies time corrections.
    pub at_ms: u64,
    /// Hash of the last audit entry.
    pub audit_head: Digest,
    /// Number of all audit entries so far, including those that were removed.
    pub audit_count: u64,
    /// The last VNI assigned.
    pub last_vni: u32,
    #[rkyv(with = Skip)]
    pub extension: SettingsExtension,
}
pub type Settings = SettingsV1;

fabric::extensible!(SettingsV1, extension: SettingsExtension);

/// A trusted CA.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, derive_more::Debug)]
// The key must never be printed to a log.
#[debug("Ca({:?}, key: {})", Digest::of(&self.cert_der), self.key_pkcs8.is_some())]
pub struct CaRecordV1 {
    /// Certificate, DER.
    pub cert_der: Vec<u8>,
    /// Private key, PKCS#8 DER. `None` on nodes outside the Raft group, which must not have it.
    pub key_pkcs8: Option<Vec<u8>>,
    /// When it was added, Unix milliseconds.
    pub added_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type CaRecord = CaRecordV1;

/// A join token, without its secret.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TokenRecordV1 {
    /// The public part of the token.
    pub id: TokenId,
    pub secret_hash: Digest,
    /// The role of nodes that join with this token.
    pub role: Role,
    /// Maximum number of nodes that may join with this token.
    pub max_uses: u32,
    /// Nodes that have joined with this token.
    pub admitted: BTreeSet<NodeId>,
    /// Unix milliseconds.
    pub created_ms: u64,
    /// Unix milliseconds.
    pub expires_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type TokenRecord = TokenRecordV1;

/// An ongoing planned absence. This record has the duration, which is used to extend the node's lease. `NodeRecord` has
/// the end time.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbsenceRecordV1 {
    pub node: NodeId,
    pub duration_ms: u64,
}
pub type AbsenceRecord = AbsenceRecordV1;

/// The ledger index that a node must have seen to know all its placements.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacementRevisionV1 {
    pub node: NodeId,
    /// Ledger index of the last placement change that involved the node.
    pub revision: u64,
}
pub type PlacementRevision = PlacementRevisionV1;

/// The name of a removed node, kept for display because machines and volumes may still refer to it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct FormerNodeRecordV1 {
    pub node: NodeId,
    /// Another node may have reused the name.
    pub name: Name,
    /// When it was removed, Unix milliseconds.
    pub removed_ms: u64,
}
pub type FormerNodeRecord = FormerNodeRecordV1;

/// The stored response to a request with an idempotency key.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyRecordV1 {
    /// The key, combined with the scope of its actor.
    pub key: IdempotencyKey,
    /// Hash of the command's verb and target. Reusing a key for a different request is a client error.
    pub request_hash: [u8; 8],
    /// When the response was recorded, by the cluster's clock.
    pub at_ms: u64,
    /// Ledger index of the first entry with the key.
    pub index: u64,
    pub response: CommandResponse,
}
pub type IdempotencyRecord = IdempotencyRecordV1;

/// An entry in the hash-chained audit log.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AuditEntryV1 {
    /// Ledger index of the command.
    pub index: u64,
    /// The log entry's uncorrected timestamp. `State::time_of` converts it to cluster time.
    pub at_ms: u64,
    /// The node that submitted the command.
    pub node: NodeId,
    /// The credential that was used.
    pub subject: String,
    /// Name of the command.
    pub verb: String,
    /// The target's tenant. `None` for a cluster-wide target.
    pub tenant: Option<Name>,
    /// The name of the object that the command acted on, or its id if it has no name.
    pub target: String,
    /// `ok`, optionally followed by a colon and details, or the error code.
    pub result: String,
    /// Hash of the previous entry.
    pub prev: Digest,
}
pub type AuditEntry = AuditEntryV1;

impl AuditEntryV1 {
    /// The hash that the next entry stores in `prev`. It is computed over the wire encoding, so that any reader can
    /// verify it.
    pub fn hash(&self) -> Digest {
        Digest::of(&fabric::wire::encode(self))
    }
}

records!(
    SettingsV1 = (110, 1),
    CaRecordV1 = (111, 1),
    TokenRecordV1 = (112, 1),
    AbsenceRecordV1 = (113, 1),
    IdempotencyRecordV1 = (114, 1),
    AuditEntryV1 = (115, 1),
    PlacementRevisionV1 = (116, 1),
    FormerNodeRecordV1 = (117, 1),
);
