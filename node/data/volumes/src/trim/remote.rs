//! Forwards a trim to the volume's primary and relays its progress. A stream has no deadline, unlike an RPC.

use std::time::Duration;

use fabric::model::VolumePrimary;
use fabric::{Code, ConnectionClass, Refusal, RpcKind, StreamRequest, VolumeId, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{
    Progress, Starting, accept_or_refuse, decode_message, read_frame, require_started, require_voter,
};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;

use super::{TrimResultV1, run_local};
use crate::manager::VolumeManager;

/// Requests a trim from a volume's primary.
pub(crate) const TRIM_VOLUME: RpcKind = 1070;
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrimRequestV1 {
    pub volume: VolumeId,
    /// The primary's epoch.
    pub epoch: u64,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub enum TrimProgressV1 {
    /// The thousandths that are done.
    Running(u32),
    Done(TrimResultV1),
    Failed(Refusal),
}

records!(TrimRequestV1 = (1070, 1), TrimProgressV1 = (1071, 1));

/// Trims a volume on its primary, unless the client cancels the operation.
pub(crate) async fn run_on_primary(
    manager: &VolumeManager,
    volume: VolumeId,
    primary: VolumePrimary,
    progress: &Progress,
) -> Result<TrimResultV1, Refusal> {
    progress.set_phase("trimming", 0);
    let (cluster, meter) = (&manager.cluster, progress.meter());
    let report = |permille: u32| meter.set(permille);
    let trimming = async {
        if primary.node == cluster.me() {
            return run_local(manager, (volume, primary.epoch), &report).await;
        }
        let header = wire::encode(&TrimRequestV1 { volume, epoch: primary.epoch });
        let mut stream =
            cluster.open_stream(primary.node, ConnectionClass::Bulk, TRIM_VOLUME, header, OPEN_TIMEOUT).await?;
        while let Ok(Some(frame)) = read_frame(&mut stream).await {
            match decode_message::<TrimProgressV1>(&frame)? {
                TrimProgressV1::Running(permille) => report(permille.min(1000)),
                TrimProgressV1::Done(result) => return Ok(result),
                TrimProgressV1::Failed(refusal) => return Err(refusal),
            }
        }
        Err(Refusal::new(Code::Unreachable, "lost the connection to the volume's node during the trim"))
    };
    tokio::select! {
        biased;
        () = progress.cancelled.cancelled() => Err(Refusal::new(Code::Cancelled, "the trim was cancelled")),
        result = trimming => result,
    }
}

/// Serves [`TRIM_VOLUME`].
pub(crate) async fn serve(starting: Starting<VolumeManager>, request: StreamRequest) {
    let prepared = async {
        require_voter(request.peer)?;
        let (manager, params) = (require_started(&starting)?, decode_message::<TrimRequestV1>(&request.header)?);
        Ok::<_, Refusal>((manager, params))
    };
    let prepared = prepared.await;
    let Some((mut stream, (manager, params))) = accept_or_refuse(request, prepared).await else { return };
    let (sender, mut reports) = watch::channel(0);
    let report = |permille: u32| {
        sender.send_if_modified(|last| std::mem::replace(last, permille) != permille);
    };
    let trimming = async {
        // A stale replica could show this node as the primary.
        manager.cluster.ledger().linearizable().await?;
        run_local(&manager, (params.volume, params.epoch), &report).await
    };
    let abandoned = stream.writer.abandoned();
    tokio::pin!(trimming, abandoned);
    let result = loop {
        tokio::select! {
            biased;
            result = &mut trimming => break result,
            () = &mut abandoned => return,
            _ = reports.changed() => {}
        }
        let permille = *reports.borrow_and_update();
        let _ = stream.write_all(&wire::encode(&TrimProgressV1::Running(permille))).await;
    };
    let _ = stream.write_all(&wire::encode(&result.map_or_else(TrimProgressV1::Failed, TrimProgressV1::Done))).await;
    let _ = stream.shutdown().await;
}
