//! Lists a tenant's resources and decides which to delete next. Pure.

use fabric::human::count;
use fabric::model::{Desired, Name, TenantRecord};
use raft_store::command::{AccessCommand, Command, DeployAction, DeployCommand, ServiceCommand, VolumeCommand};
use raft_store::policies::connectivity::set_vpn_client;
use raft_store::state::State;

/// Maximum names per line of the preview.
const NAMES_MAX: usize = 20;

/// A stage starts when all earlier ones are complete in the whole subtree.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stage {
    /// Revokes credentials and cancels deployments, which could create more resources.
    Access,
    Services,
    Machines,
    Storage,
    Tenants,
}

impl Stage {
    const ALL: [Stage; 5] = [Stage::Access, Stage::Services, Stage::Machines, Stage::Storage, Stage::Tenants];

    pub(super) fn phase(self) -> &'static str {
        match self {
            Stage::Access => "revoking access",
            Stage::Services => "deleting services",
            Stage::Machines => "deleting machines",
            Stage::Storage => "deleting volumes, networks and images",
            Stage::Tenants => "deleting tenants",
        }
    }

    pub(super) fn permille(self) -> u32 {
        self as u32 * 1_000 / Self::ALL.len() as u32
    }
}

pub(super) enum Step {
    Delete {
        stage: Stage,
        tenant: Box<TenantRecord>,
        commands: Vec<Command>,
    },
    /// A node has not removed this machine yet.
    Wait {
        tenant: Name,
        machine: Name,
    },
    Done,
}

/// False once the tenant is deleted, even if a new one has its name.
pub(super) fn still_exists(state: &State, tenant: &TenantRecord) -> bool {
    state.tenants.get(&tenant.name).is_some_and(|current| current.created_ms == tenant.created_ms)
}

fn subtree<'a>(state: &'a State, root: &Name) -> Vec<&'a TenantRecord> {
    state.tenants.values().filter(|tenant| state.is_within(&tenant.name, root)).collect()
}

pub(super) fn next_step(state: &State, root: &TenantRecord) -> Step {
    if !still_exists(state, root) {
        return Step::Done;
    }
    let tenants = subtree(state, &root.name);
    for stage in Stage::ALL {
        if matches!(stage, Stage::Storage)
            && let Some(machine) = tenants.iter().find_map(|tenant| state.machines_of(&tenant.name).next())
        {
            return Step::Wait { tenant: machine.tenant.clone(), machine: machine.name.clone() };
        }
        for &tenant in &tenants {
            let commands = stage_commands(state, stage, tenant);
            if !commands.is_empty() {
                return Step::Delete { stage, tenant: Box::new(tenant.clone()), commands };
            }
        }
    }
    Step::Done
}

fn stage_commands(state: &State, stage: Stage, record: &TenantRecord) -> Vec<Command> {
    let (owner, mut commands) = (&record.name, Vec::new());
    match stage {
        Stage::Access => {
            for token in state.api_tokens.values().filter(|token| token.tenant.as_ref() == Some(owner)) {
                commands.push(Command::Access(Box::new(AccessCommand::RevokeToken { id: token.id })));
            }
            for client in state.vpn_clients_of(owner) {
                commands.push(set_vpn_client(owner, &client.key.name, None));
            }
            for deployment in state.deployments_of(owner) {
                let Some(request) = deployment.running() else { continue };
                let action = DeployAction::Cancel { request: request.id };
                commands.push(Command::Deploy(Box::new(DeployCommand { key: deployment.key.clone(), action })));
            }
        }
        Stage::Services => {
            for service in state.services_of(owner) {
                let command = Box::new(ServiceCommand::Delete { expected_revision: None });
                commands.push(Command::Service { tenant: owner.clone(), name: service.name.clone(), command });
            }
        }
        Stage::Machines => {
            for machine in state.machines_of(owner).filter(|machine| machine.desired != Desired::Deleted) {
                let (machine, desired) = (machine.id, Desired::Deleted);
                commands.push(Command::SetDesired { machine, desired, exited_run: None, expected_revision: None });
            }
        }
        Stage::Storage => {
            for volume in state.volumes_of(owner) {
                let (tenant, name, expected_revision) = (owner.clone(), volume.name.clone(), Some(volume.revision));
                commands.push(Command::Volume(Box::new(VolumeCommand::Delete { tenant, name, expected_revision })));
            }
            for network in state.networks_of(owner) {
                let (tenant, name, expected_revision) = (owner.clone(), network.name.clone(), Some(network.revision));
                commands.push(Command::DeleteNetwork { tenant, name, expected_revision });
            }
            for image in state.images_of(owner) {
                let (tenant, name, expected_revision) = (owner.clone(), image.name.clone(), Some(image.revision));
                commands.push(Command::DeleteImage { tenant, name, expected_revision });
            }
        }
        Stage::Tenants => {
            if state.tenants.values().all(|other| other.parent.as_ref() != Some(owner)) {
                commands.push(Command::DeleteTenant { name: owner.clone(), expected_revision: Some(record.revision) });
            }
        }
    }
    commands
}

/// The preview: one line for each kind of resource. Names in subtenants are qualified.
pub(super) fn inventory(state: &State, root: &Name) -> Vec<String> {
    let mut lines = Vec::new();
    let mut list = |noun: &str, all: &mut dyn Iterator<Item = (&Name, &str)>| {
        let (mut names, mut total) = (Vec::new(), 0);
        for (tenant, name) in all.filter(|(tenant, _)| state.is_within(tenant, root)) {
            total += 1;
            if total <= NAMES_MAX {
                names.push(if tenant == root { name.to_owned() } else { format!("{tenant}/{name}") });
            }
        }
        if total > 0 {
            let more = if total > NAMES_MAX { format!(" and {} more", total - NAMES_MAX) } else { String::new() };
            lines.push(format!("{}: {}{more}", count(total, noun), names.join(", ")));
        }
    };
    list("subtenant", &mut state.tenants.values().filter_map(|it| Some((it.parent.as_ref()?, it.name.as_str()))));
    let projects = state.deployments.values().filter(|it| !it.versions.is_empty());
    list("project", &mut projects.map(|it| (&it.key.tenant, it.key.name.as_str())));
    let tenants = subtree(state, root);
    let services = tenants.iter().flat_map(|tenant| state.services_of(&tenant.name));
    list("service", &mut services.map(|it| (&it.tenant, it.name.as_str())));
    let machines = tenants.iter().flat_map(|tenant| state.machines_of(&tenant.name));
    list("machine", &mut machines.map(|it| (&it.tenant, it.name.as_str())));
    list("volume", &mut state.volumes.values().filter(|it| !it.deleted).map(|it| (&it.tenant, it.name.as_str())));
    list("network", &mut state.networks.values().map(|it| (&it.tenant, it.name.as_str())));
    list("image", &mut state.images.keys().map(|(tenant, name)| (tenant, name.as_str())));
    list("secret", &mut state.secrets.keys().map(|(tenant, name)| (tenant, name.as_str())));
    list("domain", &mut state.domains.iter().map(|(name, it)| (&it.tenant, name.as_str())));
    list("certificate", &mut state.certificates.keys().map(|(tenant, name)| (tenant, name.as_str())));
    list("member", &mut state.members.keys().map(|(tenant, name)| (tenant, name.as_str())));
    lines.push("all API tokens, SSO grants, VPN clients, registry logins, sinks and key-value stores".to_owned());
    lines
}

#[cfg(test)]
mod tests {
    use fabric::model::Quota;

    use super::*;

    fn add_tenant(state: &mut State, name: &str, parent: &str, created_ms: u64) -> TenantRecord {
        let (name, parent) = (name.parse().unwrap(), parent.parse().ok());
        let record = TenantRecord { name, parent, quota: Quota::default(), created_ms, revision: 1 };
        state.tenants.insert(record.name.clone(), record.clone());
        record
    }

    #[test]
    fn subtenants_are_deleted_first_and_a_reused_name_is_left_alone() {
        let mut state = State::default();
        let root = add_tenant(&mut state, "acme", "", 1);
        add_tenant(&mut state, "other", "", 1);
        add_tenant(&mut state, "sub", "acme", 1);
        assert_eq!(inventory(&state, &root.name)[0], "1 subtenant: sub");
        assert!(matches!(next_step(&state, &root), Step::Delete { tenant, .. } if tenant.name.as_str() == "sub"));
        add_tenant(&mut state, "acme", "", 2);
        assert!(matches!(next_step(&state, &root), Step::Done));
    }
}
