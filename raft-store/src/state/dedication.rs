//! Dedicated nodes. The nodes dedicated to a tenant form its pool, and machines or volumes outside their tenant's pool
//! are called misplaced.
//!
//! A removed node stays in the tenant's policy until an operator changes that tenant's dedicated nodes. A policy that
//! lists only removed nodes therefore shows that the tenant has lost its pool. From feature level 7 on, its machines
//! then stay pending.

use fabric::human::count;
use fabric::model::{Desired, MachineRecord, Name, VolumeRecord};
use fabric::{Code, NodeId, Refusal, reason};

use super::State;
use crate::command::Outcome;

/// The feature level from which the audit entry of a dedication names the tenants, and a machine on another tenant's
/// node cannot get more resources.
const DEDICATION_LEVEL: u32 = 5;

impl State {
    pub(super) fn dedicate(&mut self, node: NodeId, tenant: Option<&Name>) -> Result<(), Refusal> {
        self.node_of(node)?;
        tenant.map(|tenant| self.tenant_of(tenant)).transpose()?;
        if let Some(former) = self.dedicated_to(node).cloned() {
            self.tenant_policies
                .get_mut(&former)
                .into_iter()
                .for_each(|policy| _ = policy.dedicated_nodes.remove(&node));
            if self.settings.feature_level >= DEDICATION_LEVEL {
                self.forget_removed_nodes(&former);
            }
        }
        if let Some(tenant) = tenant {
            self.forget_removed_nodes(tenant);
            let mut policy = self.tenant_policy_of(tenant);
            policy.dedicated_nodes.insert(node);
            self.tenant_policies.insert(tenant.clone(), policy);
        }
        Ok(())
    }

    fn forget_removed_nodes(&mut self, tenant: &Name) {
        if let Some(policy) = self.tenant_policies.get_mut(tenant) {
            policy.dedicated_nodes.retain(|node| self.nodes.contains_key(node));
        }
    }

    pub(super) fn require_dedicated(&mut self, tenant: &Name, required: bool) -> Outcome {
        self.forget_removed_nodes(tenant);
        if required {
            self.settings.extension.require_dedicated.insert(tenant.clone());
        } else {
            self.settings.extension.require_dedicated.remove(tenant);
        }
        let revision = self.revision();
        self.tenants.get_mut(tenant).into_iter().for_each(|record| record.revision = revision);
        Outcome::Done { revision }
    }

    /// The tenant to which a node is dedicated.
    pub fn dedicated_to(&self, node: NodeId) -> Option<&Name> {
        self.index.dedicated.get(&node)
    }

    /// Whether a tenant's machines stay pending while it has no dedicated node.
    pub fn requires_dedicated(&self, tenant: &Name) -> bool {
        self.settings.extension.require_dedicated.contains(tenant)
            || (self.has_safe_defaults() && self.has_lost_pool(tenant))
    }

    /// Whether all of a tenant's dedicated nodes were removed, and no operator has accepted shared nodes since.
    pub(crate) fn has_lost_pool(&self, tenant: &Name) -> bool {
        self.tenant_policies.get(tenant).is_some_and(|policy| !policy.dedicated_nodes.is_empty())
            && self.dedicated_count(tenant) == 0
    }

    /// The number of nodes that are dedicated to the tenant itself.
    pub fn dedicated_count(&self, tenant: &Name) -> usize {
        self.tenant_policies
            .get(tenant)
            .map_or(0, |policy| policy.dedicated_nodes.iter().filter(|node| self.nodes.contains_key(*node)).count())
    }

    /// Whether any tenant has or requires dedicated nodes.
    pub fn has_pools(&self) -> bool {
        !self.index.dedicated.is_empty() || !self.settings.extension.require_dedicated.is_empty()
    }

    /// The owner of the pool that `tenant` uses: itself or the nearest ancestor that has or requires dedicated nodes.
    /// `None` means the shared pool.
    fn pool_of(&self, tenant: &Name) -> Option<Name> {
        self.self_and_ancestors(tenant)
            .into_iter()
            .find(|name| self.requires_dedicated(name) || self.dedicated_count(name) > 0)
    }

    pub fn is_in_pool(&self, node: NodeId, tenant: &Name) -> bool {
        !self.has_pools() || self.dedicated_to(node) == self.pool_of(tenant).as_ref()
    }

    /// A node's machines that belong in another pool.
    pub fn misplaced_machines(&self, node: NodeId) -> impl Iterator<Item = &MachineRecord> + '_ {
        self.machines_on(node)
            .filter(move |machine| machine.desired != Desired::Deleted && !self.is_in_pool(node, &machine.tenant))
    }

    /// Whether a node is a volume's primary although the volume belongs in another pool.
    pub fn is_misplaced_volume(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        !volume.deleted
            && volume.primary.is_some_and(|primary| primary.node == node)
            && !self.is_in_pool(node, &volume.tenant)
            && self.nodes_with_good_copy(volume).contains(&node)
    }

    /// Describes a node's misplaced machines and volumes, such as `2 machines and 1 volume of tenant acme`.
    pub fn describe_misplaced(&self, node: NodeId) -> Option<String> {
        let mut tenants: Vec<&Name> = self.misplaced_machines(node).map(|machine| &machine.tenant).collect();
        let machines = tenants.len();
        let volumes = self.volumes_on(node).filter(|volume| self.is_misplaced_volume(volume, node));
        tenants.extend(volumes.map(|volume| &volume.tenant));
        let first = *tenants.first()?;
        let resources = match (machines, tenants.len() - machines) {
            (_, 0) => count(machines, "machine"),
            (0, volumes) => count(volumes, "volume"),
            (_, volumes) => format!("{} and {}", count(machines, "machine"), count(volumes, "volume")),
        };
        let others = if tenants.iter().all(|tenant| *tenant == first) { "" } else { " and other tenants" };
        Some(format!("{resources} of tenant {first}{others}"))
    }

    /// Refuses more resources for a machine on another tenant's dedicated node.
    pub(super) fn check_growth_in_pool(&self, machine: &MachineRecord, node: NodeId) -> Result<(), Refusal> {
        let is_foreign = self.dedicated_to(node).is_some_and(|owner| !self.is_within(&machine.tenant, owner));
        if !is_foreign || self.settings.feature_level < DEDICATION_LEVEL {
            return Ok(());
        }
        let name = &machine.name;
        Err(Refusal::new(Code::NoNode, reason!(GrowthOnForeignNode, name)).hint(reason!(MoveFirst, name)))
    }

    /// The warning to show before `node` is removed, if it is a tenant's last dedicated node.
    pub fn last_dedicated_warning(&self, node: NodeId) -> Option<String> {
        self.empty_pool_warning(node, self.has_safe_defaults())
    }

    fn empty_pool_warning(&self, node: NodeId, keeps_isolation: bool) -> Option<String> {
        let tenant = self.dedicated_to(node).filter(|tenant| self.dedicated_count(tenant) == 1)?;
        let parent = self.tenants.get(tenant)?.parent.as_ref();
        let effect = match parent.and_then(|parent| self.pool_of(parent)) {
            _ if keeps_isolation || self.requires_dedicated(tenant) => {
                "cannot be scheduled until the tenant has another dedicated node".to_owned()
            }
            Some(ancestor) => format!("will be scheduled on the nodes of tenant {ancestor}"),
            None => "will be scheduled on shared nodes".to_owned(),
        };
        Some(format!("tenant {tenant} loses its last dedicated node, {}: its machines {effect}", self.name_of(node)))
    }

    /// The side effects of dedicating a node to a tenant, or of ending its dedication.
    pub fn dedication_warnings(&self, node: NodeId, tenant: Option<&Name>) -> Vec<String> {
        let (mut warnings, mut after) = (Vec::new(), self.clone());
        if after.dedicate(node, tenant).is_err() {
            return warnings;
        }
        match tenant {
            Some(tenant) => after.index.dedicated.insert(node, tenant.clone()),
            None => after.index.dedicated.remove(&node),
        };
        if let Some(former) = self.dedicated_to(node).filter(|former| Some(*former) != tenant) {
            warnings.extend(
                tenant.map(|_| format!("{} will no longer be dedicated to tenant {former}", self.name_of(node))),
            );
            warnings.extend(self.empty_pool_warning(node, false));
        }
        let affected = after.nodes.keys().filter(|node| after.describe_misplaced(**node).is_some()).count();
        if affected > 0 {
            let nodes = count(affected, "node");
            warnings
                .push(format!("misplaced machines or volumes remain on {nodes}; move them: smartnode node relocate"));
        }
        warnings
    }

    /// The text after the node's name in the audit entry of a dedication.
    pub(super) fn describe_dedication(&self, node: NodeId, tenant: Option<&Name>) -> Option<String> {
        if self.settings.feature_level < DEDICATION_LEVEL {
            return None;
        }
        let mut change = tenant.map_or_else(|| "to all tenants".to_owned(), |tenant| format!("to tenant {tenant}"));
        change.extend(self.dedicated_to(node).map(|former| format!(", previously {former}")));
        Some(change)
    }
}
