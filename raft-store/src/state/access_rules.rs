//! Keeps rollbacks, updates and deletions from opening a protected path, from feature level 7 on.

use fabric::model::{
    CurrentAccess, Desired, Domain, MachineSpec, Name, RouteOptions, ServiceChange, protected_routes, public_successor,
    wildcard_of,
};
use fabric::{Code, Refusal, reason};

use super::State;
use super::domains::domain_hosts;
use crate::command::{Command, Envelope, ServiceCommand};

/// The protected routes that a service or standalone machine had before a command.
pub(super) struct ProtectedWorkload {
    tenant: Name,
    name: Name,
    routes: Vec<Domain>,
    /// One of its hosts, if all of them required a login and the command must preserve that.
    login_host: Option<String>,
}

fn is_rollback(command: &Command) -> bool {
    let Command::Service { command, .. } = command else { return false };
    matches!(**command, ServiceCommand::Change { change: ServiceChange::RollBack(_), .. })
}

/// The routes that reach the workload's machines.
fn forwarding_routes(spec: &MachineSpec) -> Vec<Domain> {
    let routes = spec.options.domains.iter().filter_map(|text| Domain::parse(text));
    routes.filter(|route| RouteOptions::parse(&route.options).is_ok_and(|options| options.redirect.is_none())).collect()
}

impl State {
    /// The addresses and rules that a rollback of the service must respect. `None` below feature level 7.
    pub(super) fn service_access(&self, tenant: &Name, name: &Name) -> Option<CurrentAccess> {
        if !self.has_safe_defaults() {
            return None;
        }
        let service = self.service(tenant, name)?;
        let specs = service.history.iter().map(|template| &template.machine).chain([&service.spec.machine]);
        let hosts = specs.flat_map(|spec| domain_hosts(&spec.options.domains));
        let logins = hosts.filter(|host| self.domain_login(tenant, host).is_some()).collect();
        Some(CurrentAccess { logins, ..service.spec.machine.current_access() })
    }

    /// Gives a service that has just rolled back the access rules of the spec that it `replaced`. Its earlier machines
    /// may still run, so they change too.
    pub(super) fn keep_access_rules(&mut self, tenant: &Name, name: &Name, replaced: &CurrentAccess) {
        self.edit_in_place(tenant, name, &|spec: &mut MachineSpec| spec.keep_access_rules(replaced));
        // A restored route may also inherit the rules of another workload.
        if self.service(tenant, name).is_some_and(|it| !self.route_bypasses(tenant, &it.spec.machine).is_empty()) {
            let restored = self.clone();
            self.edit_in_place(tenant, name, &|spec: &mut MachineSpec| restored.close_route_bypasses(tenant, spec));
        }
    }

    /// The first host of a spec whose routes all require a login.
    fn login_host(&self, tenant: &Name, spec: &MachineSpec) -> Option<String> {
        let routes = forwarding_routes(spec);
        if routes.iter().any(|route| self.domain_login(tenant, &route.host).is_none()) {
            return None;
        }
        routes.into_iter().next().map(|route| route.host)
    }

    /// Rejects a route without any protection for a workload whose routes all required a login.
    fn check_login_stays(&self, workload: &ProtectedWorkload) -> Result<(), Refusal> {
        let ProtectedWorkload { tenant, name, login_host: Some(old_host), .. } = workload else { return Ok(()) };
        let template = self.service(tenant, name).map(|service| &service.spec.machine);
        let Some(spec) = template.or_else(|| self.machine_by_name(tenant, name).map(|machine| &machine.spec)) else {
            return Ok(());
        };
        let routes = forwarding_routes(spec);
        match routes.iter().find(|route| self.access_rule(tenant, route, &routes).is_none()) {
            Some(route) => Err(Refusal::new(Code::InUse, reason!(HostLacksLogin, name, old_host, route.host))
                .field("domains", route.host_path())
                .hint(reason!(AddOrRemoveLogin, route.host, old_host))),
            None => Ok(()),
        }
    }

    /// Checks that the services can be deleted in this order, so that a request is refused before its first deletion.
    ///
    /// # Errors
    /// When a deletion would make a protected path public.
    pub fn check_service_deletions(mut self, tenant: &Name, names: &[Name]) -> Result<(), Refusal> {
        if !self.has_safe_defaults() {
            return Ok(());
        }
        for name in names {
            let Some(service) = self.service(tenant, name) else { continue };
            let routes = protected_routes(&service.spec.machine.options.domains);
            self.delete_service(tenant, name, None)?;
            let workload = ProtectedWorkload { tenant: tenant.clone(), name: name.clone(), routes, login_host: None };
            self.check_paths_stay_protected(&workload)?;
        }
        Ok(())
    }

    /// The workload that a client's command updates or deletes, if it has a protected route.
    pub(super) fn protected_workload(&self, envelope: &Envelope, is_step: bool) -> Option<ProtectedWorkload> {
        if !self.has_safe_defaults() || envelope.actor.is_system() {
            return None;
        }
        let (tenant, name, spec) = match &envelope.command {
            Command::Service { tenant, name, command }
                if matches!(**command, ServiceCommand::Change { .. } | ServiceCommand::Delete { .. }) =>
            {
                (tenant, name, &self.service(tenant, name)?.spec.machine)
            }
            Command::UpdateMachine { machine, .. } | Command::SetDesired { machine, desired: Desired::Deleted, .. }
                if self.service_of(*machine).is_none() =>
            {
                let record = self.machines.get(machine).filter(|record| record.desired != Desired::Deleted)?;
                (&record.tenant, &record.name, &record.spec)
            }
            _ => return None,
        };
        let routes = protected_routes(&spec.options.domains);
        // A deployment must be able to return its failed release to routes that were public.
        let login_host = if is_step && is_rollback(&envelope.command) { None } else { self.login_host(tenant, spec) };
        let is_protected = !routes.is_empty() || login_host.is_some();
        is_protected.then(|| ProtectedWorkload { tenant: tenant.clone(), name: name.clone(), routes, login_host })
    }

    /// Rejects a state in which the workload has lost its login, or another workload serves one of its formerly protected
    /// paths to everyone.
    pub(super) fn check_paths_stay_protected(&self, workload: &ProtectedWorkload) -> Result<(), Refusal> {
        self.check_login_stays(workload)?;
        let ProtectedWorkload { tenant, name, routes, .. } = workload;
        for dropped in routes.iter().filter(|route| self.domain_login(tenant, &route.host).is_none()) {
            let mut users = self.tenant_routes(tenant, &dropped.host);
            users.extend(wildcard_of(&dropped.host).iter().flat_map(|wildcard| self.tenant_routes(tenant, wildcard)));
            let (own, users): (Vec<_>, Vec<_>) = users.into_iter().partition(|(user, _)| *user == name);
            let own: Vec<String> = own.iter().map(|(_, route)| route.to_string()).collect();
            let others: Vec<Domain> = users.iter().map(|(_, route)| route.clone()).collect();
            let successor = public_successor(dropped, &own, &others);
            if let Some((user, _)) = users.iter().find(|(_, route)| Some(route) == successor.as_ref()) {
                let address = dropped.host_path();
                return Err(Refusal::new(Code::InUse, reason!(PathBecomesPublic, address, name, user))
                    .field("domains", dropped.host_path())
                    .hint(reason!(MoveOrRemoveRule, user, name)));
            }
        }
        Ok(())
    }
}
