//! Routes to other sites. The routing table lists each site as a machine on the node [`REMOTE_NODE`].

use fabric::model::{Name, RouteOptions, host_matches};
use fabric::{Digest, MachineId, NodeId};
use raft_store::feed::{IngressRoute, IngressView, route_options_text};
use raft_store::state::{ROUTE_LACKS_PRIMARY, ROUTE_SITE_ACTIVE, ROUTE_SITES_SEPARATOR};

/// No key hashes to this id.
pub const REMOTE_NODE: NodeId = NodeId([0; 32]);

/// A route as another site serves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteRoute {
    pub site: String,
    pub tenant: Name,
    pub host: String,
    pub path: String,
    /// See [`RouteOptions::protections`] and [`SiteRoute::login_protection`].
    pub protections: Vec<String>,
}

impl SiteRoute {
    /// The entry of `protections` that states that the ingress requires a login at a host or wildcard.
    pub fn login_protection(host: &str) -> String {
        format!("login={host}")
    }

    pub(crate) fn id(&self) -> MachineId {
        let SiteRoute { site, tenant, host, path, protections } = self;
        // A route that loses a protection must not reuse the connections that the other site accepted with it.
        let key = format!(
            "{site} {tenant} {host} {path}{}",
            protections.iter().flat_map(|it| [" ", it.as_str()]).collect::<String>()
        );
        let mut id = MachineId::default();
        id.0.copy_from_slice(&Digest::of(key.as_bytes()).0[..16]);
        id
    }
}

/// The routes whose application needs a primary at a site that is unreachable.
pub(crate) fn routes_without_primary(view: &IngressView) -> impl Iterator<Item = &IngressRoute> {
    let is_marked = |text: &str| {
        text.split_once(ROUTE_SITES_SEPARATOR).is_some_and(|(_, sites)| sites.ends_with(ROUTE_LACKS_PRIMARY))
    };
    let groups = view.options.iter().filter(move |group| is_marked(&group.text));
    groups.flat_map(|group| &group.routes).filter_map(move |at| view.routes.get(*at as usize))
}

/// Each remote route with the index of its local route, and its [rank](smartnode_http_proxy::table::Target::rank).
pub(crate) fn site_routes(view: &IngressView) -> Vec<(SiteRoute, usize, u8)> {
    let mut found = Vec::new();
    for group in &view.options {
        let Some((_, sites)) = group.text.split_once(ROUTE_SITES_SEPARATOR) else { continue };
        let protections = RouteOptions::parse(route_options_text(&group.text)).unwrap_or_default().protections();
        for at in group.routes.iter().map(|at| *at as usize) {
            let Some(IngressRoute { tenant, host, path, .. }) = view.routes.get(at) else { continue };
            let covered = view.logins.iter().filter(|login| login.0 == *tenant && host_matches(host, &login.1));
            let logins: Vec<String> = covered.map(|login| SiteRoute::login_protection(&login.1)).collect();
            for (site, rank) in sites.split(' ').filter(|site| *site != ROUTE_LACKS_PRIMARY).zip(1..=u8::MAX) {
                let (site, rank) = site.strip_prefix(ROUTE_SITE_ACTIVE).map_or((site, rank), |site| (site, 0));
                let route = SiteRoute {
                    site: site.to_owned(),
                    tenant: tenant.clone(),
                    host: host.clone(),
                    path: path.clone(),
                    protections: [&protections[..], &logins[..]].concat(),
                };
                found.push((route, at, rank));
            }
        }
    }
    found
}
