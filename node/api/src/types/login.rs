//! Logins through a provider of OpenID Connect, and domains behind a login.

use serde::{Deserialize, Serialize};

use super::access::AccessRole;

/// The address on which the CLI receives the provider's redirect. The port is fixed because many providers compare it.
pub const LOOPBACK_ADDRESS: &str = "127.0.0.1:7423";
/// The redirect URI of the CLI.
pub const LOOPBACK_REDIRECT: &str = "http://127.0.0.1:7423/callback";

/// The role that the people of a group have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// A group as the provider names it, or `email:` and a verified address.
    pub group: String,
    /// The role.
    pub role: AccessRole,
    /// Its tenant; absent for `operator` and `auditor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The provider of logins.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Sso {
    /// Its address, with `https://`.
    pub issuer: String,
    /// The name of the cluster there.
    pub client_id: String,
    /// The secret of a confidential client. Answers have `-` in its place, which keeps the present one in a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// Scopes to ask for; `openid profile email` without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scopes: Option<String>,
    /// The claim with a person's groups; `groups` without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups_claim: Option<String>,
    /// The first one that fits a person counts.
    pub grants: Vec<Grant>,
}

/// The ways to log in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = LoginWays))]
pub struct LoginMethods {
    /// There is a provider. Tokens work in any case.
    pub sso: bool,
}

/// The beginning of a login.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BeginLogin {
    /// A page of this port, or `http://127.0.0.1:7423/callback` for a native client. Omit it for the device flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_uri: Option<String>,
}

/// A login under way. No node remembers it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = BegunLogin))]
pub struct PendingLogin {
    /// Where the person logs in.
    pub url: String,
    /// Keep it, and show it to finish.
    pub verifier: String,
    /// For a browser: it must come back with this `state`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// For another device: the code that the person types or compares there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_code: Option<String>,
    /// For another device: the pause between two attempts to finish.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// The provider rejected a trial request with the loopback redirect URI, which is probably not registered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redirect_rejected: bool,
}

/// The end of a login.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct FinishLogin {
    /// As the beginning has told it.
    pub verifier: String,
    /// For a browser: the code with which it has come back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// For a browser: as in the beginning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_uri: Option<String>,
    /// Chooses among a person's roles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The result of a login.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = LoggedIn))]
pub struct LoginResult {
    /// An API token for 12 hours; absent while the person has not finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The provider wants to be asked less often.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub slow_down: bool,
}

/// Who gets through the front doors to a domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(test, schema(as = DoorLogin))]
pub enum IngressLogin {
    /// Everybody.
    None,
    /// People with a role in the tenant.
    Members,
}

/// A change of a domain at the front doors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(as = SetDoorLogin))]
pub struct SetIngressLogin {
    /// Who gets through.
    pub login: IngressLogin,
}
