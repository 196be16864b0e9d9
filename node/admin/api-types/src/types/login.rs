//! OpenID Connect logins, and login-protected domains.

use serde::{Deserialize, Serialize};

use super::access::AccessRole;

/// The address on which the CLI receives the provider's redirect. The port is fixed because many providers require an
/// exact match with the registered URI.
pub const LOOPBACK_ADDRESS: &str = "127.0.0.1:7423";
/// The redirect URI of the CLI.
pub const LOOPBACK_REDIRECT: &str = "http://127.0.0.1:7423/callback";

/// Maps an identity provider group to a role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// A group name from the identity provider, or `email:` followed by a verified email address.
    pub group: String,
    /// The role.
    pub role: AccessRole,
    /// The tenant. Absent for `operator` and `auditor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The identity provider.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Sso {
    /// Issuer URL, starting with `https://`.
    pub issuer: String,
    /// The cluster's client id at the provider.
    pub client_id: String,
    /// The secret of a confidential client. Responses show `-`; sending `-` keeps the current secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// Scopes to request. Default: `openid profile email`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scopes: Option<String>,
    /// The claim that lists a user's groups. Default: `groups`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups_claim: Option<String>,
    /// Role mappings. The first match applies.
    pub grants: Vec<Grant>,
}

/// The available login methods.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = LoginWays))]
pub struct LoginMethods {
    /// Whether an identity provider is configured. Tokens always work.
    pub sso: bool,
}

/// A request to start a login.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BeginLogin {
    /// A URL on this admin port, or `http://127.0.0.1:7423/callback` for a native client. Omit it for the device flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_uri: Option<String>,
}

/// A login in progress. Nodes store no state for it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = BegunLogin))]
pub struct PendingLogin {
    /// The URL at which the user logs in.
    pub url: String,
    /// Must be sent to finish the login.
    pub verifier: String,
    /// Browser flow: the `state` that the redirect must contain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// Device flow: the code that the user enters or confirms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_code: Option<String>,
    /// Device flow: the polling interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// The provider rejected a trial request with the loopback redirect URI, which is probably not registered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redirect_rejected: bool,
}

/// A request to finish a login.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct FinishLogin {
    /// The verifier returned when the login started.
    pub verifier: String,
    /// Browser flow: the authorization code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// Browser flow: the redirect URI used to start the login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_uri: Option<String>,
    /// The tenant to log in to, if the user has roles in several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The result of a login.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = LoggedIn))]
pub struct LoginResult {
    /// An API token valid for 12 hours. Absent until the user completes the login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The provider requires a longer polling interval.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub slow_down: bool,
}

/// Who may access a domain through the ingress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", schema(as = DoorLogin))]
pub enum IngressLogin {
    /// No login is required.
    None,
    /// Users with a role in the tenant.
    Members,
}

/// A request to set a domain's login requirement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(as = SetDoorLogin))]
pub struct SetIngressLogin {
    /// Who may access the domain.
    pub login: IngressLogin,
}
