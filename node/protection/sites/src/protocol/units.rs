//! The messages about a unit.

use std::collections::BTreeSet;

use fabric::model::Name;
use fabric::{Digest, MoveId};
use raft_store::command::Ownership;
use raft_store::policies::protection::Protection;
use serde::{Deserialize, Serialize};
use smartnode_deploy::ExportedVersion;

use crate::jobs::JobKind;

/// Identifies a unit at both of its sites.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnitRef {
    pub tenant: Name,
    /// `KIND/NAME`.
    pub unit: String,
    pub id: MoveId,
}

/// The workloads that a promotion starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contents {
    pub groups: Vec<Name>,
    pub running: Vec<Name>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct UnitOffer {
    pub generation: u64,
    /// Whether the sender is the unit's home.
    pub is_home: bool,
    pub protection: Protection,
    /// The hosts at which the sender's ingress requires a login.
    pub logins: Vec<String>,
    /// The services outside groups, and an app's images. The standby deletes its others.
    pub services: Vec<Name>,
    pub images: Vec<Name>,
}

/// The primary's progress with a sync.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct SyncReport {
    /// The age of a sync that has completed.
    pub age_ms: Option<u64>,
    pub problem: Option<String>,
}

/// A site's state of a unit.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct UnitReport {
    pub ownership: Ownership,
    /// Changes with the definition that the site has.
    pub digest: Digest,
    /// Whether the site is the primary of all parts.
    pub has_parts: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum UnitRequest {
    /// Creates or updates the standby's record and declaration.
    Offer(Box<UnitOffer>),
    /// Ends the update of the definition.
    Commit { generation: u64, contents: Contents },
    /// Offers the images of a project's earlier versions. Returns those to send, each with its name at the receiver.
    EarlierImages { generation: u64, images: Vec<(Name, Digest)> },
    /// An [`Attachment`] follows, then a second result.
    Attach { generation: u64 },
    /// Returns the receiver's [`UnitReport`] after it has seen the sender's state.
    Exchange { ownership: Ownership, sync: Option<SyncReport> },
    /// Checks that the standby could start, together with these other units of the tenant.
    CheckCapacity { others: Vec<String> },
    /// Asks the primary for a transfer, or only for its checks. Events follow.
    Job(JobKind),
    /// Deletes the standby's record, declaration, versions and ungrouped services.
    Remove,
}

/// The version numbers of one value of a secret, at the sender and at the receiver.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SecretTranslation {
    pub name: String,
    pub from: u64,
    pub to: u64,
}

/// A part of the definition that can exceed the size of a request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Attachment {
    /// `secrets` has the names and versions that the sender's services use.
    Versions { versions: Vec<ExportedVersion>, secrets: BTreeSet<(String, u64)>, earlier: Vec<SecretTranslation> },
    /// This many values of a secret follow as bytes, the current one last. Returns the receiver's version of each.
    Secret { name: Name, count: usize },
    /// The project's claim on a volume. The volume's manifest follows as bytes.
    Origin { volume: Name, sources: Vec<String> },
}
