//! Records and commands of linked sites. The records are stored as policies.

use std::net::SocketAddr;

use fabric::model::{AccessRole, MaxLoss, Name, StandbyOptionsV1};
use fabric::{ClusterId, Digest, MoveId, NodeId, TokenId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

use super::policy::{PolicyCommand, PolicyV1};
pub use crate::ownership::{Ownership, OwnershipV1, Phase, PhaseV1};

/// The feature level that introduced linked sites.
pub const SITES_LEVEL: u32 = 5;
/// The feature level from which the ledger records origins and lineages, and a group lasts as long as its volumes.
pub const SITE_SAFETY_LEVEL: u32 = 6;
/// Marks the services that another site maintains. The value is that site's name.
pub const SITE_ORIGIN_LABEL: &str = "origin-site";

/// The kind of a group's problem, stored as the watermark of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupAlert {
    Behind = 0,
    TwoPrimaries = 1,
    /// No site can run the group until this one is promoted by force.
    PromoteHere = 2,
    /// No site can run the group until the other one is promoted by force.
    PromotePeer = 3,
    /// The standby has no copy of the volumes.
    Lost = 4,
    /// The standby has current data, but an old spec.
    Outdated = 5,
    /// The standby has current data, but its machines could not start.
    Unusable = 6,
}

impl GroupAlert {
    pub fn from_watermark(watermark: u64) -> Self {
        let kinds =
            [Self::TwoPrimaries, Self::PromoteHere, Self::PromotePeer, Self::Lost, Self::Outdated, Self::Unusable];
        kinds.into_iter().find(|kind| *kind as u64 == watermark).unwrap_or(Self::Behind)
    }
}

/// What one site may do at another. A grant without tenants allows nothing.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SiteGrantV1 {
    /// Each includes its descendants.
    pub tenants: Vec<Name>,
    /// The highest role of any request.
    pub role: AccessRole,
    /// Whether the site may send file systems, which this site's kernels then mount.
    pub allows_volumes: bool,
    /// Limit in each direction; 0 for none.
    pub bytes_per_s: u64,
}
pub type SiteGrant = SiteGrantV1;

impl Default for SiteGrantV1 {
    fn default() -> Self {
        SiteGrant { tenants: Vec::new(), role: AccessRole::Viewer, allows_volumes: false, bytes_per_s: 0 }
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SiteLinkV1 {
    /// The same at both sites.
    pub id: TokenId,
    /// The peer's name for this site.
    pub own_name: Name,
    /// `None` until the invitation is used.
    pub cluster: Option<ClusterId>,
    /// The secret of the last token, then the link's key if there is one. Encrypted with a key derived from the CA key.
    pub sealed: Vec<u8>,
    /// When the unused token expires, in Unix milliseconds.
    pub invite_expires_ms: Option<u64>,
    /// The peer's addresses from its token or from an operator.
    pub addresses: Vec<SocketAddr>,
    /// The addresses of the peer's voters, unless they are behind NAT.
    pub reported_addresses: Vec<SocketAddr>,
    /// The peer's grant here.
    pub grant: SiteGrantV1,
    /// This site's grant at the peer, as last reported. Only the peer enforces it.
    pub peer_grant: SiteGrantV1,
    pub created_ms: u64,
}
pub type SiteLink = SiteLinkV1;

/// Machines that share volumes, and exist at two sites. They run at one of them at most.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SiteGroupV1 {
    /// The same at both sites.
    pub id: MoveId,
    /// The other site.
    pub site: Name,
    pub ownership: OwnershipV1,
    /// Standalone machines and services.
    pub machines: Vec<Name>,
    /// The machines to start when this site becomes the primary.
    pub running: Vec<Name>,
    pub volumes: Vec<Name>,
    /// The volumes' epochs when the transfer stopped the machines. A failover changes them.
    pub stopped_epochs: Vec<u64>,
    /// Interval between syncs; 0 syncs only for a move.
    pub interval_ms: u64,
    /// The volumes may have writes that the new primary lacks. They must be retained before the next sync.
    pub has_diverged: bool,
    /// Whether this site took over without the other's consent.
    pub is_forced: bool,
    /// When the generation or the phase last changed, in Unix milliseconds.
    pub changed_ms: u64,
}
pub type SiteGroup = SiteGroupV1;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetModeV1 {
    /// The site runs the same services.
    Copy,
    /// The site runs the replicas that do not fit here.
    Overflow,
    /// The site runs a proxy for the service.
    Export,
    /// The site's services have yet to be deleted.
    Removed,
}
pub type TargetMode = TargetModeV1;

/// One site of a deployment, with the result of the last attempt to update it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SiteTargetV1 {
    pub site: Name,
    pub mode: TargetModeV1,
    /// Identifies the version of the last attempt that got a response.
    pub version: Option<Digest>,
    /// Why the site rejected that version.
    pub error: Option<String>,
    /// The overflow replicas that are ready there.
    pub replicas: u32,
}
pub type SiteTarget = SiteTargetV1;

/// The other sites of a service, project, app or export.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct SiteDeploymentV1 {
    /// In rollout order.
    pub targets: Vec<SiteTargetV1>,
    /// Whether an app's key-value store spans the sites.
    pub shares_kv: bool,
    /// The exported TCP ports.
    pub ports: Vec<u16>,
    /// The name of an export at the other sites.
    pub alias: Option<Name>,
}
pub type SiteDeployment = SiteDeploymentV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StandbyVolumeV1 {
    /// Used only if the volume is created.
    pub id: VolumeId,
    pub name: Name,
    pub size_bytes: u64,
    /// Local copies after a promotion.
    pub copies: u32,
    pub interval_ms: u64,
}
pub type StandbyVolume = StandbyVolumeV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StandbyOfferV1 {
    pub id: MoveId,
    pub site: Name,
    pub generation: u64,
    pub machines: Vec<Name>,
    pub running: Vec<Name>,
    pub volumes: Vec<StandbyVolumeV1>,
    pub interval_ms: u64,
    /// Stores the volumes, unless they are on a node of the cluster already.
    pub node: NodeId,
}
pub type StandbyOffer = StandbyOfferV1;

/// The settings that bound a volume's loss in a local failover, once its standby is promoted.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StandbySettingsV1 {
    pub volume: Name,
    pub interval_ms: u64,
    pub max_loss: MaxLoss,
}
pub type StandbySettings = StandbySettingsV1;

/// A change to a link's [`crate::state::LinkClaims`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimChangeV1 {
    Pause,
    Resume,
    Accept {
        claim_ms: u64,
    },
    Reset,
    /// Sets whether the other site may create workloads with host devices or added capabilities.
    AllowPrivileges(bool),
}
pub type ClaimChange = ClaimChangeV1;

/// A change to a site record. All actions but `Set` and `Claim` apply to groups.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum SiteActionV1 {
    /// Replaces or deletes a link, deployment or route, if its record has this revision. 0 means that it has none.
    Set {
        policy: Option<PolicyV1>,
        revision: u64,
    },
    /// Creates the group around a machine, with this site as its primary, or changes its interval.
    Begin {
        id: MoveId,
        site: Name,
        machine: Name,
        interval_ms: u64,
    },
    /// Creates or updates a standby.
    Offer(StandbyOfferV1),
    /// The primary stops the machines for a transfer.
    Stop,
    /// The primary cancels a transfer and restarts the machines.
    Abort {
        attempt: u64,
    },
    /// The standby has the final checkpoint on disk, and capacity for the machines.
    Prepare {
        id: MoveId,
        peer: OwnershipV1,
        running: Vec<Name>,
    },
    /// The commit point: the primary gives up the group.
    Release {
        attempt: u64,
    },
    /// Reacts to the other site's committed state. `is_fresh` if it was read after this site asked for it.
    Observe {
        id: MoveId,
        peer: OwnershipV1,
        is_fresh: bool,
    },
    /// Takes over without the other site's consent, in a generation above `above`.
    Force {
        above: u64,
    },
    /// The volumes have started these epochs on `node`, so the machines can start.
    Activate {
        generation: u64,
        node: Option<NodeId>,
        epochs: Vec<u64>,
    },
    /// The diverged data is retained, so syncs may overwrite the volumes.
    Retained {
        generation: u64,
    },
    /// Dissolves a primary's group, or starts to delete a standby. Removes the record once that is done.
    Remove {
        id: MoveId,
    },
    /// Changes which copy of a cluster may use a link.
    Claim(ClaimChangeV1),
    /// Gives a standby's volume the settings of its primary.
    Configure(Box<StandbySettingsV1>),
    SetOptions(StandbyOptionsV1),
    /// Adds the volumes that the primary's machines have mounted since the group was created.
    Extend,
    /// Stops the primary until the other site confirms it.
    Suspend,
    /// Gives diverged volumes, whose node is lost, another one.
    Relocate {
        generation: u64,
        node: NodeId,
    },
}
pub type SiteAction = SiteActionV1;

pub(super) fn needs_safety_level(command: &PolicyCommand) -> bool {
    let PolicyCommand::Site { action, .. } = command else { return false };
    matches!(
        **action,
        SiteAction::Claim(_)
            | SiteAction::Configure(_)
            | SiteAction::SetOptions(_)
            | SiteAction::Extend
            | SiteAction::Suspend
            | SiteAction::Relocate { .. }
    )
}

impl SiteActionV1 {
    pub(super) fn is_deletion(&self) -> bool {
        matches!(self, SiteAction::Set { policy: None, .. })
    }

    pub(super) fn verb(&self) -> &'static str {
        match self {
            SiteAction::Set { policy: Some(PolicyV1::SiteLink(_)), .. } => "set-site-link",
            SiteAction::Set { policy: Some(PolicyV1::SiteRoute(_)), .. } => "set-site-route",
            SiteAction::Set { policy: Some(_), .. } => "set-sites",
            SiteAction::Set { policy: None, .. } => "clear-sites",
            SiteAction::Begin { .. } | SiteAction::Offer(_) | SiteAction::Configure(_) => "set-standby",
            SiteAction::Claim(ClaimChange::Pause) => "pause-site-link",
            SiteAction::Claim(ClaimChange::Resume | ClaimChange::Reset) => "resume-site-link",
            SiteAction::Claim(ClaimChange::Accept { .. }) => "accept-restored-site",
            SiteAction::Claim(ClaimChange::AllowPrivileges(_)) => "set-site-link",
            SiteAction::SetOptions(_) => "set-standby",
            SiteAction::Extend | SiteAction::Suspend | SiteAction::Relocate { .. } => "update-standby",
            SiteAction::Stop => "begin-transfer",
            SiteAction::Abort { .. } => "abort-transfer",
            SiteAction::Prepare { .. } => "prepare-transfer",
            SiteAction::Release { .. } => "commit-transfer",
            SiteAction::Observe { .. } | SiteAction::Retained { .. } => "update-standby",
            SiteAction::Force { .. } => "force-promotion",
            SiteAction::Activate { .. } => "promote-standby",
            SiteAction::Remove { .. } => "delete-standby",
        }
    }
}
