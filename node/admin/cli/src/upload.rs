//! Uploads large content in chunks, skipping those that the cluster already has.
//!
//! Chunk boundaries depend on the content, so an edit changes only the chunks around it.
#![expect(clippy::disallowed_methods, reason = "reads the user's files, which no seam covers")]

use std::io::{self, Read};

use fabric::{Digest, human};
use fastcdc::v2020::StreamCDC;
use smartnode_api_types::limits::{API_BULK_TIMEOUT, UPLOAD_CHUNK_BYTES_MAX};
use smartnode_api_types::ops;
use smartnode_api_types::types::Chunks;
use smartnode_settings::error::Result;
use tokio::sync::mpsc;

use super::progress::Progress;
use super::session::Session;

/// Number of chunk digests per request that asks the node which chunks are missing.
const BATCH_SIZE: usize = 8;

/// Uploads `content` and returns the digests of its chunks. `label` names it in progress messages.
pub(crate) async fn upload(session: &Session, label: &str, content: impl Read + Send + 'static) -> Result<Vec<String>> {
    let (sender, mut chunks) = mpsc::channel(BATCH_SIZE);
    tokio::task::spawn_blocking(move || {
        let max = UPLOAD_CHUNK_BYTES_MAX;
        for chunk in StreamCDC::new(content, max / 8, max / 2, max) {
            let chunk = chunk.map(|chunk| (Digest::of(&chunk.data).to_string(), chunk.data)).map_err(io::Error::from);
            if sender.blocking_send(chunk).is_err() {
                return;
            }
        }
    });
    let (mut client, progress) = (session.client.duplicate(), Progress::new(session.global.quiet));
    client.timeout = API_BULK_TIMEOUT;
    let (mut digests, mut next) = (Vec::new(), Vec::new());
    let (mut sent, mut reused) = (0, 0);
    while chunks.recv_many(&mut next, BATCH_SIZE).await > 0 {
        let batch: Vec<(String, Vec<u8>)> = next.drain(..).collect::<io::Result<_>>()?;
        let request = Chunks { chunks: batch.iter().map(|(digest, _)| digest.clone()).collect() };
        let mut missing = client.call(ops::ListMissingChunks::at(session.tenant()).body(&request)).await?;
        for (digest, content) in batch {
            let is_missing = missing.chunks.contains(&digest);
            *if is_missing { &mut sent } else { &mut reused } += content.len() as u64;
            if is_missing {
                missing.chunks.retain(|other| *other != digest);
                client.call_only(ops::PutChunk::at(session.tenant(), &digest).bytes(content)).await?;
            }
        }
        digests.extend(request.chunks);
        if digests.len() > 1 {
            progress.update(&format!("uploading {label}: {}", human::bytes(sent + reused)));
        }
    }
    drop(progress);
    if digests.len() > 1 {
        session.info(&format!("{label}: {} uploaded, {} reused", human::bytes(sent), human::bytes(reused)));
    }
    Ok(digests)
}
