//! Admin API handlers for drains, balancing, cancelled moves, and stopping or removing this node.

use std::sync::{Arc, Weak};

use fabric::limits::ABSENCE_MAX;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{DrainNode, LeaveCluster, Machine, StopNode};

use crate::migrator::Migrator;

pub(crate) fn routes(handle: &Weak<Migrator>) -> Vec<Route> {
    vec![
        bind_method(ops::StopNode, handle, Migrator::handle_stop_node),
        bind_method(ops::LeaveCluster, handle, Migrator::handle_leave_cluster),
        bind_method(ops::DrainNode, handle, Migrator::handle_drain_node),
        bind_method(ops::Balance, handle, Migrator::handle_balance),
        bind_method(ops::CancelMove, handle, Migrator::handle_cancel_move),
    ]
}

impl Migrator {
    async fn handle_stop_node(self: Arc<Self>, write: Write, JsonBody(stop): JsonBody<StopNode>) -> Result<StatusCode> {
        check_daemon_access(&write.caller)?;
        if stop.absence_ms > ABSENCE_MAX.as_millis() as u64 {
            return Err(Failure::invalid("absence_ms", stop.absence_ms, "at most one hour"));
        }
        if !write.dry_run {
            self.stop(&write.caller, stop.absence_ms).await?;
        }
        Ok(StatusCode::ACCEPTED)
    }

    async fn handle_leave_cluster(
        self: Arc<Self>,
        write: Write,
        JsonBody(leave): JsonBody<LeaveCluster>,
    ) -> Result<Accepted> {
        check_daemon_access(&write.caller)?;
        Ok(Accepted(self.leave(&write, leave).await?.into()))
    }

    async fn handle_drain_node(
        self: Arc<Self>,
        write: Write,
        PathParams(node): PathParams<String>,
        JsonBody(options): JsonBody<Option<DrainNode>>,
    ) -> Result<Accepted> {
        self.requests.check_node_write(&write.caller, &node).await?;
        let options = options.unwrap_or_default();
        options.check()?;
        Ok(Accepted(self.drain(&write, &node, options).await?.into()))
    }

    async fn handle_balance(self: Arc<Self>, write: Write) -> Result<Accepted> {
        require_operator(&write.caller)?;
        Ok(Accepted(self.balance(&write).await?.into()))
    }

    async fn handle_cancel_move(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Machine>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
        let view = self.cancel_move(&write, &tenant, &name).await?;
        Ok(WithEtag::ok(view.record.revision, view.into()))
    }
}
