//! Linked sites, deployments that span them, and standbys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::AccessRole;

/// Names the responding site in a list of sites.
pub const LOCAL_SITE: &str = "local";
/// Selects all sites for a list.
pub const ALL_SITES: &str = "all";

/// What one site may do at another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct SiteGrant {
    /// The tenants in which the site may act, each with its descendants. Empty allows nothing.
    pub tenants: Vec<String>,
    /// The highest role of any request: `viewer`, `deployer` or `member`.
    pub role: AccessRole,
    /// Whether the site may send volumes, whose file systems the receiving hosts mount.
    pub volumes: bool,
    /// Bandwidth limit in each direction, in bytes per second. 0 means no limit.
    pub bytes_per_s: u64,
}

impl Default for SiteGrant {
    fn default() -> Self {
        SiteGrant { tenants: Vec::new(), role: AccessRole::Member, volumes: false, bytes_per_s: 0 }
    }
}

/// The state of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum SiteState {
    /// The token has not been used yet.
    Invited,
    /// The token expired unused.
    Expired,
    /// The sites are connected.
    Connected,
    /// The site does not respond.
    Unreachable,
    /// The site no longer accepts the link.
    Revoked,
    /// The sites have no version of the link protocol in common.
    Incompatible,
    /// This cluster was restored, or another copy of it uses the link.
    Paused,
}

/// A linked cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Site {
    /// The site's name.
    pub name: String,
    /// That site's name for this one.
    pub local_name: String,
    /// State of the link.
    pub state: SiteState,
    /// Why the site is not connected. Only for operators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The address of the connected node. Only for operators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Round-trip time, while connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_ms: Option<u64>,
    /// UDP payload sent over the open connections. Only for operators.
    #[serde(default)]
    pub sent_bytes: u64,
    /// UDP payload received over the open connections. Only for operators.
    #[serde(default)]
    pub received_bytes: u64,
    /// That site's grant here.
    pub grant: SiteGrant,
    /// This site's grant there.
    pub remote_grant: SiteGrant,
    /// Whether the site may send workloads with host devices or added capabilities.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
    /// The deployments, exports and domain routes that use the link, as `TENANT/KIND/NAME`. Only for operators, and not
    /// in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deployments: Vec<String>,
    /// Creation time.
    pub created_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
}

/// A request for a token with which another site can link itself to this one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct InviteSite {
    /// The site's grant here. If the site is linked already, it may be omitted, and the token replaces the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grant: Option<SiteGrant>,
    /// How long the token is valid, up to 30 days. Default: one day.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// Where the other site reaches this one's voters, as `IP:PORT`. Default: their advertised addresses.
    pub addresses: Vec<String>,
}

/// A token that links one site.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SiteInvitation {
    /// The secret token. Empty in a dry run.
    pub token: String,
    /// When the token expires.
    pub expires_ms: u64,
}

/// A request to use another site's token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LinkSite {
    /// The token from the other site.
    pub token: String,
    /// Grant the other site what it grants this one. Missing tenants are created.
    #[serde(default)]
    pub mutual: bool,
    /// The other site's grant here, instead of `mutual`. Default: nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant: Option<SiteGrant>,
    /// Addresses of the other site's voters, as `IP:PORT`. Default: those in the token.
    #[serde(default)]
    pub addresses: Vec<String>,
}

/// A change to a link. Omitted fields keep their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct UpdateSite {
    /// The site's grant here. A change closes the site's open connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grant: Option<SiteGrant>,
    /// Addresses of the site's voters, as `IP:PORT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Vec<String>>,
    /// Resume a paused link. Fails while another copy of this cluster is connected to the site.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resume: bool,
    /// Whether the site may send workloads with host devices or added capabilities, which can take over their hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privileged: Option<bool>,
}

/// The kind of resource that a deployment sends to other sites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum SiteDeploymentKind {
    /// One service.
    Service,
    /// The services of a project.
    Project,
    /// An app.
    App,
    /// A proxy for a service or machine that runs here.
    Export,
}

impl std::fmt::Display for SiteDeploymentKind {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.as_str())
    }
}

impl SiteDeploymentKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Project => "project",
            Self::App => "app",
            Self::Export => "export",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        [Self::Service, Self::Project, Self::App, Self::Export].into_iter().find(|kind| kind.as_str() == text)
    }
}

/// The other sites of a service, project, app or export. Omitted fields keep their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PutSiteDeployment {
    /// The sites in rollout order, including this one (`local`) unless it is an export. Services are deleted from
    /// sites that are no longer listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sites: Option<Vec<String>>,
    /// The site that runs a service's replicas that do not fit here. Empty for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overflow: Option<String>,
    /// Whether an app's key-value store spans its sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_kv: Option<bool>,
    /// The TCP ports of an export.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<u16>>,
    /// The name of an export at the other sites. Default: its name here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alias: Option<String>,
    /// Up to 256 services, which need not exist yet. The request fails if their names collide at a site that responds
    /// within 3 s. Not stored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub check: Vec<ServiceNames>,
}

/// The names that a service needs at each of its sites.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ServiceNames {
    /// The service's name.
    pub name: String,
    /// The image's name; empty if it is not known yet.
    #[serde(default)]
    pub image: String,
    /// Up to 256 secrets, as `NAME` or `NAME@VERSION`.
    #[serde(default)]
    pub secrets: Vec<String>,
    /// Ignored. Clients of version 0.6 send it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_folders: bool,
    /// Up to 256 mounts, as in a machine's spec.
    #[serde(default)]
    pub volumes: Vec<String>,
}

/// The progress of a deployment at one site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum SiteTargetState {
    /// The site has the current version.
    Deployed,
    /// The current version is being sent, or waits for its turn.
    Deploying,
    /// The site is unreachable, and is updated when it returns.
    Pending,
    /// The site rejected the current version, or it did not become ready there.
    Failed,
    /// The rollout stopped at an earlier site.
    Blocked,
}

/// One of a deployment's other sites.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SiteTarget {
    /// The site's name.
    pub site: String,
    /// `copy`, `overflow`, `export`, or `removed` until the site's services are deleted.
    pub mode: String,
    /// Progress at the site.
    pub state: SiteTargetState,
    /// Why the site does not have the current version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Whether the rollout is held since a restore. It is not retried until a request names the site.
    #[serde(default)]
    pub held: bool,
    /// The replicas that an overflow site runs.
    #[serde(default)]
    pub replicas: u32,
}

/// A service, project, app or export that this site keeps up to date at others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SiteDeployment {
    /// The kind of resource.
    pub kind: SiteDeploymentKind,
    /// The resource's name.
    pub name: String,
    /// The other sites, in rollout order.
    pub sites: Vec<SiteTarget>,
    /// Whether an app's key-value store spans its sites.
    #[serde(default)]
    pub shared_kv: bool,
    /// The TCP ports of an export.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// A change at another site, or the reason why the key-value store is not being merged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The sites that serve a domain's requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DomainSites {
    /// In order of preference, starting with `local`.
    pub sites: Vec<String>,
}

/// A request to keep a copy of a machine and its placement group at another site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutStandby {
    /// The standby's site.
    pub site: String,
    /// Interval between syncs, from one second to one day. Default: 10 seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
    /// After a cold start of its site, the primary starts no machine until the other site has confirmed its role.
    /// Applies only to machines with volumes. Default: unchanged, or false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_for_peer: Option<bool>,
    /// The number of earlier checkpoints that the standby keeps, at most 48. Default: unchanged, or 12.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<u32>,
    /// Interval between those checkpoints, from one second to seven days. Default: unchanged, or one hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint_every_ms: Option<u64>,
}

/// A state of a standby's volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StandbyCheckpoint {
    /// Selects the checkpoint for a clone.
    pub id: String,
    /// The age of its data.
    pub age_ms: u64,
    /// Whether the last sync brought it. The next one replaces it, unless the standby keeps it.
    pub latest: bool,
    /// The volumes that have it.
    pub volumes: Vec<String>,
}

/// The checkpoints of a standby.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StandbyCheckpoints {
    /// Newest first.
    pub checkpoints: Vec<StandbyCheckpoint>,
}

/// A request for ordinary volumes with the content of a standby's checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct CloneStandby {
    /// The checkpoint's id. Default: the latest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<String>,
    /// The new name of each volume to clone. Default: all volumes, as `NAME-clone`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, String>,
}

/// The volumes that were created from a standby's checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyClone {
    /// The checkpoint's id.
    pub checkpoint: String,
    /// The age of its data when the clone was requested.
    pub age_ms: u64,
    /// The new name of each volume.
    pub volumes: BTreeMap<String, String>,
}

/// A request to make a standby the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PromoteStandby {
    /// The site that becomes the primary. Default: the one that is the standby now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// Start here from the last checkpoint, without stopping the other site first. Later writes are lost, and the
    /// machines may run at both sites until they reconnect.
    pub force: bool,
    /// The machines are stopped only once the expected downtime is below this limit. Excludes `force`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_outage_ms: Option<u64>,
    /// Promote even if capacity, a quota, a constraint or a cordon keeps the machines from starting. Needs `force`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_capacity: bool,
}

/// Machines and their volumes that exist at this site and one other, and run at one of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Standby {
    /// The name of one of the machines.
    pub name: String,
    /// The other site.
    pub site: String,
    /// This site's role: `primary`, `standby`, `unconfirmed` after a recovery or cold start, or `deleting`. During a
    /// transfer, `stopping` and `released` at the old primary, and `prepared` and `starting` at the new one.
    pub role: String,
    /// Increases with each change of the primary.
    pub generation: u64,
    /// The machines.
    pub machines: Vec<String>,
    /// Their volumes.
    pub volumes: Vec<String>,
    /// Interval between syncs. 0 if the copy is updated only for a move.
    pub every_ms: u64,
    /// Whether the primary waits for the other site after a cold start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wait_for_peer: bool,
    /// The number of earlier checkpoints that the standby keeps.
    #[serde(default)]
    pub checkpoints: u32,
    /// Interval between those checkpoints.
    #[serde(default)]
    pub checkpoint_every_ms: u64,
    /// An upper bound for the age of the standby's data. Absent if no complete copy is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// One of the volumes that this site has lost, if any. This site then cannot be promoted by force.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_volume: Option<String>,
    /// Why the standby needs attention.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A list from all sites.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AllSitesList {
    /// The items of all sites that responded, each with the additional field `at_site`.
    pub items: Vec<serde_json::Value>,
    /// Maximum age of the data.
    pub staleness_ms: u64,
    /// Nodes that did not respond, as `SITE/NODE`.
    pub unreachable: Vec<String>,
    /// The sites whose items are missing or incomplete, each with the reason.
    pub missing_sites: std::collections::BTreeMap<String, String>,
}
