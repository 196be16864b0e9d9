//! Roles of people and programs that use the admin API.

use std::fmt;
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

/// What a token of the admin API lets its holder do.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessRoleV1 {
    /// Sees what a tenant has.
    Viewer,
    /// Also updates, restarts and scales what there is.
    Deployer,
    /// Does everything within the tenant.
    Member,
    /// Also manages members, tokens and the tenants below.
    Admin,
    /// Does everything in the cluster.
    Operator,
    /// Sees everything in the cluster, except secrets.
    Auditor,
}
/// Current version of a role.
pub type AccessRole = AccessRoleV1;

/// Why a text is not a role.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("invalid role: expected viewer, deployer, member, admin, operator or auditor")]
pub struct AccessRoleError;

impl AccessRoleV1 {
    /// All roles: those of tenants from the weakest on, then those of the cluster.
    pub const ALL: [AccessRoleV1; 6] = [
        AccessRoleV1::Viewer,
        AccessRoleV1::Deployer,
        AccessRoleV1::Member,
        AccessRoleV1::Admin,
        AccessRoleV1::Operator,
        AccessRoleV1::Auditor,
    ];

    /// Whether the role is for the whole cluster, and not for a tenant.
    pub fn is_cluster_wide(self) -> bool {
        matches!(self, AccessRoleV1::Operator | AccessRoleV1::Auditor)
    }

    /// The role as people write it.
    pub fn as_str(self) -> &'static str {
        match self {
            AccessRoleV1::Viewer => "viewer",
            AccessRoleV1::Deployer => "deployer",
            AccessRoleV1::Member => "member",
            AccessRoleV1::Admin => "admin",
            AccessRoleV1::Operator => "operator",
            AccessRoleV1::Auditor => "auditor",
        }
    }
}

impl fmt::Display for AccessRoleV1 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for AccessRoleV1 {
    type Err = AccessRoleError;
    fn from_str(text: &str) -> Result<Self, AccessRoleError> {
        AccessRoleV1::ALL.into_iter().find(|role| role.as_str() == text).ok_or(AccessRoleError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_round_trips_through_text() {
        for role in AccessRole::ALL {
            assert_eq!(role.to_string().parse(), Ok(role));
        }
        for wrong in ["", "Viewer", "root", "viewer "] {
            assert_eq!(wrong.parse::<AccessRole>(), Err(AccessRoleError), "{wrong:?}");
        }
    }
}
