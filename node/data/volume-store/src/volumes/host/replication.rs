//! Connects copies to their primary, and receives syncs.

use async_trait::async_trait;
use fabric::{NodeId, Refusal, VolumeId};
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{self, Pipe, read_frame, write_record};
use tokio::sync::Notify;

use super::receiving::ReceivingCopy;
use super::{HostVolumes, SYNC_TIMEOUT, integrity, is_in_use};
use crate::volumes::incoming::{IncomingCopy, replay};
use crate::volumes::messages::VolumeMeta;
use crate::volumes::traits::VolumeReplication;
use crate::volumes::{CopyHelloV1, LagLimit, SetSync, Stamp, SyncResult, VolumeError, block_store, journal, retained};

#[async_trait]
impl VolumeReplication for HostVolumes {
    async fn connect_copy(&self, volume: VolumeId, node: NodeId, copy: Pipe) -> Result<(), VolumeError> {
        let state = self.state(volume);
        let tracer = self.get_or_open_tracer();
        let live = state.live.clone().lock_owned().await;
        self.check_undamaged(volume).await?;
        let watched =
            self.run_locked(volume, live, move |dir, live| Ok(integrity::start_tracing(dir, live, tracer.as_ref())?));
        let ((), mut live) = watched.await?;
        let mut joined = live.connect_copy(&self.dir(volume), node, copy, &mut state.preempt.subscribe()).await;
        if joined.is_ok() {
            joined = self.verify_primary(volume, &mut live, node).await;
        }
        if joined.is_err() {
            // Releases the device, which was opened only for this copy.
            drop(live.disconnect_copy(node));
        }
        joined
    }

    async fn disconnect_copy(&self, volume: VolumeId, node: NodeId) {
        let pipe = self.state(volume).live.clone().lock_owned().await.disconnect_copy(node);
        if let Some(mut pipe) = pipe {
            let _ = stream::finish(&mut pipe.writer).await;
        }
    }

    async fn sync_set(&self, set: &SetSync<'_>) -> Result<Vec<SyncResult>, VolumeError> {
        self.send_set(set).await
    }

    async fn sync_remote(&self, set: &SetSync<'_>, ids: &[VolumeId]) -> Result<Vec<SyncResult>, VolumeError> {
        self.send_to_site(set, ids).await
    }

    async fn limit_lag(&self, volumes: &[VolumeId], limit: &(dyn Fn() -> LagLimit + Sync), sync_now: &Notify) {
        self.run_lag_policy(volumes, limit, sync_now).await;
    }

    async fn wait_applied(&self, volume: VolumeId, node: NodeId) {
        let state = self.state(volume);
        let mut live = state.live.lock().await;
        live.wait_applied(node, &mut state.preempt.subscribe()).await;
    }

    async fn unsent_bytes(&self, volume: VolumeId) -> Result<u64, VolumeError> {
        self.state(volume).live.clone().lock_owned().await.unsent_bytes().await
    }

    async fn demote_to_copy(&self, volume: VolumeId, stamp: Stamp) -> Result<(), VolumeError> {
        let saved = self.with_volume(volume, move |dir, _| match dir.meta()?.epoch == stamp.epoch {
            true => Ok(dir.set_meta(VolumeMeta { epoch: stamp.epoch, stamp: Some(stamp) })?),
            false => Ok(()),
        });
        saved.await.map(drop)
    }

    async fn receive(&self, volume: VolumeId, mut primary: Pipe, space: SpaceCheck<'_>) -> Result<(), VolumeError> {
        let root = self.root.clone();
        let opened = self.with_volume(volume, move |dir, live| {
            if is_in_use(dir)? {
                return Err(VolumeError::InUse);
            }
            block_store::release(dir, live)?;
            live.close();
            live.received_generation = live.generation;
            let mut copy = IncomingCopy::open(dir.clone())?;
            if copy.stamp().is_none() {
                copy.set_seed(retained::find_seed(&root, volume));
            }
            copy.free_journal_in_steps(journal::STEP_BYTES);
            Ok((copy, live.generation))
        });
        let ((copy, generation), live) = opened.await?;
        drop(live);
        write_record(&mut primary.writer, &CopyHelloV1 { stamp: copy.stamp() }).await?;
        stream::flush(&mut primary.writer).await?;
        let mut receiving =
            ReceivingCopy { copy, generation, live: self.state(volume).live.clone(), throttle: self.throttle.clone() };
        while let Some(frame) = read_frame(&mut primary.reader, SYNC_TIMEOUT).await? {
            receiving = match self.dispatch(receiving, &frame, &mut primary, &mut *space).await {
                Err(error) if error.is_disk_full() => {
                    // Send the reason to the primary even if freeing the space fails.
                    let _ = self.discard_partial_copy(volume, generation).await;
                    write_record(&mut primary.writer, &Refusal::from(&error)).await?;
                    stream::finish(&mut primary.writer).await?;
                    return Err(error);
                }
                result => result?,
            };
        }
        drop(receiving);
        self.schedule_cleanup(volume, generation);
        Ok(())
    }

    async fn complete_copy(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let completed = self.with_volume(volume, move |dir, live| {
            block_store::release(dir, live)?;
            live.close();
            Ok(replay(dir)?)
        });
        completed.await.map(drop)
    }
}
