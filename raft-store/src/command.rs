//! Commands of the ledger, with the actor of each, and its answers.
//!
//! These are the entries of the Raft log, so they never change once released. A new command becomes the last variant of
//! [`CommandV1`], with its larger fields boxed, so that the archives of the others stay the same (`golden_digests`
//! checks that); it needs a feature level. A machine's spec grows by its options, which follow the envelope. Decisions
//! are made in `state`. The state machine must not draw random numbers, so the node that receives a request draws the
//! ids and secrets.

#![expect(missing_docs, reason = "rkyv's derive makes undocumented structs of an enum's variants")]

mod access;
mod alert;
mod ca;
mod deploy;
mod ingress;
mod origin;
mod policy;
mod response;
mod secret;
mod service;
mod setting;
mod tenant_policy;
mod volume;
mod volume_group;

use std::fmt;

use fabric::extension::Extensible;
use fabric::human::count;
use fabric::ids::{ClusterId, Digest, IdempotencyKey, MachineId, MoveId, NodeId, TokenId};
use fabric::limits::PUBLISH_MAX_LEVEL_2;
use fabric::model::firewall::FirewallRule;
use fabric::model::{
    Capacity, Desired, Labels, MachineOptions, MachineSpec, Name, NodeRecord, Quota, Role, Subnet, Tombstone,
};
use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};

pub use access::*;
pub use alert::*;
pub use ca::{CA_ROTATION_LEVEL, CaCommand, CaCommandV1};
pub use deploy::*;
pub use ingress::*;
pub use origin::{OriginChange, OriginChangeV1, SetOrigin, SetOriginV1};
pub use policy::*;
pub use response::*;
pub use secret::*;
pub use service::*;
pub use setting::*;
pub use tenant_policy::*;
pub use volume::{
    MountVolume, MountVolumeV1, RestoreRetained, RestoreRetainedV1, UNDELETE_LEVEL, Undelete, UndeleteV1,
    VolumeCommand, VolumeCommandV1,
};
pub use volume_group::{GroupAction, GroupActionV1, GroupCommand, GroupCommandV1};

/// A cluster CA: certificate and private key.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq)]
pub struct CaV1 {
    /// Certificate, DER.
    pub cert_der: Vec<u8>,
    /// Private key, PKCS#8 DER. Reaches voters and standbys only.
    pub key_pkcs8: Vec<u8>,
}
/// Current version of a CA.
pub type Ca = CaV1;

impl fmt::Debug for CaV1 {
    /// The key must never be printed to a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ca({:?})", Digest::of(&self.cert_der))
    }
}

/// A change of labels.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelPatchV1 {
    /// Labels to add or replace.
    pub set: Labels,
    /// Keys to remove; missing keys are no error.
    pub remove: Vec<String>,
}
/// Current version of a change of labels.
pub type LabelPatch = LabelPatchV1;

/// A change of a node's record; `None` leaves a field as it is.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct NodePatchV1 {
    /// The node gets no new machines.
    pub cordoned: Option<bool>,
    /// The node's machines are to be moved away.
    pub draining: Option<bool>,
    /// Operator's labels.
    pub labels: LabelPatch,
    /// Failure domain.
    pub zone: Option<String>,
    /// `ip:port` at which it listens.
    pub address: Option<String>,
    /// Resources that it declares.
    pub capacity: Option<Capacity>,
}
/// Current version of a change of a node.
pub type NodePatch = NodePatchV1;

/// A change of a machine in place.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MachineUpdateV1 {
    /// The whole new spec, made from the machine's present one.
    pub spec: MachineSpec,
    /// A machine that is to run is restarted, since it cannot take over all changes. Another image implies this.
    pub restart: bool,
    /// Resolves the image's name again, even if the name has not changed.
    pub pull: bool,
    /// Keeps the disk when the image changes; otherwise the machine begins with a new disk.
    pub keep_disk: bool,
}
/// Current version of a change of a machine.
pub type MachineUpdate = MachineUpdateV1;

/// An image that was pulled or imported.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct PulledImageV1 {
    /// blake3 of its record.
    pub digest: Digest,
    /// Bytes of its files.
    pub size_bytes: u64,
    /// Its full name in its registry; empty for an archive that names none.
    pub reference: String,
    /// Digest that the name stood for.
    pub resolved_digest: String,
}
/// Current version of a pulled image.
pub type PulledImage = PulledImageV1;

/// One machine of a placement batch.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PlaceItemV1 {
    /// The machine.
    pub machine: MachineId,
    /// The machine's last epoch as the proposer knows it.
    pub expected_epoch: u64,
    /// At most `PLACE_CANDIDATES_MAX` nodes, best first. Empty when the scheduler found none.
    pub candidates: Vec<NodeId>,
    /// Why there is no candidate, in words for the user; unused when there are some.
    pub reason: Option<String>,
}
/// Current version of an item of a batch.
pub type PlaceItem = PlaceItemV1;

/// A request to change the ledger.
///
/// `expected_revision` is the caller's `If-Match`: if the object has another revision, the command is refused with code
/// `revision`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CommandV1 {
    /// Creates the cluster. Always the first entry.
    InitCluster {
        /// Drawn by `init`.
        cluster_id: ClusterId,
        /// The first feature level of the cluster.
        feature_level: u32,
        /// The first CA.
        ca: Ca,
        /// The first node.
        node: Box<NodeRecord>,
        /// The first tenant.
        tenant: Name,
    },
    /// Admits a node by a join token; idempotent by (token, node).
    AdmitNode {
        /// The token.
        token: TokenId,
        /// Hash of the secret that the joining node presented.
        secret_hash: Digest,
        /// The joining node. Its role comes from the token, and its stamps from the ledger.
        node: Box<NodeRecord>,
    },
    /// Changes a node's record.
    UpdateNode {
        /// The node.
        node: NodeId,
        /// The changes.
        patch: Box<NodePatch>,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Removes a node for good.
    RemoveNode {
        /// The node.
        node: NodeId,
        /// The CA's proof of the removal, which is gossiped.
        tombstone: Tombstone,
        /// Removes the node even while it owns machines.
        force: bool,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// A node will be absent and come back; until then no other node takes over its machines.
    PlanAbsence {
        /// The node.
        node: NodeId,
        /// Length of the absence, milliseconds, at most `ABSENCE_MAX`.
        for_ms: u64,
    },
    /// A node is back.
    EndAbsence {
        /// The node.
        node: NodeId,
    },
    /// Creates a join token.
    CreateToken {
        /// Drawn by the caller.
        id: TokenId,
        /// Hash of its secret; the secret itself is never stored.
        secret_hash: Digest,
        /// The role in which it admits nodes.
        role: Role,
        /// How many nodes it admits.
        uses: u32,
        /// Lifetime, milliseconds.
        ttl_ms: u64,
    },
    /// Revokes a token.
    RevokeToken {
        /// The token.
        id: TokenId,
    },
    /// Creates a tenant.
    CreateTenant {
        /// Unique in the cluster.
        name: Name,
        /// The tenant above it.
        parent: Option<Name>,
        /// Its limits.
        quota: Quota,
    },
    /// Removes a tenant that owns nothing.
    DeleteTenant {
        /// The tenant.
        name: Name,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Changes a tenant's limits.
    SetQuota {
        /// The tenant.
        name: Name,
        /// The new limits.
        quota: Quota,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Creates a machine, which has no owner yet.
    CreateMachine {
        /// Drawn by the caller.
        id: MachineId,
        /// Its tenant.
        tenant: Name,
        /// Unique within the tenant.
        name: Name,
        /// Its spec.
        spec: Box<MachineSpec>,
        /// The desired state: running or stopped.
        desired: Desired,
    },
    /// Changes the desired state; `Deleted` is final.
    SetDesired {
        /// The machine.
        machine: MachineId,
        /// The desired state.
        desired: Desired,
        /// The run (by `restarts`) that has ended according to the owner, when the machine is to run already: asks for
        /// another run, unless one has been requested since. The ledger may learn of that end later.
        exited_run: Option<u64>,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Changes a machine's labels.
    UpdateLabels {
        /// The machine.
        machine: MachineId,
        /// The changes.
        patch: LabelPatch,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Asks for one restart.
    RestartMachine {
        /// The machine.
        machine: MachineId,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// The owner has destroyed a machine that is to be deleted.
    Forget {
        /// The machine.
        machine: MachineId,
        /// The owner's epoch.
        epoch: u64,
    },
    /// Assigns owners to machines: each gets the first candidate that can take it.
    Place {
        /// At most `PLACE_BATCH_MAX`.
        items: Vec<PlaceItem>,
    },
    /// The owner runs the machine, or has it in its desired state. Former owners may now remove their copies.
    Confirm {
        /// The machine.
        machine: MachineId,
        /// The owner's epoch.
        epoch: u64,
    },
    /// The owner cannot run the machine.
    Failed {
        /// The machine.
        machine: MachineId,
        /// The owner's epoch.
        epoch: u64,
        /// Why, in the user's words.
        reason: String,
        /// The machine is not placed again before this time has passed by the cluster's clock, milliseconds.
        back_off_ms: u64,
        /// The machine's disk is on the owner and may have been written to, so the machine stays there.
        keep_on_node: bool,
    },
    /// The owner has stopped the machine and gives up ownership although neither has failed (a drain).
    Release {
        /// The machine.
        machine: MachineId,
        /// The owner's epoch.
        epoch: u64,
    },
    /// Gives the machine of a dead owner to another node.
    Takeover {
        /// The machine.
        machine: MachineId,
        /// The dead owner's epoch.
        epoch: u64,
        /// The dead owner.
        from: NodeId,
        /// At most `PLACE_CANDIDATES_MAX` nodes, best first.
        candidates: Vec<NodeId>,
        /// Term of the leader that judged the lease expired.
        leader_term: u64,
        /// The fate of the owner, for the audit.
        reason: String,
    },
    /// Announces a move and reserves resources at its destination.
    MoveBegin {
        /// The machine.
        machine: MachineId,
        /// The owner's epoch.
        from_epoch: u64,
        /// Drawn by the caller.
        id: MoveId,
        /// The destination.
        to: NodeId,
    },
    /// Decides a move in favour of the destination. Only the source may send it.
    MoveSwitch {
        /// The machine.
        machine: MachineId,
        /// The move.
        id: MoveId,
        /// The source's epoch.
        from_epoch: u64,
    },
    /// Decides a move in favour of the source.
    MoveAbort {
        /// The machine.
        machine: MachineId,
        /// The move.
        id: MoveId,
        /// The source's epoch.
        from_epoch: u64,
    },
    /// Gives an image a name, or another image an existing name. Machines keep the image with which they were created.
    PutImage {
        /// Its tenant.
        tenant: Name,
        /// Unique within the tenant.
        name: Name,
        /// blake3 of its manifest.
        digest: Digest,
        /// Bytes of its chunks.
        size_bytes: u64,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Removes an image that no machine uses.
    DeleteImage {
        /// Its tenant.
        tenant: Name,
        /// Its name.
        name: Name,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Raises the feature level, which can never be lowered.
    SetFeatureLevel {
        /// The new level.
        level: u32,
    },
    /// Trusts one more CA.
    AddCa {
        /// The CA.
        ca: Ca,
    },
    /// The machine's program has ended by itself, and its restart policy does not restart it: from now on the machine
    /// is to be stopped, on any node. The exit code is from its supervisor. A program killed with its supervisor or
    /// because of its lease is not reported.
    Ended {
        /// The machine.
        machine: MachineId,
        /// The owner's epoch.
        epoch: u64,
        /// Number of requested restarts when the ended run began. A later request for a restart stays valid.
        restarts: u64,
        /// Exit code, or 128 + signal.
        code: i32,
    },
    /// Creates a network.
    CreateNetwork {
        /// Its tenant.
        tenant: Name,
        /// Unique within the tenant.
        name: Name,
        /// One subnet of IPv4, one of IPv6, or both.
        subnets: Vec<Subnet>,
        /// Largest packet in the network, bytes; none lets the nodes choose.
        mtu: Option<u16>,
        /// Firewall rules for its machines.
        firewall: Vec<FirewallRule>,
    },
    /// Removes a network that no machine is in.
    DeleteNetwork {
        /// Its tenant.
        tenant: Name,
        /// Its name.
        name: Name,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Replaces the firewall rules of a network.
    SetNetworkFirewall {
        /// Its tenant.
        tenant: Name,
        /// Its name.
        name: Name,
        /// All new rules.
        rules: Vec<FirewallRule>,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Replaces the firewall rules of a machine.
    SetMachineFirewall {
        /// The machine.
        machine: MachineId,
        /// All new rules.
        rules: Vec<FirewallRule>,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Lets a machine continue without the disk for which it waits, or return to its own disk.
    UseDisk {
        /// The machine.
        machine: MachineId,
        /// The machine returns to its own disk.
        own: bool,
        /// See [`CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Removes a machine that is to be deleted and whose owner is dead. If that node returns, it keeps its copy aside.
    ForgetLost {
        /// The machine.
        machine: MachineId,
        /// The dead owner's epoch.
        epoch: u64,
        /// The dead owner.
        from: NodeId,
        /// Term of the leader that judged the lease expired.
        leader_term: u64,
    },
    /// Changes a machine in place.
    UpdateMachine {
        /// The machine.
        machine: MachineId,
        /// The changes.
        update: Box<MachineUpdate>,
        /// Revision from which the spec was made. Another one is refused: it would undo others' changes.
        revision: u64,
    },
    /// The source of a completed move reports for how long the machine was down.
    MoveMeasured {
        /// The machine.
        machine: MachineId,
        /// Its epoch at the destination.
        epoch: u64,
        /// Time from the stop at the source to the start at the destination, milliseconds.
        outage_ms: u64,
        /// Part of that time in which the data written last was sent.
        sync_ms: u64,
    },
    /// Like [`CommandV1::PutImage`], for an image from a registry or archive. Its origin is recorded.
    PutPulledImage {
        /// Its tenant.
        tenant: Name,
        /// Unique within the tenant.
        name: Name,
        /// The image.
        image: Box<PulledImage>,
    },
    /// Creates or changes a service.
    Service {
        /// Its tenant.
        tenant: Name,
        /// Unique among the tenant's services.
        name: Name,
        /// The request.
        command: Box<ServiceCommand>,
    },
    /// A request about a volume.
    Volume(Box<VolumeCommand>),
    /// A request about front doors.
    Ingress {
        /// The request.
        command: Box<IngressCommand>,
    },
    /// A request about secrets.
    Secret(Box<SecretCommand>),
    /// A request about settings.
    Setting(Box<SettingCommand>),
    /// Notes problems that have begun or ended.
    Alert(Box<AlertCommand>),
    /// A request about members and tokens of the admin API.
    Access(Box<AccessCommand>),
    /// A request about a project or an app.
    Deploy(Box<DeployCommand>),
    /// A request about the walls between tenants.
    Wall(Box<TenantPolicyCommand>),
    /// A request about policies or usage.
    Policy(Box<PolicyCommand>),
}
fabric::declare_send_sync!(CommandV1);
/// Current version of a command.
pub type Command = CommandV1;

impl CommandV1 {
    /// Name of the command for the audit: stable, `kebab-case`.
    pub fn verb(&self) -> &'static str {
        use CommandV1::*;
        match self {
            InitCluster { .. } => "init-cluster",
            AdmitNode { .. } => "admit-node",
            UpdateNode { .. } => "update-node",
            RemoveNode { .. } => "remove-node",
            PlanAbsence { .. } => "plan-absence",
            EndAbsence { .. } => "end-absence",
            CreateToken { .. } => "create-token",
            RevokeToken { .. } => "revoke-token",
            CreateTenant { .. } => "create-tenant",
            DeleteTenant { .. } => "delete-tenant",
            SetQuota { .. } => "set-quota",
            CreateMachine { .. } => "create-machine",
            SetDesired { desired: Desired::Running, .. } => "start-machine",
            SetDesired { desired: Desired::Stopped, .. } => "stop-machine",
            SetDesired { desired: Desired::Deleted, .. } => "delete-machine",
            UpdateLabels { .. } => "update-labels",
            RestartMachine { .. } => "restart-machine",
            Forget { .. } => "forget-machine",
            Place { .. } => "place",
            Confirm { .. } => "confirm",
            Ended { .. } => "ended",
            Failed { .. } => "failed",
            Release { .. } => "release",
            Takeover { .. } => "takeover",
            MoveBegin { .. } => "move-begin",
            MoveSwitch { .. } => "move-switch",
            MoveAbort { .. } => "move-abort",
            PutImage { .. } | PutPulledImage { .. } => "put-image",
            DeleteImage { .. } => "delete-image",
            SetFeatureLevel { .. } => "set-feature-level",
            AddCa { .. } => "add-ca",
            CreateNetwork { .. } => "create-network",
            DeleteNetwork { .. } => "delete-network",
            SetNetworkFirewall { .. } => "set-network-firewall",
            SetMachineFirewall { .. } => "set-machine-firewall",
            UseDisk { own: true, .. } => "restore-disk",
            UseDisk { own: false, .. } => "abandon-disk",
            ForgetLost { .. } => "forget-lost",
            UpdateMachine { .. } => "update-machine",
            MoveMeasured { .. } => "move-measured",
            Service { command: ask, .. } => ask.verb(),
            Volume(command) => command.verb(),
            Ingress { command: ask } => ask.verb(),
            Secret(ask) => ask.verb(),
            Setting(ask) => ask.verb(),
            Alert(ask) => ask.verb(),
            Access(ask) => ask.verb(),
            Deploy(deploy) => deploy.verb(),
            Wall(ask) => ask.verb(),
            Policy(ask) => ask.verb(),
        }
    }

    /// The object of the command, for the audit. Ids that a retry would draw anew (such as that of a new machine) are
    /// left out, so that verb and object identify a repeated request.
    pub fn audit_target(&self) -> String {
        use CommandV1::*;
        match self {
            InitCluster { cluster_id, .. } => cluster_id.to_string(),
            AdmitNode { node, .. } => node.id.to_string(),
            UpdateNode { node, .. } | RemoveNode { node, .. } | PlanAbsence { node, .. } | EndAbsence { node } => {
                node.to_string()
            }
            CreateToken { .. } => String::new(),
            RevokeToken { id } => id.to_string(),
            CreateTenant { name, .. } | DeleteTenant { name, .. } | SetQuota { name, .. } => name.to_string(),
            CreateMachine { tenant, name, .. } => format!("{tenant}/{name}"),
            PutImage { tenant, name, .. }
            | PutPulledImage { tenant, name, .. }
            | DeleteImage { tenant, name, .. }
            | CreateNetwork { tenant, name, .. }
            | DeleteNetwork { tenant, name, .. }
            | SetNetworkFirewall { tenant, name, .. }
            | Service { tenant, name, .. } => format!("{tenant}/{name}"),
            SetDesired { machine, .. }
            | UpdateLabels { machine, .. }
            | SetMachineFirewall { machine, .. }
            | RestartMachine { machine, .. }
            | Forget { machine, .. }
            | Confirm { machine, .. }
            | Ended { machine, .. }
            | Failed { machine, .. }
            | Release { machine, .. }
            | Takeover { machine, .. }
            | MoveBegin { machine, .. }
            | MoveSwitch { machine, .. }
            | MoveAbort { machine, .. }
            | UseDisk { machine, .. }
            | ForgetLost { machine, .. }
            | UpdateMachine { machine, .. }
            | MoveMeasured { machine, .. } => machine.to_string(),
            Volume(command) => command.audit_target(),
            Place { items } => count(items.len(), "machine"),
            SetFeatureLevel { level } => level.to_string(),
            AddCa { ca } => Digest::of(&ca.cert_der).to_string(),
            Ingress { command: ask } => match ask.subject() {
                (Some(tenant), domain) => format!("{tenant}/{domain}"),
                (None, directory) => directory.to_owned(),
            },
            Secret(ask) => match ask.qualified_name() {
                Some((tenant, name)) => format!("{tenant}/{name}"),
                None => ask.audit_target(),
            },
            Setting(ask) => ask.audit_target(),
            Alert(ask) => ask.audit_target(),
            Access(ask) => ask.audit_target(),
            Policy(ask) => ask.audit_target(),
            Deploy(deploy) => format!("{}/{}", deploy.key.tenant, deploy.audit_target()),
            Wall(ask) => match ask.subject() {
                (Some(tenant), about) => format!("{tenant}/{about}"),
                (None, about) => about,
            },
        }
    }

    /// Why a program that knows feature levels up to `known` must halt instead of applying the command: only later
    /// programs can carry it out, and a refusal would make this replica differ from theirs.
    pub fn halt_reason(&self, max_level: u32) -> Option<String> {
        match self {
            CommandV1::SetFeatureLevel { level } | CommandV1::InitCluster { feature_level: level, .. }
                if *level > max_level =>
            {
                Some(format!("feature level {level}, this program knows up to {max_level}: upgrade this node"))
            }
            _ => None,
        }
    }

    /// The feature level that the cluster needs for this command, since earlier programs could not read it.
    pub fn needs_level(&self) -> u32 {
        match self {
            CommandV1::UseDisk { .. } | CommandV1::ForgetLost { .. } => 3,
            CommandV1::UpdateMachine { update, .. } => update.spec.options.needs_level().max(3),
            CommandV1::MoveMeasured { .. } | CommandV1::PutPulledImage { .. } => 3,
            CommandV1::Service { command: ask, .. } => ask.needs_level(),
            CommandV1::Volume(command) => command.needs_level(),
            CommandV1::Ingress { .. } | CommandV1::Secret(_) => 3,
            CommandV1::Setting(ask) => ask.needs_level(),
            CommandV1::Wall(ask) if matches!(**ask, TenantPolicyCommand::RequireDedicated { .. }) => 5,
            CommandV1::Alert(_) | CommandV1::Access(_) | CommandV1::Deploy(_) | CommandV1::Wall(_) => 4,
            CommandV1::Policy(ask) if matches!(**ask, PolicyCommand::Report(_)) => 5,
            CommandV1::Policy(_) | CommandV1::CreateToken { role: Role::Witness, .. } => 4,
            CommandV1::CreateMachine { spec, .. } if spec.publish.len() > PUBLISH_MAX_LEVEL_2 => {
                spec.options.needs_level().max(3)
            }
            CommandV1::CreateMachine { spec, .. } => spec.options.needs_level(),
            _ => 1,
        }
    }
}

/// The originator of a request. The leader takes `node` from the connection's certificate, so it cannot be forged.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ActorV1 {
    /// The node through which the request came.
    pub node: NodeId,
    /// The credential that was used, for the audit: `root@n1`, `token 1f2e...`, `fabric`.
    pub subject: String,
    /// The tenant to which the token belongs; none for operators and the fabric itself.
    pub tenant: Option<Name>,
}
/// Current version of an actor.
pub type Actor = ActorV1;

impl ActorV1 {
    /// The fabric itself, on `node`.
    pub fn fabric(node: NodeId) -> Self {
        ActorV1 { node, subject: "fabric".into(), tenant: None }
    }

    /// Whether a node made the request for itself, and not for a client.
    pub fn is_fabric(&self) -> bool {
        self.subject == "fabric"
    }
}

/// A command in the log, with its context.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct EnvelopeV1 {
    /// The originator.
    pub actor: Actor,
    /// A request that repeats a known key gets the recorded answer.
    pub idempotency: Option<IdempotencyKey>,
    /// The leader's time, Unix milliseconds. The state makes sure that it never goes back.
    pub at_ms: u64,
    /// The command.
    pub command: Command,
}
/// Current version of an envelope.
pub type Envelope = EnvelopeV1;

impl Extensible for EnvelopeV1 {
    type Extension = MachineOptions;
    fn extension(&self) -> Option<&MachineOptions> {
        match &self.command {
            CommandV1::CreateMachine { spec, .. } => Some(&spec.options),
            CommandV1::UpdateMachine { update, .. } => Some(&update.spec.options),
            _ => None,
        }
    }
    fn extension_mut(&mut self) -> Option<&mut MachineOptions> {
        match &mut self.command {
            CommandV1::CreateMachine { spec, .. } => Some(&mut spec.options),
            CommandV1::UpdateMachine { update, .. } => Some(&mut update.spec.options),
            _ => None,
        }
    }
}

records!(EnvelopeV1 = (100, 1));

#[cfg(test)]
mod tests;
