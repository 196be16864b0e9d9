//! Authorization: which actor may send which command.
//!
//! A node with the voter role may send any command, on behalf of operators or the system. A worker may only change its
//! own record and the machines that it owns. A tenant's token is valid for that tenant and its descendants.

use fabric::model::{Name, Role};
use fabric::{Code, MachineId, NodeId, Reason, Refusal, reason};

use super::State;
use crate::command::{
    AccessCommand, Actor, Command, CommandV1, IngressCommand, OwnershipProof, PolicyCommand, ServiceCommand,
    SettingCommand, TenantPolicyCommand, VolumeCommand,
};

/// The feature level from which tenants can create sub-tenants with a volume limit.
const SUBTENANT_VOLUME_LIMIT_LEVEL: u32 = 4;

impl State {
    /// Checks that `actor` may send this command.
    pub(crate) fn authorize(&self, actor: &Actor, command: &Command) -> Result<(), Refusal> {
        if !self.is_initialized() {
            return match command {
                Command::InitCluster { node, .. } if node.id == actor.node && actor.tenant.is_none() => Ok(()),
                _ => Err(Refusal::new(Code::NotInitialized, reason!(NotInitialized)).hint(reason!(InitOrJoin))),
            };
        }
        let Some(node) = self.nodes.get(&actor.node) else {
            return Err(denied(reason!(NodeNotAdmitted, actor.node.short())));
        };
        if let Some(tenant) = &actor.tenant {
            if node.role == Role::Worker {
                return Err(denied(reason!(WorkerDenied, node.name)).hint(reason!(SendToVoter)));
            }
            return self.authorize_tenant(tenant, command);
        }
        match node.role {
            Role::Voter => Ok(()),
            Role::Worker if self.allows_worker_command(node.id, command) => Ok(()),
            Role::Worker | Role::Witness => Err(denied(reason!(WorkerDenied, node.name)).hint(reason!(SendToVoter))),
        }
    }

    /// Whether a command concerns only `node` and the machines that it owns.
    fn allows_worker_command(&self, node: NodeId, command: &Command) -> bool {
        use CommandV1::*;
        match command {
            // The join token authorizes this command; the worker only relays it.
            AdmitNode { .. } => true,
            UpdateNode { node: subject, .. }
            | RemoveNode { node: subject, .. }
            | PlanAbsence { node: subject, .. }
            | EndAbsence { node: subject } => *subject == node,
            Confirm { machine, .. }
            | Starting { machine, .. }
            | Ended { machine, .. }
            | Failed { machine, .. }
            | Release { machine, .. }
            | SetLeaseWaiver { machine, .. }
            | Forget { machine, .. }
            | MoveBegin { machine, .. }
            | MoveSwitch { machine, .. } => self.owns(node, *machine),
            Setting(_) if command.node_of_role_step(crate::command::RoleStep::Finish) == Some(node) => true,
            Setting(request) => matches!(&**request, SettingCommand::Architecture(report) if report.0 == node),
            // Both the source and the destination may abort a move.
            MoveAbort { machine, .. } => self.index.has_claim(node, *machine),
            MoveMeasured { machine, epoch, .. } => self.has_moved_away(node, *machine, *epoch),
            // Commands that identify a volume by id are a node's reports about its own volumes.
            Volume(command) => command.volume().is_some(),
            TenantPolicy(request) => {
                matches!(&**request, TenantPolicyCommand::IngressPorts { node: subject, .. } if *subject == node)
            }
            Policy(request) => matches!(**request, PolicyCommand::Usage { .. }),
            _ => false,
        }
    }

    fn owns(&self, node: NodeId, machine: MachineId) -> bool {
        self.machines.get(&machine).and_then(|m| m.placement).is_some_and(|p| p.node == node)
    }

    /// Scheduled backups, imports and external volumes all access storage outside the cluster, so they require an
    /// operator.
    fn allows_volume_command(&self, actor: &Name, command: &VolumeCommand) -> bool {
        match command {
            VolumeCommand::Import { .. } | VolumeCommand::Schedule { .. } | VolumeCommand::Mount(_) => false,
            VolumeCommand::Group(it) if matches!(it.action, crate::command::GroupAction::Schedule { .. }) => false,
            // This command creates a tenant, which is not in the tree yet, so check its parent.
            VolumeCommand::CreateTenantWithVolumeQuota { parent, .. }
                if self.settings.feature_level >= SUBTENANT_VOLUME_LIMIT_LEVEL =>
            {
                parent.as_ref().is_some_and(|parent| self.is_within(parent, actor))
            }
            command => command.qualified_name().is_some_and(|(tenant, _)| self.is_within(tenant, actor)),
        }
    }

    /// A tenant may limit its descendants, but cannot grant them cluster resources.
    fn allows_tenant_policy_command(&self, actor: &Name, request: &TenantPolicyCommand) -> bool {
        match request {
            TenantPolicyCommand::Create { parent, change, .. } => {
                !change.requires_operator() && parent.as_ref().is_some_and(|parent| self.is_within(parent, actor))
            }
            TenantPolicyCommand::Change { tenant, change, .. } => {
                !change.requires_operator() && tenant != actor && self.is_within(tenant, actor)
            }
            TenantPolicyCommand::Dedicate { .. }
            | TenantPolicyCommand::RequireDedicated { .. }
            | TenantPolicyCommand::AllowBuilds { .. }
            | TenantPolicyCommand::IngressPorts { .. }
            | TenantPolicyCommand::Claim { proof: OwnershipProof::Granted, .. } => false,
            _ => request.subject().0.is_some_and(|tenant| self.is_within(tenant, actor)),
        }
    }

    fn authorize_tenant(&self, actor: &Name, command: &Command) -> Result<(), Refusal> {
        use CommandV1::*;
        let allowed = match command {
            CreateMachine { tenant, .. }
            | PutImage { tenant, .. }
            | PutPulledImage { tenant, .. }
            | DeleteImage { tenant, .. }
            | CreateNetwork { tenant, .. }
            | DeleteNetwork { tenant, .. }
            | SetNetworkFirewall { tenant, .. } => self.is_within(tenant, actor),
            Image(request) => self.is_within(&request.tenant, actor),
            // Only controllers may send reconcile steps.
            Service { tenant, command: request, .. } => {
                !matches!(**request, ServiceCommand::Reconcile(_)) && self.is_within(tenant, actor)
            }
            Ingress { command: request } => match &**request {
                IngressCommand::Certificate { tenant, command: request, .. } => {
                    request.is_from_tenant() && self.is_within(tenant, actor)
                }
                IngressCommand::Account(_) | IngressCommand::Zone(_) | IngressCommand::Server(_) => false,
            },
            // A command that names no secret, such as key rotation, is cluster-wide and denied to tenants.
            Secret(request) => request.qualified_name().is_some_and(|(tenant, _)| self.is_within(tenant, actor)),
            SetDesired { machine, .. }
            | UpdateLabels { machine, .. }
            | SetMachineFirewall { machine, .. }
            | UseDisk { machine, .. }
            | UpdateMachine { machine, .. }
            | RestartMachine { machine, .. }
            | MoveBegin { machine, .. }
            | MoveAbort { machine, .. } => match self.machines.get(machine) {
                // Return the same error as for a missing machine, so that other tenants' machines are not revealed.
                Some(record) if !self.is_within(&record.tenant, actor) => {
                    return Err(super::machines::machine_not_found(*machine));
                }
                _ => true,
            },
            Volume(command) => self.allows_volume_command(actor, command),
            // A tenant may manage the tenants below it. Its own limits are set by its parent.
            CreateTenant { parent: Some(parent), .. } => self.is_within(parent, actor),
            DeleteTenant { name, .. } | SetQuota { name, .. } => name != actor && self.is_within(name, actor),
            Setting(request) => match &**request {
                SettingCommand::Variant(command) => self.allows_variant_command(actor, command),
                SettingCommand::Quota { tenant, .. } => tenant != actor && self.is_within(tenant, actor),
                _ => false,
            },
            Deploy(deploy) => deploy.is_from_client() && self.is_within(&deploy.key.tenant, actor),
            TenantPolicy(request) => self.allows_tenant_policy_command(actor, request),
            Policy(request) => self.allows_policy_command(actor, request),
            Access(request) => match &**request {
                AccessCommand::PutMember { tenant, .. } | AccessCommand::RemoveMember { tenant, .. } => {
                    self.is_within(tenant, actor)
                }
                // A token without a tenant gives access to the whole cluster.
                AccessCommand::CreateToken(spec) => spec.tenant.as_ref().is_some_and(|it| self.is_within(it, actor)),
                AccessCommand::RevokeToken { id } => match self.api_tokens.get(id) {
                    // Return the same error as for a missing token.
                    Some(token) if !token.tenant.as_ref().is_some_and(|it| self.is_within(it, actor)) => {
                        return Err(super::access::token_not_found(*id));
                    }
                    _ => true,
                },
            },
            _ => false,
        };
        if allowed {
            return Ok(());
        }
        Err(denied(reason!(TenantDenied, actor, command.verb())).hint(reason!(UseOwnerToken)))
    }
}

fn denied(message: Reason) -> Refusal {
    Refusal::new(Code::Denied, message)
}

impl State {
    /// Tenant `name` and its ancestors, nearest first. Bounded by the maximum tree depth, even if the records are
    /// corrupt.
    pub(crate) fn self_and_ancestors(&self, name: &Name) -> Vec<Name> {
        let mut names = Vec::new();
        let mut next = Some(name.clone());
        while let Some(name) = next.take() {
            if names.len() >= crate::limits::TENANT_DEPTH_MAX {
                break;
            }
            next = self.tenants.get(&name).and_then(|tenant| tenant.parent.clone());
            names.push(name);
        }
        names
    }

    /// Whether `tenant` is `root` or below it.
    pub fn is_within(&self, tenant: &Name, root: &Name) -> bool {
        self.self_and_ancestors(tenant).contains(root)
    }
}
