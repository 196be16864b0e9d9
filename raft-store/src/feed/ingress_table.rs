//! The ingress records, with the routes grouped by machine or service so that a delta can replace each group.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::model::{MachineRecord, ServiceRecord, wildcard_of};
use fabric::records;
use fabric::wire::{self, WireError};
use rkyv::{Archive, Deserialize, Serialize};

use super::Frames;
use super::changes::{Changes, policies_differ};
use super::delta::encode_delta;
use super::ingress::{
    IngressRoute, IngressView, LoginV1, ROUTE_APP_PREFIX, group_options, is_dormant, level_frame, machine_routes,
    placeholder_routes, registry_route,
};
use super::sorted::{patch, reduce};
use crate::command::{AcmeAccount, PolicyKind};
use crate::snapshot::CaKeys;
use crate::state::{CertificateRecord, State, Topic, changed_records};

/// The first byte of a dormant service's key.
const DORMANT_RANK: u8 = b'3';
/// Sorts after the keys of machines, and before those of services.
const REGISTRY_KEY: [u8; 1] = [1];

/// The routes of a machine, or of a service that has no machine.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct RouteGroupV1 {
    /// Sorts machines first, then services that are scaled to zero, then other services, then dormant ones.
    key: Vec<u8>,
    /// Each route with its options.
    routes: Vec<(IngressRoute, String)>,
    /// The hosts of these routes that require a login.
    logins: Vec<LoginV1>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IngressHeadV1 {
    group_count: u32,
    has_keys: bool,
}

records!(RouteGroupV1 = (842, 1), IngressHeadV1 = (843, 1));

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IngressTable {
    groups: Vec<RouteGroupV1>,
    /// Certificates and ACME records, without routes.
    tls: IngressView,
    pub(crate) has_keys: bool,
}

#[derive(Debug)]
pub(crate) struct IngressDelta {
    removed: IngressTable,
    /// New and changed groups and certificates, and all ACME records.
    added: IngressTable,
}

fn group_order(a: &RouteGroupV1, b: &RouteGroupV1) -> Ordering {
    a.key.cmp(&b.key)
}

fn certificate_order(a: &Arc<CertificateRecord>, b: &Arc<CertificateRecord>) -> Ordering {
    (&a.tenant, &a.domain).cmp(&(&b.tenant, &b.domain))
}

fn route_groups<'a>(
    state: &'a State,
    machines: &mut dyn Iterator<Item = &'a MachineRecord>,
    services: &mut dyn Iterator<Item = &'a ServiceRecord>,
) -> Vec<RouteGroupV1> {
    let logins: Vec<_> =
        state.policies_of(PolicyKind::IngressLogin).map(|it| (it, wildcard_of(&it.key.name))).collect();
    let mut by_host: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (login, wildcard) in &logins {
        // A protected name may have no route except for a wildcard.
        for host in wildcard.iter().chain([&login.key.name]) {
            by_host.entry(host).or_default().push(*login);
        }
    }
    let machines = machines.map(|it| ([&[0][..], &it.id.0[..]].concat(), machine_routes(state, it), None));
    let services = services.map(|it| {
        let rank = match it.spec.scales_to_zero() {
            _ if is_dormant(state, it) => char::from(DORMANT_RANK),
            true => '1',
            false => '2',
        };
        (format!("{rank}{}\0{}", it.tenant, it.name).into_bytes(), placeholder_routes(state, it), Some(it))
    });
    let (allowed, mut groups) = (state.login_exception_filter(), Vec::new());
    for (key, mut routes, owner) in machines.chain(services).filter(|(_, routes, _)| !routes.is_empty()) {
        let mut logins = Vec::new();
        for (route, options) in &mut routes {
            *options = allowed(&route.tenant, &route.host, std::mem::take(options));
            let machine = state.machines.get(&route.machine);
            state.add_route_sites((&route.tenant, &route.host), machine, owner, options);
            // Without a machine, the route may target the app at another site.
            let template = owner.map(|it| &it.spec.machine);
            let is_app = machine.map(|it| &it.spec).or(template).is_some_and(|spec| spec.options.engine);
            if is_app {
                options.insert(0, ROUTE_APP_PREFIX);
            }
            for login in by_host.get(route.host.as_str()).into_iter().flatten() {
                if state.login_applies(login, &route.tenant) {
                    logins.push(LoginV1(route.tenant.clone(), login.key.name.clone()));
                }
            }
            if state.has_safe_defaults()
                && let Some(wildcard) = wildcard_of(&route.host)
                && let Some(candidates) = by_host.get(wildcard.as_str())
                && candidates.iter().any(|it| it.key.name == wildcard && state.login_applies(it, &route.tenant))
            {
                logins.push(LoginV1(route.tenant.clone(), route.host.clone()));
            }
        }
        logins.sort();
        logins.dedup();
        groups.push(RouteGroupV1 { key, routes, logins });
    }
    let registry = RouteGroupV1 { key: REGISTRY_KEY.into(), routes: registry_route(state), logins: Vec::new() };
    groups.extend(Some(registry).filter(|group| !group.routes.is_empty()));
    groups.sort_by(group_order);
    groups
}

/// A dormant service does not reserve its hosts, which another tenant may have taken. Its routes therefore apply only
/// at hosts that its own tenant serves, and only to paths without another route.
fn effective_routes(groups: &[RouteGroupV1]) -> Vec<&(IngressRoute, String)> {
    let (active, dormant) = groups.split_at(groups.partition_point(|group| group.key.first() != Some(&DORMANT_RANK)));
    let mut routes: Vec<&(IngressRoute, String)> = active.iter().flat_map(|group| &group.routes).collect();
    if dormant.is_empty() {
        return routes;
    }
    let mut by_host: BTreeMap<&str, Vec<&IngressRoute>> = BTreeMap::new();
    for (route, _) in active.iter().flat_map(|group| &group.routes) {
        by_host.entry(route.host.as_str()).or_default().push(route);
    }
    for entry in dormant.iter().flat_map(|group| &group.routes) {
        let IngressRoute { host, path, tenant, .. } = &entry.0;
        let wildcard = wildcard_of(host).unwrap_or_default();
        let Some(others) = by_host.get(host.as_str()).or_else(|| by_host.get(wildcard.as_str())) else { continue };
        if others.iter().all(|other| other.tenant == *tenant && (other.host != *host || other.path != *path)) {
            routes.push(entry);
        }
    }
    routes
}

fn all_route_groups(state: &State) -> Vec<RouteGroupV1> {
    route_groups(state, &mut state.machines_with_domains(), &mut state.services.values())
}

impl IngressView {
    /// Reads the records from a state that has applied the log up to `at`.
    pub(crate) fn from_state(state: &State, at: (u64, u64), keys: CaKeys) -> Self {
        IngressTable::from_state(state, keys).to_view(at)
    }
}

impl IngressTable {
    pub(crate) fn from_state(state: &State, keys: CaKeys) -> Self {
        let mut table = IngressTable::without_certificates(state, all_route_groups(state), keys);
        state.certificates.values().for_each(|record| table.add_certificate(record));
        table
    }

    fn without_certificates(state: &State, groups: Vec<RouteGroupV1>, keys: CaKeys) -> Self {
        let account = |account: &AcmeAccount| match keys {
            CaKeys::With => account.clone(),
            CaKeys::Without => AcmeAccount { credentials: None, ..account.clone() },
        };
        let tls = IngressView {
            acme_dns: state.settings.extension.acme_dns.clone(),
            accounts: state.acme_accounts.values().map(account).collect(),
            ..IngressView::default()
        };
        IngressTable { groups, tls, has_keys: keys == CaKeys::With }
    }

    fn add_certificate(&mut self, record: &Arc<CertificateRecord>) {
        self.tls.certificates.push(if self.has_keys { record.clone() } else { Arc::new(record.without_key()) });
    }

    pub(crate) fn to_view(&self, at: (u64, u64)) -> IngressView {
        let mut routes = effective_routes(&self.groups);
        // An automatic rollback can restore a route at the registry's host, where it would receive API tokens.
        if let Some((registry, _)) =
            self.groups.iter().find(|it| it.key == REGISTRY_KEY).and_then(|it| it.routes.first())
        {
            routes.retain(|(route, _)| route.host != registry.host || route.machine == registry.machine);
        }
        let (routes, options) = group_options(routes.into_iter().cloned());
        let logins = self.groups.iter().flat_map(|group| &group.logins).map(|it| (it.0.clone(), it.1.clone()));
        let logins = logins.collect::<BTreeSet<_>>().into_iter().map(|(tenant, host)| LoginV1(tenant, host));
        IngressView { at, routes, options, logins: logins.collect(), ..self.tls.clone() }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = wire::encode(&IngressHeadV1 { group_count: self.groups.len() as u32, has_keys: self.has_keys });
        self.groups.iter().for_each(|group| out.extend(wire::encode(group)));
        let options = self.groups.iter().flat_map(|group| &group.routes).map(|(_, options)| options);
        out.extend(level_frame(options).unwrap_or_default());
        out.extend(self.tls.encode());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut frames = Frames(bytes);
        let IngressHeadV1 { group_count, has_keys } = wire::decode(frames.next().ok_or(WireError::Body)??)?;
        let mut groups = Vec::new();
        for _ in 0..group_count {
            groups.push(wire::decode::<RouteGroupV1>(frames.next().ok_or(WireError::Body)??)?);
        }
        Ok(IngressTable { groups, tls: IngressView::decode((0, 0), frames.0)?, has_keys })
    }
}

impl IngressDelta {
    /// Returns `None` if the table is unchanged.
    pub(crate) fn between(old: &State, new: &State, changes: &Changes, keys: CaKeys) -> Option<Self> {
        if !changes.contains(Topic::Ingress) {
            return None;
        }
        // A login can apply to the routes of any tenant.
        let affects_logins = policies_differ(old, new, PolicyKind::IngressLogin) || changes.contains(Topic::Domains);
        let mut policies = changed_records(&old.policies, &new.policies);
        let affects_sites = policies.any(|(old, new)| new.or(old).is_some_and(|it| it.key.kind.is_site()));
        let changed_groups = |state: &State| {
            if affects_logins || affects_sites {
                return all_route_groups(state);
            }
            let mut services = changes.services.iter().filter_map(|key| state.services.get(key));
            route_groups(state, &mut changes.machines_of(state), &mut services)
        };
        let mut removed = IngressTable { groups: changed_groups(old), ..IngressTable::default() };
        let mut added = IngressTable::without_certificates(new, changed_groups(new), keys);
        let mut is_changed = reduce(&mut removed.groups, &mut added.groups, &group_order)
            || old.acme_accounts != new.acme_accounts
            || old.settings.extension.acme_dns != new.settings.extension.acme_dns;
        for (before, after) in changed_records(&old.certificates, &new.certificates) {
            let side = if after.is_some() { &mut added } else { &mut removed };
            after.or(before).into_iter().for_each(|record| side.add_certificate(record));
            is_changed = true;
        }
        is_changed.then_some(IngressDelta { removed, added })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_delta(&self.removed.encode(), &self.added.encode())
    }

    pub(crate) fn decode(removed: &[u8], added: &[u8]) -> Result<Self, WireError> {
        Ok(IngressDelta { removed: IngressTable::decode(removed)?, added: IngressTable::decode(added)? })
    }

    pub(crate) fn apply(self, table: &mut IngressTable) {
        let IngressDelta { removed, added } = self;
        patch(&mut table.groups, 0, &removed.groups, added.groups, &group_order);
        patch(&mut table.tls.certificates, 0, &removed.tls.certificates, added.tls.certificates, &certificate_order);
        (table.tls.accounts, table.tls.acme_dns) = (added.tls.accounts, added.tls.acme_dns);
    }
}
