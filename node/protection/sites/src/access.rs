//! Who may use a link. [`crate::grant`] checks the requests that arrive on one. Pure.

use fabric::model::{AccessRole, Name};
use raft_store::command::{SiteGrant, SiteLink};
use raft_store::state::State;
use smartnode_api_types::backend::{Caller, Result, Rights, SITE_SUBJECT_PREFIX as SUBJECT_PREFIX};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{self, LOCAL_SITE, parse_name};

const TENANTS_MAX: usize = 64;
/// Below this, transfers would time out between two blocks.
const BYTES_PER_S_MIN: u64 = 125_000;

pub(crate) fn parse_grant(grant: &types::SiteGrant) -> Result<SiteGrant> {
    let role = AccessRole::from(grant.role);
    if role > AccessRole::Member {
        // An administrator could create tokens that outlive the link.
        return Err(Failure::invalid("role", role, "viewer, deployer or member"));
    }
    if grant.volumes && role != AccessRole::Member {
        return Err(Failure::invalid("role", role, "member, since the grant allows volumes"));
    }
    if grant.tenants.len() > TENANTS_MAX {
        return Err(Failure::invalid("tenants", grant.tenants.len(), format!("at most {TENANTS_MAX} tenants")));
    }
    if (1..BYTES_PER_S_MIN).contains(&grant.bytes_per_s) {
        return Err(Failure::invalid("bytes_per_s", grant.bytes_per_s, "at least 1 Mbit/s, or 0 for no limit"));
    }
    let tenants = grant.tenants.iter().map(|tenant| parse_name("tenant", tenant)).collect::<Result<_>>()?;
    Ok(SiteGrant { tenants, role, allows_volumes: grant.volumes, bytes_per_s: grant.bytes_per_s })
}

pub(crate) fn grant_view(grant: &SiteGrant) -> types::SiteGrant {
    let tenants = grant.tenants.iter().map(Name::to_string).collect();
    types::SiteGrant { tenants, role: grant.role.into(), volumes: grant.allows_volumes, bytes_per_s: grant.bytes_per_s }
}

pub(crate) fn is_local_name(state: &State, name: &str) -> bool {
    name == LOCAL_SITE || state.site_links().any(|(_, link)| link.cluster.is_some() && link.own_name.as_str() == name)
}

/// The name by which the first peer knows this site.
pub(crate) fn local_name(state: &State) -> String {
    let links = state.site_links().map(|(_, link)| link).filter(|link| link.cluster.is_some());
    links.min_by_key(|link| link.created_ms).map_or(LOCAL_SITE.to_owned(), |link| link.own_name.to_string())
}

/// The site that a request came from.
pub(crate) fn calling_site(caller: &Caller) -> Option<&str> {
    caller.subject.strip_prefix(SUBJECT_PREFIX)?.split(':').next()
}

/// Whether the peer's grant covers a local tenant.
///
/// A grant lists names. Any tenant can create a descendant with a name of its choice, so the granted name must belong
/// to a tenant that an operator has chosen: a top-level one, or one in this site's own grant.
pub(crate) fn may_use(state: &State, link: &SiteLink, tenant: &Name) -> bool {
    let is_trusted = |granted: &Name| {
        link.grant.tenants.contains(granted) || state.tenants.get(granted).is_some_and(|it| it.parent.is_none())
    };
    link.peer_grant.tenants.iter().any(|granted| is_trusted(granted) && state.is_within(tenant, granted))
}

/// Checks that a caller may act at another site. A request from one site never reaches a third.
pub(crate) fn check_outgoing(state: &State, caller: &Caller, site: &str, tenant: Option<&Name>) -> Result<()> {
    let link = state.require_site(site);
    let link = match (&caller.rights, link) {
        (Rights::Node(_), _) => {
            return Err(Failure::denied("a worker cannot reach other sites").hint("run the command on a voter"));
        }
        _ if calling_site(caller).is_some_and(|from| from != site) => {
            return Err(Failure::denied("a request from one site cannot reach a third").hint("link the two sites"));
        }
        _ if caller.role == AccessRole::Auditor => return Err(Failure::denied("auditors cannot access other sites")),
        (_, link) => link?,
    };
    match (&caller.rights, tenant) {
        (Rights::Tenant(own), Some(tenant)) if !state.is_within(tenant, own) => {
            Err(Failure::not_found("tenant", tenant))
        }
        (Rights::Tenant(own), tenant) => may_use(state, link, tenant.unwrap_or(own))
            .then_some(())
            .ok_or_else(|| not_granted(site, tenant.unwrap_or(own))),
        _ => Ok(()),
    }
}

pub(crate) fn not_granted(site: &str, tenant: &Name) -> Failure {
    Failure::denied(format!("site {site} does not grant this site access to tenant {tenant}"))
        .hint(format!("an operator of {site} can change the list of tenants: smartnode site update SITE --tenant LIST"))
}
