//! Tenant policies.

use std::collections::BTreeMap;

use fabric::model::{Bound, Name, PortGrant, Subnet};

use super::Result;
use crate::failure::Failure;

/// Changes to a tenant's policy. Absent fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TenantPolicyChange {
    /// Limits other than the quota. `None` means unlimited.
    pub limits: Vec<(Bound, Option<u64>)>,
    /// The complete set of granted ports.
    pub ports: Option<Vec<PortGrant>>,
    /// The complete set of allowed egress ranges.
    pub egress_ranges: Option<Vec<Subnet>>,
    pub is_restricted: Option<bool>,
    /// Whether the tenant requires dedicated nodes. Only for existing tenants.
    pub require_dedicated: Option<bool>,
    /// Whether the tenant may run image builders. Only for existing tenants.
    pub allow_builds: Option<bool>,
}

fn parse_all<T: std::str::FromStr<Err: ToString>>(field: &str, texts: Option<Vec<String>>) -> Result<Option<Vec<T>>> {
    let parse =
        |text: &String| text.parse().map_err(|error: T::Err| Failure::malformed(field, text, error.to_string()));
    texts.map(|texts| texts.iter().map(parse).collect()).transpose()
}

impl TenantPolicyChange {
    /// Parses the fields of a request. Fails with `invalid`.
    pub fn parse(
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
            egress_ranges: reach,
            is_restricted,
            require_dedicated: None,
            allow_builds: None,
        })
    }
}

/// The tenant whose rate limit a token's requests count against.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitScope {
    /// The top-level tenant.
    pub name: Name,
    /// Requests per second. `None` means unlimited.
    pub per_second: Option<u64>,
}
