//! The handlers that the server binds itself. Each parses a request, checks permissions, calls a backend and builds the
//! response. The declarations in [`crate::ops`] describe their behaviour. The modules share the imports of this file.

pub(crate) mod access;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod disks;
pub(crate) mod history;
pub(crate) mod images;
pub(crate) mod ingress;
pub(crate) mod kv;
pub(crate) mod machines;
pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod retained;
pub(crate) mod secrets;
pub(crate) mod service;
pub(crate) mod sessions;
pub(crate) mod streams;
pub(crate) mod tenants;
pub(crate) mod terminals;
pub(crate) mod update;
pub(crate) mod volumes;

use axum::http::StatusCode;
use fabric::NodeId;
use fabric::model::Name;

use crate::backend::{Caller, ClusterBackend, Query, Read, Result, Rights, Write};
use crate::extract::{JsonBody, Params, PathParams};
use crate::failure::Failure;
use crate::ops::{self, Accepts, TenantScope};
use crate::respond::{Accepted, ApiResult, Json, OrNoContent, WithEtag};
use crate::rights;
use crate::route::{Route, bind};
use crate::shared::{ACCESS_REVOKED, ResourcePath, StreamSlot, TenantPath};
pub(crate) use crate::shared::{ApiState, HandlerState, RemoteAddress};
use crate::types::NodeName;

impl ApiState {
    /// Resolves and authorizes the `tenant` query parameter. `None` means the whole cluster.
    pub fn tenant_scope(&self, caller: &Caller, params: &Params<impl Accepts<TenantScope>>) -> Result<Option<Name>> {
        match (params.get::<String>(TenantScope::TENANT, "a name")?, &caller.rights) {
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
