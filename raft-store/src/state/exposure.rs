//! Keeps ports and previews from bypassing access rules, from feature level 7 on.
//!
//! The checks and the updates of previews work on a command's effect, so no command can omit them. The upgrade closes
//! the ports that bypass a route's rule. A requested port beside a firewall rule stays until its owner changes it.

use std::collections::BTreeSet;
use std::sync::Arc;

use fabric::model::{
    APP_LABEL, AUTOMATIC_PORT_LABEL, Desired, Domain, FirewallAction, FirewallDirection, FirewallPeer,
    FirewallProtocol, FirewallRule, MachineRecord, MachineSpec, Name, PortKind, Publish, RouteOptions, ServiceRecord,
    inherited_from,
};
use fabric::{Code, MachineId, Refusal, reason};

use super::domains::domain_hosts;
use super::table::changed_records;
use super::tags::Tag;
use super::{PolicyRecord, State};
use crate::command::{Command, Policy, PolicyKey, PolicyKind};

const PROJECT_LABEL: &str = "project";

/// The rule that a published port bypasses.
#[derive(Debug, PartialEq, Eq)]
enum Rule {
    /// A login or an option of the route `HOST/PATH`.
    Route {
        address: String,
        name: &'static str,
    },
    Firewall,
}

#[derive(Debug, PartialEq, Eq)]
struct Bypass {
    port: Publish,
    rule: Rule,
}

impl Bypass {
    fn to_refusal(&self, workload: &Name) -> Refusal {
        let Publish { host_port, machine_port, .. } = self.port;
        let refusal = match &self.rule {
            Rule::Route { address, name } => {
                Refusal::new(Code::InUse, reason!(PortBypassesRoute, host_port, workload, name, address))
                    .hint(reason!(ClosePortOrNameIt, address))
            }
            Rule::Firewall => Refusal::new(Code::InUse, reason!(PortBypassesFirewall, host_port, workload))
                .hint(reason!(ClosePortOrAllowIt, machine_port)),
        };
        refusal.field("port", host_port)
    }
}

/// Whether the rules deny a client about which nothing is known.
fn denies_strangers<'a>(mut rules: impl Iterator<Item = &'a FirewallRule>, kind: PortKind, port: u16) -> bool {
    let protocol = if kind == PortKind::Udp { FirewallProtocol::Udp } else { FirewallProtocol::Tcp };
    let applies = |rule: &&FirewallRule| {
        let is_any_peer = match &rule.peer {
            FirewallPeer::Any => true,
            FirewallPeer::Subnet(subnet) => subnet.base().is_unspecified(),
            FirewallPeer::Tag(_) => false,
        };
        is_any_peer
            && rule.direction == FirewallDirection::In
            && (rule.protocol == FirewallProtocol::Any || rule.protocol == protocol)
            && (rule.ports.is_empty() || rule.ports.iter().any(|range| (range.first..=range.last).contains(&port)))
    };
    rules.find(applies).is_some_and(|rule| rule.action == FirewallAction::Deny)
}

/// Whether a command that can increase usage can also open a port or add a rule. Spares the most frequent commands the
/// copy of the state that a rollback needs.
pub(super) fn may_bypass_rules(command: &Command) -> bool {
    match command {
        Command::CreateMachine { spec, .. } => spec.ports().next().is_some() || !spec.options.domains.is_empty(),
        Command::UpdateLabels { .. } => false,
        _ => true,
    }
}

/// Closes the port that an app got for lack of a domain, once it has one. `old` is the spec that `new` replaces.
pub(super) fn close_automatic_port(old: Option<&MachineSpec>, new: &mut MachineSpec) {
    if !new.is_automatic(AUTOMATIC_PORT_LABEL) {
        return;
    }
    if old.is_some_and(|old| old.is_automatic(AUTOMATIC_PORT_LABEL) && old.publish != new.publish) {
        // The owner has chosen another port.
        new.labels.remove(AUTOMATIC_PORT_LABEL);
    } else if !new.options.domains.is_empty() {
        new.labels.remove(AUTOMATIC_PORT_LABEL);
        new.publish.clear();
    }
}

pub(super) fn is_app(service: &ServiceRecord) -> bool {
    service.spec.machine.app() == Some(service.name.as_str())
}

fn domains_of(service: Option<&ServiceRecord>) -> &[String] {
    service.map(|service| service.spec.machine.options.domains.as_slice()).unwrap_or_default()
}

impl State {
    /// The first rule with which the ingress refuses some clients of a route, which may inherit it from one of `routes`
    /// or from another workload's route.
    pub(super) fn access_rule(&self, tenant: &Name, route: &Domain, routes: &[Domain]) -> Option<&'static str> {
        let options = RouteOptions::parse(&route.options).ok()?;
        if options.redirect.is_some() {
            return None;
        }
        if self.domain_login(tenant, &route.host).is_some() {
            return Some("login");
        }
        let inherited =
            |routes: &[Domain]| RouteOptions::parse(&inherited_from(routes, route)?.options).ok()?.access_rule();
        options.access_rule().or_else(|| inherited(routes)).or_else(|| {
            let mut all = routes.to_vec();
            all.extend(self.tenant_routes(tenant, &route.host).into_iter().map(|(_, other)| other));
            inherited(&all)
        })
    }

    /// Whether the firewall closes a port in each of the machine's networks.
    fn is_firewalled(&self, tenant: &Name, spec: &MachineSpec, kind: PortKind, port: u16) -> bool {
        if spec.networks.is_empty() {
            return denies_strangers(spec.firewall.iter(), kind, port);
        }
        spec.networks.iter().all(|attachment| {
            let network = self.network_by_name(tenant, &attachment.network);
            let shared = network.into_iter().flat_map(|network| &network.firewall);
            denies_strangers(spec.firewall.iter().chain(shared), kind, port)
        })
    }

    fn bypasses(&self, tenant: &Name, spec: &MachineSpec) -> Vec<Bypass> {
        let mut found = Vec::new();
        for (kind, port) in spec.ports() {
            if port.ip.is_some_and(|ip| ip.to_canonical().is_loopback()) {
                continue;
            }
            if self.is_firewalled(tenant, spec, kind, port.machine_port) {
                found.push(Bypass { port, rule: Rule::Firewall });
            }
            if kind == PortKind::Udp {
                continue;
            }
            let routes: Vec<Domain> = spec.options.domains.iter().filter_map(|text| Domain::parse(text)).collect();
            for route in &routes {
                // Only the image knows the port of a route that names none.
                if route.port.is_none_or(|routed| routed == port.machine_port)
                    && let Some(name) = self.access_rule(tenant, route, &routes)
                {
                    found.push(Bypass { port, rule: Rule::Route { address: route.host_path(), name } });
                }
            }
        }
        found
    }

    /// Whether a port of the spec admits clients that one of its rules refuses.
    pub(super) fn has_bypass(&self, tenant: &Name, spec: &MachineSpec) -> bool {
        !self.bypasses(tenant, spec).is_empty()
    }

    /// The ports of the spec that bypass an access rule or a login, each with the route's address.
    pub(super) fn route_bypasses(&self, tenant: &Name, spec: &MachineSpec) -> Vec<(Publish, String)> {
        let of_route = |bypass: Bypass| match bypass.rule {
            Rule::Route { address, .. } => Some((bypass.port, address)),
            Rule::Firewall => None,
        };
        self.bypasses(tenant, spec).into_iter().filter_map(of_route).collect()
    }

    /// Closes the ports of the spec that bypass an access rule or a login.
    pub(super) fn close_route_bypasses(&self, tenant: &Name, spec: &mut MachineSpec) {
        let closing = self.route_bypasses(tenant, spec);
        let stays_open = |port: &Publish| closing.iter().all(|(closed, _)| closed != port);
        spec.publish.retain(stays_open);
        spec.options.publish_proxy.retain(stays_open);
        spec.options.no_dnat_tcp.retain(stays_open);
    }

    /// The hosts at which a service or standalone machine has changed its routes since `before`.
    fn hosts_with_changed_routes(&self, before: &State) -> BTreeSet<String> {
        let mut hosts = BTreeSet::new();
        let mut compare = |old: &[String], new: &[String]| {
            if old != new {
                hosts.extend(domain_hosts(old).chain(domain_hosts(new)));
            }
        };
        for (old, new) in changed_records(&before.services, &self.services) {
            compare(domains_of(old), domains_of(new));
        }
        for (old, new) in changed_records(&before.machines.0, &self.machines.0) {
            if let Some(new) = new.filter(|new| self.service_of(new.id).is_none()) {
                let old = old.map(|old| old.spec.options.domains.as_slice()).unwrap_or_default();
                compare(old, &new.spec.options.domains);
            }
        }
        hosts
    }

    /// Whether a login was added since `before`.
    fn has_new_login(&self, before: &State) -> bool {
        changed_records(&before.policies, &self.policies)
            .any(|(old, new)| old.is_none() && new.is_some_and(|new| new.key.kind == PolicyKind::IngressLogin))
    }

    /// Rejects a port that bypasses a rule, unless it did so in `before`.
    pub(super) fn check_new_bypasses(&self, before: &State) -> Result<(), Refusal> {
        let has_new_rules = self.has_new_login(before)
            || changed_records(&before.networks, &self.networks)
                .any(|(old, new)| old.zip(new).is_some_and(|(old, new)| old.firewall != new.firewall));
        let mut services: Vec<&ServiceRecord> = Vec::new();
        let mut machines: Vec<&MachineRecord> = Vec::new();
        if has_new_rules {
            services.extend(self.tagged_services(Tag::Exposed));
            // A service's machines may still have the ports of an earlier template.
            machines.extend(self.tagged_machines(Tag::Exposed).filter(|it| !self.is_machine_draining(it.id)));
        } else {
            services.extend(changed_records(&before.services, &self.services).filter_map(|(_, new)| new));
            let changed = changed_records(&before.machines.0, &self.machines.0).filter_map(|(_, new)| new);
            let changed = changed.map(Arc::as_ref);
            machines.extend(changed.filter(|machine| self.service_of(machine.id).is_none()));
            // The routes of other workloads may inherit a new rule.
            for host in self.hosts_with_changed_routes(before) {
                services.extend(self.services_at(&host));
                machines.extend(self.machines_at(&host).filter(|machine| self.service_of(machine.id).is_none()));
            }
        }
        let check = |tenant: &Name, name: &Name, old: Option<&MachineSpec>, new: &MachineSpec| {
            let known = old.map(|old| before.bypasses(tenant, old)).unwrap_or_default();
            match self.bypasses(tenant, new).into_iter().find(|bypass| !known.contains(bypass)) {
                Some(bypass) => Err(bypass.to_refusal(name)),
                None => Ok(()),
            }
        };
        for service in services {
            let old = before.service(&service.tenant, &service.name).map(|old| &old.spec.machine);
            check(&service.tenant, &service.name, old, &service.spec.machine)?;
        }
        for machine in machines.into_iter().filter(|machine| machine.desired != Desired::Deleted) {
            let old = before.machines.get(&machine.id).map(|old| &old.spec);
            check(&machine.tenant, &machine.name, old, &machine.spec)?;
        }
        Ok(())
    }

    /// Changes all templates and machines of a service without a rolling update. Only for fields that need no restart.
    pub(super) fn edit_in_place(&mut self, tenant: &Name, name: &Name, edit: &dyn Fn(&mut MachineSpec)) {
        let Some(old) = self.service(tenant, name).cloned() else { return };
        let mut new = old.clone();
        edit(&mut new.spec.machine);
        new.history.iter_mut().for_each(|template| edit(&mut template.machine));
        let members: Vec<MachineId> = new.members.keys().copied().collect();
        if new != old {
            new.revision = self.revision();
            self.index.index_domains(&old, false);
            self.index.index_domains(&new, true);
            self.services.insert((tenant.clone(), name.clone()), new);
        }
        for id in members {
            let Some(machine) = self.machines.get(&id).cloned() else { continue };
            let mut spec = machine.spec.clone();
            edit(&mut spec);
            if spec != machine.spec && machine.desired != Desired::Deleted {
                self.replace_machine(MachineRecord { spec, revision: self.revision(), ..machine });
            }
        }
    }

    /// The services that run other versions of an app.
    pub(super) fn app_previews(&self, app: &ServiceRecord) -> Vec<&ServiceRecord> {
        let name = app.name.as_str();
        let is_preview = |service: &&ServiceRecord| {
            let version = service.name.as_str().strip_prefix(name).and_then(|rest| rest.strip_prefix("-v"));
            service.tenant == app.tenant
                && service.spec.machine.app() == Some(name)
                && version.is_some_and(|version| version.parse::<u32>().is_ok())
        };
        let tag = Tag::Label { tenant: &app.tenant, key: APP_LABEL, value: name };
        self.tagged_services(tag).filter(is_preview).collect()
    }

    /// Whether an app with this spec is open to everyone at a port, so that its previews may be too.
    pub(super) fn has_open_port(&self, tenant: &Name, app: &MachineSpec) -> bool {
        let is_public = |port: &Publish| port.ip.is_none_or(|ip| ip.is_unspecified());
        app.publish.iter().any(is_public) && !self.has_bypass(tenant, app)
    }

    /// Gives an app's previews its routes, and closes their ports unless the app has an open one.
    pub(super) fn align_previews(&mut self, tenant: &Name, name: &Name) {
        let Some(app) = self.service(tenant, name) else { return };
        let previews: Vec<Name> = self.app_previews(app).into_iter().map(|preview| preview.name.clone()).collect();
        if previews.is_empty() {
            return;
        }
        let app = app.spec.machine.clone();
        let keeps_ports = self.has_open_port(tenant, &app);
        // An automatic rollback can restore a domain that another tenant has taken since.
        let takes_routes = self.find_domain_conflict(tenant, &app).is_none();
        let align = |spec: &mut MachineSpec| {
            if takes_routes {
                spec.options.domains.clone_from(&app.options.domains);
            }
            if !keeps_ports {
                spec.publish.clear();
                spec.labels.remove(AUTOMATIC_PORT_LABEL);
            }
        };
        for preview in &previews {
            self.edit_in_place(tenant, preview, &align);
        }
    }

    fn has_login(&self, service: &ServiceRecord) -> bool {
        domain_hosts(&service.spec.machine.options.domains)
            .any(|host| self.domain_login(&service.tenant, &host).is_some())
    }

    /// The hosts of a branch preview that lack a login, although its project or app has one.
    pub(super) fn hosts_without_login(&self, preview: &ServiceRecord) -> Vec<String> {
        let tenant = &preview.tenant;
        let Some(source) = preview.spec.machine.preview_source() else { return Vec::new() };
        let is_protected = [PROJECT_LABEL, APP_LABEL].into_iter().any(|key| {
            self.tagged_services(Tag::Label { tenant, key, value: source }).any(|service| {
                service.tenant == *tenant
                    && service.spec.machine.labels.get(key).is_some_and(|value| value == source)
                    && self.has_login(service)
            })
        });
        if !is_protected {
            return Vec::new();
        }
        let hosts = domain_hosts(&preview.spec.machine.options.domains);
        hosts.filter(|host| self.domain_login(tenant, host).is_none()).collect()
    }

    /// The logins that these services lack as branch previews.
    fn missing_logins<'a>(&self, services: impl Iterator<Item = &'a ServiceRecord>) -> Vec<PolicyKey> {
        let mut keys = Vec::new();
        for service in services {
            for host in self.hosts_without_login(service) {
                keys.push(PolicyKey::new(PolicyKind::IngressLogin, Some(&service.tenant), &host));
            }
        }
        keys
    }

    fn add_logins(&mut self, keys: Vec<PolicyKey>) {
        for key in keys {
            let record = PolicyRecord {
                key: key.clone(),
                policy: Policy::IngressLogin,
                set_by: key.tenant.clone(),
                watermark: 0,
                problem: None,
                revision: self.revision(),
            };
            self.policies.insert(key, Arc::new(record));
        }
    }

    /// Requires a login at every branch preview whose project or app has one.
    pub(super) fn inherit_logins(&mut self) {
        let missing = self.missing_logins(self.tagged_services(Tag::Exposed));
        self.add_logins(missing);
    }

    /// Deletes the logins of a deleted branch preview.
    fn drop_inherited_logins(&mut self, preview: &ServiceRecord) {
        let hosts: BTreeSet<String> = domain_hosts(&preview.spec.machine.options.domains).collect();
        for host in hosts {
            let key = PolicyKey::new(PolicyKind::IngressLogin, Some(&preview.tenant), &host);
            let is_own = self.policies.get(&key).is_some_and(|login| login.set_by == key.tenant);
            let is_served = !self.services_at(&host).is_empty()
                || self.machines_at(&host).any(|machine| machine.desired != Desired::Deleted);
            if is_own && !is_served {
                self.policies.remove(&key);
            }
        }
    }

    /// Passes the ports, routes and logins that have changed since `before` on to previews.
    pub(super) fn update_previews(&mut self, before: &State) {
        let mut inherits = self.has_new_login(before);
        let mut missing = Vec::new();
        let mut apps = Vec::new();
        let mut deleted = Vec::new();
        for (old, new) in changed_records(&before.services, &self.services) {
            let Some(new) = new else {
                deleted.extend(old.filter(|old| old.spec.machine.preview_source().is_some()).cloned());
                continue;
            };
            let has_new_routes = domains_of(old) != domains_of(Some(new));
            let has_new_ports = old.is_some_and(|old| old.spec.machine.publish != new.spec.machine.publish);
            if is_app(new) && (has_new_routes || has_new_ports) {
                apps.push((new.tenant.clone(), new.name.clone()));
            }
            if has_new_routes {
                missing.extend(self.missing_logins(std::iter::once(new)));
                inherits |= self.has_login(new);
            }
        }
        apps.iter().for_each(|(tenant, name)| self.align_previews(tenant, name));
        deleted.iter().for_each(|preview| self.drop_inherited_logins(preview));
        self.add_logins(missing);
        if inherits {
            self.inherit_logins();
        }
    }
}
