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
    pub is_restricted: Option<bool>,
}
/// Current version of such changes.
pub type TenantChange = TenantChangeV1;

impl TenantChangeV1 {
    /// Whether it gives or takes what only operators have to give.
    pub fn requires_operator(&self) -> bool {
        self.ports.is_some() || self.reach.is_some() || self.is_restricted.is_some()
    }

    /// Whether feature level 3 knows all of it.
    pub fn is_quota_only(&self) -> bool {
        self.limits.is_empty() && !self.requires_operator()
    }
}

/// Why a domain is a tenant's.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnershipProofV1 {
    /// An operator has given it, with all names below it.
    Granted,
    /// A record in the DNS, which also proves the names below it.
    Dns,
    /// A page of its web server, which proves this name alone.
    Http,
}
/// Current version of a proof.
pub type OwnershipProof = OwnershipProofV1;

/// A way into a machine.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineAccessV1 {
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
pub type MachineAccess = MachineAccessV1;

/// A request about the walls between tenants.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TenantPolicyCommandV1 {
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
    IngressPorts {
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
        proof: OwnershipProof,
    },
    /// The proof of a domain is gone. It stays the tenant's.
    ProofLost {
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
    AuditAccess {
        /// The tenant.
        tenant: Name,
        /// The machine.
        machine: Name,
        /// How.
        method: MachineAccess,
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
pub type TenantPolicyCommand = TenantPolicyCommandV1;

impl TenantPolicyCommandV1 {
    /// Name of the request in the audit.
    pub fn verb(&self) -> &'static str {
        match self {
            TenantPolicyCommand::Create { .. } => "create-tenant",
            TenantPolicyCommand::Change { .. } => "update-tenant",
            TenantPolicyCommand::Dedicate { .. } => "dedicate-node",
            TenantPolicyCommand::RequireDedicated { required: true, .. } => "require-dedicated-nodes",
            TenantPolicyCommand::RequireDedicated { required: false, .. } => "allow-shared-nodes",
            TenantPolicyCommand::IngressPorts { .. } => "note-door",
            TenantPolicyCommand::Claim { .. } => "add-domain",
            TenantPolicyCommand::ProofLost { .. } => "lose-proof",
            TenantPolicyCommand::Release { .. } => "release-domain",
            TenantPolicyCommand::AuditAccess { method: MachineAccess::Exec, .. } => "exec-in",
            TenantPolicyCommand::AuditAccess { method: MachineAccess::Console, .. } => "open-console",
            TenantPolicyCommand::AuditAccess { method: MachineAccess::Copy, .. } => "copy-files",
            TenantPolicyCommand::AuditAccess { method: MachineAccess::Forward, .. } => "forward-port",
        }
    }

    /// The tenant of its object, and that object, for the audit.
    pub fn subject(&self) -> (Option<&Name>, String) {
        match self {
            TenantPolicyCommand::Create { tenant, .. } | TenantPolicyCommand::Change { tenant, .. } => {
                (Some(tenant), tenant.to_string())
            }
            TenantPolicyCommand::RequireDedicated { tenant, .. } => (Some(tenant), tenant.to_string()),
            TenantPolicyCommand::Dedicate { node, .. } | TenantPolicyCommand::IngressPorts { node, .. } => {
                (None, node.to_string())
            }
            TenantPolicyCommand::Claim { tenant, host, .. }
            | TenantPolicyCommand::ProofLost { tenant, host }
            | TenantPolicyCommand::Release { tenant, host } => (Some(tenant), host.clone()),
            TenantPolicyCommand::AuditAccess { tenant, machine, .. } => (Some(tenant), machine.to_string()),
        }
    }
}
