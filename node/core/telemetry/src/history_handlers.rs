//! Admin API handlers for the resource usage history of machines.

use std::sync::{Arc, Weak};

use smartnode_api::handler::*;
use smartnode_api_types::backend::{HistoryScope, Read, Result};
use smartnode_api_types::ops;
use smartnode_api_types::types::{History, TimeArg};

use crate::handle::Telemetry;

const DEFAULT_SINCE: TimeArg = TimeArg::Ago(3_600_000);

pub(crate) fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    vec![
        bind_method(ops::GetClusterHistory, handle, Telemetry::handle_get_cluster_history),
        bind_method(ops::GetNodeHistory, handle, Telemetry::handle_get_node_history),
        bind_method(ops::GetTenantHistory, handle, Telemetry::handle_get_tenant_history),
        bind_method(ops::GetServiceHistory, handle, Telemetry::handle_get_service_history),
        bind_method(ops::GetMachineHistory, handle, Telemetry::handle_get_machine_history),
    ]
}

impl Telemetry {
    async fn query_history(
        &self,
        read: &Read,
        params: &Params<impl ops::Accepts<ops::HistoryOptions>>,
        scope: HistoryScope,
    ) -> Result<Json<History>> {
        let since = params.get::<TimeArg>(
            ops::HistoryOptions::SINCE,
            "a duration such as 24h, or a time such as 2026-01-31T12:00:00Z",
        )?;
        let from_ms = since.unwrap_or(DEFAULT_SINCE).to_unix_ms(self.agent.wall_ms());
        Ok(Json(self.history(read, &scope, from_ms).await?))
    }

    async fn handle_get_cluster_history(
        self: Arc<Self>,
        read: Read,
        params: Params<ops::GetClusterHistory>,
    ) -> Result<Json<History>> {
        require_operator(&read.caller)?;
        self.query_history(&read, &params, HistoryScope::Cluster).await
    }

    async fn handle_get_node_history(
        self: Arc<Self>,
        read: Read,
        params: Params<ops::GetNodeHistory>,
        PathParams(node): PathParams<String>,
    ) -> Result<Json<History>> {
        require_operator(&read.caller)?;
        let node = self.requests.node(&read, &node).await?.item.record.id;
        self.query_history(&read, &params, HistoryScope::Node(node)).await
    }

    async fn handle_get_tenant_history(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetTenantHistory>,
        tenant: TenantPath,
    ) -> Result<Json<History>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        self.query_history(&read, &params, HistoryScope::Tenant(tenant)).await
    }

    async fn handle_get_service_history(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetServiceHistory>,
        path: ResourcePath,
    ) -> Result<Json<History>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "service", &path)?;
        self.query_history(&read, &params, HistoryScope::Service(tenant, name)).await
    }

    async fn handle_get_machine_history(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetMachineHistory>,
        path: ResourcePath,
    ) -> Result<Json<History>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        self.query_history(&read, &params, HistoryScope::Machine(tenant, name)).await
    }
}
