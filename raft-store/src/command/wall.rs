//! Requests about what tenants own of the things that all share, and how much they may take.

use fabric::ids::NodeId;
use fabric::model::{Bound, Limit, Name, PortGrant, Subnet};
use rkyv::{Archive, Deserialize, Serialize};

/// Changes of a tenant; what is absent stays.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantChangeV1 {
    /// Limits of its quota.
    pub quota: Vec<Limit>,
    /// Further limits; none is no limit.
    pub limits: Vec<(Bound, Option<u64>)>,
    /// All ports that it is given.
    pub ports: Option<Vec<PortGrant>>,
    /// All ranges that are opened for it.
    pub reach: Option<Vec<Subnet>>,
    /// Whether it is guarded.
    pub is_guarded: Option<bool>,
}
/// Current version of such changes.
pub type TenantChange = TenantChangeV1;

impl TenantChangeV1 {
    /// Whether it gives or takes what only operators have to give.
    pub fn is_of_operators(&self) -> bool {
        self.ports.is_some() || self.reach.is_some() || self.is_guarded.is_some()
    }

    /// Whether feature level 3 knows all of it.
    pub fn is_of_quota(&self) -> bool {
        self.limits.is_empty() && !self.is_of_operators()
    }
}

/// Why a domain is a tenant's.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProofV1 {
    /// An operator has given it, with all names below it.
    Granted,
    /// A record in the DNS, which also proves the names below it.
    Dns,
    /// A page of its web server, which proves this name alone.
    Http,
}
/// Current version of a proof.
pub type Proof = ProofV1;

/// A way into a machine.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntranceV1 {
    /// A program.
    Exec,
    /// Its console.
    Console,
    /// A copy of files.
    Copy,
    /// A forwarded port.
    Forward,
}
/// Current version of such a way.
pub type Entrance = EntranceV1;

/// A request about the walls between tenants.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum WallAskV1 {
    /// Creates a tenant, and changes it in the same entry.
    Create {
        /// The tenant.
        tenant: Name,
        /// The one above it.
        parent: Option<Name>,
        /// What is not as usual.
        change: TenantChange,
    },
    /// Changes a tenant, even to less than it uses.
    Change {
        /// The tenant.
        tenant: Name,
        /// What changes.
        change: TenantChange,
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Gives a node to a tenant, or back to all.
    Dedicate {
        /// The node.
        node: NodeId,
        /// The tenant.
        tenant: Option<Name>,
    },
    /// The ports of a node's front door; empty when it has none.
    Door {
        /// The node.
        node: NodeId,
        /// Its ports.
        ports: Vec<u16>,
    },
    /// Gives a domain to a tenant. The node that proposes this has seen the proof.
    Claim {
        /// The tenant.
        tenant: Name,
        /// The domain.
        host: String,
        /// Why it is the tenant's.
        proof: Proof,
    },
    /// The proof of a domain is gone. It stays the tenant's.
    Lapse {
        /// The tenant.
        tenant: Name,
        /// The domain.
        host: String,
    },
    /// A tenant gives a domain up.
    Release {
        /// The tenant.
        tenant: Name,
        /// The domain.
        host: String,
    },
    /// Changes nothing but the audit: a token has reached into a machine.
    Enter {
        /// The tenant.
        tenant: Name,
        /// The machine.
        machine: Name,
        /// How.
        by: Entrance,
    },
    /// Sets whether a tenant requires dedicated nodes.
    RequireDedicated {
        /// The new setting.
        required: bool,
        /// The tenant.
        tenant: Name,
        /// Other changes to apply in the same entry.
        change: Box<TenantChange>,
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
}
/// Current version of what is asked.
pub type WallAsk = WallAskV1;

impl WallAskV1 {
    /// Name of the request in the audit.
    pub fn verb(&self) -> &'static str {
        match self {
            WallAsk::Create { .. } => "create-tenant",
            WallAsk::Change { .. } => "update-tenant",
            WallAsk::Dedicate { .. } => "dedicate-node",
            WallAsk::RequireDedicated { required: true, .. } => "require-dedicated-nodes",
            WallAsk::RequireDedicated { required: false, .. } => "allow-shared-nodes",
            WallAsk::Door { .. } => "note-door",
            WallAsk::Claim { .. } => "add-domain",
            WallAsk::Lapse { .. } => "lose-proof",
            WallAsk::Release { .. } => "release-domain",
            WallAsk::Enter { by: Entrance::Exec, .. } => "exec-in",
            WallAsk::Enter { by: Entrance::Console, .. } => "open-console",
            WallAsk::Enter { by: Entrance::Copy, .. } => "copy-files",
            WallAsk::Enter { by: Entrance::Forward, .. } => "forward-port",
        }
    }

    /// The tenant of its object, and that object, for the audit.
    pub fn subject(&self) -> (Option<&Name>, String) {
        match self {
            WallAsk::Create { tenant, .. } | WallAsk::Change { tenant, .. } => (Some(tenant), tenant.to_string()),
            WallAsk::RequireDedicated { tenant, .. } => (Some(tenant), tenant.to_string()),
            WallAsk::Dedicate { node, .. } | WallAsk::Door { node, .. } => (None, node.to_string()),
            WallAsk::Claim { tenant, host, .. }
            | WallAsk::Lapse { tenant, host }
            | WallAsk::Release { tenant, host } => (Some(tenant), host.clone()),
            WallAsk::Enter { tenant, machine, .. } => (Some(tenant), machine.to_string()),
        }
    }
}
