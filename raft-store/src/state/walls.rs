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
use crate::command::{Outcome, TenantChange, WallAsk};

/// The feature level from which on there are walls.
pub(super) const WALLS_LEVEL: u32 = 4;
/// Most ranges of ports of one tenant, and most ranges of addresses.
const RANGES_MAX: usize = 64;

/// The walls of a tenant.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct WallRecordV1 {
    /// The tenant.
    pub tenant: Name,
    /// The usual limits hold for it, whoever asks, and nodes guard themselves against its machines.
    pub is_guarded: bool,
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
pub type WallRecord = WallRecordV1;

records!(WallRecordV1 = (572, 1));

impl WallRecordV1 {
    /// Those of a tenant that was given nothing.
    pub fn new(tenant: Name, is_guarded: bool) -> Self {
        let (limits, ports, withdrawn, reach, nodes) = Default::default();
        WallRecord { tenant, is_guarded, limits, ports, withdrawn, reach, nodes }
    }
}

fn invalid(field: &str, value: impl ToString, words: &str) -> Refusal {
    Refusal::new(codes::INVALID, format!("{field}: {words}")).field(field, value.to_string())
}

impl State {
    pub(super) fn ask_walls(&mut self, ask: &WallAsk) -> Result<Outcome, Refusal> {
        match ask {
            WallAsk::Create { tenant, parent, change } => {
                let before = self.clone();
                self.create_tenant(tenant, parent.as_ref(), Quota::default())?;
                return self.change_walls(tenant, change, None).inspect_err(|_| *self = before);
            }
            WallAsk::Change { tenant, change, expected_revision } => {
                return self.change_walls(tenant, change, *expected_revision);
            }
            WallAsk::RequireDedicated { required, tenant, change, expected_revision } => {
                self.change_walls(tenant, change, *expected_revision)?;
                return Ok(self.require_dedicated(tenant, *required));
            }
            WallAsk::Dedicate { node, tenant } => self.dedicate(*node, tenant.as_ref())?,
            WallAsk::Door { node, ports } => {
                self.node_of(*node)?;
                let (doors, nodes) = (&mut self.settings.later.doors, &self.nodes);
                doors.insert(*node, ports.iter().take(2).copied().collect());
                doors.retain(|node, ports| !ports.is_empty() && nodes.contains_key(node));
            }
            WallAsk::Claim { tenant, host, proof } => self.claim_domain(tenant, host, *proof)?,
            WallAsk::Lapse { tenant, host } => self.lapse_domain(tenant, host)?,
            WallAsk::Release { tenant, host } => self.release_domain(tenant, host)?,
            WallAsk::Enter { .. } => {}
        }
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// The walls of a tenant, also of one that has no record of them.
    pub fn walls_of(&self, tenant: &Name) -> WallRecord {
        self.walls.get(tenant).cloned().unwrap_or_else(|| WallRecord::new(tenant.clone(), false))
    }

    /// The walls of a tenant and of those above it.
    fn walls_around(&self, tenant: &Name) -> impl Iterator<Item = &WallRecord> + '_ {
        self.lineage(tenant).into_iter().filter_map(|name| self.walls.get(&name))
    }

    fn change_walls(
        &mut self,
        tenant: &Name,
        change: &TenantChange,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        self.tenant_of(tenant)?;
        let mut walls = self.walls_of(tenant);
        walls.is_guarded = change.is_guarded.unwrap_or(walls.is_guarded);
        walls.limits.extend(change.limits.iter().copied());
        if let Some(reach) = &change.reach {
            if reach.len() > RANGES_MAX || !reach.iter().all(Subnet::is_valid) {
                return Err(invalid("reach", reach.len(), &format!("at most {RANGES_MAX} subnets")));
            }
            walls.reach.clone_from(reach);
        }
        if let Some(ports) = &change.ports {
            self.check_grants(tenant, ports)?;
            let had: Vec<PortGrant> = walls.ports.iter().chain(&walls.withdrawn).copied().collect();
            let is_lost =
                |port: &Publish| had.iter().any(|it| it.covers(port)) && !ports.iter().any(|it| it.covers(port));
            let lost: BTreeSet<PortGrant> =
                self.published_in(tenant).filter(is_lost).map(|port| PortGrant::of(&port)).collect();
            (walls.ports, walls.withdrawn) = (ports.clone(), lost.into_iter().take(RANGES_MAX).collect());
        }
        let outcome = self.limit_tenant(tenant, &change.quota, expected)?;
        if walls == self.walls_of(tenant) {
            return Ok(outcome);
        }
        let revision = self.revision();
        self.walls.insert(tenant.clone(), walls);
        self.tenants.get_mut(tenant).into_iter().for_each(|record| record.revision = revision);
        Ok(Outcome::Done { revision })
    }

    /// The specs of all machines and services, with their tenants.
    pub(super) fn specs(&self) -> impl Iterator<Item = (&Name, &MachineSpec)> + '_ {
        let of_services = self.services.values().map(|service| (&service.tenant, &service.spec.machine));
        self.machines.values().map(|machine| (&machine.tenant, &machine.spec)).chain(of_services)
    }

    /// The ports that a tenant and those below it publish.
    fn published_in<'a>(&'a self, tenant: &'a Name) -> impl Iterator<Item = Publish> + 'a {
        let own = self.specs().filter(|(of, spec)| spec.ports().next().is_some() && self.is_within(of, tenant));
        own.flat_map(|(_, spec)| spec.ports().map(|(_, port)| port))
    }

    /// Refuses ports that another tenant was given, or publishes.
    fn check_grants(&self, tenant: &Name, ports: &[PortGrant]) -> Result<(), Refusal> {
        if ports.len() > RANGES_MAX || !ports.iter().all(PortGrant::is_valid) {
            return Err(invalid("ports", ports.len(), &format!("at most {RANGES_MAX} ranges, at no loopback address")));
        }
        let others = self.walls.values().filter(|walls| walls.tenant != *tenant);
        let given = others.flat_map(|walls| walls.ports.iter().map(|grant| (&walls.tenant, *grant, "was given to")));
        let published = self.specs().flat_map(|(of, spec)| spec.ports().map(move |(_, port)| (of, port)));
        let published = published.filter(|(of, _)| !self.is_within(of, tenant));
        let mut taken = given.chain(published.map(|(of, port)| (of, PortGrant::of(&port), "is published by")));
        match taken.find(|(_, other, _)| ports.iter().any(|grant| grant.overlaps(other))) {
            None => Ok(()),
            Some((other, port, how)) => Err(Refusal::new(codes::IN_USE, format!("port {port} {how} tenant {other}"))
                .field("ports", port)
                .hint("leave it out, or free it first")),
        }
    }

    /// The ports that were taken back from a tenant, and that it still publishes.
    pub fn published_without_grant(&self, walls: &WallRecord) -> BTreeSet<PortGrant> {
        if walls.withdrawn.is_empty() {
            return BTreeSet::new();
        }
        self.published_in(&walls.tenant)
            .map(|port| PortGrant::of(&port))
            .filter(|port| walls.withdrawn.contains(port))
            .collect()
    }

    /// The ports that the tokens of a tenant may publish.
    pub fn ports_of(&self, tenant: &Name) -> Vec<PortGrant> {
        self.walls_around(tenant).flat_map(|walls| walls.ports.iter().copied()).collect()
    }

    /// Refuses a port that a tenant does not publish yet: for everybody one that another tenant was given, and for tokens any
    /// that their tenant was not given, or that a front door has.
    pub(super) fn check_port_owner(&self, tenant: &Name, port: &Publish, by_token: bool) -> Result<(), Refusal> {
        let (wanted, own) = (PortGrant::of(port), self.ports_of(tenant));
        let refuse = |code, words: &str, hint: String| {
            Err(Refusal::new(code, format!("port {wanted} {words}")).field("publish", wanted).hint(hint))
        };
        if !by_token {
            let mut owners =
                self.walls.values().filter(|walls| walls.ports.iter().any(|grant| grant.overlaps(&wanted)));
            let Some(owner) = owners.find(|walls| !self.is_within(tenant, &walls.tenant)) else { return Ok(()) };
            let hint =
                format!("choose another port, or take it back: smartnode tenant update {} --ports", owner.tenant);
            return refuse(codes::EXISTS, &format!("was given to tenant {}", owner.tenant), hint);
        }
        if self.settings.later.doors.values().flatten().any(|door| *door == port.host_port) {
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
        let walls = self.walls.get(tenant);
        let usual = bound.usual().filter(|_| by_token || walls.is_some_and(|walls| walls.is_guarded));
        walls.and_then(|walls| walls.limits.get(&bound).copied()).unwrap_or(usual)
    }

    /// The tenant at the top of a tenant's tree.
    pub fn top_of(&self, tenant: &Name) -> Name {
        self.lineage(tenant).pop().unwrap_or_else(|| tenant.clone())
    }

    /// What nodes need to know of a tenant; none if neither it nor one above it has walls.
    pub fn bounds_of(&self, tenant: &Name) -> Option<TenantBounds> {
        let is_over_budget = self.is_over_budget(tenant);
        if !is_over_budget {
            self.walls_around(tenant).next()?;
        }
        let least =
            |bound| self.walls_around(tenant).filter_map(|walls| self.limit_of(&walls.tenant, bound, false)).min();
        let top = self.top_of(tenant);
        Some(TenantBounds {
            tenant: tenant.clone(),
            is_guarded: self.walls_around(tenant).any(|walls| walls.is_guarded),
            reach: self.walls_around(tenant).flat_map(|walls| walls.reach.iter().copied()).collect(),
            machine_disk_bytes: least(Bound::MachineDiskBytes),
            node_disk_bytes: self.limit_of(&top, Bound::NodeDiskBytes, false),
            traffic_bytes: least(Bound::TrafficBytes),
            is_over_budget,
            top,
        })
    }

    /// Part of [`State::check_invariants`].
    pub(super) fn check_walls(&self) -> Result<(), String> {
        self.check_node_lock_invariants()?;
        let owners = self
            .walls
            .keys()
            .chain(&self.settings.later.require_dedicated)
            .chain(self.domains.values().map(|domain| &domain.tenant));
        if let Some(gone) = owners.into_iter().find(|tenant| !self.tenants.contains_key(*tenant)) {
            return Err(format!("tenant {gone} is gone, and has walls or domains"));
        }
        let given: Vec<_> =
            self.walls.values().flat_map(|it| it.ports.iter().map(move |grant| (&it.tenant, grant))).collect();
        match given.iter().find(|(of, one)| given.iter().any(|(other, grant)| of != other && grant.overlaps(one))) {
            Some((_, grant)) => Err(format!("two tenants were given the ports {grant}")),
            None => Ok(()),
        }
    }
}
