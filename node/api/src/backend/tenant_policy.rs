//! The interface between the admin port and the walls between tenants.

use std::collections::BTreeMap;
use std::io;

use async_trait::async_trait;
use axum::body::Bytes;
use fabric::model::{Bound, Limit, Name, PortGrant, Subnet, TenantRecord};
use futures_util::stream::BoxStream;

use super::{Page, Query, Read, Result, Write};
use crate::failure::Failure;
use crate::types::{OwnedDomain, TenantPolicy};

/// Changes of a tenant's walls; what is absent stays.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TenantPolicyChange {
    /// Further limits; none is no limit.
    pub limits: Vec<(Bound, Option<u64>)>,
    /// All ports that it is given.
    pub ports: Option<Vec<PortGrant>>,
    /// All ranges that are opened for it.
    pub reach: Option<Vec<Subnet>>,
    /// Whether it is guarded.
    pub is_restricted: Option<bool>,
    /// Whether the tenant requires dedicated nodes. Only for existing tenants.
    pub require_dedicated: Option<bool>,
}

fn parse_all<T: std::str::FromStr<Err: ToString>>(field: &str, texts: Option<Vec<String>>) -> Result<Option<Vec<T>>> {
    let parse = |text: &String| text.parse().map_err(|error: T::Err| Failure::invalid(field, text, error.to_string()));
    texts.map(|texts| texts.iter().map(parse).collect()).transpose()
}

impl TenantPolicyChange {
    /// Reads the fields of a request.
    ///
    /// # Errors
    /// `invalid`.
    pub fn read(
        limits: BTreeMap<String, Option<u64>>,
        [ports, reach]: [Option<Vec<String>>; 2],
        is_restricted: Option<bool>,
    ) -> Result<Self> {
        let unknown =
            |name: &str| Failure::invalid("limits", name, format!("one of {}", Bound::ALL.map(|it| it.1).join(", ")));
        let limits =
            limits.into_iter().map(|(name, max)| Ok((Bound::from_name(&name).ok_or_else(|| unknown(&name))?, max)));
        let (ports, reach) = (parse_all("ports", ports)?, parse_all("reach", reach)?);
        Ok(TenantPolicyChange {
            limits: limits.collect::<Result<_>>()?,
            ports,
            reach,
            is_restricted,
            require_dedicated: None,
        })
    }
}

/// Whose share the requests of a tenant's tokens use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitScope {
    /// The tenant at the top of its tree.
    pub name: Name,
    /// Its requests in a second; none is no limit.
    pub per_second: Option<u64>,
}

/// Walls of tenants, their domains, and the audit, as the admin port uses them.
#[async_trait]
pub trait TenantPolicyBackend: Send + Sync {
    /// The walls of a tenant, as far as this node knows.
    fn tenant_policy(&self, tenant: &Name) -> TenantPolicy;
    /// The party of a tenant.
    fn limit_scope(&self, tenant: &Name) -> LimitScope;
    /// Delays or refuses a request with a service token that exceeds the tenant's request rate.
    async fn pace_service_request(&self, tenant: &Name) -> Result<()>;
    /// Changes a tenant's quota and walls in one entry. With `new`, which has the tenant above it, creates the tenant in that.
    async fn change_tenant_policy(
        &self,
        write: &Write,
        (tenant, new): (&Name, Option<Option<Name>>),
        quota: Vec<Limit>,
        change: TenantPolicyChange,
    ) -> Result<TenantRecord>;
    /// Gives a node to a tenant, or back to all. Returns warnings about the side effects.
    async fn dedicate(&self, write: &Write, node: &str, tenant: Option<Name>) -> Result<Vec<String>>;
    /// The domains that a tenant owns, by name.
    async fn owned_domains(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<OwnedDomain>>;
    /// Gives a domain to a tenant: for an operator at once, for others if this node finds its proof.
    async fn claim_domain(&self, write: &Write, tenant: &Name, host: &str) -> Result<OwnedDomain>;
    /// Takes it away.
    async fn release_domain(&self, write: &Write, tenant: &Name, host: &str) -> Result<()>;
    /// All entries of the audit that this node has, as lines of JSON.
    async fn audit(&self) -> Result<BoxStream<'static, io::Result<Bytes>>>;
}
