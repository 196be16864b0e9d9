//! Invariant I22: no host name routes to two tenants, and no wildcard covers a name that another tenant owns.
//!
//! Compares the specs' text, so that it does not depend on the ledger's index or matching. The workload has no
//! sub-tenants, which may use their parents' domains.

use fabric::model::Name;
use raft_store::state::State;

fn covers(wildcard: &str, host: &str) -> bool {
    wildcard.starts_with('*') && wildcard.split('.').skip(1).eq(host.split('.').skip(1))
}

/// Describes the first violation.
pub fn check(state: &State) -> Option<String> {
    let mut used: Vec<(&Name, &str)> = Vec::new();
    for machine in state.machines.values() {
        let hosts = machine.spec.options.domains.iter().filter_map(|text| text.split(['/', '=', ' ']).next());
        used.extend(hosts.map(|host| (&machine.tenant, host)));
    }
    used.iter().find_map(|&(tenant, host)| {
        let routed = used.iter().copied().filter(|(_, other)| host == *other || covers(host, other));
        let owned = state.domains.values().map(|it| (&it.tenant, &it.host[..])).filter(|(_, it)| covers(host, it));
        let (other_tenant, other) = routed.chain(owned).find(|(other, _)| *other != tenant)?;
        Some(format!("I22: domain {host} of tenant {tenant} overlaps {other} of tenant {other_tenant}"))
    })
}
