//! Tenants and their users: authentication, members, API tokens, single sign-on, quotas, policies and domain ownership.
//!
//! [`Tenancy`] implements the admin API for these. Start with `authentication`, which turns a token into a caller.
//! The ledger enforces quotas and policies when it applies a command.

mod access;
mod access_handlers;
mod authentication;
mod catch_up;
mod default_network;
mod domains;
mod effect_checks;
mod grants;
mod handle;
mod local_token;
mod login_tokens;
mod logins;
mod oidc;
mod policy;
mod purge;
mod revocation;
mod settings;
mod tenant_handlers;
mod tenants;

use std::sync::Weak;

use smartnode_api::handler::Route;

pub use authentication::REPLICA_AGE_MAX;
pub use grants::{matching_grants, registration, report_no_grant};
pub use handle::Tenancy;
pub use local_token::{ADMIN_TOKEN_FILE, ensure_admin_token};
pub use oidc::{LoginError, Oidc, OidcUser, Registration, pkce_verifier, state_param};
pub use revocation::report_token_revocation;

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<Tenancy>) -> Vec<Route> {
    [
        access_handlers::routes(handle),
        logins::routes(handle),
        policy::routes(handle),
        tenant_handlers::routes(handle),
        tenants::routes(handle),
    ]
    .concat()
}
