//! Moves synchronous volumes. The destination becomes an in-sync copy, so the last step is a flush.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::VolumeRecord;
use fabric::{Code, Digest, NodeId, Refusal, VolumeId};
use futures_util::future::{join_all, try_join_all};
use smartnode_data_io::stream::StreamError;
use smartnode_sync_volumes::Progress;
use smartnode_volume_store::transfer::{LayerSender, PreparedLayer, SendError};
use tokio::time::{Instant, sleep};

use super::store;
use crate::copy_lag::describe_problem;
use crate::lookup::served_by;
use crate::manager::VolumeManager;
use crate::sets::members_on_node;

/// How long the destination may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) fn send_error(refusal: Refusal) -> SendError {
    SendError::Stream(StreamError::Refused(refusal))
}

pub(crate) struct SyncTransfer {
    pub manager: Arc<VolumeManager>,
    pub volumes: Vec<VolumeId>,
    pub to: NodeId,
}

impl SyncTransfer {
    /// The data that the destination lacks for a volume's placement group, whose copies are admitted together.
    fn remaining_bytes(&self, id: VolumeId) -> u64 {
        let (cluster, servers) = (&self.manager.cluster, &self.manager.servers);
        let remaining = |volume: &VolumeRecord| match servers
            .report(volume.id, volume.current_sync()?.epoch)?
            .copies
            .get(&self.to)?
            .progress
        {
            Progress::Copying { remaining_bytes } => Some(remaining_bytes),
            _ => None,
        };
        cluster.ledger().read(|state| members_on_node(state, id, cluster.me()).into_iter().filter_map(remaining).sum())
    }

    async fn wait_in_sync(&self, id: VolumeId) -> Result<(), Refusal> {
        let (manager, cluster) = (&self.manager, &self.manager.cluster);
        let (mut least_bytes, mut progressed_at) = (u64::MAX, Instant::now());
        loop {
            let found = cluster.ledger().read(|state| {
                let volume = state.volumes.get(&id)?;
                served_by(volume, cluster.me()).map(|sync| (volume.name.clone(), sync.epoch, sync.is_in_sync(self.to)))
            });
            let (name, epoch, is_in_sync) =
                found.ok_or_else(|| Refusal::new(Code::Volume, "a volume changed during its transfer"))?;
            let report = manager.servers.report(id, epoch).unwrap_or_default();
            if is_in_sync && report.copies.get(&self.to).is_some_and(|copy| copy.progress == Progress::Current) {
                return Ok(());
            }
            if let Some(bytes) = Some(self.remaining_bytes(id)).filter(|bytes| (1..least_bytes).contains(bytes)) {
                (least_bytes, progressed_at) = (bytes, Instant::now());
            }
            let tracked = manager.replication.copies_of(id).all.into_iter().find(|copy| copy.node == self.to);
            let is_full = tracked.iter().flat_map(|copy| &copy.lag).any(|lag| lag.code == Code::DiskFull);
            let is_member = report.copies.contains_key(&self.to);
            if (is_full && is_member) || progressed_at.elapsed() >= STALL_TIMEOUT {
                let problem = tracked.and_then(|copy| describe_problem(&copy, |node| cluster.node_name(node)));
                let problem = problem.unwrap_or_else(|| "the destination makes no progress".to_owned());
                let code = if is_full { Code::DiskFull } else { Code::Volume };
                return Err(Refusal::new(code, format!("failed to copy volume {name}: {problem}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[async_trait]
impl LayerSender for SyncTransfer {
    async fn sync(&mut self) -> Result<Duration, SendError> {
        self.manager.servers.placement_wanted.notify_waiters();
        try_join_all(self.volumes.iter().map(|id| self.wait_in_sync(*id))).await.map_err(send_error)?;
        Ok(Duration::ZERO)
    }

    async fn sync_once(&mut self) -> Result<Duration, SendError> {
        self.sync().await
    }

    async fn prepare_stop(&mut self) {
        join_all(self.volumes.iter().map(|id| self.manager.store.drop_cache(*id))).await;
    }

    async fn finish(self: Box<Self>) -> Result<PreparedLayer, SendError> {
        join_all(self.volumes.iter().map(|id| self.manager.store.wait_unmounted(*id))).await;
        self.finish_paused().await
    }

    /// The ledger refuses the switch if the destination is dropped afterwards.
    async fn finish_paused(mut self: Box<Self>) -> Result<PreparedLayer, SendError> {
        let volumes = store(&self.manager).map_err(send_error)?;
        try_join_all(self.volumes.iter().map(|id| volumes.flush(*id)))
            .await
            .map_err(|error| send_error(error.into()))?;
        self.sync().await?;
        Ok(PreparedLayer { digest: Digest::default(), sent_bytes: 0, passes: Vec::new() })
    }
}
