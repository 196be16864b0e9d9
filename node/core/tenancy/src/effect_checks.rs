//! Refuses logins, certificates, firewall rules and limits that would have no effect.

use std::net::SocketAddr;

use fabric::model::{Attachment, Bound, MachineSpec, Name, Probe};
use fabric::{Code, Refusal, reason};
use raft_store::command::PolicyKey;
use raft_store::policies::logins::{delete_login, require_login};
use raft_store::state::State;
use smartnode_api_types::backend::{Caller, Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::IngressLogin;

use crate::handle::Tenancy;

fn can_see(state: &State, caller: &Caller, tenant: &Name) -> bool {
    match &caller.rights {
        Rights::Tenant(root) => state.is_within(tenant, root),
        rights => *rights == Rights::Operator,
    }
}

/// Builds a conflict error that reads "`problem` tenant NAME", or "`problem` another tenant" if the caller may not see
/// that tenant.
fn wrong_tenant_error(state: &State, caller: &Caller, problem: &str, tenant: &Name) -> Failure {
    if can_see(state, caller, tenant) {
        Failure::new(Code::Conflict, format!("{problem} tenant {tenant}")).hint(format!("retry with --tenant {tenant}"))
    } else {
        Failure::new(Code::Conflict, format!("{problem} another tenant")).hint("contact an operator")
    }
}

fn check_login(state: &State, caller: &Caller, tenant: &Name, host: &str) -> Result<()> {
    let covers = |other: &Name| other == tenant || state.is_within(other, tenant);
    let serving_tenants = state.tenants_serving(host);
    if let Some(server) = serving_tenants.iter().find(|server| !covers(server)) {
        return Err(wrong_tenant_error(state, caller, &format!("domain {host} is served by"), server));
    }
    match state.domain_of(host) {
        _ if !serving_tenants.is_empty() => Ok(()),
        Some(owner) if covers(&owner.tenant) || state.is_within(tenant, &owner.tenant) => Ok(()),
        Some(owner) => Err(wrong_tenant_error(state, caller, &format!("domain {host} belongs to"), &owner.tenant)),
        None if caller.rights == Rights::Operator => Ok(()),
        None => Err(Failure::new(Code::Unproven, format!("tenant {tenant} does not own domain {host}"))
            .hint(format!("smartnode domain add {host}"))),
    }
}

fn check_no_login(state: &State, caller: &Caller, tenant: &Name, host: &str) -> Result<()> {
    let mut serving_tenants = state.tenants_serving(host);
    if serving_tenants.is_empty() {
        serving_tenants.insert(state.domain_of(host).map_or(tenant, |owner| &owner.tenant).clone());
    }
    let mut visible = serving_tenants.iter().filter(|server| can_see(state, caller, server));
    match visible.find_map(|server| state.domain_login(server, host)) {
        Some(PolicyKey { name, .. }) if name != host => {
            Err(Failure::new(Code::Conflict, format!("domain {host} still requires the login of {name}"))
                .hint(format!("to make it public, give it a route that admits everyone: --domain '{host} open=/'")))
        }
        Some(PolicyKey { tenant: Some(other), .. }) => {
            Err(wrong_tenant_error(state, caller, &format!("domain {host} still requires a login, set in"), other))
        }
        _ => Ok(()),
    }
}

/// Rejects a node's address on a LAN. Also rejects a missing address, which for a service the ledger would report only
/// when it creates a replica.
fn check_lan_addresses(state: &State, tenant: &Name, old: Option<&MachineSpec>, new: &MachineSpec) -> Result<()> {
    for wanted in &new.networks {
        let name = &wanted.network;
        let Some(lan) = state.network_by_name(tenant, name).filter(|it| state.lan_of(it).is_some()) else { continue };
        let mut nodes = state.nodes.values().filter_map(|node| node.address.parse::<SocketAddr>().ok());
        if nodes
            .any(|it| wanted.addresses.contains(&it.ip()) && lan.subnets.iter().any(|subnet| subnet.contains(it.ip())))
        {
            let refusal =
                Refusal::new(Code::Exists, format!("the requested address in network {name} belongs to a node"));
            return Err(refusal.field("networks", name).hint(reason!(ChooseLanAddress, name)).into());
        }
        let is_new = old.is_none_or(|old| old.networks.iter().all(|it| it.network != *name));
        if is_new && wanted.addresses.len() < lan.subnets.len() && !state.uses_lan_dhcp(tenant, new, wanted) {
            let refusal = Refusal::new(Code::Invalid, reason!(LanAddressRequired, name));
            return Err(refusal.field("networks", name).hint(reason!(ChooseLanAddress, name)).into());
        }
    }
    Ok(())
}

/// Rejects options for which a node must connect to a guest, if only the LAN's DHCP server knows its address.
fn check_guest_address(state: &State, tenant: &Name, spec: &MachineSpec) -> Result<()> {
    let (leased, assigned): (Vec<_>, Vec<_>) =
        spec.networks.iter().partition(|it| state.uses_lan_dhcp(tenant, spec, it));
    let mut networks = assigned.iter().map(|it| state.network_by_name(tenant, &it.network));
    // The default network may not exist yet.
    let has_address = networks.any(|network| network.is_none_or(|it| it.subnets.iter().any(|it| it.base().is_ipv4())));
    let needs_address = spec.ports().next().is_some()
        || !spec.options.domains.is_empty()
        || matches!(spec.options.health.probe(), Ok(Some(Probe::Tcp(_) | Probe::Http(..))));
    let Some(lan) = leased.first().filter(|_| needs_address && !has_address) else { return Ok(()) };
    let message = "published ports, domains, and TCP or HTTP health checks need an address that is not from DHCP";
    Err(Refusal::new(Code::Invalid, message.to_owned())
        .field("networks", &lan.network)
        .hint(format!("use --network {0}:ADDRESS, or --network default --network {0}", lan.network))
        .into())
}

/// The field of `spec` that has no effect, and the reason.
fn find_ineffective_field(state: &State, tenant: &Name, spec: &MachineSpec) -> Option<(&'static str, &'static str)> {
    let is_lan = |attachment: &Attachment| {
        state.network_by_name(tenant, &attachment.network).is_some_and(|network| state.lan_of(network).is_some())
    };
    let is_reachable = !spec.networks.is_empty() || spec.ports().next().is_some() || !spec.options.domains.is_empty();
    if !spec.firewall.is_empty() && is_reachable && spec.networks.iter().all(is_lan) {
        return Some((
            "firewall",
            "firewall rules apply only to overlay networks (not to LANs, published ports or domains), and the \
             machine has no overlay network",
        ));
    }
    (spec.options.is_vm() && spec.options.no_new_privileges)
        .then_some(("no_new_privileges", "the option applies only to containers"))
}

fn no_effect_error(field: &str, reason: &str) -> Failure {
    Refusal::new(Code::Invalid, format!("{field} would have no effect: {reason}")).field(field, "set").into()
}

impl Tenancy {
    pub(crate) async fn set_domain_login(
        &self,
        write: &Write,
        tenant: &Name,
        host: &str,
        login: IngressLogin,
    ) -> Result<()> {
        self.cluster.ledger().linearizable().await?;
        self.requests.check_tenant(tenant)?;
        let state = self.cluster.ledger().read(State::clone);
        if login == IngressLogin::Members {
            check_login(&state, &write.caller, tenant, host)?;
            return self.requests.set_policy(write, require_login(tenant, host)).await;
        }
        // Delete before checking. Otherwise, if two tenants require a login for this domain, each would block the
        // other's removal.
        let state = state.without_domain_login(tenant, host);
        match self.requests.set_policy(write, delete_login(tenant, host)).await {
            Err(failure) if failure.refusal.code != Code::NotFound => Err(failure),
            _ => check_no_login(&state, &write.caller, tenant, host),
        }
    }

    /// Rejects a certificate for a domain that only other tenants serve, since the ingress would never use it.
    pub fn check_certificate_tenant(&self, caller: &Caller, tenant: &Name, host: &str) -> Result<()> {
        let state = self.cluster.ledger().read(State::clone);
        let serving_tenants = state.tenants_serving(host);
        match serving_tenants.first().filter(|_| !serving_tenants.contains(tenant)) {
            Some(server) => Err(wrong_tenant_error(&state, caller, &format!("domain {host} is served by"), server)),
            None => Ok(()),
        }
    }

    /// Rejects a spec with a security setting that has no effect, unless the previous spec had the same setting.
    pub fn check_protections(&self, tenant: &Name, old: Option<&MachineSpec>, new: &MachineSpec) -> Result<()> {
        if old.is_none_or(|old| old.networks != new.networks) {
            self.cluster.ledger().read(|state| check_lan_addresses(state, tenant, old, new))?;
        }
        self.cluster.ledger().read(|state| check_guest_address(state, tenant, new))?;
        let find = |spec| self.cluster.ledger().read(|state| find_ineffective_field(state, tenant, spec));
        let existing = old.filter(|old| old.firewall == new.firewall).and_then(find);
        match find(new).filter(|found| Some(*found) != existing) {
            Some((field, reason)) => Err(no_effect_error(field, reason)),
            None => Ok(()),
        }
    }
}

/// Refuses limits that nodes enforce only for top-level tenants.
pub(crate) fn check_subtenant_limits(limits: &[(Bound, Option<u64>)]) -> Result<()> {
    for (bound, field) in
        [(Bound::Requests, "requests"), (Bound::Connections, "connections"), (Bound::NodeDiskBytes, "node_disk_bytes")]
    {
        if limits.iter().any(|(named, limit)| *named == bound && limit.is_some()) {
            return Err(no_effect_error(field, "this limit applies only to top-level tenants"));
        }
    }
    Ok(())
}
