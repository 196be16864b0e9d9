//! The ledger records that the ingress needs: routes and certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::ids::{Digest, MachineId, NodeId};
use fabric::model::{Desired, Domain, Name, ServiceMember, ServiceRecord, wildcard_of};
use fabric::records;
use fabric::wire::{self, Record, WireError};
use rkyv::{Archive, Deserialize, Serialize};

use super::Frames;
use crate::command::{AcmeAccount, PolicyKind};
use crate::snapshot::CaKeys;
use crate::state::{AcmeDns, CertificateRecord, State};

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
    /// the service's next machine has not been created yet.
    pub machine: MachineId,
    /// The machine's owner. `None` if the machine is unscheduled, stopped or being replaced, so that new requests go
    /// elsewhere.
    pub node: Option<NodeId>,
    /// The service's traffic share, as a range of percentages.
    pub share: [u8; 2],
}
pub type IngressRoute = IngressRouteV1;

/// One frame of routes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct IngressRoutesV1(Vec<IngressRouteV1>);

/// Each route takes a few hundred bytes.
const ROUTES_PER_FRAME: usize = 512;

/// A tenant and one of its host names that requires a login.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LoginV1(pub Name, pub String);

/// Route options, stored once for the routes that have them. Requires feature level 5.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RouteOptionsV1 {
    /// See [`fabric::model::RouteOptions`].
    pub text: String,
    /// Indexes into [`IngressView::routes`].
    pub routes: Vec<u32>,
}

records!(IngressRoutesV1 = (132, 1), RouteOptionsV1 = (760, 1), LoginV1 = (580, 1));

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
fn group_options(entries: impl Iterator<Item = (IngressRoute, String)>) -> (Vec<IngressRoute>, Vec<RouteOptionsV1>) {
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

/// A service's routes, with their options, while it has no machine.
fn placeholder_routes(
    service: &ServiceRecord,
    machine: MachineId,
) -> impl Iterator<Item = (IngressRoute, String)> + '_ {
    let domains = service.spec.machine.options.domains.iter().filter_map(|text| Domain::parse(text));
    domains.map(move |Domain { host, path, port, options }| {
        let route = IngressRoute {
            host,
            path,
            port,
            tenant: service.tenant.clone(),
            machine,
            node: None,
            share: service.spec.options.share.unwrap_or([0, 100]),
        };
        (route, options)
    })
}

/// The hosts that require a login, each with the tenant that serves it, sorted.
fn required_logins(state: &State, routes: &[IngressRoute]) -> Vec<LoginV1> {
    let logins: Vec<_> =
        state.policies_of(PolicyKind::IngressLogin).map(|it| (it, wildcard_of(&it.key.name))).collect();
    let mut by_host: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (login, wildcard) in &logins {
        // A protected name may have no route except for a wildcard.
        for host in wildcard.iter().chain([&login.key.name]) {
            by_host.entry(host).or_default().push(*login);
        }
    }
    let mut required = BTreeSet::new();
    for route in routes {
        for login in by_host.get(route.host.as_str()).into_iter().flatten() {
            if state.login_applies(login, &route.tenant) {
                required.insert((route.tenant.clone(), login.key.name.clone()));
            }
        }
    }
    required.into_iter().map(|(tenant, host)| LoginV1(tenant, host)).collect()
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
    /// Requires feature level 5.
    pub acme_dns: Option<Box<AcmeDns>>,
}

impl IngressView {
    /// Reads the records from a state that has applied the log up to `at`.
    pub(crate) fn from_state(state: &State, at: (u64, u64), keys: CaKeys) -> Self {
        let routes = state.machines_with_domains().flat_map(|machine| {
            let is_active = machine.desired == Desired::Running && !state.is_machine_draining(machine.id);
            let owner = machine.placement.filter(|_| is_active);
            let share = state.service_of(machine.id).and_then(|service| service.spec.options.share);
            let domains = machine.spec.options.domains.iter().filter_map(|text| Domain::parse(text));
            domains.map(move |Domain { host, path, port, options }| {
                let route = IngressRoute {
                    host,
                    path,
                    port,
                    tenant: machine.tenant.clone(),
                    machine: machine.id,
                    node: owner.map(|placement| placement.node),
                    share: share.unwrap_or([0, 100]),
                };
                (route, options)
            })
        });
        let is_active_member = |(id, member): (&MachineId, &ServiceMember)| {
            let machine = state.machines.get(id).filter(|machine| machine.desired == Desired::Running);
            member.drain_start_ms.is_none() && machine.is_some()
        };
        // Requests do not wait for a stopped service.
        let has_no_machine =
            |service: &&ServiceRecord| !service.options.stopped && !service.members.iter().any(is_active_member);
        let asleep = state
            .scale_to_zero_services()
            .filter(has_no_machine)
            .flat_map(|service| placeholder_routes(service, MachineId::default()));
        let pending = state.services.values().filter(|service| expects_machines(service) && has_no_machine(service));
        let pending = pending.flat_map(|service| placeholder_routes(service, placeholder_id(service)));
        let certificate = |record: &Arc<CertificateRecord>| match keys {
            CaKeys::With => record.clone(),
            CaKeys::Without => Arc::new(record.without_key()),
        };
        let account = |account: &AcmeAccount| match keys {
            CaKeys::With => account.clone(),
            CaKeys::Without => AcmeAccount { credentials: None, ..account.clone() },
        };
        let allowed = state.login_exception_filter();
        let (routes, options) = group_options(routes.chain(asleep).chain(pending).map(|(route, options)| {
            let options = allowed(&route.tenant, &route.host, options);
            (route, options)
        }));
        IngressView {
            at,
            logins: required_logins(state, &routes),
            routes,
            options,
            certificates: state.certificates.values().map(certificate).collect(),
            acme_dns: state.settings.extension.acme_dns.clone(),
            accounts: state.acme_accounts.values().map(account).collect(),
        }
    }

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
    use crate::command::{CertificateCommand, Command, ServiceCommand, ServiceStep};
    use crate::limits::FEATURE_LEVEL;
    use crate::state::tests::*;

    #[test]
    fn view_has_routes_and_omits_keys_for_workers() {
        let mut world = World::new();
        world.ok(Command::SetFeatureLevel { level: FEATURE_LEVEL });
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
        assert_eq!(view.options, [RouteOptionsV1 { text: "sticky".into(), routes: vec![0, 1] }]);
        assert_eq!(IngressView::decode((1, 9), &view.encode()), Ok(view.clone()));

        let worker_view = IngressView::from_state(&world.state, (1, 9), CaKeys::Without);
        assert!(!worker_view.has_same_records(&view) && worker_view.routes == view.routes);
        assert!(worker_view.certificates[0].certificate.as_ref().unwrap().key.is_none());
        assert!(worker_view.accounts[0].credentials.is_none());
    }

    #[test]
    fn sleeping_service_keeps_its_route() {
        let mut world = World::new();
        world.ok(Command::SetFeatureLevel { level: FEATURE_LEVEL });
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
        let mut world = World::new();
        world.ok(Command::SetFeatureLevel { level: FEATURE_LEVEL });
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
