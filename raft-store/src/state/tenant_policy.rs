//! Tenant policy: limits beyond the quota, granted ports, dedicated nodes and allowed address ranges.
//!
//! A tenant created at feature level 4 or later is *restricted*: the default limits apply to it, and its machines
//! cannot reach private addresses. In an unrestricted tenant, the default limits apply only to requests made with a
//! tenant token. Sub-tenants inherit grants.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{Bound, MachineSpec, Name, PortGrant, Publish, Quota, Subnet, TenantBounds};
use fabric::{Code, NodeId, Reason, Refusal, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::State;
use super::tags::Tag;
use super::violation::{Invariant, Violation};
use crate::command::{Outcome, TenantChange, TenantPolicyCommand};

pub(super) const TENANT_POLICY_LEVEL: u32 = 4;
/// Maximum port ranges per tenant. The same limit applies to address ranges.
const RANGES_MAX: usize = 64;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TenantPolicyRecordV1 {
    pub tenant: Name,
    /// If true, the default limits also apply to operators, and nodes firewall themselves off from the tenant's
    /// machines.
    pub is_restricted: bool,
    /// Overrides of the default limits; `None` means unlimited.
    pub limits: BTreeMap<Bound, Option<u64>>,
    /// The ports that the tenant's tokens may publish.
    pub ports: Vec<PortGrant>,
    /// Ports that were still published when their grant was revoked.
    pub revoked_ports: Vec<PortGrant>,
    /// Address ranges that the tenant's machines may reach although they are blocked by default.
    pub allowed_ranges: Vec<Subnet>,
    /// Dedicated nodes. They run only this tenant's machines, and those machines run on no other node.
    pub dedicated_nodes: BTreeSet<NodeId>,
}
pub type TenantPolicyRecord = TenantPolicyRecordV1;

records!(TenantPolicyRecordV1 = (572, 1));

impl TenantPolicyRecordV1 {
    /// A policy without grants or overrides.
    pub fn new(tenant: Name, is_restricted: bool) -> Self {
        let (limits, ports, revoked_ports, allowed_ranges, nodes) = Default::default();
        TenantPolicyRecord {
            tenant,
            is_restricted,
            limits,
            ports,
            revoked_ports,
            allowed_ranges,
            dedicated_nodes: nodes,
        }
    }
}

fn invalid(field: &str, value: impl ToString, message: Reason) -> Refusal {
    Refusal::new(Code::Invalid, reason!(InvalidTenantPolicy, field, message)).field(field, value.to_string())
}

impl State {
    pub(super) fn apply_tenant_policy(&mut self, command: &TenantPolicyCommand) -> Result<Outcome, Refusal> {
        match command {
            TenantPolicyCommand::Create { tenant, parent, change } => {
                let before = self.clone();
                self.create_tenant(tenant, parent.as_ref(), Quota::default())?;
                return self.change_tenant_policy(tenant, change, None).inspect_err(|_| *self = before);
            }
            TenantPolicyCommand::Change { tenant, change, expected_revision } => {
                return self.change_tenant_policy(tenant, change, *expected_revision);
            }
            TenantPolicyCommand::RequireDedicated { required, tenant, change, expected_revision } => {
                self.change_tenant_policy(tenant, change, *expected_revision)?;
                return Ok(self.require_dedicated(tenant, *required));
            }
            TenantPolicyCommand::AllowBuilds { allowed, tenant, change, expected_revision } => {
                self.change_tenant_policy(tenant, change, *expected_revision)?;
                return Ok(self.allow_builds(tenant, *allowed));
            }
            TenantPolicyCommand::Dedicate { node, tenant } => self.dedicate(*node, tenant.as_ref())?,
            TenantPolicyCommand::IngressPorts { node, ports } => {
                self.node_of(*node)?;
                let (ingress_ports, nodes) = (&mut self.settings.extension.ingress_ports, &self.nodes);
                ingress_ports.insert(*node, ports.iter().take(2).copied().collect());
                ingress_ports.retain(|node, ports| !ports.is_empty() && nodes.contains_key(node));
            }
            TenantPolicyCommand::Claim { tenant, host, proof } => self.claim_domain(tenant, host, *proof)?,
            TenantPolicyCommand::ProofLost { tenant, host } => self.mark_domain_lapsed(tenant, host)?,
            TenantPolicyCommand::Release { tenant, host } => self.release_domain(tenant, host)?,
            TenantPolicyCommand::AuditAccess { .. } => {}
        }
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// A tenant's policy, or an unrestricted one if it has no record.
    pub fn tenant_policy_of(&self, tenant: &Name) -> TenantPolicyRecord {
        self.tenant_policies.get(tenant).cloned().unwrap_or_else(|| TenantPolicyRecord::new(tenant.clone(), false))
    }

    /// The policies of a tenant and its ancestors.
    fn inherited_policies(&self, tenant: &Name) -> impl Iterator<Item = &TenantPolicyRecord> + '_ {
        self.self_and_ancestors(tenant).into_iter().filter_map(|name| self.tenant_policies.get(&name))
    }

    fn change_tenant_policy(
        &mut self,
        tenant: &Name,
        change: &TenantChange,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        self.tenant_of(tenant)?;
        let mut policy = self.tenant_policy_of(tenant);
        policy.is_restricted = change.is_restricted.unwrap_or(policy.is_restricted);
        policy.limits.extend(change.limits.iter().copied());
        if let Some(ranges) = &change.allowed_ranges {
            if ranges.len() > RANGES_MAX || !ranges.iter().all(Subnet::is_valid) {
                return Err(invalid("reach", ranges.len(), reason!(SubnetLimit, RANGES_MAX)));
            }
            policy.allowed_ranges.clone_from(ranges);
        }
        if let Some(ports) = &change.ports {
            self.check_grants(tenant, ports)?;
            let old_grants: Vec<PortGrant> = policy.ports.iter().chain(&policy.revoked_ports).copied().collect();
            let is_lost =
                |port: &Publish| old_grants.iter().any(|it| it.covers(port)) && !ports.iter().any(|it| it.covers(port));
            let lost: BTreeSet<PortGrant> =
                self.ports_published_by(tenant).filter(is_lost).map(|port| PortGrant::for_port(&port)).collect();
            (policy.ports, policy.revoked_ports) = (ports.clone(), lost.into_iter().take(RANGES_MAX).collect());
        }
        let outcome = self.update_quota(tenant, &change.quota, expected)?;
        if policy == self.tenant_policy_of(tenant) {
            return Ok(outcome);
        }
        let revision = self.revision();
        self.tenant_policies.insert(tenant.clone(), policy);
        self.tenants.get_mut(tenant).into_iter().for_each(|record| record.revision = revision);
        Ok(Outcome::Done { revision })
    }

    /// The specs of all machines and services that have published ports or domains, with their tenants.
    pub(super) fn exposed_specs(&self) -> impl Iterator<Item = (&Name, &MachineSpec)> + '_ {
        let service_specs = self.tagged_services(Tag::Exposed).map(|service| (&service.tenant, &service.spec.machine));
        self.tagged_machines(Tag::Exposed).map(|machine| (&machine.tenant, &machine.spec)).chain(service_specs)
    }

    /// The ports that a tenant and its sub-tenants publish.
    fn ports_published_by<'a>(&'a self, tenant: &'a Name) -> impl Iterator<Item = Publish> + 'a {
        let own =
            self.exposed_specs().filter(|(owner, spec)| spec.ports().next().is_some() && self.is_within(owner, tenant));
        own.flat_map(|(_, spec)| spec.ports().map(|(_, port)| port))
    }

    /// Rejects ports that are granted to or published by another tenant.
    fn check_grants(&self, tenant: &Name, ports: &[PortGrant]) -> Result<(), Refusal> {
        if ports.len() > RANGES_MAX || !ports.iter().all(PortGrant::is_valid) {
            return Err(invalid("ports", ports.len(), reason!(PortGrantLimit, RANGES_MAX)));
        }
        let others = self.tenant_policies.values().filter(|policy| policy.tenant != *tenant);
        let granted =
            others.flat_map(|policy| policy.ports.iter().map(|grant| (&policy.tenant, *grant, reason!(IsGrantedTo))));
        let published = self.exposed_specs().flat_map(|(owner, spec)| spec.ports().map(move |(_, port)| (owner, port)));
        let published = published.filter(|(owner, _)| !self.is_within(owner, tenant));
        let mut taken =
            granted.chain(published.map(|(owner, port)| (owner, PortGrant::for_port(&port), reason!(IsPublishedBy))));
        match taken.find(|(_, other, _)| ports.iter().any(|grant| grant.overlaps(other))) {
            None => Ok(()),
            Some((other, port, how)) => Err(Refusal::new(Code::InUse, reason!(PortOfOtherTenant, port, how, other))
                .field("ports", port)
                .hint(reason!(OmitOrFreePort))),
        }
    }

    /// Revoked ports that the tenant still publishes.
    pub fn published_without_grant(&self, policy: &TenantPolicyRecord) -> BTreeSet<PortGrant> {
        if policy.revoked_ports.is_empty() {
            return BTreeSet::new();
        }
        // Each revoked grant is a single port.
        let machines = policy.revoked_ports.iter().flat_map(|grant| self.machines_publishing(grant.first));
        let services = self.tagged_services(Tag::Exposed).map(|service| (&service.tenant, &service.spec.machine));
        services
            .chain(machines.map(|machine| (&machine.tenant, &machine.spec)))
            .filter(|(owner, spec)| spec.ports().next().is_some() && self.is_within(owner, &policy.tenant))
            .flat_map(|(_, spec)| spec.ports().map(|(_, port)| PortGrant::for_port(&port)))
            .filter(|port| policy.revoked_ports.contains(port))
            .collect()
    }

    /// The ports that the tokens of a tenant may publish.
    pub fn granted_ports(&self, tenant: &Name) -> Vec<PortGrant> {
        self.inherited_policies(tenant).flat_map(|policy| policy.ports.iter().copied()).collect()
    }

    /// Checks that a tenant may start publishing a port. An operator may use any port that is not granted to another
    /// tenant. A tenant token may only use ports granted to its tenant, and never an ingress port.
    pub(super) fn check_port_owner(&self, tenant: &Name, port: &Publish, by_token: bool) -> Result<(), Refusal> {
        let (wanted, granted) = (PortGrant::for_port(port), self.granted_ports(tenant));
        let refuse = |code, message: Reason, hint: Reason| {
            Err(Refusal::new(code, reason!(PortState, wanted, message)).field("publish", wanted).hint(hint))
        };
        if !by_token {
            let mut owners =
                self.tenant_policies.values().filter(|policy| policy.ports.iter().any(|grant| grant.overlaps(&wanted)));
            let Some(owner) = owners.find(|policy| !self.is_within(tenant, &policy.tenant)) else { return Ok(()) };
            let hint = reason!(RevokePortGrant, owner.tenant);
            return refuse(Code::Exists, reason!(IsGrantedToTenant, owner.tenant), hint);
        }
        if self.settings.extension.ingress_ports.values().flatten().any(|ingress_port| *ingress_port == port.host_port)
            || self.settings.extension.acme_dns.as_ref().is_some_and(|dns| dns.port == port.host_port)
        {
            return refuse(Code::Denied, reason!(IsIngressPort), reason!(UseDomain));
        }
        if granted.iter().any(|grant| grant.covers(port)) {
            return Ok(());
        }
        let hint = match granted.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ") {
            granted if granted.is_empty() => reason!(RequestPorts, tenant),
            granted => reason!(UseGrantedPort, granted),
        };
        refuse(Code::Denied, reason!(IsNotGranted, tenant), hint)
    }

    /// The limit set on the tenant itself, ignoring its ancestors. Default limits apply if the tenant is restricted or
    /// the request uses one of its tokens (`by_token`).
    pub fn limit_of(&self, tenant: &Name, bound: Bound, by_token: bool) -> Option<u64> {
        let policy = self.tenant_policies.get(tenant);
        let default = bound.default_limit().filter(|_| by_token || policy.is_some_and(|policy| policy.is_restricted));
        policy.and_then(|policy| policy.limits.get(&bound).copied()).unwrap_or(default)
    }

    /// The top-level ancestor of `tenant`, or the tenant itself if it has no parent.
    pub fn root_tenant(&self, tenant: &Name) -> Name {
        self.self_and_ancestors(tenant).pop().unwrap_or_else(|| tenant.clone())
    }

    /// The effective policy that nodes enforce for a tenant; `None` if neither it nor an ancestor has a policy.
    pub fn bounds_of(&self, tenant: &Name) -> Option<TenantBounds> {
        let is_over_budget = self.is_over_budget(tenant);
        if !is_over_budget {
            self.inherited_policies(tenant).next()?;
        }
        let lowest = |bound| {
            self.inherited_policies(tenant).filter_map(|policy| self.limit_of(&policy.tenant, bound, false)).min()
        };
        let root = self.root_tenant(tenant);
        Some(TenantBounds {
            tenant: tenant.clone(),
            is_restricted: self.inherited_policies(tenant).any(|policy| policy.is_restricted),
            allowed_ranges: self
                .inherited_policies(tenant)
                .flat_map(|policy| policy.allowed_ranges.iter().copied())
                .collect(),
            machine_disk_bytes: lowest(Bound::MachineDiskBytes),
            node_disk_bytes: self.limit_of(&root, Bound::NodeDiskBytes, false),
            traffic_bytes: lowest(Bound::TrafficBytes),
            is_over_budget,
            root,
        })
    }

    /// Part of [`State::check_invariants`].
    pub(super) fn check_tenant_policies(&self) -> Result<(), Violation> {
        self.check_node_lock_invariants()?;
        let owners = self
            .tenant_policies
            .keys()
            .chain(&self.settings.extension.require_dedicated)
            .chain(&self.settings.extension.allow_builds)
            .chain(self.domains.values().map(|domain| &domain.tenant));
        if let Some(gone) = owners.into_iter().find(|tenant| !self.tenants.contains_key(*tenant)) {
            return Err(
                Invariant::TenantPolicies.violated(format!("deleted tenant {gone} still has a policy or domains"))
            );
        }
        let granted: Vec<_> = self
            .tenant_policies
            .values()
            .flat_map(|it| it.ports.iter().map(move |grant| (&it.tenant, grant)))
            .collect();
        match granted
            .iter()
            .find(|(owner, one)| granted.iter().any(|(other, grant)| owner != other && grant.overlaps(one)))
        {
            Some((_, grant)) => {
                Err(Invariant::TenantPolicies.violated(format!("ports {grant} are granted to two tenants")))
            }
            None => Ok(()),
        }
    }
}
