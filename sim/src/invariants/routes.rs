//! Invariant I21: services that never changed a shared route agree on its options, and no two routes redirect to each
//! other. No route has options above the cluster's feature level.

use raft_store::state::State;

/// Describes the first violation.
pub fn check(state: &State) -> Option<String> {
    let level = state.settings.feature_level;
    let mut routed = state.services.values().filter(|service| !service.spec.machine.options.domains.is_empty());
    if let Some(service) = routed.find(|service| service.spec.machine.options.needs_level() > level) {
        return Some(format!("I21: the routes of service {} are not supported at feature level {level}", service.name));
    }
    let unchanged = state.services.values().filter(|service| service.history.is_empty());
    let entries = unchanged.flat_map(|service| &service.spec.machine.options.domains);
    let routes: Vec<(&str, &str)> = entries.map(|entry| entry.split_once(' ').unwrap_or((entry, ""))).collect();
    let redirects_to = |options: &str, address: &str| options.strip_prefix("redirect=") == Some(address);
    routes.iter().find_map(|&(address, options)| {
        let (other, other_options) = routes.iter().find(|&&(other, other_options)| {
            (address == other && options != other_options)
                || (redirects_to(options, other) && redirects_to(other_options, address))
        })?;
        Some(format!("I21: route \"{address} {options}\" conflicts with \"{other} {other_options}\""))
    })
}
