//! Admin API handlers for recovery from quorum loss, and for cluster backups.

use std::convert::Infallible;
use std::sync::{Arc, Weak};

use futures_util::StreamExt;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateBackup, RecoverLedger, Recovery, VolumeBackups};

use crate::backup::ClusterBackups;

pub(crate) fn routes(handle: &Weak<ClusterBackups>) -> Vec<Route> {
    vec![
        bind_method(ops::RecoverLedger, handle, ClusterBackups::handle_recover_ledger),
        bind_method(ops::BackUpCluster, handle, ClusterBackups::handle_back_up_cluster),
        bind_method(ops::GetClusterSchedule, handle, ClusterBackups::handle_get_cluster_schedule),
    ]
}

impl ClusterBackups {
    async fn handle_recover_ledger(
        self: Arc<Self>,
        write: Write,
        JsonBody(request): JsonBody<RecoverLedger>,
    ) -> Result<Json<Recovery>> {
        require_operator(&write.caller)?;
        if request.dead.is_empty() {
            return Err(Failure::invalid("dead", "[]", "at least one permanently lost node"));
        }
        Ok(Json(self.recover(&write, &request.dead).await?))
    }

    async fn handle_back_up_cluster(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        JsonBody(request): JsonBody<CreateBackup>,
    ) -> Result<Response> {
        require_operator(&read.caller)?;
        let StreamSlot { permit, revoked } = api.stream_slot(&read.caller)?;
        let frames = self.backup(request).await?;
        let body = Body::from_stream(frames.take_until(revoked).map(move |frame| {
            let _permit = &permit;
            Ok::<_, Infallible>(frame)
        }));
        Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
    }

    async fn handle_get_cluster_schedule(self: Arc<Self>, read: Read) -> Result<Json<VolumeBackups>> {
        require_operator(&read.caller)?;
        Ok(Json(self.backup_schedule().await?))
    }
}
