//! Tenant policy commands: limits, and ownership of shared resources such as ports, domains and nodes.

use fabric::NodeId;
use fabric::model::{Bound, Limit, Name, PortGrant, Subnet};
use rkyv::{Archive, Deserialize, Serialize};

/// A partial update of a tenant; absent fields are unchanged.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantChangeV1 {
    pub quota: Vec<Limit>,
    /// Limits beyond the quota; `None` means unlimited.
    pub limits: Vec<(Bound, Option<u64>)>,
    /// Replaces the tenant's port grants.
    pub ports: Option<Vec<PortGrant>>,
    /// Replaces the address ranges that the tenant may reach.
    pub allowed_ranges: Option<Vec<Subnet>>,
    pub is_restricted: Option<bool>,
}
pub type TenantChange = TenantChangeV1;

impl TenantChangeV1 {
    pub fn requires_operator(&self) -> bool {
        self.ports.is_some() || self.allowed_ranges.is_some() || self.is_restricted.is_some()
    }
}

/// How a tenant's ownership of a domain was established.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnershipProofV1 {
    /// Granted by an operator, including subdomains.
    Granted,
    /// A DNS record, which also covers subdomains.
    Dns,
    /// An HTTP challenge, which covers only this name.
    Http,
}
pub type OwnershipProof = OwnershipProofV1;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineAccessV1 {
    Exec,
    Console,
    /// File copy.
    Copy,
    /// Port forwarding.
    Forward,
}
pub type MachineAccess = MachineAccessV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TenantPolicyCommandV1 {
    /// Creates a tenant and applies its initial settings atomically.
    Create {
        tenant: Name,
        parent: Option<Name>,
        /// Overrides of the defaults.
        change: TenantChange,
    },
    /// Updates a tenant. Limits may drop below current usage.
    Change { tenant: Name, change: TenantChange, expected_revision: Option<u64> },
    /// Dedicates a node to a tenant, or makes it shared again.
    Dedicate { node: NodeId, tenant: Option<Name> },
    /// Records a node's ingress ports; empty if it runs no ingress.
    IngressPorts { node: NodeId, ports: Vec<u16> },
    /// Assigns a domain to a tenant. The proposing node has verified the proof.
    Claim { tenant: Name, host: String, proof: OwnershipProof },
    /// Records that the tenant's ownership of a domain can no longer be verified. The tenant keeps the domain.
    ProofLost { tenant: Name, host: String },
    /// Releases a tenant's domain.
    Release { tenant: Name, host: String },
    /// Records in the audit log that a token accessed a machine. Changes no other state.
    AuditAccess { tenant: Name, machine: Name, method: MachineAccess },
    /// Sets whether a tenant requires dedicated nodes.
    RequireDedicated {
        required: bool,
        tenant: Name,
        /// Other changes to apply in the same entry.
        change: Box<TenantChange>,
        expected_revision: Option<u64>,
    },
    /// Grants or revokes the sandbox profile for image builders.
    AllowBuilds {
        allowed: bool,
        tenant: Name,
        /// Other changes to apply in the same entry.
        change: Box<TenantChange>,
        expected_revision: Option<u64>,
    },
}
pub type TenantPolicyCommand = TenantPolicyCommandV1;

impl TenantPolicyCommandV1 {
    /// Whether the command sets a limit that feature level 4 cannot decode.
    pub(crate) fn sets_level_5_limit(&self) -> bool {
        let (Self::Create { change, .. } | Self::Change { change, .. }) = self else { return false };
        change.limits.iter().any(|(bound, _)| *bound > Bound::TrafficBytes)
    }

    /// The command's name in the audit log.
    pub fn verb(&self) -> &'static str {
        match self {
            TenantPolicyCommand::Create { .. } => "create-tenant",
            TenantPolicyCommand::Change { .. } => "update-tenant",
            TenantPolicyCommand::Dedicate { .. } => "dedicate-node",
            TenantPolicyCommand::RequireDedicated { required: true, .. } => "require-dedicated-nodes",
            TenantPolicyCommand::RequireDedicated { required: false, .. } => "allow-shared-nodes",
            TenantPolicyCommand::AllowBuilds { allowed: true, .. } => "allow-builds",
            TenantPolicyCommand::AllowBuilds { allowed: false, .. } => "deny-builds",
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

    /// The command's tenant and target, for the audit log.
    pub fn subject(&self) -> (Option<&Name>, String) {
        match self {
            TenantPolicyCommand::Create { tenant, .. } | TenantPolicyCommand::Change { tenant, .. } => {
                (Some(tenant), tenant.to_string())
            }
            TenantPolicyCommand::RequireDedicated { tenant, .. } | TenantPolicyCommand::AllowBuilds { tenant, .. } => {
                (Some(tenant), tenant.to_string())
            }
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
