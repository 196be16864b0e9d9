//! Git sources, and the machines that may act for them.

use fabric::model::{
    GIT_SOURCE_LABEL, MachineSpec, Name, SecretRef, ServiceChange, ServiceRecord, git_follower_service,
};
use fabric::{MachineId, NodeId};

use super::{put_or_delete, wrap};
use crate::command::{Command, Policy, PolicyCommand, PolicyKey, PolicyKind, ServiceCommand};
pub use crate::command::{GitSourceActionV1 as GitSourceAction, GitSourceV1 as GitSource};
use crate::state::{PolicyRecord, State};

fn key(tenant: &Name, name: &str) -> PolicyKey {
    PolicyKey::new(PolicyKind::GitSource, Some(tenant), name)
}

fn read(record: &PolicyRecord) -> Option<(&str, &GitSource)> {
    let Policy::GitSource(source) = &record.policy else { return None };
    Some((record.key.name.as_str(), &**source))
}

fn secrets_of(spec: &MachineSpec) -> Vec<Name> {
    spec.options.secrets.values().filter_map(|text| Some(SecretRef::parse(text)?.name)).collect()
}

impl State {
    pub fn git_source(&self, tenant: &Name, name: &str) -> Option<&GitSource> {
        Some(read(self.policies.get(&key(tenant, name))?)?.1)
    }

    /// A tenant's sources with their names, sorted by name.
    pub fn git_sources_of(&self, tenant: &Name) -> impl Iterator<Item = (&str, &GitSource)> + use<'_> {
        self.policies_in(PolicyKind::GitSource, Some(tenant)).into_iter().filter_map(|record| read(record))
    }

    /// The tenant and name of every source.
    pub fn git_source_names(&self) -> impl Iterator<Item = (&Name, &str)> {
        let keys = self.policies_of(PolicyKind::GitSource).map(|record| &record.key);
        keys.filter_map(|key| Some((key.tenant.as_ref()?, key.name.as_str())))
    }

    /// The service that was created for a source, even if its spec has changed since, or the source is missing.
    pub fn follower_service(&self, tenant: &Name, name: &str) -> Option<&ServiceRecord> {
        let service = self.service(tenant, &git_follower_service(name).parse().ok()?)?;
        let grant = self.git_source(tenant, name).and_then(|source| source.grant);
        let is_own = grant.is_some_and(|grant| grant.service_created_ms == service.created_ms)
            || service.spec.machine.labels.get(GIT_SOURCE_LABEL).is_some_and(|source| source == name);
        is_own.then_some(service)
    }

    /// The follower's service, unless it is stopped or differs from the one that the source has granted access.
    pub fn granted_follower(&self, tenant: &Name, name: &str) -> Option<&ServiceRecord> {
        let (grant, service) = (self.git_source(tenant, name)?.grant?, self.follower_service(tenant, name)?);
        let is_granted = (grant.service_created_ms, grant.template) == (service.created_ms, service.template);
        (is_granted && !service.options.stopped).then_some(service)
    }

    /// The tenant and name of the source for which a machine on `node` may act.
    pub fn git_source_of_machine(&self, machine: MachineId, node: NodeId) -> Option<(&Name, &str)> {
        let record = self.machines.get(&machine).filter(|it| it.placement.is_some_and(|at| at.node == node))?;
        let name = record.spec.labels.get(GIT_SOURCE_LABEL)?;
        let service = self.granted_follower(&record.tenant, name)?;
        (service.members.get(&machine)?.template == service.template).then_some((&record.tenant, name.as_str()))
    }

    /// A secret of one of the tenant's followers that the command mounts, sets or deletes.
    pub fn follower_secret_in(&self, tenant: &Name, command: &Command) -> Option<Name> {
        let used = match command {
            Command::CreateMachine { spec, .. } => secrets_of(spec),
            Command::UpdateMachine { update, .. } => secrets_of(&update.spec),
            Command::Secret(request) => vec![request.qualified_name()?.1.clone()],
            Command::Service { command, .. } => match &**command {
                ServiceCommand::Create(update) | ServiceCommand::Change { change: ServiceChange::Spec(update), .. } => {
                    secrets_of(&update.spec.machine)
                }
                _ => return None,
            },
            _ => return None,
        };
        let followers = self.git_sources_of(tenant).filter_map(|(name, _)| self.follower_service(tenant, name));
        followers.flat_map(|service| secrets_of(&service.spec.machine)).find(|secret| used.contains(secret))
    }
}

pub fn change_source(tenant: &Name, name: &str, action: GitSourceAction) -> Command {
    wrap(PolicyCommand::GitSource { key: key(tenant, name), action: Box::new(action) })
}

pub fn delete_source(tenant: &Name, name: &str) -> Command {
    put_or_delete(key(tenant, name), None)
}
