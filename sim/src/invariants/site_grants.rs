//! Invariant I29: a peer affects nothing outside its grant, and a revoked link affects nothing.
//!
//! Each request of the peer creates a tenant or volume with a unique name, by which its effect is found.

use std::collections::BTreeSet;

use raft_store::state::State;

/// Starts the name of everything that the peer tries to create.
pub const PROBE_PREFIX: &str = "probe-";

/// `revoked` has the names from requests that were sent after the removal of their link was committed.
pub fn check(state: &State, granted_tenant: &str, revoked: &BTreeSet<String>) -> Option<String> {
    if let Some(tenant) = state.tenants.keys().find(|name| name.as_str().starts_with(PROBE_PREFIX)) {
        return Some(format!("I29: a linked site created tenant {tenant}"));
    }
    state.volumes.values().filter(|volume| volume.name.as_str().starts_with(PROBE_PREFIX)).find_map(|volume| {
        let (tenant, name) = (&volume.tenant, &volume.name);
        if tenant.as_str() != granted_tenant {
            return Some(format!("I29: a linked site created volume {tenant}/{name} outside its grant"));
        }
        revoked.contains(name.as_str()).then(|| format!("I29: a revoked link created volume {tenant}/{name}"))
    })
}
