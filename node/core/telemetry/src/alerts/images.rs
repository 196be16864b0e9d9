//! Alerts for images in use whose variant for some of the nodes could not be pulled. Their machines cannot fail over to
//! those nodes.

use std::collections::BTreeMap;

use fabric::model::{Constraint, Desired, MachineRecord, MissingVariant, Name};
use fabric::{Digest, ReasonCode};
use raft_store::state::State;
use smartnode_api_types::types::AlertKind;

use super::Alert;
use crate::state::watchlist::Watchlist;

/// The ledger stores the refusal as text.
fn is_limit(missing: &MissingVariant) -> bool {
    [ReasonCode::TenantLimit, ReasonCode::TenantShare].into_iter().any(|code| code.matches(&missing.error))
}

/// A variant that the registry does not have is not a failure.
fn is_failure(missing: &MissingVariant) -> bool {
    !missing.is_permanent || is_limit(missing)
}

pub(super) fn with_failed_pulls(state: &State) -> Vec<(Name, Digest)> {
    let failed = state.image_variants.values().filter(|variants| variants.missing.iter().any(is_failure));
    failed.map(|variants| (variants.tenant.clone(), variants.image)).collect()
}

fn may_run_on(machine: &MachineRecord, architecture: &str) -> bool {
    let mut required = machine.spec.options.constraints.iter().filter_map(|text| Constraint::architecture(text));
    machine.desired == Desired::Running && required.all(|name| name == architecture)
}

fn alert(state: &State, tenant: &Name, image: Digest) -> Option<Alert> {
    let architectures = state.architectures();
    let mut failed = state.variants_of(tenant, image)?.missing.iter();
    let missing = failed.find(|it| is_failure(it) && architectures.contains(&it.architecture))?;
    let architecture = &missing.architecture;
    // The refusal can report the usage of a parent tenant.
    let error = if is_limit(missing) { "the tenant is at its limit" } else { missing.error.as_str() };
    let user = state.machines_of(tenant).find(|it| it.image == image && may_run_on(it, architecture))?;
    let reason = format!("its machines cannot run on {architecture} nodes: failed to pull that variant: {error}");
    let (name, command) = (format!("image {}", user.spec.image), format!("image inspect {}", user.spec.image));
    Some(Alert::in_tenant(AlertKind::Tenant, tenant, name, "variant-missing", reason, &command))
}

pub(super) fn alerts(state: &State, watchlist: &Watchlist) -> Vec<Alert> {
    let all = watchlist.images.iter().filter_map(|(tenant, image)| alert(state, tenant, *image));
    // Machines can run several versions of an image under one name.
    let by_name: BTreeMap<_, Alert> = all.map(|it| ((it.tenant.clone(), it.name.clone()), it)).collect();
    by_name.into_values().collect()
}
