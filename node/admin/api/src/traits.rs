//! What the server itself needs from the node. The daemon connects these traits to the packages that implement them.

use std::net::IpAddr;

use async_trait::async_trait;
use fabric::model::Name;

use crate::backend::{Caller, Duplex, HiddenNames, LimitScope, Result};
use crate::redact::Redaction;
use crate::types::DeniedRequest;

/// Authentication, and the lookups needed to authorize requests and redact responses.
#[async_trait]
pub trait Authenticator: Send + Sync {
    /// The identity of root on this node's Unix socket. On a voter it is an operator; on a worker its rights cover only
    /// that node.
    fn root_caller(&self) -> Caller;
    /// Resolves a bearer token to its caller. Fails with `unauthenticated` for an unknown token. `client_ip` is `None`
    /// for the Unix socket. If the token has several grants, uses the one for the given tenant.
    async fn authenticate_in(&self, token: &str, client_ip: Option<IpAddr>, tenant: Option<&Name>) -> Result<Caller>;
    /// Whether a caller who authenticated with an API token still has the same rights.
    async fn is_valid(&self, caller: &Caller) -> bool;
    /// The service that a machine belongs to.
    fn service_of(&self, tenant: &Name, machine: &Name) -> Option<Name>;
    /// The names to redact from responses to this tenant.
    fn names_hidden_from(&self, tenant: &Name) -> HiddenNames;
    /// When a tenant was created, in Unix milliseconds. Anything older belongs to an earlier tenant with the same name.
    fn tenant_created_ms(&self, tenant: &Name) -> u64;
    /// Whether `tenant` is `root` or one of its descendants.
    fn is_in_subtree(&self, tenant: &Name, root: &Name) -> bool;

    /// The data to hide from a caller. Returns `None` if the caller may read everything.
    fn redaction_for(&self, caller: &Caller) -> Option<Redaction> {
        Redaction::for_caller(caller, |tenant| self.names_hidden_from(tenant))
    }
}

/// The limits on a tenant's requests.
#[async_trait]
pub trait TenantLimits: Send + Sync {
    fn limit_scope(&self, tenant: &Name) -> LimitScope;
    /// The top-level tenant that is charged for a restricted tenant's requests. `None` if the tenant is unrestricted.
    fn payer(&self, tenant: &Name) -> Option<Name>;
    /// Applies the tenant's rate limit to a request made with a service token, by delaying or rejecting it.
    async fn throttle_service_request(&self, tenant: &Name) -> Result<()>;
}

/// The age of this node's ledger replica, and its contact with a quorum.
#[async_trait]
pub trait Quorum: Send + Sync {
    /// An upper bound on the age of this node's ledger replica.
    fn ledger_age_ms(&self) -> u64;
    /// Fails unless a quorum responds and this node's ledger replica has all acknowledged writes.
    async fn confirm_quorum(&self) -> Result<()>;
    /// This node's term, if it is the leader and its replica is almost certainly current.
    fn recent_leader_term(&self) -> Option<u64>;
    /// Fails unless a quorum confirms that this node still leads in `term`.
    async fn confirm_term(&self, term: u64) -> Result<()>;
}

/// The audit of denied requests.
pub trait DenialAudit: Send + Sync {
    /// Records one request, adding the time. Does no IO.
    fn record_denial(&self, request: DeniedRequest);
}

/// Connections to linked sites, for the requests that this node forwards.
#[async_trait]
pub trait SiteRelay: Send + Sync {
    /// Whether a name refers to this site.
    fn is_local_site(&self, name: &str) -> bool;
    /// This site's name, and the linked sites at which the caller may act in `tenant`.
    fn site_names(&self, caller: &Caller, tenant: Option<&Name>) -> (String, Vec<String>);
    /// Opens a connection to a site's admin API, on which requests are made as the caller, within the site's grant.
    async fn connect_site(&self, caller: &Caller, site: &str, tenant: Option<&Name>) -> Result<Duplex>;
    /// Connects a proxy service to a port of the export that it represents.
    async fn connect_import(&self, tenant: &Name, service: &Name, port: u16) -> Result<Duplex>;
}
