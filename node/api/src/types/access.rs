//! Members of tenants, tokens of the admin API, and what a caller may do.

use std::fmt;
use std::net::IpAddr;

use fabric::limits::{API_TOKEN_ITEMS_MAX, API_TOKEN_TTL_MAX};
use fabric::model::{self, Subnet, SubnetError};
use serde::{Deserialize, Serialize};

use super::parse_name;
use crate::backend::NewApiToken;
use crate::failure::Failure;

/// What a member or a token may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum AccessRole {
    /// Sees what the tenant has.
    Viewer,
    /// Also updates, restarts and scales what there is. An update can read every secret of the tenant.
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

impl From<model::AccessRole> for AccessRole {
    fn from(role: model::AccessRole) -> Self {
        match role {
            model::AccessRole::Viewer => AccessRole::Viewer,
            model::AccessRole::Deployer => AccessRole::Deployer,
            model::AccessRole::Member => AccessRole::Member,
            model::AccessRole::Admin => AccessRole::Admin,
            model::AccessRole::Operator => AccessRole::Operator,
            model::AccessRole::Auditor => AccessRole::Auditor,
        }
    }
}

impl From<AccessRole> for model::AccessRole {
    fn from(role: AccessRole) -> Self {
        match role {
            AccessRole::Viewer => model::AccessRole::Viewer,
            AccessRole::Deployer => model::AccessRole::Deployer,
            AccessRole::Member => model::AccessRole::Member,
            AccessRole::Admin => model::AccessRole::Admin,
            AccessRole::Operator => model::AccessRole::Operator,
            AccessRole::Auditor => model::AccessRole::Auditor,
        }
    }
}

/// A member of a tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TenantMember {
    /// Unique among the tenant's members.
    pub name: String,
    /// What the member's tokens may do.
    pub role: AccessRole,
    /// When the member was added.
    pub created_ms: u64,
    /// Its revision, as in the ETag.
    pub revision: u64,
}

/// A member to be added, or to get another role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutMember {
    /// What the member's tokens may do: not `operator` or `auditor`.
    pub role: AccessRole,
}

/// A token of the admin API to be made. It has either a role or a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateApiToken {
    /// The tenant that it gives access to, with those below; absent for `operator` and `auditor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The member of that tenant who holds it: it has the member's role, and ends with the member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// What it may do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<AccessRole>,
    /// What to call it, for people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The only services that it is for. With `viewer` and `deployer`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The only addresses from which it is accepted, such as `203.0.113.0/24` or `203.0.113.7`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<String>,
    /// Valid this long: 90 days unless it says otherwise.
    #[serde(default = "ninety_days_ms")]
    pub ttl_ms: u64,
}

fn ninety_days_ms() -> u64 {
    90 * 24 * 3_600_000
}

/// Reads a subnet, or a single address.
fn parse_subnet(text: &str) -> Result<Subnet, Failure> {
    let parsed = match text.parse::<IpAddr>() {
        Ok(address) => Subnet::new(address, if address.is_ipv4() { 32 } else { 128 }),
        Err(_) => text.parse(),
    };
    parsed.map_err(|error: SubnetError| Failure::invalid("from", text, error.to_string()))
}

impl CreateApiToken {
    /// Checks everything that does not depend on the ledger.
    ///
    /// # Errors
    /// `invalid`, with the field.
    pub fn check(self) -> Result<NewApiToken, Failure> {
        let max_ms = API_TOKEN_TTL_MAX.as_millis() as u64;
        if !(1_000..=max_ms).contains(&self.ttl_ms) {
            return Err(Failure::invalid("ttl_ms", self.ttl_ms, "1 second to 366 days"));
        }
        for (field, items) in [("services", self.services.len()), ("from", self.from.len())] {
            if items > API_TOKEN_ITEMS_MAX {
                return Err(Failure::invalid(field, items, format!("at most {API_TOKEN_ITEMS_MAX}")));
            }
        }
        if self.role.is_some() == self.member.is_some() {
            let role = self.role.map_or_else(String::new, |role| model::AccessRole::from(role).to_string());
            return Err(Failure::invalid("role", role, "a token has either a role or a member"));
        }
        let name = |field: &str, text: Option<String>| text.map(|text| parse_name(field, &text)).transpose();
        Ok(NewApiToken {
            tenant: name("tenant", self.tenant)?,
            member: name("member", self.member)?,
            role: self.role.map(Into::into),
            name: name("name", self.name)?,
            services: self.services.iter().map(|text| parse_name("services", text)).collect::<Result<_, _>>()?,
            from: self.from.iter().map(|text| parse_subnet(text)).collect::<Result<_, _>>()?,
            ttl_ms: self.ttl_ms,
        })
    }
}

/// A token of the admin API, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ApiToken {
    /// Its id.
    pub id: String,
    /// The tenant that it gives access to; absent when it is for the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The member who holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// What it may do now.
    pub role: AccessRole,
    /// What its creator calls it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The only services that it is for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The only addresses from which it is accepted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<String>,
    /// Whose credential made it.
    pub made_by: String,
    /// When it was made.
    pub created_ms: u64,
    /// When it ends.
    pub expires_ms: u64,
}

/// A new token: the only time its secret is seen.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = NewApiTokenAnswer))]
pub struct NewApiTokenResponse {
    /// The token.
    pub token: String,
    /// Its id.
    pub id: String,
    /// When it ends.
    pub expires_ms: u64,
    /// Fingerprint of the cluster's CA: a client that knows it needs no other proof that a node is the cluster's.
    pub fingerprint: String,
    /// The command by which another host logs in; absent while the admin port serves its own host alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<String>,
}

impl fmt::Debug for NewApiTokenResponse {
    /// The secret must never be printed to a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewApiTokenAnswer({})", self.id)
    }
}

/// The caller of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct WhoAmI {
    /// As the audit names it.
    pub subject: String,
    /// What it may do; absent for root of a worker, who commands that node alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<AccessRole>,
    /// The tenant in which it may do that, with those below; absent when it is for the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The token that it has shown, if that is one of the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<ApiToken>,
}

/// Whether a caller may do something.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Verdict))]
pub struct AccessDecision {
    /// It may.
    pub allowed: bool,
    /// Why not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn validate(body: Value) -> Result<NewApiToken, Failure> {
        serde_json::from_value::<CreateApiToken>(body).unwrap().check()
    }

    #[test]
    fn token_request_is_validated() {
        let new =
            validate(json!({ "tenant": "acme", "role": "viewer", "from": ["203.0.113.7", "fd00::/64"] })).unwrap();
        assert_eq!((new.role, new.ttl_ms), (Some(model::AccessRole::Viewer), 90 * 86_400_000));
        assert_eq!(new.from.iter().map(ToString::to_string).collect::<Vec<_>>(), ["203.0.113.7/32", "fd00::/64"]);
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
