//! Connects simulated copies to their primary.

use async_trait::async_trait;
use fabric::{NodeId, VolumeId};
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{IDLE_TIMEOUT, Pipe, finish, read_record};
use smartnode_volume_store::traits::VolumeReplication;
use smartnode_volume_store::{CopyHelloV1, SetSync, SyncResult, VolumeError};

use super::FakeVolumes;

#[async_trait]
impl VolumeReplication for FakeVolumes {
    async fn connect_copy(&self, volume: VolumeId, node: NodeId, mut copy: Pipe) -> Result<(), VolumeError> {
        let _hello: CopyHelloV1 = read_record(&mut copy.reader, IDLE_TIMEOUT).await?;
        self.copies.lock().await.insert((volume, node), copy);
        Ok(())
    }

    async fn disconnect_copy(&self, volume: VolumeId, node: NodeId) {
        let removed = self.copies.lock().await.remove(&(volume, node));
        if let Some(mut pipe) = removed {
            let _ = finish(&mut pipe.writer).await;
        }
    }

    async fn sync_set(&self, set: &SetSync<'_>) -> Result<Vec<SyncResult>, VolumeError> {
        self.send_set(set, &set.members.iter().map(|member| member.volume).collect::<Vec<_>>()).await
    }

    async fn sync_remote(&self, set: &SetSync<'_>, remote_ids: &[VolumeId]) -> Result<Vec<SyncResult>, VolumeError> {
        self.send_set(set, remote_ids).await
    }

    async fn receive(&self, volume: VolumeId, primary: Pipe, free_space: SpaceCheck<'_>) -> Result<(), VolumeError> {
        self.check_unmounted(volume)?;
        self.receive_member(volume, primary, free_space).await
    }
}
