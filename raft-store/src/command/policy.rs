//! Commands for cluster and tenant policies: sinks, alert mutes, prices, budgets, log retention, the SSO provider,
//! login-protected domains, VPN clients, floating addresses, network peering and LAN attachments. Also the status and
//! usage reports that nodes send.
//!
//! These are the stored formats. Other packages build the commands and read the records through [`crate::policies`].

use std::net::IpAddr;

use fabric::model::{AccessRole, Labels, Name, Subnet, UsageRecordV1};
use fabric::{Digest, MachineId, NodeId};
use rkyv::{Archive, Deserialize, Serialize};

use super::git_source::{GitSourceActionV1, GitSourceV1};
use super::site::{SiteActionV1, SiteDeploymentV1, SiteGroupV1, SiteLinkV1};
use super::site_unit::SiteUnitV1;

/// The feature level from which the ledger accepts credits.
pub(super) const CREDIT_LEVEL: u32 = 6;
/// The feature level from which the ledger accepts catalog sources.
pub(super) const CATALOG_LEVEL: u32 = 6;

/// The kinds of [`PolicyV1`]. The kind determines the meaning of [`PolicyKeyV1::name`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyKindV1 {
    /// A sink. The name is chosen by the user.
    Sink,
    /// An alert mute. The name selects the alerts to mute.
    Mute,
    /// A price list. The name is the first month in which it applies.
    Prices,
    /// A tenant's budget. The name is empty.
    Budget,
    /// Log retention. The name is empty.
    Logs,
    /// The SSO provider. The name is empty.
    Provider,
    /// A login requirement at the ingress. The name is the protected host name.
    IngressLogin,
    /// A VPN client. The name is chosen by the user.
    Client,
    /// A floating address. The name is chosen by the user.
    Floating,
    /// Network peering. The name is the network's.
    Routes,
    /// A LAN attachment. The name is the network's.
    Lan,
    /// A registry login. The name is the registry's host and port.
    RegistryLogin,
    /// A link to another cluster. The name is that site's.
    SiteLink,
    /// Machines that exist at two sites. The name is one machine's.
    SiteGroup,
    /// The other sites of a deployment. The name is `KIND/NAME`.
    SiteDeployment,
    /// The sites to which a domain falls back. The name is the host name.
    SiteRoute,
    /// The origin of a volume, secret or image. The name is `KIND/NAME`. No command sets it directly.
    SiteOrigin,
    /// A unit's protection, named `KIND/NAME`. The default of a tenant or the cluster has an empty name.
    Protection,
    /// A backup target. The name is chosen by an operator.
    NamedTarget,
    /// A drill whose clone may exist. The name is the drill's id.
    Drill,
    /// A unit that exists at two sites. The name is `KIND/NAME`.
    SiteUnit,
    /// A credit on a bill. The name is its id. Cluster-wide, so that it outlasts its tenant as the usage does.
    Credit,
    /// A secret that waits for an app's first deployment. The name is `APP/KEY`.
    StagedSecret,
    /// A git repository of catalog entries. The name is chosen by an operator.
    CatalogSource,
    /// A git source. The name is that of its project or app.
    GitSource,
    /// A key-value store that acknowledges writes without a second replica. The name is the store's.
    LocalKvWrites,
    /// A node that has access log lines, although it runs no ingress. The name is the node's id.
    AccessLogHolder,
}
pub type PolicyKind = PolicyKindV1;

impl PolicyKindV1 {
    pub fn is_site(self) -> bool {
        matches!(
            self,
            Self::SiteLink
                | Self::SiteGroup
                | Self::SiteDeployment
                | Self::SiteRoute
                | Self::SiteOrigin
                | Self::SiteUnit
        )
    }
}

/// Identifies a policy.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyKeyV1 {
    pub kind: PolicyKindV1,
    /// `None` for a cluster-wide policy.
    pub tenant: Option<Name>,
    /// The meaning depends on [`PolicyKindV1`].
    pub name: String,
}
pub type PolicyKey = PolicyKeyV1;

impl PolicyKeyV1 {
    pub fn new(kind: PolicyKind, tenant: Option<&Name>, name: &str) -> Self {
        PolicyKey { kind, tenant: tenant.cloned(), name: name.to_owned() }
    }
}

/// A stream that a sink can subscribe to.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicV1 {
    /// Raised and resolved alerts.
    Alarms,
    Events,
    /// Audit log entries, including rejected requests.
    Audit,
    Usage,
    /// Machine logs.
    Logs,
}
pub type Topic = TopicV1;

impl TopicV1 {
    /// The topics with messages that derive from audit entries. Alerts do below feature level 5.
    pub const FROM_AUDIT: [Topic; 3] = [Topic::Alarms, Topic::Events, Topic::Audit];
}

/// An external destination for alerts, events and other topics.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SinkV1 {
    /// The URL with secrets redacted.
    pub display_url: String,
    /// The full URL and credentials, encrypted with a key derived from the CA key.
    pub sealed: Vec<u8>,
    /// Message format.
    pub format: String,
    pub topics: Vec<TopicV1>,
    /// Filter by event kind or audit verb; empty means all.
    pub kinds: Vec<String>,
    /// Whether API requests received through this sink are accepted.
    pub accepts_commands: bool,
}
pub type Sink = SinkV1;

/// Maps an SSO group to a role.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GrantV1 {
    /// The group name at the provider.
    pub group: String,
    /// `None` for a cluster-wide role.
    pub tenant: Option<Name>,
    pub role: AccessRole,
}
pub type Grant = GrantV1;

/// An OpenID Connect provider.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ProviderV1 {
    /// Issuer URL.
    pub issuer: String,
    pub client_id: String,
    /// The OIDC client secret, encrypted with a key derived from the CA key. Empty for a public client.
    pub sealed: Vec<u8>,
    /// Space-separated scopes to request.
    pub scopes: String,
    /// The claim that lists a user's groups.
    pub groups_claim: String,
    /// The first matching grant applies.
    pub grants: Vec<GrantV1>,
}
pub type Provider = ProviderV1;

/// A laptop or phone that joins a network over WireGuard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VpnClientV1 {
    pub network: Name,
    /// WireGuard public key.
    pub key: [u8; 32],
    /// One address per subnet. The ledger assigns any that the request omits.
    pub addresses: Vec<IpAddr>,
    /// Labels that firewall rules can match.
    pub labels: Labels,
    /// The gateways in the client's configuration. The first one routes its traffic.
    pub gateways: Vec<NodeId>,
    /// The creator's audit subject. Set by the ledger.
    pub owner: String,
}
pub type VpnClient = VpnClientV1;

impl VpnClientV1 {
    /// An id derived from the client's key, used in place of a machine id for its network endpoint.
    pub fn id(&self) -> MachineId {
        let mut id = MachineId::default();
        id.0.copy_from_slice(&Digest::of(&self.key).0[..16]);
        id
    }
}

/// A floating address, routed to the first running machine in a list.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct FloatingAddressV1 {
    pub network: Name,
    /// The address in each subnet. The ledger assigns those that a request leaves out.
    pub addresses: Vec<IpAddr>,
    /// Names of the machines, the preferred one first.
    pub machines: Vec<Name>,
}
pub type FloatingAddress = FloatingAddressV1;

/// A backup target that protection declarations refer to by name.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NamedTargetV1 {
    /// The location, schedule and retention, as JSON.
    pub settings: String,
    /// The tenants that may use the target; `None` for all.
    pub tenants: Option<Vec<Name>>,
    /// The credentials and the write key, encrypted with a key derived from the CA key.
    pub sealed: Vec<u8>,
    pub is_paused: bool,
}

/// An amount that is deducted from a tenant's bill.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CreditV1 {
    /// The tenant, named as in stored bill lines.
    pub account: String,
    /// A number such as 202612.
    pub month: u32,
    /// In millionths of the currency.
    pub micros: u64,
    pub reason: String,
}

/// A git repository of catalog entries.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CatalogSourceV1 {
    pub url: String,
    /// `None` for the repository's default branch.
    pub branch: Option<String>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PolicyV1 {
    Sink(SinkV1),
    /// Suppresses new alerts until this time.
    Mute {
        until_ms: u64,
        reason: String,
    },
    /// Unit price of each meter, in millionths of the currency.
    Prices {
        currency: String,
        micros: [u64; 9],
    },
    /// Monthly spending limit of a tenant and its descendants, and whether reaching it stops their machines.
    Budget {
        micros: u64,
        stops_machines: bool,
    },
    /// A tenant's log retention, by size and age.
    Logs {
        bytes: u64,
        for_ms: u64,
    },
    Provider(ProviderV1),
    /// The ingress admits only the tenant's members to this host.
    IngressLogin,
    Client(VpnClientV1),
    Floating(FloatingAddressV1),
    /// The networks, as (tenant, name), that this network agrees to peer with.
    Routes(Vec<(Name, Name)>),
    /// Attaches the network's machines to the LAN on this host interface.
    Lan {
        interface: String,
    },
    /// A tenant's credentials for an image registry.
    RegistryLogin {
        user: String,
        /// The password, encrypted with a key derived from the CA key.
        sealed: Vec<u8>,
        /// Whether the credentials may be sent without TLS.
        plain_http: bool,
    },
    SiteLink(Box<SiteLinkV1>),
    SiteGroup(Box<SiteGroupV1>),
    SiteDeployment(Box<SiteDeploymentV1>),
    SiteRoute(Vec<Name>),
    /// The sites that may replace or mount the resource. Empty for a local one that another site's workload reads.
    SiteOrigin(Vec<Name>),
    /// JSON, so that fields can be added.
    Protection(String),
    NamedTarget(Box<NamedTargetV1>),
    /// JSON.
    Drill(String),
    SiteUnit(Box<SiteUnitV1>),
    Credit(Box<CreditV1>),
    StagedSecret,
    CatalogSource(Box<CatalogSourceV1>),
    GitSource(Box<GitSourceV1>),
    LocalKvWrites,
    AccessLogHolder,
}
pub type Policy = PolicyV1;

impl PolicyV1 {
    pub fn kind(&self) -> PolicyKind {
        match self {
            Policy::Sink(_) => PolicyKind::Sink,
            Policy::Mute { .. } => PolicyKind::Mute,
            Policy::Prices { .. } => PolicyKind::Prices,
            Policy::Budget { .. } => PolicyKind::Budget,
            Policy::Logs { .. } => PolicyKind::Logs,
            Policy::Provider(_) => PolicyKind::Provider,
            Policy::IngressLogin => PolicyKind::IngressLogin,
            Policy::Client(_) => PolicyKind::Client,
            Policy::Floating(_) => PolicyKind::Floating,
            Policy::Routes(_) => PolicyKind::Routes,
            Policy::Lan { .. } => PolicyKind::Lan,
            Policy::RegistryLogin { .. } => PolicyKind::RegistryLogin,
            Policy::SiteLink(_) => PolicyKind::SiteLink,
            Policy::SiteGroup(_) => PolicyKind::SiteGroup,
            Policy::SiteDeployment(_) => PolicyKind::SiteDeployment,
            Policy::SiteRoute(_) => PolicyKind::SiteRoute,
            Policy::SiteOrigin(_) => PolicyKind::SiteOrigin,
            Policy::Protection(_) => PolicyKind::Protection,
            Policy::NamedTarget(_) => PolicyKind::NamedTarget,
            Policy::Drill(_) => PolicyKind::Drill,
            Policy::SiteUnit(_) => PolicyKind::SiteUnit,
            Policy::Credit(_) => PolicyKind::Credit,
            Policy::StagedSecret => PolicyKind::StagedSecret,
            Policy::CatalogSource(_) => PolicyKind::CatalogSource,
            Policy::GitSource(_) => PolicyKind::GitSource,
            Policy::LocalKvWrites => PolicyKind::LocalKvWrites,
            Policy::AccessLogHolder => PolicyKind::AccessLogHolder,
        }
    }
}

/// Status of a sink or budget.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PolicyStatusV1 {
    pub key: PolicyKeyV1,
    /// The policy's revision. Updates for an older one are ignored.
    pub revision: u64,
    /// For a sink, the last ledger index that was delivered. For a budget, the highest percentage threshold that
    /// spending has crossed.
    pub watermark: u64,
    pub problem: Option<String>,
}
pub type PolicyStatus = PolicyStatusV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PolicyCommandV1 {
    /// Creates or replaces a policy.
    Put {
        key: PolicyKeyV1,
        policy: PolicyV1,
    },
    Delete(PolicyKeyV1),
    /// Tests a sink by creating an audit entry that is delivered only to it.
    Test(PolicyKeyV1),
    /// Updates the status of sinks and budgets. Sent by the leader.
    UpdateStatus(Vec<PolicyStatusV1>),
    /// A node's finalized usage records. Batch numbers increase, so a retried batch counts once.
    Usage {
        batch: u64,
        records: Vec<UsageRecordV1>,
    },
    /// Makes the sender the active gateway of a VPN client, if the client's record still has this revision.
    SetGateway {
        client: PolicyKeyV1,
        revision: u64,
    },
    /// Creates a network attached to a LAN.
    Attach {
        key: PolicyKeyV1,
        interface: String,
        subnets: Vec<Subnet>,
        mtu: u16,
    },
    /// Removes open alerts and the backlog of sinks, which the leader has copied to the telemetry store.
    HandOverSinks {
        /// The ledger index of the copy.
        copied_to: u64,
    },
    /// Deletes the bill lines, which a majority of voters has stored outside the ledger under this id.
    ReleaseUsage {
        export: u64,
    },
    /// The only command that changes a site record.
    Site {
        key: PolicyKeyV1,
        action: Box<SiteActionV1>,
    },
    /// Like `Put`, or `Delete` without a policy, if the record still has this revision. A missing record has revision 0.
    Replace {
        key: PolicyKeyV1,
        policy: Option<Box<PolicyV1>>,
        revision: u64,
    },
    GitSource {
        key: PolicyKeyV1,
        action: Box<GitSourceActionV1>,
    },
}
pub type PolicyCommand = PolicyCommandV1;

impl PolicyCommandV1 {
    /// The command's name in the audit log.
    pub fn verb(&self) -> &'static str {
        match (self, self.key().map(|key| key.kind)) {
            (PolicyCommand::UpdateStatus(_) | PolicyCommand::HandOverSinks { .. }, _) => "note-policies",
            (PolicyCommand::Test(_), _) => "test-sink",
            (PolicyCommand::GitSource { action, .. }, _) => action.verb(),
            (PolicyCommand::Delete(_), Some(PolicyKind::GitSource)) => "delete-git-source",
            (_, Some(PolicyKind::GitSource)) => "set-git-source",
            (PolicyCommand::Site { action, .. }, Some(PolicyKind::SiteLink)) if action.is_deletion() => "unlink-site",
            (PolicyCommand::Site { action, .. }, _) => action.verb(),
            (
                _,
                Some(
                    PolicyKind::SiteLink
                    | PolicyKind::SiteGroup
                    | PolicyKind::SiteDeployment
                    | PolicyKind::SiteRoute
                    | PolicyKind::SiteOrigin
                    | PolicyKind::SiteUnit,
                ),
            ) => "set-sites",
            (PolicyCommand::SetGateway { .. }, _) => "carry-vpn-client",
            (PolicyCommand::Delete(_), Some(PolicyKind::Client)) => "delete-vpn-client",
            (PolicyCommand::Delete(_), Some(PolicyKind::Floating)) => "delete-floating-address",
            (PolicyCommand::Delete(_), Some(PolicyKind::Sink)) => "delete-sink",
            (PolicyCommand::Delete(_), Some(PolicyKind::Mute)) => "unmute-alarm",
            (PolicyCommand::Delete(_), Some(PolicyKind::Budget)) => "delete-budget",
            (PolicyCommand::Delete(_), Some(PolicyKind::Provider)) => "delete-sso",
            (PolicyCommand::Delete(_), Some(PolicyKind::IngressLogin)) => "drop-login",
            (PolicyCommand::Delete(_), Some(PolicyKind::RegistryLogin)) => "delete-registry-login",
            (PolicyCommand::Delete(_), Some(PolicyKind::Protection)) => "unset-protection",
            (PolicyCommand::Replace { policy: None, .. }, Some(PolicyKind::Protection)) => "unset-protection",
            (PolicyCommand::Delete(_), Some(PolicyKind::NamedTarget)) => "delete-backup-target",
            (PolicyCommand::Delete(_), Some(PolicyKind::Drill)) => "end-drill",
            (PolicyCommand::Delete(_), Some(PolicyKind::Credit)) => "delete-credit",
            (PolicyCommand::Delete(_), Some(PolicyKind::StagedSecret)) => "unstage-secret",
            (PolicyCommand::Delete(_), Some(PolicyKind::CatalogSource)) => "delete-catalog-source",
            (_, Some(PolicyKind::CatalogSource)) => "set-catalog-source",
            (_, Some(PolicyKind::StagedSecret)) => "stage-secret",
            (_, Some(PolicyKind::LocalKvWrites)) => "set-kv-durability",
            (_, Some(PolicyKind::AccessLogHolder)) => "locate-access-log",
            (_, Some(PolicyKind::Credit)) => "add-credit",
            (_, Some(PolicyKind::Protection)) => "set-protection",
            (_, Some(PolicyKind::NamedTarget)) => "put-backup-target",
            (_, Some(PolicyKind::Drill)) => "start-drill",
            (_, Some(PolicyKind::RegistryLogin)) => "put-registry-login",
            (_, Some(PolicyKind::Sink)) => "put-sink",
            (_, Some(PolicyKind::Mute)) => "mute-alarm",
            (_, Some(PolicyKind::Prices)) => "set-prices",
            (_, Some(PolicyKind::Budget)) => "set-budget",
            (_, Some(PolicyKind::Logs)) => "set-log-retention",
            (_, Some(PolicyKind::Provider)) => "set-sso",
            (_, Some(PolicyKind::IngressLogin)) => "require-login",
            (_, Some(PolicyKind::Client)) => "create-vpn-client",
            (_, Some(PolicyKind::Floating)) => "put-floating-address",
            (_, Some(PolicyKind::Routes)) => "set-routes",
            (_, Some(PolicyKind::Lan)) => "attach-network",
            (_, None) => "report-usage",
        }
    }

    /// The policy that a client's command targets. `None` for reports from nodes, which are not audited: otherwise,
    /// reporting a delivery to a sink would create another audit entry to deliver.
    pub fn key(&self) -> Option<&PolicyKey> {
        match self {
            PolicyCommand::Put { key, .. } | PolicyCommand::Delete(key) | PolicyCommand::Test(key) => Some(key),
            PolicyCommand::Attach { key, .. } | PolicyCommand::Site { key, .. } => Some(key),
            PolicyCommand::Replace { key, .. } | PolicyCommand::GitSource { key, .. } => Some(key),
            PolicyCommand::UpdateStatus(_)
            | PolicyCommand::Usage { .. }
            | PolicyCommand::ReleaseUsage { .. }
            | PolicyCommand::SetGateway { .. }
            | PolicyCommand::HandOverSinks { .. } => None,
        }
    }

    pub(super) fn is_registry_login(&self) -> bool {
        self.key().is_some_and(|key| key.kind == PolicyKind::RegistryLogin)
    }

    pub(super) fn is_credit(&self) -> bool {
        matches!(self, PolicyCommand::Put { policy: Policy::Credit(_), .. })
            || self.key().is_some_and(|key| key.kind == PolicyKind::Credit)
    }

    pub(super) fn is_staged_secret(&self) -> bool {
        matches!(self, PolicyCommand::Put { policy: Policy::StagedSecret, .. })
            || self.key().is_some_and(|key| key.kind == PolicyKind::StagedSecret)
    }

    pub(super) fn needs_safe_defaults(&self) -> bool {
        let is_new = |kind| matches!(kind, PolicyKind::LocalKvWrites | PolicyKind::AccessLogHolder);
        let policy = match self {
            PolicyCommand::Put { policy, .. } => Some(policy),
            PolicyCommand::Replace { policy, .. } => policy.as_deref(),
            _ => None,
        };
        policy.is_some_and(|policy| is_new(policy.kind())) || self.key().is_some_and(|key| is_new(key.kind))
    }

    pub(super) fn is_catalog_source(&self) -> bool {
        matches!(self, PolicyCommand::Put { policy: Policy::CatalogSource(_), .. })
            || self.key().is_some_and(|key| key.kind == PolicyKind::CatalogSource)
    }

    pub(super) fn is_git_source(&self) -> bool {
        matches!(self, PolicyCommand::GitSource { .. } | PolicyCommand::Put { policy: Policy::GitSource(_), .. })
            || self.key().is_some_and(|key| key.kind == PolicyKind::GitSource)
    }

    pub(super) fn is_protection(&self) -> bool {
        use PolicyKindV1::{Drill, NamedTarget, Protection, SiteUnit};
        matches!(self, PolicyCommand::Replace { .. })
            || self.key().is_some_and(|key| matches!(key.kind, Protection | NamedTarget | Drill | SiteUnit))
    }

    pub fn audit_target(&self) -> String {
        match self.key() {
            Some(PolicyKey { tenant: Some(tenant), name, .. }) if name.is_empty() => tenant.to_string(),
            key => key.map(|key| key.name.clone()).unwrap_or_default(),
        }
    }
}
