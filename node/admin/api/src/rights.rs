//! Authorization at the admin port, in two steps. Before every handler, [`roles::check_operation`] checks the caller's
//! role against the operation's declared permission. The handler then checks resource ownership with the functions
//! below. The ledger's leader checks the tenant of each command again.
//!
//! Other tenants' resources are reported as not found.

pub(crate) mod hints;
pub(crate) mod roles;

use fabric::model::{MachineOptions, Name};

use super::backend::{Caller, Rights};
use super::failure::Failure;
use super::traits::Authenticator;

pub const OPERATOR_HINT: &str = "run the command as root on a voter, or pass an operator token with --token-file";

/// Service spec fields that a service-scoped token may change. The other fields give access to resources shared with
/// other services, such as volumes, secrets and network names.
const SERVICE_SCOPED_FIELDS: [&str; 18] = [
    "burst_cpu_millis",
    "burst_memory_bytes",
    "command",
    "cpu_millis",
    "entrypoint",
    "env",
    "health",
    "image",
    "memory_bytes",
    "pids_max",
    "replicas",
    "scaling",
    "share",
    "stop_signal",
    "stop_timeout_ms",
    "update",
    "user",
    "workdir",
];

pub fn require_operator(caller: &Caller) -> Result<(), Failure> {
    match caller.rights {
        Rights::Operator => Ok(()),
        _ => Err(Failure::denied(format!("{} is not an operator", caller.subject)).hint(OPERATOR_HINT)),
    }
}

/// Only operators may grant capabilities and devices, which reach beyond a machine's namespaces. Other callers may keep
/// those that the machine already has.
pub fn check_privileges(caller: &Caller, current: &MachineOptions, desired: &MachineOptions) -> Result<(), Failure> {
    let is_new = (&current.cap_add, &current.devices) != (&desired.cap_add, &desired.devices);
    if caller.rights == Rights::Operator || !is_new || !desired.is_privileged() {
        return Ok(());
    }
    let message = format!("{} may not add devices or capabilities to machines", caller.subject);
    Err(Failure::denied(message).hint("remove devices and cap_add, or ask an operator"))
}

/// Rejects a tenant's request if it specifies a node, since tenants must not learn which nodes exist.
pub fn check_node_choice(caller: &Caller, specifies_node: bool) -> Result<(), Failure> {
    if !specifies_node || !matches!(caller.rights, Rights::Tenant(_)) {
        return Ok(());
    }
    Err(Failure::denied(format!("{} may not choose a node", caller.subject))
        .hint("omit the node to let the scheduler choose one"))
}

/// Allows operators and root on any node.
pub fn check_cluster_read(caller: &Caller) -> Result<(), Failure> {
    match caller.rights {
        Rights::Operator | Rights::Node(_) => Ok(()),
        Rights::Tenant(_) => {
            Err(Failure::denied(format!("{} may not view cluster-wide information", caller.subject))
                .hint(OPERATOR_HINT))
        }
    }
}

/// Only operators and local root may control this daemon.
pub fn check_daemon_access(caller: &Caller) -> Result<(), Failure> {
    check_cluster_read(caller)
}

/// Allows operators and tokens of any tenant, but not root on a worker.
pub fn require_operator_or_tenant(caller: &Caller) -> Result<(), Failure> {
    if matches!(caller.rights, Rights::Tenant(_)) { Ok(()) } else { require_operator(caller) }
}

/// Allows operators, and tokens of this tenant or one of its ancestors.
///
/// # Errors
/// `denied` for root on a worker. Other callers get `not-found`, as if the tenant did not exist.
pub(crate) fn check_tenant(auth: &dyn Authenticator, caller: &Caller, tenant: &Name) -> Result<(), Failure> {
    match &caller.rights {
        Rights::Operator => Ok(()),
        Rights::Tenant(root) if root == tenant || auth.is_in_subtree(tenant, root) => Ok(()),
        Rights::Tenant(root) => Err(Failure::not_found("tenant", tenant)
            .hint(format!("this token belongs to tenant {root}; pass --tenant {root}"))),
        Rights::Node(_) => Err(Failure::denied(format!(
            "{} cannot access tenant {tenant}, since this node is a worker",
            caller.subject
        ))
        .hint(OPERATOR_HINT)),
    }
}

/// Checks one resource of an already authorized tenant. A service-scoped token may access only its services and
/// apps, their machines, and images.
///
/// # Errors
/// `not-found`, as if the resource did not exist.
pub(crate) fn check_resource(
    auth: &dyn Authenticator,
    caller: &Caller,
    tenant: &Name,
    (kind, name): (&str, &Name),
) -> Result<(), Failure> {
    let is_own = match kind {
        _ if caller.services.is_empty() => true,
        "image" => true,
        "service" | "app" => caller.services.contains(name),
        "machine" => auth.service_of(tenant, name).is_some_and(|service| caller.services.contains(&service)),
        _ => false,
    };
    if is_own { Ok(()) } else { Err(Failure::not_found(kind, name)) }
}

/// Restricts a service-scoped token to the fields that affect only its service.
pub fn check_service_fields<'a>(caller: &Caller, mut changed: impl Iterator<Item = &'a String>) -> Result<(), Failure> {
    match changed.find(|field| !caller.services.is_empty() && !SERVICE_SCOPED_FIELDS.contains(&field.as_str())) {
        None => Ok(()),
        Some(field) => {
            let message =
                format!("{} is limited to specific services and may not change the field {field}", caller.subject);
            Err(Failure::denied(message).hint("use a token that was created without --service"))
        }
    }
}

#[cfg(test)]
mod tests;
