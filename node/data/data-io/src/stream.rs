//! Reads and writes bulk streams: framed records for messages, bare blocks for data.
//!
//! A block is `{length u32 little endian}{bytes}`. It has no checksum, since the receiver requested it by its digest.
//! The length [`BLOCK_MISSING`] means that the sender does not have the block.

use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use fabric::limits::CHUNK_BYTES;
use fabric::wire::{self, HEADER_BYTES, Record, WireError};
use fabric::{Digest, Refusal, StreamWriter, records};
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// A bulk stream is aborted when nothing is transferred for this long.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Length value that marks a block as unavailable at the sender.
pub const BLOCK_MISSING: u32 = u32::MAX;

/// The two halves of a stream to a peer.
pub struct Pipe {
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
}

impl Pipe {
    /// Splits a stream that both reads and writes.
    pub fn split(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Pipe { reader: Box::new(reader), writer: Box::new(writer) }
    }
}

impl From<fabric::Stream> for Pipe {
    fn from(stream: fabric::Stream) -> Self {
        Pipe { reader: Box::new(stream.reader), writer: Box::new(stream.writer) }
    }
}

/// Requests image chunks from a peer.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ChunkRequestV1 {
    /// The chunks, in the order in which they should arrive.
    pub chunks: Vec<Digest>,
}

records!(ChunkRequestV1 = (338, 1));

/// Why a stream failed.
#[derive(Debug, Error)]
pub enum StreamError {
    #[error("stream interrupted")]
    Io(#[from] io::Error),
    /// Nothing was transferred for too long.
    #[error("stream timed out after {0:?} of inactivity")]
    Idle(Duration),
    /// The peer sent an invalid message.
    #[error("the peer sent an invalid frame")]
    Wire(#[from] WireError),
    /// The peer refused the request.
    #[error("the peer rejected the request: {0}")]
    Refused(Refusal),
    /// A block exceeds the size limit.
    #[error("the peer sent an oversized block ({0} bytes)")]
    TooLarge(u32),
    /// A block does not match its digest.
    #[error("checksum mismatch in received block {digest:?}")]
    Corrupt {
        /// The digest that was requested.
        digest: Digest,
    },
}

async fn with_timeout<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> Result<T, StreamError> {
    match tokio::time::timeout(limit, work).await {
        Ok(done) => Ok(done?),
        Err(_) => Err(StreamError::Idle(limit)),
    }
}

/// Any progress restarts the timeout, since one block can take longer than that on a slow or shared link.
async fn write_all(to: &mut (impl AsyncWrite + Unpin), mut bytes: &[u8]) -> Result<(), StreamError> {
    while !bytes.is_empty() {
        match with_timeout(IDLE_TIMEOUT, to.write(bytes)).await? {
            0 => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
            written => bytes = &bytes[written..],
        }
    }
    Ok(())
}

/// Any progress restarts the timeout, as in [`write_all`].
async fn read_exact(from: &mut (impl AsyncRead + Unpin), mut buffer: impl BufMut) -> Result<(), StreamError> {
    while buffer.has_remaining_mut() {
        if with_timeout(IDLE_TIMEOUT, from.read_buf(&mut buffer)).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
    }
    Ok(())
}

/// Writes one record and returns the bytes written. Fails if the stream accepts nothing for [`IDLE_TIMEOUT`].
pub async fn write_record<T: Record>(to: &mut (impl AsyncWrite + Unpin), value: &T) -> Result<u64, StreamError> {
    let frame = wire::encode(value);
    write_frame(to, &frame).await?;
    Ok(frame.len() as u64)
}

/// Writes a record that is already framed.
pub async fn write_frame(to: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> Result<(), StreamError> {
    write_all(to, frame).await
}

/// Sends all buffered data.
pub async fn flush(to: &mut (impl AsyncWrite + Unpin)) -> Result<(), StreamError> {
    with_timeout(IDLE_TIMEOUT, to.flush()).await
}

/// Ends this side of the stream properly, so that all written data arrives. A stream that is merely dropped counts as
/// broken.
pub async fn finish(to: &mut (impl AsyncWrite + Unpin)) -> Result<(), StreamError> {
    with_timeout(IDLE_TIMEOUT, to.flush()).await?;
    with_timeout(IDLE_TIMEOUT, to.shutdown()).await
}

/// Reads one frame, or `None` at the end of the stream. `timeout` applies to the first byte. An oversized frame is
/// rejected before its body is read.
pub async fn read_frame(
    from: &mut (impl AsyncRead + Unpin),
    timeout: Duration,
) -> Result<Option<Vec<u8>>, StreamError> {
    let mut head = [0; HEADER_BYTES];
    if with_timeout(timeout, from.read(&mut head[..1])).await? == 0 {
        return Ok(None);
    }
    read_exact(from, &mut head[1..]).await?;
    let mut frame = vec![0; wire::frame_bytes(&head)?];
    frame[..HEADER_BYTES].copy_from_slice(&head);
    read_exact(from, &mut frame[HEADER_BYTES..]).await?;
    Ok(Some(frame))
}

/// Reads one record, or the refusal that the peer sent instead.
pub async fn read_record<T: Record>(from: &mut (impl AsyncRead + Unpin), timeout: Duration) -> Result<T, StreamError>
where
    T::Archived: wire::Readable<T>,
{
    let frame = read_frame(from, timeout).await?.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
    decode(&frame)
}

/// Decodes a frame that may be a refusal instead.
pub fn decode<T: Record>(frame: &[u8]) -> Result<T, StreamError>
where
    T::Archived: wire::Readable<T>,
{
    check_not_refused(frame)?;
    Ok(wire::decode::<T>(frame)?)
}

/// Returns an error if the frame is a refusal.
pub fn check_not_refused(frame: &[u8]) -> Result<(), StreamError> {
    let (header, _) = wire::verify(frame)?;
    match (header.kind, header.version) == (Refusal::TYPE, Refusal::VERSION) {
        true => Err(StreamError::Refused(wire::decode::<Refusal>(frame)?)),
        false => Ok(()),
    }
}

/// Writes one block, or [`BLOCK_MISSING`]; returns the bytes written.
pub async fn write_block(to: &mut (impl AsyncWrite + Unpin), block: Option<&[u8]>) -> Result<u64, StreamError> {
    let length = block.map_or(BLOCK_MISSING, |block| block.len() as u32);
    write_all(to, &length.to_le_bytes()).await?;
    write_all(to, block.unwrap_or_default()).await?;
    Ok(4 + block.map_or(0, |block| block.len() as u64))
}

/// A writer that may share a buffer instead of copying it.
pub trait SharedWrite: AsyncWrite + Unpin + Send {
    fn write_shared(&mut self, bytes: &Bytes) -> impl Future<Output = io::Result<usize>> + Send {
        async { self.write(bytes).await }
    }
}

impl SharedWrite for StreamWriter {
    async fn write_shared(&mut self, bytes: &Bytes) -> io::Result<usize> {
        StreamWriter::write_shared(self, bytes).await
    }
}

/// For peers that tests connect in memory.
impl SharedWrite for tokio::io::WriteHalf<tokio::io::DuplexStream> {}

/// Like [`write_block`], without copying the block.
pub async fn write_shared_block(to: &mut impl SharedWrite, block: Option<Bytes>) -> Result<(), StreamError> {
    let Some(mut block) = block else { return write_block(to, None).await.map(drop) };
    write_all(to, &(block.len() as u32).to_le_bytes()).await?;
    while !block.is_empty() {
        match with_timeout(IDLE_TIMEOUT, to.write_shared(&block)).await? {
            0 => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
            written => block.advance(written),
        }
    }
    Ok(())
}

/// Reads a block and verifies it against `digest`. Returns `None` if the peer does not have the block.
pub async fn read_block(from: &mut (impl AsyncRead + Unpin), digest: &Digest) -> Result<Option<Vec<u8>>, StreamError> {
    let mut length = [0; 4];
    read_exact(from, &mut length[..]).await?;
    let length = u32::from_le_bytes(length);
    if length == BLOCK_MISSING {
        return Ok(None);
    }
    if length as usize > CHUNK_BYTES {
        return Err(StreamError::TooLarge(length));
    }
    let mut block = Vec::with_capacity(length as usize);
    read_exact(from, (&mut block).limit(length as usize)).await?;
    if Digest::of(&block) != *digest {
        return Err(StreamError::Corrupt { digest: *digest });
    }
    Ok(Some(block))
}

/// Runs `work` on the blocking thread pool. Fails if it panics or the runtime is shutting down.
#[expect(clippy::disallowed_methods, reason = "machine and image files are not simulated")]
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    // Erasing the closure and result types avoids compiling tokio's task code once per caller.
    let work: Box<dyn FnOnce() -> Box<dyn std::any::Any + Send> + Send> = Box::new(|| Box::new(work()));
    let result = tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?;
    Ok(*result.downcast().expect("the closure returns T"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fabric::Code;
    use proptest::prelude::*;

    #[tokio::test]
    async fn refusal_frame_is_read_as_an_error() {
        let mut bytes = Vec::new();
        write_record(&mut bytes, &Refusal::new(Code::from("no"), "not here")).await.unwrap();
        let error = read_record::<Refusal>(&mut bytes.as_slice(), IDLE_TIMEOUT).await.unwrap_err();
        assert!(matches!(error, StreamError::Refused(refusal) if refusal.code == Code::from("no")));
    }

    #[tokio::test]
    async fn corrupt_block_is_detected() {
        let mut bytes = Vec::new();
        write_block(&mut bytes, Some(b"abc")).await.unwrap();
        write_block(&mut bytes, None).await.unwrap();
        let mut from = bytes.as_slice();
        assert_eq!(read_block(&mut from, &Digest::of(b"abc")).await.unwrap().unwrap(), b"abc");
        assert!(read_block(&mut from, &Digest::of(b"abc")).await.unwrap().is_none());
        let error = read_block(&mut bytes.as_slice(), &Digest::of(b"abd")).await.unwrap_err();
        assert!(matches!(error, StreamError::Corrupt { .. }));
    }

    proptest! {
        #[test]
        fn arbitrary_streams_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
                let _ = read_frame(&mut bytes.as_slice(), IDLE_TIMEOUT).await;
                let _ = read_block(&mut bytes.as_slice(), &Digest::default()).await;
            });
        }
    }
}
