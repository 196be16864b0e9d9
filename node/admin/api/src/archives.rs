//! Streams archives to and from clients. The node never holds a whole one in memory or in a file.

use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use fabric::human;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use crate::backend::{Archive, Result};
use crate::shared::{ACCESS_REVOKED, StreamSlot};

/// An upload is aborted if the client sends nothing for this long.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep reading and discarding a rejected upload. Needed because clients read the error response only after
/// sending the whole body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Archive chunks buffered ahead of the reader.
const BUFFERED_CHUNKS: usize = 16;

/// Streams an archive while the caller is authorized. If access is revoked, the stream ends with an error, so that a
/// truncated archive is not mistaken for a complete one.
pub fn download(
    content_type: &'static str,
    archive: BoxStream<'static, io::Result<Bytes>>,
    StreamSlot { permit, revoked }: StreamSlot,
) -> Response {
    let chunks = stream::unfold((archive, Some(revoked), permit), |(mut archive, revoked, permit)| async move {
        let mut revoked = revoked?;
        tokio::select! {
            biased;
            () = &mut revoked => Some((Err(io::Error::other(ACCESS_REVOKED)), (archive, None, permit))),
            chunk = archive.next() => Some((chunk?, (archive, Some(revoked), permit))),
        }
    });
    ([(CONTENT_TYPE, content_type)], Body::from_stream(chunks)).into_response()
}

/// Streams a request body of at most `bytes_max` bytes to `consume`.
pub async fn stream_body<T, F: Future<Output = Result<T>>>(
    body: Body,
    bytes_max: u64,
    consume: impl FnOnce(Archive) -> F,
) -> Result<T> {
    let mut body = body.into_data_stream();
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let chunks =
        stream::unfold(receiver, |mut receiver| async move { receiver.recv().await.map(|chunk| (chunk, receiver)) });
    let mut consumer = pin!(consume(Box::new(StreamReader::new(Box::pin(chunks)))));
    let result = tokio::select! {
        biased;
        result = &mut consumer => result,
        () = forward_chunks(&mut body, bytes_max, sender) => consumer.await,
    };
    if result.is_err() {
        let _ = timeout(DRAIN_TIMEOUT, async { while let Some(Ok(_)) = body.next().await {} }).await;
    }
    result
}

/// Forwards body chunks to `sender` until EOF or the first error.
async fn forward_chunks(body: &mut BodyDataStream, bytes_max: u64, sender: mpsc::Sender<io::Result<Bytes>>) {
    let mut total_bytes = 0;
    loop {
        let chunk = match timeout(UPLOAD_IDLE_TIMEOUT, body.next()).await {
            Ok(None) => return,
            Ok(Some(Ok(chunk))) => Ok(chunk),
            Ok(Some(Err(error))) => Err(io::Error::other(error)),
            Err(_) => Err(io::Error::other(format!(
                "upload timed out after {} of inactivity",
                human::duration(UPLOAD_IDLE_TIMEOUT)
            ))),
        };
        total_bytes += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        let chunk = match total_bytes > bytes_max {
            true => Err(io::Error::other(format!("upload exceeds the limit of {}", human::bytes(bytes_max)))),
            false => chunk,
        };
        let failed = chunk.is_err();
        if sender.send(chunk).await.is_err() || failed {
            return;
        }
    }
}
