//! Moves the content that syncs do not replicate: standbys of other sites, and retained data.

use std::time::Duration;

use fabric::{Refusal, RpcRouter, StreamRouter, VolumeId, random_bytes};
use smartnode_cluster::Starting;
use smartnode_data_io::space::usable_bytes;
use smartnode_data_io::stream::{Pipe, finish, write_record};
use smartnode_volume_store::ContentId;

use crate::manager::VolumeManager;

pub(crate) mod retained;
pub(crate) mod standbys;

/// The receiver may first consult the ledger.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<VolumeManager>) {
    router.on_with(standbys::STANDBY_VOLUMES, starting, |handle, _, body| standbys::serve_volumes(handle, body));
    streams.on_with(standbys::RECEIVE_STANDBY, starting, standbys::serve);
    router.on_with(retained::RETAINED_TARGETS, starting, retained::serve_targets);
    streams.on_with(retained::RECEIVE_RETAINED, starting, retained::serve);
    streams.on_with(retained::MOVE_RETAINED, starting, retained::serve_move);
}

async fn receive(manager: &VolumeManager, content: ContentId, pipe: &mut Pipe) -> Result<(), Refusal> {
    let staging = VolumeId(random_bytes(&*manager.cluster.seams().entropy));
    let _incoming = manager.replication.mark_incoming(staging);
    let mut claim = manager.agent.incoming_bytes().claim();
    let mut reserve = |needed| manager.agent.host().disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
    Ok(manager.store.receive_content(content, staging, pipe, &mut reserve).await?)
}

/// Ends the responding side of a stream, and sends the reason for a failure.
async fn close(pipe: &mut Pipe, result: Result<(), Refusal>) {
    if let Err(refusal) = result {
        tracing::info!(reason = %refusal, "failed to transfer volume data between nodes");
        let _ = write_record(&mut pipe.writer, &refusal).await;
    }
    let _ = finish(&mut pipe.writer).await;
}
