//! Sends images to peers: the server's side of [`super::fetch`].

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use fabric::wire::WireError;
use fabric::{Code, Digest, Refusal};
use futures_util::{StreamExt, stream as futures};
use smartnode_data_io::stream::{
    self, ChunkRequestV1, IDLE_TIMEOUT, SharedWrite, StreamError, blocking, read_frame, read_record, write_record,
    write_shared_block,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;

use super::limits::*;
use super::manifest::ImageRequestV1;
use super::store::Store;

#[derive(Debug, Clone)]
pub struct Server {
    store: Store,
    slots: Arc<Semaphore>,
}

impl Server {
    pub fn new(store: Store) -> Self {
        Server { store, slots: Arc::new(Semaphore::new(SERVED_PEERS_MAX)) }
    }

    /// Serves one stream until the peer closes it. Images in `withheld` are denied, so the peer does not learn their
    /// chunk digests.
    ///
    /// # Errors
    /// When the stream breaks or the peer violates the protocol.
    pub async fn serve(
        &self,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut impl SharedWrite,
        withheld: &BTreeSet<Digest>,
    ) -> Result<(), StreamError> {
        let request: ImageRequestV1 = read_record(reader, IDLE_TIMEOUT).await?;
        if withheld.contains(&request.digest) {
            return refuse(
                writer,
                Refusal::new(Code::Denied, "a worker can fetch this image only for a machine assigned to it"),
            )
            .await;
        }
        let Ok(_slot) = self.slots.try_acquire() else {
            return refuse(writer, Refusal::new(Code::Busy, "too many concurrent image transfers on this node")).await;
        };
        let store = self.store.clone();
        match blocking(move || store.read_record(&request.digest)).await? {
            Ok(record) => stream::write_frame(writer, &record).await?,
            Err(error) => return refuse(writer, Refusal::new(Code::ImageNotHere, error.to_string())).await,
        }
        stream::flush(writer).await?;
        while let Some(frame) = read_frame(reader, IDLE_TIMEOUT * 3).await? {
            let chunk_request: ChunkRequestV1 = stream::decode(&frame)?;
            if chunk_request.chunks.len() > REQUEST_CHUNKS_MAX {
                return Err(WireError::Body.into());
            }
            let store = self.store.clone();
            let chunks = futures::iter(chunk_request.chunks).map(move |digest| {
                let store = store.clone();
                blocking(move || store.read_chunk(&digest))
            });
            let mut chunks = pin!(chunks.buffered(READ_AHEAD));
            while let Some(chunk) = chunks.next().await {
                write_shared_block(writer, chunk?.ok().map(Bytes::from)).await?;
            }
            stream::flush(writer).await?;
        }
        stream::finish(writer).await
    }
}

async fn refuse(writer: &mut (impl AsyncWrite + Unpin), refusal: Refusal) -> Result<(), StreamError> {
    write_record(writer, &refusal).await?;
    stream::finish(writer).await
}
