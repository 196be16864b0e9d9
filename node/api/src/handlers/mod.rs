//! HTTP handlers. Each parses a request, checks permissions, calls the backend and builds the response.

pub mod access;
pub mod apps;
pub mod backup;
pub mod ca;
pub mod chunks;
pub mod cluster;
pub mod disks;
pub mod history;
pub mod images;
pub mod ingress;
pub mod kv;
pub mod logins;
pub mod logs;
pub mod machines;
pub mod networks;
pub mod nodes;
pub mod projects;
pub mod reach;
pub mod retained;
pub mod secrets;
pub mod service;
pub mod sessions;
pub mod sinks;
pub mod streams;
pub mod tenant_policy;
pub mod tenants;
pub mod terminals;
mod update;
pub mod usage;
pub mod volumes;

use fabric::ids::NodeId;
use fabric::model::Name;

use crate::backend::{Caller, ClusterBackend, Read, Result, Rights};
use crate::extract::Params;
use crate::rights;
use crate::shared::{ACCESS_REVOKED, ResourcePath, StreamSlot};
pub use crate::shared::{RemoteAddress, Shared};

#[cfg(test)]
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "describes parameters in the OpenAPI document")]
struct TenantScope {
    /// The tenant. Defaults to the caller's tenant, or to the whole cluster for operators.
    tenant: Option<String>,
}

impl Shared {
    /// Resolves and authorizes the `tenant` query parameter. `None` means the whole cluster.
    fn scope(&self, caller: &Caller, params: &Params) -> Result<Option<Name>> {
        match (params.get::<String>("tenant", "a name")?, &caller.rights) {
            (Some(tenant), _) => self.tenant(caller, &tenant).map(Some),
            (None, Rights::Tenant(own)) => Ok(Some(own.clone())),
            (None, _) => rights::require_operator(caller).map(|()| None),
        }
    }
}

/// Id of the node that a spec names.
async fn resolve_node(cluster: &dyn ClusterBackend, caller: &Caller, node: Option<&String>) -> Result<Option<NodeId>> {
    let Some(node) = node else { return Ok(None) };
    rights::check_node_choice(caller, true)?;
    let read = Read { caller: caller.clone(), linearizable: false };
    Ok(Some(cluster.node(&read, node).await?.item.record.id))
}
