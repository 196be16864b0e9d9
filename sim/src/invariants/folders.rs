//! Invariant I54: a tenant has an image for every folder that its machines mount.

use raft_store::state::State;

/// Describes the first violation in a complete replica.
pub fn check(state: &State) -> Option<String> {
    state.machines.values().find_map(|machine| {
        let (tenant, name) = (&machine.tenant, &machine.name);
        let missing = machine.spec.options.folder_images().find(|it| state.image_by_digest(tenant, *it).is_none())?;
        Some(format!("I54: machine {tenant}/{name} mounts the missing image {}", missing.short()))
    })
}

#[cfg(test)]
mod tests {
    use fabric::Digest;

    use super::*;
    use crate::invariants::fixtures::{machine, state};

    #[test]
    fn mount_of_a_missing_image_is_reported() {
        let mut mounting = machine(2, 2);
        assert_eq!(check(&state([machine(1, 1), mounting.clone()])), None);
        mounting.spec.options.folders = vec![format!("{}:/site:ro", Digest([7; 32]))];
        assert!(check(&state([machine(1, 1), mounting])).is_some());
    }
}
