//! Streams that peers open to this node.

use std::io;

use fabric::wire::{self, HEADER_BYTES};
use fabric::{Refusal, Stream, StreamRequest};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Accepts a peer's stream if `prepared` is `Ok`, and otherwise refuses it with that error.
pub async fn accept_or_refuse<T>(request: StreamRequest, prepared: Result<T, Refusal>) -> Option<(Stream, T)> {
    match prepared {
        Ok(prepared) => request.accept().await.ok().map(|stream| (stream, prepared)),
        Err(refusal) => {
            request.refuse(refusal).await;
            None
        }
    }
}

/// Reads one `fabric::wire` frame from a stream. Returns `None` at EOF.
pub async fn read_frame<R: AsyncRead + Unpin>(from: &mut R) -> io::Result<Option<Vec<u8>>> {
    let mut head = [0; HEADER_BYTES];
    if from.read(&mut head[..1]).await? == 0 {
        return Ok(None);
    }
    from.read_exact(&mut head[1..]).await?;
    let total = wire::frame_bytes(&head).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    let mut frame = head.to_vec();
    frame.resize(total, 0);
    from.read_exact(&mut frame[HEADER_BYTES..]).await?;
    Ok(Some(frame))
}
