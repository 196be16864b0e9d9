//! Provider registration and grant matching, shared by admin logins and ingress logins.

use fabric::Refusal;
use fabric::model::Name;
use raft_store::command::{Grant, Provider};
use raft_store::state::State;
use smartnode_secrets::decrypt_policy;

use crate::oidc::{OidcUser, Registration};

/// Encryption label for the OIDC client secret.
pub(crate) const CLIENT_SECRET_LABEL: &str = raft_store::state::encryption::PROVIDER_LABEL;

/// The cluster's OIDC client registration.
///
/// # Errors
/// Fails if the client has a secret and this node lacks the key to decrypt it.
pub fn registration(state: &State, provider: &Provider) -> Result<Registration, Refusal> {
    let secret =
        if provider.sealed.is_empty() { None } else { decrypt_policy(state, CLIENT_SECRET_LABEL, &provider.sealed)? };
    let Provider { issuer, client_id, scopes, groups_claim, .. } = provider.clone();
    Ok(Registration {
        issuer,
        client_id,
        secret: secret.and_then(|bytes| String::from_utf8(bytes).ok()),
        scopes,
        groups_claim,
    })
}

/// The grants that match a user, in configured order.
pub fn matching_grants<'a>(provider: &'a Provider, user: &'a OidcUser) -> impl Iterator<Item = &'a Grant> {
    provider.grants.iter().filter(|grant| match grant.group.strip_prefix("email:") {
        Some(address) => user.email.as_ref().is_some_and(|email| email.eq_ignore_ascii_case(address)),
        None => user.groups.contains(&grant.group),
    })
}

/// Logs a login that matches no grant, and returns the reason for the user.
pub fn report_no_grant(user: &OidcUser, tenant: Option<&Name>) -> String {
    let scope = tenant.map(|tenant| format!(" for tenant {tenant}")).unwrap_or_default();
    let reason = format!("no grant matches{scope}: {}", user.claims_summary);
    tracing::info!(subject = ?user.subject, %reason, "rejected an SSO login");
    reason
}
