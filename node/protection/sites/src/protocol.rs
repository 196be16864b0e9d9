//! The messages between sites, and between the nodes of one site.
//!
//! A stream starts with one request, which gets one result. Some streams then carry more. Messages are JSON, each after
//! its length, so that sites of different versions can ignore each other's new fields.

pub(crate) mod units;

use std::net::SocketAddr;

use fabric::model::{Name, StandbyOptions};
use fabric::{ClusterId, Digest, MachineId, MoveId, TokenId, VolumeId};
use raft_store::command::Ownership;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{AccessRole, SiteGrant, SiteState};
use smartnode_volumes::Ancestry;

use self::units::{UnitRef, UnitRequest};
use crate::jobs::JobKind;
use crate::pipe;

/// The versions of the link protocol that this binary supports. Independent of the feature level, so that sites upgrade
/// on their own.
pub(crate) const VERSIONS: std::ops::RangeInclusive<u32> = 1..=1;

/// Each lane has its own connection, so that none can starve another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Lane {
    /// Short requests. Exempt from the bandwidth limit.
    Control,
    /// Users' connections.
    Traffic,
    /// Volumes, images and key-value entries.
    Bulk,
}

/// The first message on a connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub versions: (u32, u32),
    pub link: TokenId,
    /// `None` if the connection redeems a token.
    pub lane: Option<Lane>,
    /// The same for the lanes that were dialled together.
    pub session: u64,
    pub proof: Digest,
    /// See [`raft_store::state::LinkClaims`]. `None` identifies a site of version 0.5, which is refused.
    pub claim_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub version: u32,
    pub proof: Digest,
    /// As in [`Hello`].
    pub claim_ms: Option<u64>,
    /// Not an error response, because the dialer acts on it and so needs the proof.
    #[serde(default)]
    pub is_claim_refused: bool,
}

/// A site's description of itself, sent to its peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    pub cluster: ClusterId,
    /// Of its voters.
    pub addresses: Vec<SocketAddr>,
    /// The peer's grant at that site.
    pub grant: SiteGrant,
    /// The path of each tenant in the grant.
    pub tenant_paths: Vec<Vec<Name>>,
}

/// Follows the [`Welcome`] on a connection that redeems a token.
#[derive(Serialize, Deserialize)]
pub(crate) struct Redeem {
    pub key: Digest,
    /// The sender's name for the inviting site.
    pub name: Name,
    pub description: Description,
}

/// The user behind a forwarded request, as the user's own site reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub subject: String,
    /// The tenant in which the request acts. `None` selects the first one in the grant.
    pub tenant: Option<Name>,
    pub role: AccessRole,
    pub services: Vec<Name>,
}

/// Identifies a group at both of its sites.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupRef {
    pub tenant: Name,
    pub name: Name,
    pub id: MoveId,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeOffer {
    pub name: Name,
    pub size_bytes: u64,
    pub copies: u32,
    pub interval_ms: u64,
    /// As in the admin API.
    pub max_loss: Option<String>,
    #[serde(default, skip_serializing_if = "fabric::model::Replication::is_async")]
    pub replication: fabric::model::Replication,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub generation: u64,
    pub machines: Vec<Name>,
    pub running: Vec<Name>,
    pub volumes: Vec<VolumeOffer>,
    pub interval_ms: u64,
    /// The needs of all machines, for choosing a node.
    pub cpu_millis: u32,
    pub memory_bytes: u64,
    pub constraints: Vec<String>,
    #[serde(default, skip_serializing_if = "StandbyOptions::is_default")]
    pub options: StandbyOptions,
}

/// A site's state of a group.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Report {
    #[serde(flatten)]
    pub ownership: Ownership,
    #[serde(default)]
    pub has_lost_volume: bool,
    /// Changes with the specs that the site has.
    #[serde(default)]
    pub specs: Option<Digest>,
    /// The number of the group's volumes at the site.
    #[serde(default)]
    pub volume_count: usize,
}

/// The parts of a group that its standby has accepted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Holdings {
    pub machines: Vec<Name>,
    pub volumes: Vec<Name>,
    /// Whether a volume may still lack its first checkpoint.
    pub has_empty_volume: bool,
    /// The volumes that have a synchronous mode at that site.
    #[serde(default)]
    pub synchronous: Vec<Name>,
}

/// A request about a group.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum GroupRequest {
    /// Updates a standby, or creates it if `may_create`. Returns the machines that have left the group.
    Offer { offer: Offer, may_create: bool },
    /// Returns the receiver's [`Report`] after it has seen the sender's state. `age_ms` reports a completed sync, and
    /// `spec_error` why that did not update the specs.
    Exchange { ownership: Ownership, age_ms: Option<u64>, spec_error: Option<String> },
    /// Checks that the standby's machines could start now.
    CheckCapacity,
    /// Checks that a node has capacity for a group that the receiver does not have yet.
    CheckOffer(Offer),
    /// Returns the standby's [`Holdings`].
    Holdings,
    /// Retains the earlier checkpoints for a transfer. A second result names the volumes for which that failed.
    RetainCheckpoints,
    /// The first phase of a transfer. `checkpoints` has the nonce of each volume's final checkpoint.
    Prepare { ownership: Ownership, running: Vec<Name>, checkpoints: Vec<(Name, u64)> },
    /// The volume sync protocol follows.
    Volume { generation: u64, name: Name, ancestry: Option<Ancestry> },
    /// Asks the primary for a transfer. [`Event`]s follow.
    Handover,
    /// Like `Handover`, with a downtime limit.
    LimitedHandover { max_outage_ms: u64 },
    /// Deletes the standby, or tells the primary that it is being deleted.
    Remove { is_from_primary: bool },
}

/// The names that a deployed service needs, with the digests of its image and secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ServiceNeeds {
    pub name: Name,
    pub image: Option<(Name, Digest)>,
    pub secrets: Vec<(Name, Digest)>,
    pub volumes: Vec<String>,
}

/// A request from another site.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Request {
    /// Returns the receiver's description.
    Describe(Description),
    /// HTTP requests to the admin API follow.
    Api(Identity),
    /// One request to the admin API on the site's own behalf. Returns the response body.
    Call {
        tenant: Name,
        method: String,
        path: String,
        body: Value,
    },
    /// The image transfer follows. The stream then ends, with a refusal if the image was not registered.
    Image {
        tenant: Name,
        name: Name,
        digest: Digest,
    },
    /// Like `Image`, for a further variant of an image that the tenant has.
    ImageVariant {
        tenant: Name,
        image: Digest,
        architecture: String,
        digest: Digest,
    },
    /// Returns whether a version of a secret has the value with this digest.
    HasSecret {
        tenant: Name,
        reference: String,
        digest: Digest,
    },
    /// Returns the receiver's feature level. Only sites of version 0.6 send it.
    FeatureLevel {
        tenant: Name,
    },
    /// Fails if a service's names collide with the receiver's own.
    CheckNames {
        tenant: Name,
        needs: ServiceNeeds,
    },
    Group(GroupRef, GroupRequest),
    /// A connection to a machine that serves this route follows.
    Ingress {
        tenant: Name,
        host: String,
        path: String,
        /// The protective route options and, since version 0.7, the logins that the sender's ingress enforces.
        #[serde(default)]
        protections: Vec<String>,
    },
    /// Creates, updates or, without ports, deletes the proxy for an export.
    Import {
        tenant: Name,
        export: Name,
        alias: Name,
        ports: Vec<u16>,
    },
    /// A connection to an exported service follows.
    Export {
        tenant: Name,
        export: Name,
        port: u16,
    },
    /// Returns the TCP ports of a workload whose standby is at the sender.
    PrimaryPorts {
        tenant: Name,
        workload: Name,
    },
    /// A connection to such a workload follows.
    Primary {
        tenant: Name,
        workload: Name,
        port: u16,
    },
    /// A key-value message follows, then a second result and the response.
    Kv {
        tenant: Name,
        store: Name,
        kind: u16,
    },
    /// Like `Kv`, from the primary of a store to its standby.
    Mirror {
        tenant: Name,
        store: Name,
        generation: u64,
        kind: u16,
        /// When the sender's cluster was restored, until it has completed a mirror of the store. Otherwise 0.
        #[serde(default)]
        restored_ms: u64,
    },
    Unit(UnitRef, UnitRequest),
}

impl Request {
    pub(crate) fn tenant(&self) -> Option<&Name> {
        match self {
            Request::Describe(_) => None,
            Request::Api(identity) => identity.tenant.as_ref(),
            Request::Group(GroupRef { tenant, .. }, _)
            | Request::Unit(UnitRef { tenant, .. }, _)
            | Request::Mirror { tenant, .. }
            | Request::Call { tenant, .. }
            | Request::Image { tenant, .. }
            | Request::ImageVariant { tenant, .. }
            | Request::HasSecret { tenant, .. }
            | Request::FeatureLevel { tenant }
            | Request::CheckNames { tenant, .. }
            | Request::Ingress { tenant, .. }
            | Request::Import { tenant, .. }
            | Request::Export { tenant, .. }
            | Request::PrimaryPorts { tenant, .. }
            | Request::Primary { tenant, .. }
            | Request::Kv { tenant, .. } => Some(tenant),
        }
    }

    pub(crate) fn lane(&self) -> Lane {
        match self {
            Request::Api(_) | Request::Ingress { .. } | Request::Export { .. } | Request::Primary { .. } => {
                Lane::Traffic
            }
            Request::Image { .. }
            | Request::ImageVariant { .. }
            | Request::Kv { .. }
            | Request::Mirror { .. }
            | Request::Unit(_, UnitRequest::Attach { .. })
            | Request::Group(_, GroupRequest::Volume { .. }) => Lane::Bulk,
            _ => Lane::Control,
        }
    }
}

/// A request as it crosses a link.
///
/// The path is one more field next to the request's `tenant`.
#[derive(Clone)]
pub(crate) struct Envelope {
    pub request: Request,
    /// The tenant's path at the sending site: empty if that has no such tenant.
    pub tenant_path: Vec<Name>,
}

impl Envelope {
    const PATH_FIELD: &str = "tenant_path";

    fn fields(request: &mut Value) -> Option<&mut serde_json::Map<String, Value>> {
        match request.as_object_mut()?.values_mut().next()? {
            Value::Array(parts) => parts.first_mut()?.as_object_mut(),
            fields => fields.as_object_mut(),
        }
    }

    pub(crate) fn encode(request: &Request, tenant_path: &[Name]) -> Vec<u8> {
        let mut json = serde_json::json!(request);
        if let Some(fields) = Self::fields(&mut json) {
            fields.insert(Self::PATH_FIELD.to_owned(), serde_json::json!(tenant_path));
        }
        pipe::encode(&json)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        let mut json: Value = pipe::decode(bytes)?;
        let path = Self::fields(&mut json).and_then(|fields| fields.remove(Self::PATH_FIELD));
        let tenant_path: Vec<Name> =
            path.map(|path| pipe::decode(&pipe::encode(&path))).transpose()?.unwrap_or_default();
        Ok(Envelope { request: pipe::decode(bytes)?, tenant_path })
    }
}

/// The progress of a sync or transfer that a client waits for. Each is sent as a result, and an error ends them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Event {
    Phase {
        name: String,
        permille: u32,
    },
    Note(String),
    /// The machines have been stopped, so it is too late to cancel.
    Stopped,
    Done {
        outage_ms: Option<u64>,
    },
}

/// One link, as one voter sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LinkStatus {
    pub state: SiteState,
    pub error: Option<String>,
    pub address: Option<SocketAddr>,
    pub round_trip_ms: Option<u64>,
    pub sent_bytes: u64,
    pub received_bytes: u64,
}

impl LinkStatus {
    pub(crate) fn down(state: SiteState, error: Option<String>) -> Self {
        LinkStatus { state, error, address: None, round_trip_ms: None, sent_bytes: 0, received_bytes: 0 }
    }
}

/// A group's content on the node that has it. The node acts once it has applied the ledger up to `index`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LocalGroup {
    pub index: u64,
    pub machines: Vec<MachineId>,
    pub volumes: Vec<(VolumeId, Name)>,
}

/// A request between the nodes of one site.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum NodeRequest {
    /// A [`Request`] for the site follows. Fails if the voter has no connection to it.
    Relay { site: String, lane: Lane },
    /// Returns the [`LinkStatus`] by site.
    Status,
    /// Asks the leader to sync or transfer a group. [`Event`]s follow.
    Job {
        group: GroupRef,
        #[serde(flatten)]
        kind: JobKind,
    },
    /// Like `Job`, for a unit.
    UnitJob { unit: UnitRef, kind: JobKind },
    /// Connects the volumes to the standby. [`SendCommand`]s follow.
    Send { site: String, group: GroupRef, generation: u64, local: LocalGroup },
    /// The volume sync protocol follows.
    Receive { index: u64, volume: VolumeId, ancestry: Option<Ancestry>, options: Option<StandbyOptions> },
    /// Returns each volume's [`Checkpoint`]s, oldest first.
    Checkpoints(LocalGroup),
    /// Retains each volume's checkpoint under the id that it is paired with, and returns the [`Checkpoint`].
    Duplicate { volumes: Vec<(VolumeId, VolumeId)>, nonce: Option<u64> },
    /// Asks a voter whether the machines of a volume may start although the other site may have been promoted.
    ConfirmStart { volume: VolumeId },
    /// Like `ConfirmStart`, for any machine of a unit. Returns whether any unit of this site waits for its peer.
    ConfirmUnitStart { machine: fabric::MachineId },
    /// Returns the daemon's uptime in milliseconds.
    Uptime,
    /// Returns the [`Checkpoint`] of each volume that is complete.
    Inspect(LocalGroup),
    /// Returns the volumes' new epochs.
    Activate { local: LocalGroup, should_verify: bool },
    /// See [`GroupRequest::RetainCheckpoints`].
    RetainCheckpoints(LocalGroup),
    /// Returns the TCP ports on which a container accepts connections from its networks.
    ListeningPorts(MachineId),
    /// Retains diverged volumes once their machines have stopped.
    Retain(LocalGroup),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// 0 if the volume was written since.
    pub nonce: u64,
    /// By the sending site's clock.
    pub at_ms: Option<u64>,
}

/// Each command gets a [`SendResult`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SendCommand {
    Sync,
    /// Syncs until the standby has a new checkpoint, even if writes outpace the link.
    Checkpoint,
    Verify,
    PrepareStop,
    /// Like `Finish`, without the sync.
    AwaitStop {
        index: u64,
    },
    /// Waits until the machines have stopped for the transfer at this ledger index, then syncs for the last time.
    Finish {
        index: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SendResult {
    /// With the nonce of each volume's checkpoint.
    Current(Vec<u64>),
    /// The standby may still lack this many bytes.
    Behind(u64),
    /// The standby has a new checkpoint, which is this many milliseconds old.
    Earlier(u64),
}
