//! Keeps rollbacks, updates and deletions from opening a protected path, from feature level 7 on.

use fabric::model::{Desired, Domain, MachineSpec, Name, protected_routes, public_successor, wildcard_of};
use fabric::{Refusal, reason};

use super::State;
use crate::codes;
use crate::command::{Command, Envelope, ServiceCommand};

/// The protected routes that a service or standalone machine had before a command.
pub(super) struct ProtectedWorkload {
    tenant: Name,
    name: Name,
    routes: Vec<Domain>,
}

impl State {
    /// Gives a service that has just rolled back the access rules of the routes that it `replaced`. Its earlier machines
    /// may still run, so they change too.
    pub(super) fn keep_access_rules(&mut self, tenant: &Name, name: &Name, replaced: &[String]) {
        if self.has_safe_defaults() {
            self.edit_in_place(tenant, name, &|spec: &mut MachineSpec| spec.keep_access_rules(replaced));
        }
    }

    /// The workload that a client's command updates or deletes, if it has a protected route.
    pub(super) fn protected_workload(&self, envelope: &Envelope) -> Option<ProtectedWorkload> {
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
        (!routes.is_empty()).then(|| ProtectedWorkload { tenant: tenant.clone(), name: name.clone(), routes })
    }

    /// Rejects a state in which another workload serves one of the formerly protected paths to everyone.
    pub(super) fn check_paths_stay_protected(&self, workload: &ProtectedWorkload) -> Result<(), Refusal> {
        let ProtectedWorkload { tenant, name, routes } = workload;
        for dropped in routes.iter().filter(|route| self.domain_login(tenant, &route.host).is_none()) {
            let mut users = self.tenant_routes(tenant, &dropped.host);
            users.extend(wildcard_of(&dropped.host).iter().flat_map(|wildcard| self.tenant_routes(tenant, wildcard)));
            let (own, users): (Vec<_>, Vec<_>) = users.into_iter().partition(|(user, _)| *user == name);
            let own: Vec<String> = own.iter().map(|(_, route)| route.to_string()).collect();
            let others: Vec<Domain> = users.iter().map(|(_, route)| route.clone()).collect();
            let successor = public_successor(dropped, &own, &others);
            if let Some((user, _)) = users.iter().find(|(_, route)| Some(route) == successor.as_ref()) {
                let address = dropped.host_path();
                return Err(Refusal::new(codes::IN_USE, reason!(PathBecomesPublic, address, name, user))
                    .field("domains", dropped.host_path())
                    .hint(reason!(MoveOrRemoveRule, user, name)));
            }
        }
        Ok(())
    }
}
