//! Who may use a link, and what a request from one may do. Pure.

use fabric::model::{AccessRole, Name};
use raft_store::command::{SiteGrant, SiteLink};
use raft_store::state::State;
use smartnode_api_types::backend::{Caller, Result, Rights, SITE_SUBJECT_PREFIX as SUBJECT_PREFIX};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{self, LOCAL_SITE, parse_name};

use crate::protocol::Identity;

const SUBJECT_CHARS_MAX: usize = 128;
const TENANTS_MAX: usize = 64;
const SERVICES_MAX: usize = fabric::limits::API_TOKEN_SCOPE_ITEMS_MAX;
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
/// Tenants match by name. Any tenant can create a descendant with a name of its choice, so the granted name must belong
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

/// The caller of a request that a site makes on its own behalf.
pub(crate) fn site_caller(site: &str, tenant: &Name) -> Caller {
    Caller::new(format!("{SUBJECT_PREFIX}{site}"), Rights::Tenant(tenant.clone()))
}

/// Limits a forwarded request to the link's grant.
pub(crate) fn incoming_caller(state: &State, site: &str, identity: &Identity) -> Result<Caller> {
    let grant = &state.require_site(site)?.grant;
    let tenant = identity.tenant.as_ref().or(grant.tenants.first());
    let Some(tenant) = tenant.filter(|tenant| grant.tenants.iter().any(|granted| state.is_within(tenant, granted)))
    else {
        let what = tenant.map_or("any tenant".to_owned(), |tenant| format!("tenant {tenant}"));
        return Err(Failure::denied(format!("the link does not grant access to {what}")).hint(format!(
            "an operator there can change the list of tenants: smartnode site update {site} --tenant LIST"
        )));
    };
    let role = AccessRole::from(identity.role);
    if role == AccessRole::Auditor || identity.services.len() > SERVICES_MAX {
        return Err(Failure::denied("this token cannot be used through a site link"));
    }
    let mut caller = site_caller(site, tenant);
    if !identity.subject.is_empty() {
        caller.subject.push_str(": ");
        caller.subject.extend(identity.subject.chars().filter(|it| !it.is_control()).take(SUBJECT_CHARS_MAX));
    }
    Ok(Caller { role: role.min(grant.role), services: identity.services.clone(), ..caller })
}

/// Like [`incoming_caller`], for a request of the site itself, with the grant's role.
pub(crate) fn granted_caller(state: &State, site: &str, tenant: &Name) -> Result<Caller> {
    let identity = Identity {
        subject: String::new(),
        tenant: Some(tenant.clone()),
        role: AccessRole::Member.into(),
        services: Vec::new(),
    };
    incoming_caller(state, site, &identity)
}

/// Like [`granted_caller`], for requests that bypass the API's permission table.
pub(crate) fn member_caller(state: &State, site: &str, tenant: &Name) -> Result<Caller> {
    match granted_caller(state, site, tenant)? {
        caller if caller.role == AccessRole::Member => Ok(caller),
        caller => {
            Err(Failure::denied(format!("the link grants the role {}, and this request needs member", caller.role))
                .hint(format!("an operator there can run: smartnode site update {site} --role member")))
        }
    }
}

pub(crate) fn check_volumes(state: &State, site: &str) -> Result<()> {
    match state.require_site(site)?.grant.allows_volumes {
        true => Ok(()),
        false => Err(Failure::denied("the link does not allow volumes")
            .hint(format!("an operator there can run: smartnode site update {site} --allow volumes"))),
    }
}
