//! Transfers one image between sites, on one stream. The sender starts with the image's record. The receiver then
//! requests chunks, and ends with an empty request.
//!
//! Neither end trusts the other. The sender serves only this image's chunks. The receiver skips only chunks of the
//! tenant's own images, so that knowing a digest gives no access to another tenant's files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::human::with_causes;
use fabric::{Digest, Refusal};
use smartnode_data_io::stream::{
    self, ChunkRequestV1, IDLE_TIMEOUT, Pipe, StreamError, blocking, read_block, read_frame, read_record, write_block,
};

use super::image::{ContentV1, Image};
use super::limits::{REQUEST_BYTES_MAX, REQUEST_CHUNKS_MAX};
use super::session::Session;
use super::store::{FILE_OVERHEAD_BYTES, Store, StoreError};

/// The receiver flushes chunks between two requests, which can take minutes on a busy disk.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the other site sent an invalid image: {0}")]
    Invalid(String),
}

pub(super) async fn send(store: &Store, digest: Digest, pipe: &mut Pipe) -> Result<(), ExchangeError> {
    let reader = store.clone();
    let read =
        move || Ok::<_, StoreError>((reader.read_record(&digest)?, reader.image_chunks(&reader.read_image(&digest)?)?));
    let (record, chunks) = blocking(read).await??;
    stream::write_frame(&mut pipe.writer, &record).await?;
    loop {
        stream::flush(&mut pipe.writer).await?;
        let request: ChunkRequestV1 = read_record(&mut pipe.reader, REQUEST_TIMEOUT).await?;
        if request.chunks.is_empty() {
            return Ok(());
        }
        for chunk in request.chunks {
            let (reader, is_included) = (store.clone(), chunks.contains_key(&chunk));
            let content = blocking(move || is_included.then(|| reader.read_chunk(&chunk)).transpose()).await??;
            write_block(&mut pipe.writer, content.as_deref()).await?;
        }
    }
}

/// Splits chunks with their lengths into requests whose content fits in memory.
fn batches(mut chunks: &[(Digest, usize)]) -> Vec<&[(Digest, usize)]> {
    let mut found = Vec::new();
    while !chunks.is_empty() {
        let mut bytes = 0;
        let has_space = |(_, length): &&(Digest, usize)| {
            let before = bytes;
            bytes += length;
            before < REQUEST_BYTES_MAX
        };
        let count = chunks.iter().take(REQUEST_CHUNKS_MAX).take_while(has_space).count();
        found.extend(chunks.split_off(..count));
    }
    found
}

/// Stores the chunks that are not `known`, and adds them to it.
async fn download(
    mut session: Session,
    chunks: BTreeMap<Digest, usize>,
    known: &mut BTreeSet<Digest>,
    pipe: &mut Pipe,
) -> Result<Session, ExchangeError> {
    let is_needed =
        |(digest, length): &(Digest, usize)| !session.pin_and_check(digest, *length) || !known.contains(digest);
    let needed: Vec<(Digest, usize)> = chunks.into_iter().filter(is_needed).collect();
    session.store().check_space(needed.iter().map(|(_, length)| (length + FILE_OVERHEAD_BYTES) as u64).sum())?;
    for batch in batches(&needed) {
        let request = ChunkRequestV1 { chunks: batch.iter().map(|(digest, _)| *digest).collect() };
        stream::write_record(&mut pipe.writer, &request).await?;
        stream::flush(&mut pipe.writer).await?;
        // Reads the whole response first, since the sender would time out while a slow flush blocks the stream.
        let mut received = Vec::with_capacity(batch.len());
        for &(digest, length) in batch {
            let content = read_block(&mut pipe.reader, &digest).await?.filter(|content| content.len() == length);
            let content =
                content.ok_or_else(|| ExchangeError::Invalid(format!("chunk {} is missing", digest.short())))?;
            received.push((digest, content));
        }
        let store = move || {
            let stored = received.iter().try_for_each(|(digest, content)| session.put_verified(*digest, content));
            stored.map(|()| session)
        };
        session = blocking(store).await??;
        known.extend(batch.iter().map(|(digest, _)| *digest));
    }
    Ok(blocking(move || session.commit().map(|()| session)).await??)
}

/// `owned` are the tenant's images. `admit` checks the image's size before its files are downloaded.
pub(super) async fn receive(
    store: &Store,
    (digest, owned): (Digest, Vec<Digest>),
    admit: &(dyn Fn(u64) -> Result<(), Refusal> + Sync),
    pipe: &mut Pipe,
) -> Result<(), ExchangeError> {
    let frame = read_frame(&mut pipe.reader, IDLE_TIMEOUT * 3).await?.filter(|frame| Digest::of(frame) == digest);
    let frame = frame.ok_or_else(|| ExchangeError::Invalid("it does not match its digest".into()))?;
    let image = Image::decode(&frame).map_err(|error| ExchangeError::Invalid(with_causes(&error)))?;
    admit(image.size_bytes()).map_err(StreamError::Refused)?;
    let reader = store.clone();
    let chunks_of = move |digest: &Digest| reader.image_chunks(&reader.read_image(digest).ok()?).ok();
    let mut known =
        blocking(move || owned.iter().filter_map(chunks_of).flat_map(BTreeMap::into_keys).collect()).await?;
    let mut session = store.session();
    if let Image::V2(root) = &image {
        let listings = root.contents().flat_map(ContentV1::chunks_with_lengths).collect();
        session = download(session, listings, &mut known, pipe).await?;
    }
    let (reader, listed) = (store.clone(), image.clone());
    let chunks = blocking(move || reader.image_chunks(&listed)).await??;
    let session = download(session, chunks, &mut known, pipe).await?;
    blocking(move || session.finish(&image)).await??;
    stream::write_record(&mut pipe.writer, &ChunkRequestV1 { chunks: Vec::new() }).await?;
    Ok(stream::flush(&mut pipe.writer).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_limited_by_bytes_and_by_count() {
        let counts = |count: usize, length: usize| {
            let chunks = vec![(Digest::of(b""), length); count];
            batches(&chunks).iter().map(|batch| batch.len()).collect::<Vec<_>>()
        };
        assert!(counts(0, 1).is_empty());
        assert_eq!(counts(REQUEST_CHUNKS_MAX + 1, 1), [REQUEST_CHUNKS_MAX, 1]);
        assert_eq!(counts(9, REQUEST_BYTES_MAX / 4), [4, 4, 1]);
    }
}
