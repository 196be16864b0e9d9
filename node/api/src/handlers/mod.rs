//! HTTP handlers. Each parses a request, checks permissions, calls the backend and builds the response.

pub(crate) mod access;
pub(crate) mod apps;
pub(crate) mod backup;
pub(crate) mod ca;
pub(crate) mod chunks;
pub(crate) mod cluster;
pub(crate) mod connectivity;
pub(crate) mod disks;
pub(crate) mod history;
pub(crate) mod images;
pub(crate) mod ingress;
pub(crate) mod kv;
pub(crate) mod lifecycle;
pub(crate) mod logins;
pub(crate) mod logs;
pub(crate) mod machines;
pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod projects;
pub(crate) mod retained;
pub(crate) mod secrets;
pub(crate) mod service;
pub(crate) mod sessions;
pub(crate) mod sinks;
pub(crate) mod sites;
pub(crate) mod streams;
pub(crate) mod tenant_policy;
pub(crate) mod tenants;
pub(crate) mod terminals;
mod update;
pub(crate) mod usage;
pub(crate) mod volume_backups;
pub(crate) mod volumes;

use fabric::ids::NodeId;
use fabric::model::Name;

use crate::backend::{Caller, ClusterBackend, Read, Result, Rights};
use crate::extract::Params;
use crate::rights;
use crate::shared::{ACCESS_REVOKED, ResourcePath, StreamSlot};
pub(crate) use crate::shared::{ApiState, HandlerState, RemoteAddress};
use crate::types::NodeName;

#[cfg(test)]
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "describes parameters in the OpenAPI document")]
struct TenantScope {
    /// The tenant. Defaults to the caller's tenant, or to the whole cluster for operators.
    tenant: Option<String>,
}

impl ApiState {
    /// Resolves and authorizes the `tenant` query parameter. `None` means the whole cluster.
    fn tenant_scope(&self, caller: &Caller, params: &Params) -> Result<Option<Name>> {
        match (params.get::<String>("tenant", "a name")?, &caller.rights) {
            (Some(tenant), _) => self.authorize_tenant(caller, &tenant).map(Some),
            (None, Rights::Tenant(own)) => Ok(Some(own.clone())),
            (None, _) => rights::require_operator(caller).map(|()| None),
        }
    }
}

/// Resolves the node name in a spec to its id, if the caller may choose nodes.
async fn resolve_node(
    cluster: &dyn ClusterBackend,
    caller: &Caller,
    node: Option<&NodeName>,
) -> Result<Option<NodeId>> {
    let Some(node) = node else { return Ok(None) };
    rights::check_node_choice(caller, true)?;
    let read = Read { caller: caller.clone(), linearizable: false };
    Ok(Some(cluster.node(&read, node).await?.item.record.id))
}
