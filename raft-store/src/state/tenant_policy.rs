//! Walls of tenants: their further limits, the ports and nodes that they were given, and the ranges that are opened for them.
//!
//! A tenant that is created from feature level 4 on is *guarded*: the usual limits hold for it, and its machines reach no
//! private address. In other tenants the usual limits hold for tokens alone. What a tenant is given holds for those below it.

use std::collections::{BTreeMap, BTreeSet};

use fabric::ids::NodeId;
use fabric::model::{Bound, MachineSpec, Name, PortGrant, Publish, Quota, Subnet, TenantBounds};
use fabric::records;
use fabric::rpc::Refusal;
use rkyv::{Archive, Deserialize, Serialize};

use super::State;
use crate::codes;
use crate::command::{Outcome, TenantChange, TenantPolicyCommand};

/// The feature level from which on there are walls.
pub(super) const TENANT_POLICY_LEVEL: u32 = 4;
/// Most ranges of ports of one tenant, and most ranges of addresses.
const RANGES_MAX: usize = 64;

/// The walls of a tenant.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TenantPolicyRecordV1 {
    /// The tenant.
    pub tenant: Name,
    /// The usual limits hold for it, whoever asks, and nodes guard themselves against its machines.
    pub is_restricted: bool,
    /// Limits in place of the usual ones; none is no limit.
    pub limits: BTreeMap<Bound, Option<u64>>,
    /// The ports that its tokens may publish.
    pub ports: Vec<PortGrant>,
    /// Ports that it published when they were taken back.
    pub withdrawn: Vec<PortGrant>,
    /// Closed ranges that it reaches.
    pub reach: Vec<Subnet>,
    /// Nodes that run its machines alone, and the only ones that do.
    pub nodes: BTreeSet<NodeId>,
}
/// Current version of a tenant's walls.
pub type TenantPolicyRecord = TenantPolicyRecordV1;

records!(TenantPolicyRecordV1 = (572, 1));

impl TenantPolicyRecordV1 {
    /// Those of a tenant that was given nothing.
    pub fn new(tenant: Name, is_restricted: bool) -> Self {
        let (limits, ports, withdrawn, reach, nodes) = Default::default();
        TenantPolicyRecord { tenant, is_restricted, limits, ports, withdrawn, reach, nodes }
    }
}

fn invalid(field: &str, value: impl ToString, message: &str) -> Refusal {
    Refusal::new(codes::INVALID, format!("{field}: {message}")).field(field, value.to_string())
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
            TenantPolicyCommand::Dedicate { node, tenant } => self.dedicate(*node, tenant.as_ref())?,
            TenantPolicyCommand::IngressPorts { node, ports } => {
                self.node_of(*node)?;
                let (ingress_ports, nodes) = (&mut self.settings.extension.ingress_ports, &self.nodes);
                ingress_ports.insert(*node, ports.iter().take(2).copied().collect());
                ingress_ports.retain(|node, ports| !ports.is_empty() && nodes.contains_key(node));
            }
            TenantPolicyCommand::Claim { tenant, host, proof } => self.claim_domain(tenant, host, *proof)?,
            TenantPolicyCommand::ProofLost { tenant, host } => self.lapse_domain(tenant, host)?,
            TenantPolicyCommand::Release { tenant, host } => self.release_domain(tenant, host)?,
            TenantPolicyCommand::AuditAccess { .. } => {}
        }
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// The walls of a tenant, also of one that has no record of them.
    pub fn tenant_policy_of(&self, tenant: &Name) -> TenantPolicyRecord {
        self.tenant_policies.get(tenant).cloned().unwrap_or_else(|| TenantPolicyRecord::new(tenant.clone(), false))
    }

    /// The walls of a tenant and of those above it.
    fn inherited_policies(&self, tenant: &Name) -> impl Iterator<Item = &TenantPolicyRecord> + '_ {
        self.lineage(tenant).into_iter().filter_map(|name| self.tenant_policies.get(&name))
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
        if let Some(reach) = &change.reach {
            if reach.len() > RANGES_MAX || !reach.iter().all(Subnet::is_valid) {
                return Err(invalid("reach", reach.len(), &format!("at most {RANGES_MAX} subnets")));
            }
            policy.reach.clone_from(reach);
        }
        if let Some(ports) = &change.ports {
            self.check_grants(tenant, ports)?;
            let old_grants: Vec<PortGrant> = policy.ports.iter().chain(&policy.withdrawn).copied().collect();
            let is_lost =
                |port: &Publish| old_grants.iter().any(|it| it.covers(port)) && !ports.iter().any(|it| it.covers(port));
            let lost: BTreeSet<PortGrant> =
                self.published_in(tenant).filter(is_lost).map(|port| PortGrant::of(&port)).collect();
            (policy.ports, policy.withdrawn) = (ports.clone(), lost.into_iter().take(RANGES_MAX).collect());
        }
        let outcome = self.limit_tenant(tenant, &change.quota, expected)?;
        if policy == self.tenant_policy_of(tenant) {
            return Ok(outcome);
        }
        let revision = self.revision();
        self.tenant_policies.insert(tenant.clone(), policy);
        self.tenants.get_mut(tenant).into_iter().for_each(|record| record.revision = revision);
        Ok(Outcome::Done { revision })
    }

    /// The specs of all machines and services, with their tenants.
    pub(super) fn specs(&self) -> impl Iterator<Item = (&Name, &MachineSpec)> + '_ {
        let service_specs = self.services.values().map(|service| (&service.tenant, &service.spec.machine));
        self.machines.values().map(|machine| (&machine.tenant, &machine.spec)).chain(service_specs)
    }

    /// The ports that a tenant and those below it publish.
    fn published_in<'a>(&'a self, tenant: &'a Name) -> impl Iterator<Item = Publish> + 'a {
        let own = self.specs().filter(|(owner, spec)| spec.ports().next().is_some() && self.is_within(owner, tenant));
        own.flat_map(|(_, spec)| spec.ports().map(|(_, port)| port))
    }

    /// Refuses ports that another tenant was given, or publishes.
    fn check_grants(&self, tenant: &Name, ports: &[PortGrant]) -> Result<(), Refusal> {
        if ports.len() > RANGES_MAX || !ports.iter().all(PortGrant::is_valid) {
            return Err(invalid("ports", ports.len(), &format!("at most {RANGES_MAX} ranges, at no loopback address")));
        }
        let others = self.tenant_policies.values().filter(|policy| policy.tenant != *tenant);
        let granted =
            others.flat_map(|policy| policy.ports.iter().map(|grant| (&policy.tenant, *grant, "was given to")));
        let published = self.specs().flat_map(|(owner, spec)| spec.ports().map(move |(_, port)| (owner, port)));
        let published = published.filter(|(owner, _)| !self.is_within(owner, tenant));
        let mut taken = granted.chain(published.map(|(owner, port)| (owner, PortGrant::of(&port), "is published by")));
        match taken.find(|(_, other, _)| ports.iter().any(|grant| grant.overlaps(other))) {
            None => Ok(()),
            Some((other, port, how)) => Err(Refusal::new(codes::IN_USE, format!("port {port} {how} tenant {other}"))
                .field("ports", port)
                .hint("leave it out, or free it first")),
        }
    }

    /// The ports that were taken back from a tenant, and that it still publishes.
    pub fn published_without_grant(&self, policy: &TenantPolicyRecord) -> BTreeSet<PortGrant> {
        if policy.withdrawn.is_empty() {
            return BTreeSet::new();
        }
        self.published_in(&policy.tenant)
            .map(|port| PortGrant::of(&port))
            .filter(|port| policy.withdrawn.contains(port))
            .collect()
    }

    /// The ports that the tokens of a tenant may publish.
    pub fn ports_of(&self, tenant: &Name) -> Vec<PortGrant> {
        self.inherited_policies(tenant).flat_map(|policy| policy.ports.iter().copied()).collect()
    }

    /// Refuses a port that a tenant does not publish yet: for everybody one that another tenant was given, and for tokens any
    /// that their tenant was not given, or that a front door has.
    pub(super) fn check_port_owner(&self, tenant: &Name, port: &Publish, by_token: bool) -> Result<(), Refusal> {
        let (wanted, own) = (PortGrant::of(port), self.ports_of(tenant));
        let refuse = |code, message: &str, hint: String| {
            Err(Refusal::new(code, format!("port {wanted} {message}")).field("publish", wanted).hint(hint))
        };
        if !by_token {
            let mut owners =
                self.tenant_policies.values().filter(|policy| policy.ports.iter().any(|grant| grant.overlaps(&wanted)));
            let Some(owner) = owners.find(|policy| !self.is_within(tenant, &policy.tenant)) else { return Ok(()) };
            let hint =
                format!("choose another port, or take it back: smartnode tenant update {} --ports", owner.tenant);
            return refuse(codes::EXISTS, &format!("was given to tenant {}", owner.tenant), hint);
        }
        if self.settings.extension.ingress_ports.values().flatten().any(|ingress_port| *ingress_port == port.host_port)
        {
            return refuse(
                codes::DENIED,
                "belongs to the front doors",
                "have them lead a domain to it: --domain NAME".into(),
            );
        }
        if own.iter().any(|grant| grant.covers(port)) {
            return Ok(());
        }
        let hint = match own.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ") {
            own if own.is_empty() => {
                format!("ask an operator for ports: smartnode tenant update {tenant} --ports FIRST-LAST")
            }
            own => format!("take one of {own}"),
        };
        refuse(codes::DENIED, &format!("was not given to tenant {tenant}"), hint)
    }

    /// The limit of a tenant itself; `by_token` if one of its tokens asks.
    pub fn limit_of(&self, tenant: &Name, bound: Bound, by_token: bool) -> Option<u64> {
        let policy = self.tenant_policies.get(tenant);
        let default = bound.default_limit().filter(|_| by_token || policy.is_some_and(|policy| policy.is_restricted));
        policy.and_then(|policy| policy.limits.get(&bound).copied()).unwrap_or(default)
    }

    /// The tenant at the top of a tenant's tree.
    pub fn top_of(&self, tenant: &Name) -> Name {
        self.lineage(tenant).pop().unwrap_or_else(|| tenant.clone())
    }

    /// What nodes need to know of a tenant; none if neither it nor one above it has walls.
    pub fn bounds_of(&self, tenant: &Name) -> Option<TenantBounds> {
        let is_over_budget = self.is_over_budget(tenant);
        if !is_over_budget {
            self.inherited_policies(tenant).next()?;
        }
        let lowest = |bound| {
            self.inherited_policies(tenant).filter_map(|policy| self.limit_of(&policy.tenant, bound, false)).min()
        };
        let top = self.top_of(tenant);
        Some(TenantBounds {
            tenant: tenant.clone(),
            is_restricted: self.inherited_policies(tenant).any(|policy| policy.is_restricted),
            allowed_ranges: self.inherited_policies(tenant).flat_map(|policy| policy.reach.iter().copied()).collect(),
            machine_disk_bytes: lowest(Bound::MachineDiskBytes),
            node_disk_bytes: self.limit_of(&top, Bound::NodeDiskBytes, false),
            traffic_bytes: lowest(Bound::TrafficBytes),
            is_over_budget,
            root: top,
        })
    }

    /// Part of [`State::check_invariants`].
    pub(super) fn check_tenant_policies(&self) -> Result<(), String> {
        self.check_node_lock_invariants()?;
        let owners = self
            .tenant_policies
            .keys()
            .chain(&self.settings.extension.require_dedicated)
            .chain(self.domains.values().map(|domain| &domain.tenant));
        if let Some(gone) = owners.into_iter().find(|tenant| !self.tenants.contains_key(*tenant)) {
            return Err(format!("tenant {gone} is gone, and has walls or domains"));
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
            Some((_, grant)) => Err(format!("two tenants were given the ports {grant}")),
            None => Ok(()),
        }
    }
}
