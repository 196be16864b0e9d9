//! Byte streams between nodes, and their handlers. These wrappers keep quinn's types out of the public API.

use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::credit::{Credits, ReadCredit, WriteCredit};
use super::link::{Link, LinkGuard};
use super::protocols::ConnectionClass;
use super::write_pacer::{RateLimit, WritePacer};
use super::{close_reason, request};
use crate::codes::Code;
use crate::limits::RESPONSE_WRITE_TIMEOUT;
use crate::model::Name;
use crate::rpc::{BoxFuture, Peer, Refusal, RpcKind};
use crate::shares::Shares;

/// Delay before a reset is announced again, since the peer ignores it until it has finished opening the stream.
const RESET_REPEAT_DELAY: Duration = Duration::from_millis(8);
/// The delay doubles each time, which gives the peer 2 s in total.
const RESET_ANNOUNCEMENTS: u32 = 8;

/// The receiving half of a [`Stream`].
#[derive(Debug)]
pub struct StreamReader {
    recv: RecvStream,
    credit: Option<ReadCredit>,
    _in_use: Option<Arc<LinkGuard>>,
}

/// The sending half of a [`Stream`]. Dropping it without finishing resets the stream, so the peer gets an error instead
/// of EOF.
#[derive(Debug)]
pub struct StreamWriter {
    send: SendStream,
    pacer: WritePacer,
    credit: Option<WriteCredit>,
    finished: bool,
    _in_use: Option<Arc<LinkGuard>>,
}

/// A stream of bytes in both directions. The halves can be used separately.
#[derive(Debug)]
pub struct Stream {
    pub reader: StreamReader,
    pub writer: StreamWriter,
}

impl Stream {
    pub(super) fn new(
        send: SendStream,
        recv: RecvStream,
        pacer: WritePacer,
        credits: Option<Arc<Credits>>,
        in_use: Option<LinkGuard>,
    ) -> Self {
        let (read_credit, write_credit) = credits.map(|credits| credits.register(send.id().into())).unzip();
        let in_use = in_use.map(Arc::new);
        let writer = StreamWriter { send, pacer, credit: write_credit, finished: false, _in_use: in_use.clone() };
        Stream { reader: StreamReader { recv, credit: read_credit, _in_use: in_use }, writer }
    }
}

impl StreamWriter {
    /// Resolves when the peer stops reading early or the connection closes. Lets a task that rarely writes detect this
    /// without a failed write.
    pub fn abandoned(&self) -> impl Future<Output = ()> + Send + use<> {
        let stopped = self.send.stopped();
        async move {
            // The peer read the whole stream normally. Never resolve, so that the other direction keeps running.
            if let Ok(None) = stopped.await {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Like `write`, but shares the buffer with the send queue instead of copying it.
    pub async fn write_shared(&mut self, bytes: &Bytes) -> io::Result<usize> {
        if self.credit.is_some() {
            return self.write(bytes).await;
        }
        let write = |cx: &mut Context<'_>, send: &mut SendStream, len| {
            let mut chunks = [bytes.slice(..len)];
            Poll::Ready(Ok(ready!(pin!(send.write_chunks(&mut chunks)).poll(cx))?.bytes))
        };
        poll_fn(|cx| self.pacer.poll_paced(cx, &mut self.send, bytes.len(), write)).await
    }

    /// Finishes the stream and waits until the peer has received everything.
    pub async fn finish(&mut self) -> io::Result<()> {
        self.send_fin()?;
        match self.send.stopped().await {
            Ok(None) => Ok(()),
            Ok(Some(_)) => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the peer stopped reading")),
            Err(error) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, error.to_string())),
        }
    }

    /// Resets an unfinished stream once the peer has read its data and closed it, or after 2 s. Only streams of
    /// [`ConnectionClass::Published`] wait.
    pub async fn reset_after_data(self) {
        let Some(credit) = self.credit.as_ref().filter(|_| !self.finished) else { return };
        for attempt in 0..RESET_ANNOUNCEMENTS {
            credit.announce_reset();
            if tokio::time::timeout(RESET_REPEAT_DELAY * 2u32.pow(attempt), self.abandoned()).await.is_ok() {
                return;
            }
        }
    }

    fn send_fin(&mut self) -> io::Result<()> {
        if !self.finished {
            self.finished = true;
            self.send.finish().map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the stream is closed"))?;
        }
        Ok(())
    }
}

impl Drop for StreamWriter {
    fn drop(&mut self) {
        if !self.finished {
            let _ = self.send.reset(close_reason::RESET_UNFINISHED);
        }
    }
}

impl AsyncRead for StreamReader {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        if AsyncRead::poll_read(Pin::new(&mut self.recv), cx, buffer)?.is_pending() {
            let reset = self.credit.as_mut().map_or(Poll::Pending, |credit| credit.poll_reset(cx));
            return reset.map(|()| Err(io::ErrorKind::ConnectionReset.into()));
        }
        if let Some(credit) = &mut self.credit {
            credit.record(space - buffer.remaining());
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for StreamWriter {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let StreamWriter { send, pacer, credit, .. } = &mut *self;
        let Some(credit) = credit else { return pacer.poll_write(cx, send, bytes) };
        let allowed = ready!(credit.poll_available(cx, send)).min(bytes.len());
        let written = ready!(pacer.poll_write(cx, send, &bytes[..allowed]))?;
        credit.record(written);
        Poll::Ready(Ok(written))
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.send), cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.send_fin())
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(cx)
    }
}

/// A peer's request to open a stream. Dropping it rejects the stream.
#[derive(Debug)]
pub struct StreamRequest {
    /// The requesting peer.
    pub peer: Peer,
    pub class: ConnectionClass,
    pub kind: RpcKind,
    /// The request; at most `STREAM_HEADER_BYTES_MAX`.
    pub header: Vec<u8>,
    /// The connection's per-tenant stream slots. A handler that serves a tenant should acquire one.
    pub shares: Arc<Shares<Option<Name>>>,
    credits: Option<Arc<Credits>>,
    halves: Option<(SendStream, RecvStream, WritePacer)>,
}

impl StreamRequest {
    pub(super) fn new(
        link: &Link,
        limit: &Arc<RateLimit>,
        kind: RpcKind,
        header: Vec<u8>,
        send: SendStream,
        recv: RecvStream,
    ) -> Self {
        let (peer, class, shares) = (link.peer, link.class, link.shares.clone());
        let halves = Some((send, recv, WritePacer::new(link, limit)));
        StreamRequest { peer, class, kind, header, shares, credits: link.credits.clone(), halves }
    }

    /// Opens the stream.
    pub async fn accept(mut self) -> io::Result<Stream> {
        let (mut send, recv, pacer) = self.halves.take().ok_or(io::ErrorKind::NotConnected)?;
        request::write_response(&mut send, Ok(&[])).await.map_err(io::Error::from)?;
        Ok(Stream::new(send, recv, pacer, self.credits.take(), None))
    }

    pub async fn refuse(mut self, refusal: Refusal) {
        if let Some((mut send, _recv, _)) = self.halves.take() {
            request::respond(&mut send, Err(&refusal), RESPONSE_WRITE_TIMEOUT).await;
        }
    }
}

impl Drop for StreamRequest {
    fn drop(&mut self) {
        if let Some((mut send, _recv, _)) = self.halves.take() {
            let _ = send.reset(close_reason::RESET_UNFINISHED);
        }
    }
}

type StreamHandler = Arc<dyn Fn(StreamRequest) -> BoxFuture<()> + Send + Sync>;
type MessageHandler = Arc<dyn Fn(Peer, Vec<u8>) -> BoxFuture<()> + Send + Sync>;

/// Handlers by kind of stream and kind of one-way message. Built once, before the node listens.
#[derive(Default, Clone)]
pub struct StreamRouter {
    streams: BTreeMap<RpcKind, StreamHandler>,
    messages: BTreeMap<RpcKind, MessageHandler>,
}

impl fmt::Debug for StreamRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.streams.keys()).entries(self.messages.keys()).finish()
    }
}

impl StreamRouter {
    /// Registers the handler for a stream kind.
    ///
    /// # Panics
    /// If the kind already has a handler.
    pub fn on<F, Fut>(&mut self, kind: RpcKind, handler: F)
    where
        F: Fn(StreamRequest) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let boxed: StreamHandler = Arc::new(move |request| Box::pin(handler(request)));
        assert!(self.streams.insert(kind, boxed).is_none(), "duplicate handler for stream kind {kind}");
    }

    /// Like [`StreamRouter::on`], and passes a clone of `state` to each call of the handler.
    pub fn on_with<S, F, Fut>(&mut self, kind: RpcKind, state: &S, handler: F)
    where
        S: Clone + Send + Sync + 'static,
        F: Fn(S, StreamRequest) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let state = state.clone();
        self.on(kind, move |request| handler(state.clone(), request));
    }

    /// Registers the handler of a kind of one-way message ([`super::Transport::send_uni`]).
    ///
    /// # Panics
    /// Like [`StreamRouter::on`].
    pub fn on_message<F, Fut>(&mut self, kind: RpcKind, handler: F)
    where
        F: Fn(Peer, Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let boxed: MessageHandler = Arc::new(move |peer, body| Box::pin(handler(peer, body)));
        assert!(self.messages.insert(kind, boxed).is_none(), "duplicate handler for message kind {kind}");
    }

    pub(super) async fn serve(&self, request: StreamRequest) {
        match self.streams.get(&request.kind) {
            Some(handler) => handler(request).await,
            None => {
                let message = format!("this node does not support stream kind {}", request.kind);
                request.refuse(Refusal::new(Code::UnknownRequest, message).hint("upgrade this node")).await;
            }
        }
    }

    pub(super) async fn handle_message(&self, peer: Peer, kind: RpcKind, body: Vec<u8>) {
        match self.messages.get(&kind) {
            Some(handler) => handler(peer, body).await,
            None => tracing::debug!(peer = ?peer.id, kind, "dropped a message of unknown kind"),
        }
    }
}
