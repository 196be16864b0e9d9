//! Invariant I19: pruning never removes the image of a machine, or of a version that a service can roll back to.
//!
//! Source: docs/guides/images.md. Each version of the simulated project has its own tag, so a removed image stays
//! missing.

use raft_store::state::State;

/// Reports the images that a machine or a service version refers to, but that were pruned and not pulled again.
pub fn check(state: &State) -> Vec<String> {
    let machines = state.machines.values().map(|machine| (&machine.tenant, &machine.spec.image));
    let versions = state.services.values().flat_map(|service| {
        let specs = service.history.iter().map(|earlier| &earlier.machine).chain([&service.spec.machine]);
        specs.map(move |spec| (&service.tenant, &spec.image))
    });
    let mut violations = Vec::new();
    for (tenant, image) in machines.chain(versions) {
        if !state.images.contains_key(&(tenant.clone(), image.clone())) {
            violations.push(format!("I19: image {tenant}/{image} was removed while it was needed"));
        }
    }
    violations
}
