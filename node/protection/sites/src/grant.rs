//! The one check that every request from another site passes. Pure.
//!
//! A received request is an [`Unchecked`], whose content is private. Only [`Unchecked::authorize`] releases it, together
//! with the [`Granted`] that each handler takes, and that no other module can construct.

use fabric::model::{AccessRole, Name};
use raft_store::command::{SiteLink, TargetMode};
use raft_store::policies::sites::deployment_key;
use raft_store::state::State;
use smartnode_api_types::backend::{Caller, Result, Rights, SITE_SUBJECT_PREFIX, Write};
use smartnode_api_types::failure::Failure;

use crate::protocol::{Description, Envelope, GroupRequest, Identity, Lane, Request};

const SUBJECT_CHARS_MAX: usize = 128;
const SERVICES_MAX: usize = fabric::limits::API_TOKEN_SCOPE_ITEMS_MAX;

#[derive(Clone)]
pub(crate) struct Unchecked(Envelope);

pub(crate) enum Authorized {
    /// Concerns only the link itself.
    Describe(Description),
    InTenant(Box<Granted>, Request),
}

/// Proof that a site may make a request in a tenant.
pub(crate) struct Granted {
    site: String,
    tenant: Name,
    caller: Caller,
}

impl Granted {
    pub(crate) fn site(&self) -> &str {
        &self.site
    }

    pub(crate) fn tenant(&self) -> &Name {
        &self.tenant
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    pub(crate) fn write(&self) -> Write {
        Write { caller: self.caller.clone(), idempotency: None, if_revision: None, dry_run: false }
    }
}

impl Unchecked {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        Envelope::decode(bytes).map(Unchecked)
    }

    pub(crate) fn lane(&self) -> Lane {
        self.0.request.lane()
    }

    /// The other site acts on the response about a group or unit, so that must not come from a stale replica.
    pub(crate) fn needs_linearizable_read(&self) -> bool {
        matches!(self.0.request, Request::Group(..) | Request::Unit(..) | Request::Mirror { .. })
    }

    /// Fails unless the request would still get the rights of its earlier authorization.
    pub(crate) fn check_still_granted(&self, state: &State, before: &Granted) -> Result<()> {
        match self.clone().authorize(state, &before.site)? {
            Authorized::InTenant(now, _) if now.tenant == before.tenant && now.caller.role >= before.caller.role => {
                Ok(())
            }
            _ => Err(Failure::denied("the link's grant has changed").hint("repeat the request")),
        }
    }

    pub(crate) fn authorize(self, state: &State, site: &str) -> Result<Authorized> {
        let (Envelope { request, tenant_path }, link) = (self.0, state.require_site(site)?);
        if let Request::Describe(description) = request {
            return Ok(Authorized::Describe(description));
        }
        let tenant = request.tenant().or(link.grant.tenants.first()).ok_or_else(|| not_granted(site, "any tenant"))?;
        let role = match &request {
            // The API's permission table applies the role.
            Request::Api(_) | Request::Call { .. } => granted_role(state, site, tenant)?,
            Request::Export { export, port, .. } => {
                check_export(state, site, tenant, export, *port).map(|()| AccessRole::Viewer)?
            }
            _ => require_member(state, site, tenant).map(|()| AccessRole::Member)?,
        };
        if sends_volumes(&request) && !link.grant.allows_volumes {
            return Err(Failure::denied("the link does not allow volumes")
                .hint(format!("an operator there can run: smartnode site update {site} --allow volumes")));
        }
        // An operator needs no tenant at its own site.
        let is_operator = matches!(&request, Request::Api(it) if AccessRole::from(it.role) == AccessRole::Operator);
        if !is_operator || !tenant_path.is_empty() {
            check_path(link, tenant, &state.tenant_path(tenant), &tenant_path)?;
        }
        let mut caller = Caller::new(format!("{SITE_SUBJECT_PREFIX}{site}"), Rights::Tenant(tenant.clone()));
        caller.role = role;
        if let Request::Api(identity) = &request {
            restrict_to_user(&mut caller, identity)?;
        }
        let granted = Granted { site: site.to_owned(), tenant: tenant.clone(), caller };
        Ok(Authorized::InTenant(Box::new(granted), request))
    }
}

fn not_granted(site: &str, what: &str) -> Failure {
    Failure::denied(format!("the link does not grant access to {what}"))
        .hint(format!("an operator there can change the list of tenants: smartnode site update {site} --tenant LIST"))
}

fn granted_role(state: &State, site: &str, tenant: &Name) -> Result<AccessRole> {
    let grant = &state.require_site(site)?.grant;
    match grant.tenants.iter().any(|granted| state.is_within(tenant, granted)) {
        true => Ok(grant.role),
        false => Err(not_granted(site, &format!("tenant {tenant}"))),
    }
}

/// Checks that this site lets `site` act as a member of the tenant.
pub(crate) fn require_member(state: &State, site: &str, tenant: &Name) -> Result<()> {
    match granted_role(state, site, tenant)? {
        AccessRole::Member => Ok(()),
        role => Err(Failure::denied(format!("the link grants the role {role}, and this request needs member"))
            .hint(format!("an operator there can run: smartnode site update {site} --role member"))),
    }
}

/// Either site of a group can stop the other's machines and replace its volumes, so each must grant the other.
pub(crate) fn check_mutual(state: &State, site: &str, tenant: &Name) -> Result<()> {
    require_member(state, site, tenant).map_err(|_| {
        Failure::denied(format!(
            "moves and standbys need a mutual grant, but site {site} is not a member of tenant {tenant} here"
        ))
        .hint(format!("an operator can run: smartnode site update {site} --tenant LIST --role member --allow volumes"))
    })
}

/// An export is the tenant's own grant for one service.
fn check_export(state: &State, site: &str, tenant: &Name, name: &Name, port: u16) -> Result<()> {
    let key = deployment_key(tenant, "export", name.as_str());
    let export = state.site_deployment(&key).map(|it| it.value).filter(|it| it.ports.contains(&port));
    let mut targets = export.into_iter().flat_map(|export| &export.targets);
    match targets.any(|target| target.site.as_str() == site && target.mode == TargetMode::Export) {
        true => Ok(()),
        false => Err(Failure::denied(format!("port {port} of {name} is not exported"))),
    }
}

fn sends_volumes(request: &Request) -> bool {
    match request {
        Request::Group(_, GroupRequest::Offer { offer, .. }) => !offer.volumes.is_empty(),
        other => matches!(other, Request::Group(_, GroupRequest::Volume { .. })),
    }
}

/// The part of a path from its outermost tenant that either grant names.
fn granted_part<'a>(link: &SiteLink, path: &'a [Name]) -> &'a [Name] {
    let start = path.iter().position(|it| link.grant.tenants.contains(it) || link.peer_grant.tenants.contains(it));
    &path[start.unwrap_or(0)..]
}

/// Checks that both sites mean the same tenant. Any tenant admin can choose the name of a subtenant, so the name alone
/// proves nothing. Only the operators can pair tenants with different parents, by naming them in both grants.
fn check_path(link: &SiteLink, tenant: &Name, own: &[Name], peer: &[Name]) -> Result<()> {
    let is_paired = |name: &Name| link.grant.tenants.contains(name) && link.peer_grant.tenants.contains(name);
    let part = granted_part(link, own);
    if !own.is_empty() && (own == peer || (part == granted_part(link, peer) && is_paired(&part[0]))) {
        return Ok(());
    }
    Err(different_parents(tenant))
}

pub(crate) fn different_parents(tenant: &Name) -> Failure {
    Failure::denied(format!("tenant {tenant} has different parents at the two sites"))
        .hint("use a tenant that has the same name and parents at both sites")
}

fn restrict_to_user(caller: &mut Caller, identity: &Identity) -> Result<()> {
    let role = AccessRole::from(identity.role);
    if role == AccessRole::Auditor || identity.services.len() > SERVICES_MAX {
        return Err(Failure::denied("this token cannot be used through a site link"));
    }
    caller.subject.push_str(": ");
    caller.subject.extend(identity.subject.chars().filter(|it| !it.is_control()).take(SUBJECT_CHARS_MAX));
    (caller.role, caller.services) = (role.min(caller.role), identity.services.clone());
    Ok(())
}

#[cfg(test)]
mod tests {
    use raft_store::command::SiteGrant;

    use super::*;
    use crate::protocol::GroupRef;

    fn names(text: &str) -> Vec<Name> {
        text.split_terminator([',', '/']).map(|name| name.parse().unwrap()).collect()
    }

    fn is_same_tenant((grant, peer_grant): (&str, &str), own: &str, peer: &str) -> bool {
        let link = SiteLink {
            id: Default::default(),
            own_name: "fra".parse().unwrap(),
            cluster: None,
            sealed: Vec::new(),
            invite_expires_ms: None,
            addresses: Vec::new(),
            reported_addresses: Vec::new(),
            grant: SiteGrant { tenants: names(grant), ..SiteGrant::default() },
            peer_grant: SiteGrant { tenants: names(peer_grant), ..SiteGrant::default() },
            created_ms: 0,
        };
        let own = names(own);
        check_path(&link, own.last().unwrap(), &own, &names(peer)).is_ok()
    }

    #[test]
    fn equal_names_under_different_parents_are_different_tenants() {
        for grants in [("acme,beta", ""), ("acme,beta", "acme,beta")] {
            assert!(is_same_tenant(grants, "beta/prod", "beta/prod"));
            for peer in ["acme/prod", "beta/test/prod", "acme/beta/prod", "prod", ""] {
                assert!(!is_same_tenant(grants, "beta/prod", peer), "{peer}");
            }
            assert!(!is_same_tenant(grants, "beta", "acme/beta"));
        }
    }

    #[test]
    fn only_both_operators_can_pair_tenants_with_different_parents() {
        assert!(is_same_tenant(("acme", "acme"), "customers/acme/prod", "acme/prod"));
        assert!(!is_same_tenant(("acme", ""), "customers/acme/prod", "acme/prod"));
    }

    #[test]
    fn request_without_a_path_reaches_no_tenant() {
        assert!(!is_same_tenant(("acme", ""), "acme", ""));
        assert!(!is_same_tenant(("acme", "acme"), "acme", ""));
    }

    #[test]
    fn requests_decode_with_and_without_a_path() {
        let name: Name = "prod".parse().unwrap();
        let group = GroupRef { tenant: name.clone(), name: name.clone(), id: fabric::MoveId([1; 16]) };
        for request in
            [Request::Group(group, GroupRequest::Handover), Request::Kv { tenant: name.clone(), store: name, kind: 1 }]
        {
            assert_eq!(Envelope::decode(&crate::pipe::encode(&request)).unwrap().tenant_path, names(""));
            let bytes = Envelope::encode(&request, &names("acme/prod"));
            assert_eq!(Envelope::decode(&bytes).unwrap().tenant_path, names("acme/prod"));
        }
    }
}
