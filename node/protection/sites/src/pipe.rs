//! Messages on a stream, and streams that are joined or limited in bandwidth.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use fabric::{Code, LeakyBucket};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::{Duplex, Result};
use smartnode_api_types::failure::Failure;
pub(crate) use smartnode_data_io::stream::Pipe;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until, timeout};

pub(crate) const MESSAGE_BYTES_MAX: usize = 4 << 20;
const BUFFER_BYTES: usize = 64 << 10;
/// Longer texts from another site are cut off.
const TEXT_CHARS_MAX: usize = 2_000;
/// One write takes about this long at the limited rate, so that streams take turns.
const TURN: Duration = Duration::from_millis(10);

#[derive(Serialize, Deserialize)]
struct WireError {
    code: Code,
    message: String,
    hint: Option<String>,
}

pub(crate) fn lost(error: io::Error) -> Failure {
    Failure::unreachable(format!("lost the connection: {error}"))
}

pub(crate) fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

pub(crate) async fn send_bytes(pipe: &mut Pipe, bytes: &[u8]) -> Result<()> {
    let (head, rest) = bytes.split_at(bytes.len().min(BUFFER_BYTES));
    pipe.writer.write_all(&[&(bytes.len() as u32).to_le_bytes(), head].concat()).await.map_err(lost)?;
    pipe.writer.write_all(rest).await.map_err(lost)
}

/// Memory grows only as the message arrives, whatever length it declares.
pub(crate) async fn receive_bytes(pipe: &mut Pipe, limit: usize) -> Result<Vec<u8>> {
    let (length, mut bytes) = (pipe.reader.read_u32_le().await.map_err(lost)? as usize, Vec::new());
    if length > limit {
        return Err(Failure::new(
            Code::TooLarge,
            format!("a message of {length} bytes exceeds the limit of site links"),
        ));
    }
    (&mut pipe.reader).take(length as u64).read_to_end(&mut bytes).await.map_err(lost)?;
    if bytes.len() < length { Err(lost(io::ErrorKind::UnexpectedEof.into())) } else { Ok(bytes) }
}

pub(crate) fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    serde_json::to_vec(message).expect("messages have only string keys")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let unsupported = |cause: String| {
        Failure::new(Code::UnknownRequest, format!("received an unsupported message: {}", truncate(&cause)))
            .hint("upgrade the site with the older version")
    };
    fabric::json::check_memory(bytes, MESSAGE_BYTES_MAX).map_err(|error| unsupported(error.to_string()))?;
    serde_json::from_slice(bytes).map_err(|error| unsupported(error.to_string()))
}

pub(crate) async fn send<T: Serialize + Sync>(pipe: &mut Pipe, message: &T) -> Result<()> {
    send_bytes(pipe, &encode(message)).await
}

pub(crate) async fn receive<T: DeserializeOwned>(pipe: &mut Pipe) -> Result<T> {
    decode(&receive_bytes(pipe, MESSAGE_BYTES_MAX).await?)
}

pub(crate) async fn reply<T: Serialize + Send>(pipe: &mut Pipe, result: Result<T>) -> Result<()> {
    let result = result.map_err(|Failure { refusal, .. }| WireError {
        code: refusal.code,
        message: refusal.message,
        hint: refusal.hint,
    });
    let bytes = encode(&result);
    drop(result);
    send_bytes(pipe, &bytes).await
}

pub(crate) async fn receive_result<T: DeserializeOwned>(pipe: &mut Pipe) -> Result<T> {
    receive::<std::result::Result<T, WireError>>(pipe).await?.map_err(|WireError { code, message, hint }| {
        let failure = Failure::new(Code::from(truncate(code.as_str()).as_str()), truncate(&message));
        hint.iter().fold(failure, |failure, hint| failure.hint(truncate(hint)))
    })
}

/// Sends the last message of a stream. The stream must be finished, since dropping it would discard the message.
pub(crate) async fn finish<T: Serialize + Send>(mut pipe: Pipe, result: Result<T>) {
    if reply(&mut pipe, result).await.is_ok() {
        let _ = pipe.writer.shutdown().await;
    }
}

pub(crate) async fn within<T>(limit: Duration, what: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(Failure::timeout(what, limit)))
}

/// Two connected ends within this process.
pub(crate) fn pair() -> (Pipe, Pipe) {
    let ((a_in, b_out), (b_in, a_out)) = (tokio::io::duplex(BUFFER_BYTES), tokio::io::duplex(BUFFER_BYTES));
    (Pipe { reader: Box::new(a_in), writer: Box::new(a_out) }, Pipe { reader: Box::new(b_in), writer: Box::new(b_out) })
}

pub(crate) fn into_duplex(pipe: Pipe) -> Duplex {
    Box::new(tokio::io::join(pipe.reader, pipe.writer))
}

/// Copies both directions until both have ended. If one fails, the other may still deliver an error message.
pub(crate) async fn splice(a: Pipe, b: Pipe) {
    const LINGER: Duration = Duration::from_secs(5);
    let copy = |from, mut to: Box<dyn AsyncWrite + Send + Unpin>| async move {
        tokio::io::copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, from), &mut to).await?;
        to.shutdown().await
    };
    let both = futures_util::future::select(Box::pin(copy(a.reader, b.writer)), Box::pin(copy(b.reader, a.writer)));
    match both.await.factor_first() {
        (Ok(()), other) => drop(other.await),
        (Err(_), other) => drop(timeout(LINGER, other).await),
    }
}

/// A byte rate that all streams of a link share in one direction.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    bucket: Mutex<LeakyBucket<Instant>>,
    /// 0 for no limit.
    bytes_per_s: AtomicU64,
}

impl Budget {
    pub(crate) fn set_rate(&self, bytes_per_s: u64) {
        self.bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    fn rate(&self) -> Option<f64> {
        Some(self.bytes_per_s.load(Ordering::Relaxed)).filter(|rate| *rate > 0).map(|rate| rate as f64)
    }

    /// Returns when the stream may continue; `None` if there is no limit.
    fn charge(&self, bytes: usize) -> Option<Instant> {
        let cost = Duration::from_secs_f64(bytes as f64 / self.rate()?);
        Some(self.bucket.lock().charge_with_slack(cost, Instant::now(), TURN))
    }
}

pub(crate) struct Throttled<S> {
    stream: S,
    budget: Arc<Budget>,
    pause: Pin<Box<Sleep>>,
}

impl<S> Throttled<S> {
    pub(crate) fn new(stream: S, budget: Arc<Budget>) -> Self {
        Throttled { stream, budget, pause: Box::pin(sleep_until(Instant::now())) }
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.pause.deadline() <= Instant::now() { Poll::Ready(()) } else { self.pause.as_mut().poll(cx) }
    }

    fn charge(&mut self, bytes: usize) {
        if let Some(until) = self.budget.charge(bytes) {
            self.pause.as_mut().reset(until);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Throttled<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_turn(cx));
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.charge(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Throttled<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_turn(cx));
        let turn = self.budget.rate().map_or(usize::MAX, |rate| (rate * TURN.as_secs_f64()).ceil() as usize);
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &bytes[..bytes.len().min(turn)]))?;
        self.charge(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streams_of_a_link_share_its_bandwidth() {
        let (budget, start) = (Arc::new(Budget::default()), Instant::now());
        let [mut first, mut second] = [(); 2].map(|()| Throttled::new(tokio::io::sink(), budget.clone()));
        first.write_all(&[0; 250_000]).await.unwrap();
        budget.set_rate(100_000);
        tokio::try_join!(first.write_all(&[0; 250_000]), second.write_all(&[0; 250_000])).unwrap();
        assert!((4.9..5.1).contains(&start.elapsed().as_secs_f64()), "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn oversized_and_unknown_messages_are_rejected() {
        let (mut near, mut far) = pair();
        send(&mut far, &"from-the-future").await.unwrap();
        assert_eq!(
            receive::<crate::protocol::Request>(&mut near).await.unwrap_err().refusal.code,
            Code::UnknownRequest
        );
        far.writer.write_u32_le(u32::MAX).await.unwrap();
        assert_eq!(receive::<()>(&mut near).await.unwrap_err().refusal.code, Code::TooLarge);
    }
}
