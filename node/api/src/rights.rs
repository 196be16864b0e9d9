//! Authorization at the admin port, in two steps. Before every handler, [`roles::operation`] asks the table whether the role
//! of the caller allows the operation. Then the handler checks whose things it is about, by the functions below. The
//! ledger's leader checks the tenant of each command again.
//!
//! Things of other tenants look as if they did not exist.

pub mod roles;
mod table;

use fabric::model::{MachineOptions, Name};

use super::backend::{Backend, Caller, Read, Rights};
use super::failure::Failure;

const OPERATOR_HINT: &str = "run it as root on a node with role voter, or name an operator's token by --token-file";

/// Fields of a service's specification that a token for this service alone may change. The others reach things that other
/// services have, too, such as volumes, secrets and names in networks.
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

/// Operators only.
///
/// # Errors
/// `denied`.
pub fn require_operator(caller: &Caller) -> Result<(), Failure> {
    match caller.rights {
        Rights::Operator => Ok(()),
        _ => Err(Failure::denied(format!("{} is not an operator", caller.subject)).hint(OPERATOR_HINT)),
    }
}

/// Capabilities and devices, which reach beyond a machine's own namespaces: operators. Others may keep those that the
/// machine has already.
///
/// # Errors
/// `denied`; the hint names the fields.
pub fn check_privileges(caller: &Caller, current: &MachineOptions, desired: &MachineOptions) -> Result<(), Failure> {
    let is_new = (&current.cap_add, &current.devices) != (&desired.cap_add, &desired.devices);
    if caller.rights == Rights::Operator || !is_new || !desired.is_privileged() {
        return Ok(());
    }
    let message = format!("{} may not give machines devices or further capabilities", caller.subject);
    Err(Failure::denied(message).hint("leave out devices and cap_add, or ask an operator"))
}

/// The choice of a node, if the request names one: operators, and root of any node. Tenants do not learn which nodes there
/// are.
///
/// # Errors
/// `denied`.
pub fn check_node_choice(caller: &Caller, is_named: bool) -> Result<(), Failure> {
    if !is_named || !matches!(caller.rights, Rights::Tenant(_)) {
        return Ok(());
    }
    Err(Failure::denied(format!("{} may not choose a node", caller.subject)).hint("name none: the cluster chooses"))
}

/// Reads of the cluster: operators and root of any node.
///
/// # Errors
/// `denied`.
pub fn check_cluster_read(caller: &Caller) -> Result<(), Failure> {
    match caller.rights {
        Rights::Operator | Rights::Node(_) => Ok(()),
        Rights::Tenant(_) => {
            Err(Failure::denied(format!("{} may not see the cluster", caller.subject)).hint(OPERATOR_HINT))
        }
    }
}

/// The daemon itself: operators, and root of the node.
///
/// # Errors
/// `denied`.
pub fn check_daemon_access(caller: &Caller) -> Result<(), Failure> {
    check_cluster_read(caller)
}

/// Writes about a node: operators, and root of that node.
///
/// # Errors
/// `denied`; `not-found`.
pub async fn check_node_write(backend: &dyn Backend, caller: &Caller, node: &str) -> Result<(), Failure> {
    let Rights::Node(own) = caller.rights else { return require_operator(caller) };
    let read = Read { caller: caller.clone(), linearizable: false };
    if backend.node(&read, node).await?.item.record.id == own {
        return Ok(());
    }
    Err(Failure::denied(format!("{} may command that node alone, not {node:?}", caller.subject)).hint(OPERATOR_HINT))
}

/// Things of tenants in general: operators and tokens of tenants. Root on a worker has the rights of neither.
///
/// # Errors
/// `denied`.
pub fn check_any_tenant(caller: &Caller) -> Result<(), Failure> {
    if matches!(caller.rights, Rights::Tenant(_)) { Ok(()) } else { require_operator(caller) }
}

/// Everything of a tenant: operators, and tokens of it or of a tenant above it.
///
/// # Errors
/// `denied` for root of a worker. For others `not-found`, as for a tenant that does not exist.
pub fn check_tenant(backend: &dyn Backend, caller: &Caller, tenant: &Name) -> Result<(), Failure> {
    match &caller.rights {
        Rights::Operator => Ok(()),
        Rights::Tenant(root) if root == tenant || backend.is_below(tenant, root) => Ok(()),
        Rights::Tenant(_) => Err(Failure::not_found("tenant", tenant)),
        Rights::Node(_) => {
            Err(Failure::denied(format!("{} has no rights in tenant {tenant}", caller.subject)).hint(OPERATOR_HINT))
        }
    }
}

/// One thing of a tenant in which the caller has rights. A token for single services gets these, their machines, and
/// images.
///
/// # Errors
/// `not-found`, as for a thing that does not exist.
pub fn check_resource(
    backend: &dyn Backend,
    caller: &Caller,
    tenant: &Name,
    (kind, name): (&str, &Name),
) -> Result<(), Failure> {
    let is_own = match kind {
        _ if caller.services.is_empty() => true,
        "image" => true,
        "service" => caller.services.contains(name),
        "machine" => backend.service_of(tenant, name).is_some_and(|service| caller.services.contains(&service)),
        _ => false,
    };
    if is_own { Ok(()) } else { Err(Failure::not_found(kind, name)) }
}

/// Changes of these fields of a service. A token for this service alone may change what only this service has.
///
/// # Errors
/// `denied`, with the field.
pub fn check_service_fields<'a>(caller: &Caller, mut changed: impl Iterator<Item = &'a String>) -> Result<(), Failure> {
    match changed.find(|field| !caller.services.is_empty() && !SERVICE_SCOPED_FIELDS.contains(&field.as_str())) {
        None => Ok(()),
        Some(field) => {
            let message = format!("{} is for single services, and may not change their {field}", caller.subject);
            Err(Failure::denied(message).hint("use a token for the whole tenant"))
        }
    }
}

#[cfg(test)]
mod tests;
