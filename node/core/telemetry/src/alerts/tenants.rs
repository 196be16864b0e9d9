//! Alerts for resources that a tenant still uses but may no longer own: revoked ports, and domains whose ownership
//! proof has disappeared.

use fabric::model::Name;
use raft_store::state::State;
use smartnode_api_types::types::AlertKind;

use super::{Alert, tenant_command};
use crate::state::watchlist::Watchlist;

pub(super) fn revoked_ports(state: &State) -> Vec<(Name, String)> {
    let ports = state.tenant_policies.values().flat_map(|policy| {
        state.published_without_grant(policy).into_iter().map(|port| (policy.tenant.clone(), port.to_string()))
    });
    ports.collect()
}

pub(crate) fn alerts(state: &State, watchlist: &Watchlist) -> Vec<Alert> {
    let kind = AlertKind::Tenant;
    let ports = watchlist.ports.iter().map(|(tenant, port)| Alert {
        kind,
        tenant: Some(tenant.clone()),
        name: format!("port {port}"),
        code: "port-withdrawn",
        reason: "an operator revoked the tenant's use of this port; existing machines keep the port, but new ones \
             cannot publish it"
            .to_owned(),
        since_ms: None,
        hint: tenant_command(tenant, &format!("tenant inspect {tenant}")),
    });
    let domains = watchlist.domains.iter().filter_map(|host| state.domains.get(host)).map(|domain| Alert {
        kind,
        tenant: Some(domain.tenant.clone()),
        name: format!("domain {}", domain.host),
        code: "proof-gone",
        reason: "ownership can no longer be verified; the tenant keeps the domain until it is released".to_owned(),
        since_ms: domain.lapsed_ms,
        hint: tenant_command(&domain.tenant, &format!("domain add {}", domain.host)),
    });
    ports.chain(domains).collect()
}
