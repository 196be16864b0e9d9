//! Operations on logins, browser sessions and the caller's rights.

use super::content::{Empty, Json};
use super::permission::{ALL, PUBLIC, allow, allow_scoped};
use crate::types;

operations! {
    tag: "sessions";

    /// Start a session with the token or code in `Authorization`. Later requests to this node need the session's cookie and
    /// key.
    BeginSession() = POST "/v1/session" {
        id: "begin", permission: allow("begin", "session", ALL), request: Empty, response: 200 Json<types::NewSession>,
    }

    /// Create a one-time code that starts a browser session with the caller's permissions.
    CreateSessionCode() = POST "/v1/session/codes" {
        id: "make_code", permission: allow("begin", "session", ALL),
        request: Empty, response: 200 Json<types::SessionCode>,
    }

    /// End the current session, and close its streams and terminals.
    EndSession() = DELETE "/v1/session" {
        id: "end", permission: allow("end", "session", ALL), request: Empty, response: 204 Empty = "Ended",
    }

    /// Show the caller's role, tenant and token.
    WhoAmI() = GET "/v1/whoami" {
        id: "who_am_i", tag: "access", permission: allow_scoped("see", "right", ALL),
        request: Empty, response: 200 Json<types::WhoAmI>,
    }

    /// Check whether the caller may perform an action, without performing it.
    CanI() = GET "/v1/whoami/can" {
        id: "can_i", tag: "access", permission: allow_scoped("see", "right", ALL), query: CanIQuery,
        request: Empty, response: 200 Json<types::AccessDecision>,
    }

    /// Get the version of the running binary.
    GetVersion() = GET "/v1/version" {
        id: "version", tag: "cluster", permission: allow("see", "right", ALL),
        request: Empty, response: 200 Json<types::Version>,
    }

    /// List the available login methods.
    GetLoginMethods() = GET "/v1/login" {
        id: "ways", tag: "logins", permission: PUBLIC, request: Empty, response: 200 Json<types::LoginMethods>,
    }

    /// Start a login with the identity provider.
    BeginLogin() = POST "/v1/login/begin" {
        id: "begin", tag: "logins", permission: PUBLIC,
        request: Json<types::BeginLogin>, response: 200 Json<types::PendingLogin>,
        also: [404 Json<types::Problem> = "No identity provider is configured"],
    }

    /// Finish a login. Any voter can handle this request, not only the one that started the login.
    FinishLogin() = POST "/v1/login/finish" {
        id: "finish", tag: "logins", permission: PUBLIC,
        request: Json<types::FinishLogin>, response: 200 Json<types::LoginResult>,
        also: [404 Json<types::Problem> = "No identity provider is configured"],
    }
}

parameters! {
    /// Parameters of [`CanI`].
    pub struct CanIQuery {
        /// Action, such as `see`, `update` or `exec`
        Required VERB: &str = "verb";
        /// Resource kind with an optional name, such as `machine` or `machine/web`
        Required RESOURCE: &str = "resource";
        /// Tenant that owns the resource
        Optional TENANT: &str = "tenant";
    }
}
