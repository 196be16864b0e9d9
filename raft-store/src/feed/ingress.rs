//! The ledger records that the ingress needs: routes and certificates.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::model::{Desired, Domain, MachineRecord, Name, RouteOptions, RouteSource, ServiceMember, ServiceRecord};
use fabric::wire::{self, Record, WireError};
use fabric::{Digest, MachineId, NodeId, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::Frames;
use crate::command::AcmeAccount;
use crate::limits::{FEATURE_LEVEL, ROUTE_SOURCE_LEVEL};
use crate::state::registry::registry_tenant;
use crate::state::{AcmeDns, CertificateRecord, ROUTE_SITES_SEPARATOR, State};

/// Routes a host name and path to a machine, or to a service that currently has no machine.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct IngressRouteV1 {
    pub host: String,
    /// Prefix of the paths; empty means all paths.
    pub path: String,
    /// The machine's port; none means the one that its image exposes.
    pub port: Option<u16>,
    /// The tenant that has the domain.
    pub tenant: Name,
    /// The target machine. All zero if the service is scaled to zero and a request must wake it. A placeholder id if
    /// the service's next machine has not been created yet, or [`DORMANT_MACHINE`].
    pub machine: MachineId,
    /// The machine's owner. `None` if the machine is unscheduled, stopped or being replaced, so that new requests go
    /// elsewhere.
    pub node: Option<NodeId>,
    /// The service's traffic share, as a range of percentages.
    pub share: [u8; 2],
}
pub type IngressRoute = IngressRouteV1;

/// The machine of a route that only keeps the access rules of a service without replicas.
pub const DORMANT_MACHINE: MachineId = MachineId([0xff; 16]);

/// The machine of the route to the cluster's registry. Its node id is all zero, so the proxy connects to its daemon.
pub const REGISTRY_MACHINE: MachineId = MachineId([0xfe; 16]);
/// The response to a manifest waits until the image is unpacked and copied.
const REGISTRY_OPTIONS: &str = "timeout=1h";

pub(super) fn registry_route(state: &State) -> Vec<(IngressRoute, String)> {
    let route =
        |host: &str| Domain { host: host.into(), path: String::new(), port: None, options: REGISTRY_OPTIONS.into() };
    let routes = state.registry_host().map(route).into_iter().collect();
    table_entries(routes, &registry_tenant(), REGISTRY_MACHINE, Some(NodeId([0; 32])), None)
}

/// One frame of routes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct IngressRoutesV1(Vec<IngressRouteV1>);

/// Each route takes a few hundred bytes.
const ROUTES_PER_FRAME: usize = 512;

/// A tenant and one of its host names that requires a login.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LoginV1(pub Name, pub String);

/// Precedes the options of a route to an app's machine.
pub const ROUTE_APP_PREFIX: char = '\u{1}';

/// The [`RouteOptions`] in [`RouteOptionsV1::text`], without the app marker and the sites.
pub fn route_options_text(text: &str) -> &str {
    let text = text.strip_prefix(ROUTE_APP_PREFIX).unwrap_or(text);
    text.split_once(ROUTE_SITES_SEPARATOR).map_or(text, |(options, _)| options)
}

/// Route options, stored once for the routes that have them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RouteOptionsV1 {
    /// See [`RouteOptions`].
    pub text: String,
    /// Indexes into [`IngressView::routes`].
    pub routes: Vec<u32>,
}

/// The feature level that the route options need. A node that missed an upgrade fails to decode this frame. Without it,
/// that node would ignore the options that it cannot parse, and serve protected routes to everyone.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RouteLevelV1(u32);

records!(IngressRoutesV1 = (132, 1), RouteOptionsV1 = (760, 1), RouteLevelV1 = (993, 1), LoginV1 = (580, 1));

/// Encodes a [`RouteLevelV1`] if any of these options come from a ledger of feature level 6, which names all sources.
pub(super) fn level_frame<'a>(mut options: impl Iterator<Item = &'a String>) -> Option<Vec<u8>> {
    let has_source = options.any(|text| RouteSource::in_options(route_options_text(text)).is_some());
    has_source.then(|| wire::encode(&RouteLevelV1(ROUTE_SOURCE_LEVEL)))
}

/// Whether the service gets machines without a request having to wake it. While such a service has no machine, it keeps
/// its routes and requests wait.
fn expects_machines(service: &ServiceRecord) -> bool {
    let spec = &service.spec;
    spec.job.is_none() && !spec.scales_to_zero() && (spec.every_node || service.replicas() > 0)
}

/// A stable id that represents a service's pending machine in its routes.
fn placeholder_id(service: &ServiceRecord) -> MachineId {
    let Digest(hash) = Digest::of(format!("{}/{}", service.tenant, service.name).as_bytes());
    let mut id = MachineId::default();
    id.0.copy_from_slice(&hash[..16]);
    id
}

/// Separates routes from their options.
pub(super) fn group_options(
    entries: impl Iterator<Item = (IngressRoute, String)>,
) -> (Vec<IngressRoute>, Vec<RouteOptionsV1>) {
    let (mut routes, mut groups) = (Vec::new(), Vec::<RouteOptionsV1>::new());
    let mut positions: BTreeMap<String, usize> = BTreeMap::new();
    for (route, text) in entries {
        if !text.is_empty() {
            let at = positions.entry(text.clone()).or_insert(groups.len());
            if groups.get(*at).is_none_or(|group| group.routes.len() == ROUTES_PER_FRAME) {
                *at = groups.len();
                groups.push(RouteOptionsV1 { text, routes: Vec::new() });
            }
            groups[*at].routes.push(routes.len() as u32);
        }
        routes.push(route);
    }
    (routes, groups)
}

/// Whether the machine is leaving a service that was set to 0 replicas. Its routes would fail the domain's health check,
/// and [`placeholder_routes`] keeps the protected ones.
fn leaves_dormant_service(state: &State, machine: &MachineRecord) -> bool {
    state.service_of(machine.id).is_some_and(|service| {
        let is_retired = service.members.get(&machine.id).is_some_and(|member| member.drain_start_ms.is_some());
        (is_retired || machine.desired == Desired::Deleted)
            && service.replicas() == 0
            // Only changes to a service with domains have the ingress topic.
            && !service.spec.machine.options.domains.is_empty()
            && is_dormant(state, service)
    })
}

/// A machine's routes, with their options.
pub(super) fn machine_routes(state: &State, machine: &MachineRecord) -> Vec<(IngressRoute, String)> {
    if leaves_dormant_service(state, machine) {
        return Vec::new();
    }
    let is_active = machine.desired == Desired::Running && !state.is_machine_draining(machine.id);
    let serves = || machine.spec.options.domains.is_empty() || !state.is_served_elsewhere(machine);
    let node = machine.placement.filter(|_| is_active && serves()).map(|placement| placement.node);
    let share = state.service_of(machine.id).and_then(|service| service.spec.options.share);
    let routes = state.resolved_routes(&machine.spec, state.loopback_routes(machine));
    table_entries(routes, &machine.tenant, machine.id, node, share)
}

/// Requests do not wait for a stopped service.
fn has_machines_soon(service: &ServiceRecord) -> bool {
    !service.options.stopped && (service.spec.scales_to_zero() || expects_machines(service))
}

/// Whether neither a new machine nor another site will serve the service's routes.
pub(super) fn is_dormant(state: &State, service: &ServiceRecord) -> bool {
    !has_machines_soon(service) && !state.has_fallback_sites(service)
}

/// A service's routes, with their options, while it has no machine. A dormant service keeps only its protected routes,
/// whose requests must not fall through to a broader, public route.
pub(super) fn placeholder_routes(state: &State, service: &ServiceRecord) -> Vec<(IngressRoute, String)> {
    let is_active = |(id, member): (&MachineId, &ServiceMember)| {
        let machine = state.machines.get(id).filter(|machine| machine.desired == Desired::Running);
        member.drain_start_ms.is_none() && machine.is_some()
    };
    let spec = &service.spec;
    if spec.machine.options.domains.is_empty() || service.members.iter().any(is_active) {
        return Vec::new();
    }
    let mut routes = state.resolved_routes(&spec.machine, &service.options.loopback_routes);
    let machine = if is_dormant(state, service) {
        routes.retain(|route| RouteOptions::parse(&route.options).is_ok_and(|it| !it.protections().is_empty()));
        DORMANT_MACHINE
    } else if spec.scales_to_zero() && has_machines_soon(service) && state.serving_site(service).is_none() {
        MachineId::default()
    } else {
        placeholder_id(service)
    };
    table_entries(routes, &service.tenant, machine, None, spec.options.share)
}

fn table_entries(
    routes: Vec<Domain>,
    tenant: &Name,
    machine: MachineId,
    node: Option<NodeId>,
    share: Option<[u8; 2]>,
) -> Vec<(IngressRoute, String)> {
    let share = share.unwrap_or([0, 100]);
    let routes = routes.into_iter().map(|Domain { host, path, port, options }| {
        (IngressRoute { host, path, port, tenant: tenant.clone(), machine, node, share }, options)
    });
    routes.collect()
}

/// All records that the ingress needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IngressView {
    /// Cluster epoch and index of the state that this was read from.
    pub at: (u64, u64),
    /// Machine routes in machine order, followed by service routes.
    pub routes: Vec<IngressRoute>,
    pub options: Vec<RouteOptionsV1>,
    /// Certificates in the order of tenants and domains. Workers get them without keys.
    pub certificates: Vec<Arc<CertificateRecord>>,
    /// Accounts for ordering certificates. Workers get them without keys.
    pub accounts: Vec<AcmeAccount>,
    /// Hosts behind a login, sorted.
    pub logins: Vec<LoginV1>,
    pub acme_dns: Option<Box<AcmeDns>>,
}

impl IngressView {
    /// Whether both have the same records, apart from `at`.
    pub(crate) fn has_same_records(&self, other: &Self) -> bool {
        self.options == other.options
            && self.acme_dns == other.acme_dns
            && (&self.routes, &self.certificates, &self.accounts, &self.logins)
                == (&other.routes, &other.certificates, &other.accounts, &other.logins)
    }

    /// Encodes the view as a sequence of frames. `at` is omitted, so that an unchanged view encodes to the same bytes.
    pub fn encode(&self) -> Vec<u8> {
        let routes = self.routes.chunks(ROUTES_PER_FRAME).map(|batch| wire::encode(&IngressRoutesV1(batch.to_vec())));
        let routes = routes.chain(self.options.iter().map(wire::encode));
        let routes = routes.chain(level_frame(self.options.iter().map(|group| &group.text)));
        let certificates = self.certificates.iter().map(|record| wire::encode(&**record));
        let (accounts, logins) = (self.accounts.iter().map(wire::encode), self.logins.iter().map(wire::encode));
        let accounts = accounts.chain(self.acme_dns.as_deref().map(wire::encode));
        routes.chain(certificates).chain(accounts).chain(logins).collect::<Vec<_>>().concat()
    }

    pub fn decode(at: (u64, u64), bytes: &[u8]) -> Result<Self, WireError> {
        let mut view = IngressView { at, ..IngressView::default() };
        for frame in Frames(bytes) {
            let frame = frame?;
            match wire::verify(frame)?.0.kind {
                IngressRoutesV1::TYPE => view.routes.extend(wire::decode::<IngressRoutesV1>(frame)?.0),
                RouteOptionsV1::TYPE => view.options.push(wire::decode(frame)?),
                RouteLevelV1::TYPE if wire::decode::<RouteLevelV1>(frame)?.0 <= FEATURE_LEVEL => {}
                RouteLevelV1::TYPE => return Err(WireError::Body),
                LoginV1::TYPE => view.logins.push(wire::decode(frame)?),
                AcmeDns::TYPE => view.acme_dns = Some(Box::new(wire::decode(frame)?)),
                AcmeAccount::TYPE => view.accounts.push(wire::decode(frame)?),
                _ => view.certificates.push(Arc::new(wire::decode(frame)?)),
            }
        }
        Ok(view)
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{MachineOptions, MachineSpec, Scaling, ServiceChange, ServiceSpec, ServiceSpecUpdate};

    use super::*;
    use crate::command::{CertificateCommand, ServiceCommand, ServiceStep};
    use crate::snapshot::CaKeys;
    use crate::state::tests::*;

    #[test]
    fn view_has_routes_and_omits_keys_for_workers() {
        let mut world = World::at_level(FEATURE_LEVEL);
        let domains = vec!["a.example/api=8080 sticky".to_owned()];
        let options = MachineOptions { domains, ..MachineOptions::default() };
        world.run(1, MachineSpec { options: options.clone(), ..spec(GIB) }, 2);
        world.create(2, MachineSpec { options, ..spec(GIB) });
        world.ok(certificate_command("default", "a.example", CertificateCommand::Upload(Box::new(certificate(1)))));
        world.ok(put_acme_account("https://acme.example"));

        let view = IngressView::from_state(&world.state, (1, 9), CaKeys::With);
        let summary = |route: &IngressRoute| (route.host.clone(), route.path.clone(), route.port, route.node);
        let expected = |node| ("a.example".to_owned(), "/api".to_owned(), Some(8080), node);
        assert_eq!(view.routes.iter().map(summary).collect::<Vec<_>>(), [expected(Some(node_id(2))), expected(None)]);
        assert_eq!(view.options, [RouteOptionsV1 { text: "sticky source=network".into(), routes: vec![0, 1] }]);
        assert_eq!(IngressView::decode((1, 9), &view.encode()), Ok(view.clone()));

        let worker_view = IngressView::from_state(&world.state, (1, 9), CaKeys::Without);
        assert!(!worker_view.has_same_records(&view) && worker_view.routes == view.routes);
        assert!(worker_view.certificates[0].certificate.as_ref().unwrap().key.is_none());
        assert!(worker_view.accounts[0].credentials.is_none());
    }

    #[test]
    fn routes_of_apps_are_marked() {
        let mut world = World::at_level(FEATURE_LEVEL - 1);
        let options = MachineOptions { domains: vec!["a.example".into()], engine: true, ..MachineOptions::default() };
        world.run(1, MachineSpec { options, ..spec(GIB) }, 2);
        let view = IngressView::from_state(&world.state, (1, 9), CaKeys::Without);
        assert_eq!(
            view.options,
            [RouteOptionsV1 { text: format!("{ROUTE_APP_PREFIX}source=network"), routes: vec![0] }]
        );
    }

    #[test]
    fn outdated_nodes_cannot_decode_newer_routes() {
        for level in [5, 6] {
            let mut world = World::at_level(level);
            let options = MachineOptions { domains: vec!["a.example sticky".into()], ..MachineOptions::default() };
            world.create(1, MachineSpec { options, ..spec(GIB) });
            let table = crate::feed::IngressTable::from_state(&world.state, CaKeys::Without);
            let marker = wire::encode(&RouteLevelV1(6));
            for bytes in [table.encode(), table.to_view((1, 9)).encode()] {
                assert_eq!(Frames(&bytes).any(|frame| frame.unwrap() == marker), level == 6);
            }
            // Version 0.5 decodes every unknown frame as a certificate.
            assert!(wire::decode::<CertificateRecord>(&marker).is_err());
        }
        assert!(IngressView::decode((1, 9), &wire::encode(&RouteLevelV1(FEATURE_LEVEL + 1))).is_err());
    }

    #[test]
    fn sleeping_service_keeps_its_route() {
        let mut world = World::at_level(FEATURE_LEVEL);
        let options = MachineOptions { domains: vec!["a.example".to_owned()], ..MachineOptions::default() };
        let machine = MachineSpec { options, ..spec(GIB) };
        let spec = ServiceSpec { machine, scaling: Some(Scaling::between(0, 2, 60)), ..service_spec(0) };
        world.ok(service_command("web", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
        let sleeps = |world: &World| {
            let view = IngressView::from_state(&world.state, (1, 9), CaKeys::Without);
            view.routes.iter().map(|route| route.machine == MachineId::default()).collect::<Vec<_>>()
        };
        assert_eq!(sleeps(&world), [true]);
        let add = ServiceStep::Add { number: 1, template: 1, node: None, run: 0 };
        world.ok(reconcile("web", 0, vec![ServiceStep::Scale { replicas: 1 }, add]));
        assert_eq!(sleeps(&world), [false], "a machine is on its way");
    }

    #[test]
    fn route_remains_while_the_only_machine_is_replaced() {
        let mut world = World::at_level(FEATURE_LEVEL);
        let options = MachineOptions { domains: vec!["a.example/api".to_owned()], ..MachineOptions::default() };
        let spec = ServiceSpec { machine: MachineSpec { options, ..spec(GIB) }, ..service_spec(1) };
        world.ok(service_command(
            "web",
            ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec: spec.clone(), pull: false })),
        ));
        let routes_of = |world: &World| IngressView::from_state(&world.state, (1, 9), CaKeys::Without).routes;
        let assert_pending = |world: &World| {
            let routes = routes_of(world);
            assert_eq!((routes.len(), routes[0].host.as_str(), routes[0].path.as_str()), (1, "a.example", "/api"));
            assert!(
                routes[0].node.is_none() && routes[0].machine != MachineId::default(),
                "no request has to start one"
            );
        };
        assert_pending(&world);
        world.ok(reconcile("web", 0, vec![ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }]));
        let machine = routes_of(&world)[0].machine;
        assert!(world.state.machines.contains_key(&machine));
        world.ok(reconcile("web", 1, vec![ServiceStep::Remove { machine }]));
        assert_pending(&world);
        let none = ServiceSpecUpdate { spec: ServiceSpec { replicas: 0, ..spec }, pull: false };
        world.ok(change_service("web", ServiceChange::Spec(Box::new(none))));
        assert_eq!(routes_of(&world), [], "none is asked for");
    }
}
