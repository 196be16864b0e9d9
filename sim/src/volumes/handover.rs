//! Transfers of retained volumes and standbys. The stream carries only an index into the shared store.

use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{IDLE_TIMEOUT, Pipe, flush, read_record, write_record};
use smartnode_volume_store::{ContentId, CopyHelloV1, Stamp, VolumeError};

use super::{FakeVolumes, RetainedEntry, SYNC_BYTES};

impl FakeVolumes {
    pub(super) async fn send_stored(&self, content: ContentId, pipe: &mut Pipe) -> Result<(), VolumeError> {
        let sent = match content.retained {
            None => (self.stored(content.volume), None),
            Some(id) => {
                let entry = self.store.lock().retained.get(&self.me).and_then(|all| all.get(&id)).cloned();
                entry.map(|it| (it.stored, Some(it.retention))).ok_or(VolumeError::NotRetained)?
            }
        };
        let nonce = {
            let mut all = self.store.lock();
            all.sent.push(sent);
            all.sent.len() as u64 - 1
        };
        write_record(&mut pipe.writer, &CopyHelloV1 { stamp: Some(Stamp { epoch: 0, at_ms: 0, nonce }) }).await?;
        flush(&mut pipe.writer).await?;
        let _stored: CopyHelloV1 = read_record(&mut pipe.reader, IDLE_TIMEOUT).await?;
        Ok(())
    }

    pub(super) async fn receive_stored(
        &self,
        ContentId { volume, .. }: ContentId,
        pipe: &mut Pipe,
        space: SpaceCheck<'_>,
    ) -> Result<(), VolumeError> {
        let hello: CopyHelloV1 = read_record(&mut pipe.reader, IDLE_TIMEOUT).await?;
        if space(SYNC_BYTES).is_some_and(|available| available < SYNC_BYTES) {
            return Err(VolumeError::NoSpace);
        }
        let sent = hello.stamp.and_then(|stamp| self.store.lock().sent.get(stamp.nonce as usize).cloned());
        match sent.ok_or(VolumeError::NotRetained)? {
            (stored, None) => self.save(volume, stored),
            (stored, Some(retention)) => {
                let (id, entry) = (retention.id, RetainedEntry { volume, stored, retention });
                self.store.lock().retained.entry(self.me).or_default().insert(id, entry);
            }
        }
        write_record(&mut pipe.writer, &hello).await?;
        Ok(flush(&mut pipe.writer).await?)
    }
}
