//! Standing orders of the cluster and its tenants: sinks, mutes, prices, budgets, retention of logs, the provider of logins,
//! domains behind a login, and what else than machines is in networks. Also what nodes report about them, and about usage.

use std::net::IpAddr;

use fabric::ids::{Digest, MachineId, NodeId};
use fabric::model::{AccessRole, Labels, Name, Subnet, UsageRecordV1};
use rkyv::{Archive, Deserialize, Serialize};

/// The kinds of [`PolicyV1`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyKindV1 {
    /// Has a name that its creator chooses.
    Sink,
    /// Its name says which alarms are meant.
    Mute,
    /// Its name is the first month for which it holds.
    Prices,
    /// Has no name.
    Budget,
    /// Has no name.
    Logs,
    /// Has no name.
    Provider,
    /// Its name is a host.
    IngressLogin,
    /// Has a name that its creator chooses.
    Client,
    /// Has a name that its creator chooses.
    Floating,
    /// Its name is a network's.
    Routes,
    /// Its name is a network's.
    Lan,
}
/// Current version of a policy's kind.
pub type PolicyKind = PolicyKindV1;

/// Identifies a policy.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyKeyV1 {
    /// Its kind.
    pub kind: PolicyKindV1,
    /// Its tenant; none for the whole cluster.
    pub tenant: Option<Name>,
    /// See the kinds.
    pub name: String,
}
/// Current version of a policy's key.
pub type PolicyKey = PolicyKeyV1;

impl PolicyKeyV1 {
    /// The key with these parts.
    pub fn new(kind: PolicyKind, tenant: Option<&Name>, name: &str) -> Self {
        PolicyKey { kind, tenant: tenant.cloned(), name: name.to_owned() }
    }
}

/// Something that a sink can get.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicV1 {
    /// Beginnings and ends of problems.
    Alarms,
    /// Events of the ledger.
    Events,
    /// Entries of the audit, with refusals.
    Audit,
    /// Records of usage.
    Usage,
    /// Lines of machines.
    Logs,
}
/// Current version of a topic.
pub type Topic = TopicV1;

/// A place outside that is told what happens.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SinkV1 {
    /// Its address without what may be secret.
    pub display_url: String,
    /// Its whole address and its secrets, encrypted with a key that follows from the CA's.
    pub sealed: Vec<u8>,
    /// The form of its messages.
    pub format: String,
    /// What it gets.
    pub topics: Vec<TopicV1>,
    /// The only kinds of events, or verbs of the audit, that it gets; empty for all.
    pub kinds: Vec<String>,
    /// Requests to the API are taken from it.
    pub accepts_commands: bool,
}
/// Current version of a sink.
pub type Sink = SinkV1;

/// The role that the people of a group have.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GrantV1 {
    /// As the provider names it.
    pub group: String,
    /// None for a role of the cluster.
    pub tenant: Option<Name>,
    /// The role.
    pub role: AccessRole,
}
/// Current version of a grant.
pub type Grant = GrantV1;

/// A provider of OpenID Connect.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ProviderV1 {
    /// Its address.
    pub issuer: String,
    /// The name of the cluster there.
    pub client_id: String,
    /// The client's secret, encrypted like a sink's address; empty for a public client.
    pub sealed: Vec<u8>,
    /// Scopes to ask for, with spaces between them.
    pub scopes: String,
    /// The claim that has a person's groups.
    pub groups_claim: String,
    /// The first one that fits a person counts.
    pub grants: Vec<GrantV1>,
}
/// Current version of a provider.
pub type Provider = ProviderV1;

/// A laptop or phone that is in a network by WireGuard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VpnClientV1 {
    /// Its network.
    pub network: Name,
    /// Its public key.
    pub key: [u8; 32],
    /// Its addresses, one of each subnet. The ledger assigns those that a request leaves out.
    pub addresses: Vec<IpAddr>,
    /// Its labels, for rules of firewalls.
    pub labels: Labels,
    /// The nodes that its configuration names. The first one carries its packets.
    pub gateways: Vec<NodeId>,
    /// Who has made it, as the audit names them. The ledger sets this.
    pub owner: String,
}
/// Current version of a client.
pub type VpnClient = VpnClientV1;

impl VpnClientV1 {
    /// The id under which it is an endpoint of its network, like a machine.
    pub fn id(&self) -> MachineId {
        let mut id = MachineId::default();
        id.0.copy_from_slice(&Digest::of(&self.key).0[..16]);
        id
    }
}

/// An address that leads to the first of some machines that runs.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct FloatingAddressV1 {
    /// Its network.
    pub network: Name,
    /// The address in each subnet. The ledger assigns those that a request leaves out.
    pub addresses: Vec<IpAddr>,
    /// Names of the machines, the preferred one first.
    pub machines: Vec<Name>,
}
/// Current version of a floating address.
pub type FloatingAddress = FloatingAddressV1;

/// A standing order.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PolicyV1 {
    /// See [`SinkV1`].
    Sink(SinkV1),
    /// Alarms that do not begin before this time.
    Mute { until_ms: u64, reason: String },
    /// Millionths of the currency for a unit of each meter.
    Prices { currency: String, micros: [u64; 9] },
    /// What a tenant and those below it may spend in a month, and whether their machines stop then.
    Budget { micros: u64, stops: bool },
    /// How much of a tenant's logs is kept, and for how long.
    Logs { bytes: u64, for_ms: u64 },
    /// See [`ProviderV1`].
    Provider(ProviderV1),
    /// Front doors let only the tenant's people through to this host.
    IngressLogin,
    /// See [`VpnClientV1`].
    Client(VpnClientV1),
    /// See [`FloatingV1`].
    Floating(FloatingAddressV1),
    /// The networks, by tenant and name, with which a network agrees to exchange packets.
    Routes(Vec<(Name, Name)>),
    /// The machines of a network are on the LAN at this interface of their hosts.
    Lan { interface: String },
}
/// Current version of a policy.
pub type Policy = PolicyV1;

impl PolicyV1 {
    /// Its kind.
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
        }
    }
}

/// How a sink or a budget stands.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PolicyStatusV1 {
    /// The policy.
    pub key: PolicyKeyV1,
    /// Its revision. News of an earlier one is ignored.
    pub revision: u64,
    /// For a sink the index up to which it has got everything. For a budget the percentage that it has passed.
    pub watermark: u64,
    /// What is wrong with it.
    pub problem: Option<String>,
}
/// Current version of it.
pub type PolicyStatus = PolicyStatusV1;

/// A change in the health of a sink.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum SinkEventV1 {
    /// The sink rejected messages, which are not retried.
    Dropped { count: u64, reason: String },
    /// The sink rejected its latest test for this reason.
    TestDropped(String),
    /// The reporting node fails to send logs, or has recovered.
    LogError(Option<String>),
}
/// Current version of a sink event.
pub type SinkEvent = SinkEventV1;

/// A node's report about a sink.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SinkReportV1 {
    /// The sink.
    pub key: PolicyKeyV1,
    /// The sink's revision. A report about an older one is ignored.
    pub revision: u64,
    /// The change.
    pub event: SinkEventV1,
}
/// Current version of a sink report.
pub type SinkReport = SinkReportV1;

/// A request about policies or usage.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PolicyCommandV1 {
    /// Makes a policy, or replaces it.
    Put { key: PolicyKeyV1, policy: PolicyV1 },
    /// Removes a policy.
    Delete(PolicyKeyV1),
    /// Makes an entry in the audit that this sink alone gets.
    Test(PolicyKeyV1),
    /// News of the leader.
    UpdateStatus(Vec<PolicyStatusV1>),
    /// Records that a node has closed. Its batches have rising numbers, by which a repeated one counts once.
    Usage { batch: u64, records: Vec<UsageRecordV1> },
    /// A gateway carries the packets of a VPN client from now on, if the client's record still has this revision.
    SetGateway { client: PolicyKeyV1, revision: u64 },
    /// Makes a network on a LAN.
    Attach { key: PolicyKeyV1, interface: String, subnets: Vec<Subnet>, mtu: u16 },
    /// Updates the health of sinks.
    Report(Vec<SinkReportV1>),
}
/// Current version of such a request.
pub type PolicyCommand = PolicyCommandV1;

impl PolicyCommandV1 {
    /// Name of the request in the audit.
    pub fn verb(&self) -> &'static str {
        match (self, self.key().map(|key| key.kind)) {
            (PolicyCommand::UpdateStatus(_) | PolicyCommand::Report(_), _) => "note-policies",
            (PolicyCommand::Test(_), _) => "test-sink",
            (PolicyCommand::SetGateway { .. }, _) => "carry-vpn-client",
            (PolicyCommand::Delete(_), Some(PolicyKind::Client)) => "delete-vpn-client",
            (PolicyCommand::Delete(_), Some(PolicyKind::Floating)) => "delete-floating-address",
            (PolicyCommand::Delete(_), Some(PolicyKind::Sink)) => "delete-sink",
            (PolicyCommand::Delete(_), Some(PolicyKind::Mute)) => "unmute-alarm",
            (PolicyCommand::Delete(_), Some(PolicyKind::Budget)) => "delete-budget",
            (PolicyCommand::Delete(_), Some(PolicyKind::Provider)) => "delete-sso",
            (PolicyCommand::Delete(_), Some(PolicyKind::IngressLogin)) => "drop-login",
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

    /// The policy of a client's request. Reports of nodes have none, and no entry in the audit: a sink would otherwise be told
    /// that it was told.
    pub fn key(&self) -> Option<&PolicyKey> {
        match self {
            PolicyCommand::Put { key, .. } | PolicyCommand::Delete(key) | PolicyCommand::Test(key) => Some(key),
            PolicyCommand::Attach { key, .. } => Some(key),
            PolicyCommand::UpdateStatus(_)
            | PolicyCommand::Usage { .. }
            | PolicyCommand::SetGateway { .. }
            | PolicyCommand::Report(_) => None,
        }
    }

    /// The object of the request, for the audit.
    pub fn audit_target(&self) -> String {
        match self.key() {
            Some(PolicyKey { tenant: Some(tenant), name, .. }) if name.is_empty() => tenant.to_string(),
            key => key.map(|key| key.name.clone()).unwrap_or_default(),
        }
    }
}
