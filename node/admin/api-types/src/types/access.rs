//! Tenant members, API tokens and permissions.

use std::fmt;
use std::net::IpAddr;

use fabric::limits::{API_TOKEN_SCOPE_ITEMS_MAX, API_TOKEN_TTL_MAX};
use fabric::model::{self, Subnet, SubnetError};
use serde::{Deserialize, Serialize};

use super::parse_name;
use crate::backend::NewApiToken;
use crate::failure::Failure;

/// The role of a member or token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum AccessRole {
    /// Can view the tenant's resources.
    Viewer,
    /// Can view resources, and update, restart and scale existing ones. An update can expose any of the tenant's
    /// secrets.
    Deployer,
    /// Has full access to the tenant's resources.
    Member,
    /// Has full access to the tenant's resources, and can manage members, tokens and subtenants.
    Admin,
    /// Has full access to the cluster.
    Operator,
    /// Can view everything in the cluster except secrets.
    Auditor,
}

convert_variants!(model::AccessRole => AccessRole, and back: Viewer, Deployer, Member, Admin, Operator, Auditor);

/// A member of a tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TenantMember {
    /// Unique among the tenant's members.
    pub name: String,
    /// The role of the member's tokens.
    pub role: AccessRole,
    /// When the member was added.
    pub created_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
}

/// A request to add a member or change a member's role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutMember {
    /// The role of the member's tokens. Cannot be `operator` or `auditor`.
    pub role: AccessRole,
}

/// A request to create an API token. Set either `role` or `member`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateApiToken {
    /// The tenant that the token can access, including subtenants. Absent for `operator` and `auditor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The member who owns the token. The token has the member's role and is revoked when the member is removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// The token's role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<AccessRole>,
    /// Display name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Restricts the token to these services. Only for `viewer` and `deployer`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// Restricts the token to these client addresses, such as `203.0.113.0/24` or `203.0.113.7`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<String>,
    /// Lifetime. Default: 90 days.
    #[serde(default = "ninety_days_ms")]
    pub ttl_ms: u64,
}

fn ninety_days_ms() -> u64 {
    90 * 24 * 3_600_000
}

/// Parses a subnet or a single address.
fn parse_subnet(text: &str) -> Result<Subnet, Failure> {
    let parsed = match text.parse::<IpAddr>() {
        Ok(address) => Subnet::new(address, if address.is_ipv4() { 32 } else { 128 }),
        Err(_) => text.parse(),
    };
    parsed.map_err(|error: SubnetError| Failure::malformed("from", text, error.to_string()))
}

impl CreateApiToken {
    /// Checks everything that does not depend on the ledger.
    pub fn validate(self) -> Result<NewApiToken, Failure> {
        let max_ms = API_TOKEN_TTL_MAX.as_millis() as u64;
        if !(1_000..=max_ms).contains(&self.ttl_ms) {
            return Err(Failure::invalid("ttl_ms", self.ttl_ms, "1 second to 366 days"));
        }
        for (field, items) in [("services", self.services.len()), ("from", self.from.len())] {
            if items > API_TOKEN_SCOPE_ITEMS_MAX {
                return Err(Failure::invalid(field, items, format!("at most {API_TOKEN_SCOPE_ITEMS_MAX} entries")));
            }
        }
        if self.role.is_some() == self.member.is_some() {
            let role = self.role.map_or_else(String::new, |role| model::AccessRole::from(role).to_string());
            return Err(Failure::invalid("role", role, "either a role or a member, but not both"));
        }
        let name = |field: &str, text: Option<String>| text.map(|text| parse_name(field, &text)).transpose();
        Ok(NewApiToken {
            tenant: name("tenant", self.tenant)?,
            member: name("member", self.member)?,
            role: self.role.map(Into::into),
            name: name("name", self.name)?,
            services: self.services.iter().map(|text| parse_name("services", text)).collect::<Result<_, _>>()?,
            allowed_subnets: self.from.iter().map(|text| parse_subnet(text)).collect::<Result<_, _>>()?,
            ttl_ms: self.ttl_ms,
        })
    }
}

/// An API token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApiToken {
    /// Token id.
    pub id: String,
    /// The tenant that the token can access. Absent for cluster-wide tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The member who owns the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// Current role.
    pub role: AccessRole,
    /// Display name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The services that the token is restricted to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The client addresses that the token is restricted to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<String>,
    /// The credential that created the token.
    pub made_by: String,
    /// Creation time.
    pub created_ms: u64,
    /// Expiry time.
    pub expires_ms: u64,
}

/// A new token. This is the only response that contains its secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = NewApiTokenAnswer))]
pub struct NewApiTokenResponse {
    /// The token.
    pub token: String,
    /// Token id.
    pub id: String,
    /// Expiry time.
    pub expires_ms: u64,
    /// Fingerprint of the cluster CA, which is sufficient for a client to authenticate nodes.
    pub fingerprint: String,
    /// The command to log in from another host. Absent if the admin port serves only the local host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<String>,
}

impl fmt::Debug for NewApiTokenResponse {
    /// Omits the token, so that it cannot appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewApiTokenAnswer({})", self.id)
    }
}

/// The caller of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WhoAmI {
    /// The caller's name in the audit log.
    pub subject: String,
    /// The caller's role. Absent for root on a worker, who controls only that node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<AccessRole>,
    /// The tenant to which the role applies, including subtenants. Absent for cluster-wide roles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The presented token, if it is an API token of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<ApiToken>,
    /// Identifies the user of an SSO login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_id: Option<String>,
    /// All grants of an SSO login. A request uses the grant for the tenant in its path, its `tenant` parameter or its
    /// `Smartnode-Tenant` header.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<LoginGrant>,
}

/// A role that an SSO login holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoginGrant {
    /// The role.
    pub role: AccessRole,
    /// The tenant to which the role applies, including subtenants. Absent for cluster-wide roles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The result of a permission check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Verdict))]
pub struct AccessDecision {
    /// Whether the action is allowed.
    pub allowed: bool,
    /// Reason for the denial.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn validate(body: Value) -> Result<NewApiToken, Failure> {
        serde_json::from_value::<CreateApiToken>(body).unwrap().validate()
    }

    #[test]
    fn token_request_is_validated() {
        let new =
            validate(json!({ "tenant": "acme", "role": "viewer", "from": ["203.0.113.7", "fd00::/64"] })).unwrap();
        assert_eq!((new.role, new.ttl_ms), (Some(model::AccessRole::Viewer), 90 * 86_400_000));
        assert_eq!(
            new.allowed_subnets.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["203.0.113.7/32", "fd00::/64"]
        );
        for (body, field) in [
            (json!({ "tenant": "acme" }), "role"),
            (json!({ "tenant": "acme", "role": "viewer", "member": "anna" }), "role"),
            (json!({ "tenant": "Acme", "role": "viewer" }), "tenant"),
            (json!({ "tenant": "acme", "role": "viewer", "ttl_ms": 1 }), "ttl_ms"),
            (json!({ "tenant": "acme", "role": "viewer", "from": ["10.0.0.1/8"] }), "from"),
            (json!({ "tenant": "acme", "role": "viewer", "services": vec!["web"; 17] }), "services"),
        ] {
            let failure = validate(body.clone()).unwrap_err();
            assert_eq!(failure.refusal.field.as_deref(), Some(field), "{body}");
        }
        assert!(serde_json::from_value::<CreateApiToken>(json!({ "role": "king" })).is_err());
    }
}
