//! Websockets. The engine holds a `SocketHandle`; the matching [`Socket`] is attached to a connection.

use std::cell::Cell;
use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Sender;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{SinkExt, StreamExt};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy, sink};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::{Error, ProtocolError};
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig};

use crate::engine::Event;
use crate::limits::*;

/// The `Sec-WebSocket-Accept` for the key of a client (RFC 6455, section 4.2.2).
pub fn accept_key(key: &str) -> String {
    let input = format!("{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, input.as_bytes()))
}

/// Builds a close frame. Some codes are reserved for local use and are never sent.
fn close_frame(code: CloseCode, reason: &str) -> Message {
    Message::Close(code.is_allowed().then(|| CloseFrame { code, reason: reason.into() }))
}

/// The engine's end of a websocket.
#[derive(Debug)]
pub(crate) struct SocketHandle {
    outgoing: mpsc::UnboundedSender<Message>,
    is_closed: Cell<bool>,
    queued_bytes: Arc<AtomicUsize>,
}

impl SocketHandle {
    /// Sends a message. If too many bytes are queued already, the websocket is closed instead, and this returns false.
    pub(crate) fn try_send(&self, message: Message) -> bool {
        if self.is_closed.get() {
            return true;
        }
        if self.queued_bytes.load(Ordering::Relaxed) + message.len() > SOCKET_QUEUE_BYTES_MAX {
            self.close(CloseCode::Policy.into(), "send queue is full");
            return false;
        }
        self.send(message);
        true
    }

    /// Closes the websocket. Further calls have no effect.
    pub(crate) fn close(&self, code: u16, reason: &str) {
        if !self.is_closed.replace(true) {
            self.send(close_frame(code.into(), reason));
        }
    }

    fn send(&self, message: Message) {
        self.queued_bytes.fetch_add(message.len(), Ordering::Relaxed);
        let _ = self.outgoing.send(message);
    }
}

/// The connection's end of a websocket. Dropping it notifies the engine.
#[derive(Debug)]
pub struct Socket {
    id: u32,
    inbox: Sender<Event>,
    outgoing: mpsc::UnboundedReceiver<Message>,
    queued_bytes: Arc<AtomicUsize>,
    /// Close code and reason, and whether the peer sent them.
    close_status: (u16, String, bool),
}

impl Drop for Socket {
    fn drop(&mut self) {
        let (code, reason, is_clean) = mem::take(&mut self.close_status);
        let _ = self.inbox.send(Event::SocketClosed { socket: self.id, code, reason, is_clean });
    }
}

/// Creates both ends of a websocket.
pub(crate) fn pair(id: u32, inbox: Sender<Event>) -> (SocketHandle, Socket) {
    let (sender, outgoing) = mpsc::unbounded_channel();
    let queued_bytes = Arc::new(AtomicUsize::new(0));
    let close_status = (CloseCode::Abnormal.into(), String::new(), false);
    let handle = SocketHandle { outgoing: sender, is_closed: Cell::new(false), queued_bytes: queued_bytes.clone() };
    (handle, Socket { id, inbox, outgoing, queued_bytes, close_status })
}

/// Receives the peer's next message, flushing queued data while waiting.
async fn next_message(
    stream: &mut WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>,
    unsent: &mut usize,
    queued_bytes: &AtomicUsize,
) -> Option<Result<Message, Error>> {
    poll_fn(|context| {
        // A flush error can be ignored: the next read reports it again.
        if stream.poll_flush_unpin(context).is_ready() {
            queued_bytes.fetch_sub(mem::take(unsent), Ordering::Relaxed);
        }
        stream.poll_next_unpin(context)
    })
    .await
}

/// The close code and reason for a peer that violated the protocol; `None` if it disconnected.
fn protocol_violation(error: &Error) -> Option<(CloseCode, &'static str)> {
    match error {
        Error::Capacity(_) => Some((CloseCode::Size, "the message is too long")),
        Error::Utf8(_) => Some((CloseCode::Invalid, "invalid UTF-8")),
        Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => None,
        Error::Protocol(_) => Some((CloseCode::Protocol, "WebSocket protocol error")),
        _ => None,
    }
}

impl Socket {
    /// Relays messages in both directions until either side closes or disconnects.
    pub async fn run(mut self, stream: impl AsyncRead + AsyncWrite + Unpin, role: Role) {
        let config = WebSocketConfig::default().read_buffer_size(SOCKET_BUFFER_BYTES);
        let config = config.max_message_size(Some(MESSAGE_BYTES_MAX)).max_frame_size(Some(MESSAGE_BYTES_MAX));
        let mut stream = WebSocketStream::from_raw_socket(stream, role, Some(config)).await;
        let (mut unsent, mut is_closing, mut ping_sent) = (0, false, false);
        let mut deadline = Instant::now() + SOCKET_IDLE_TIMEOUT;
        loop {
            let message = tokio::select! {
                outgoing = self.outgoing.recv(), if !is_closing => {
                    // The channel closes when the engine exits or the request ends.
                    let message = outgoing.unwrap_or_else(|| close_frame(CloseCode::Away, "the app has stopped"));
                    unsent += message.len();
                    message
                }
                received = next_message(&mut stream, &mut unsent, &self.queued_bytes) => match received {
                    Some(Ok(message)) => {
                        is_closing |= message.is_close();
                        if !is_closing {
                            (deadline, ping_sent) = (Instant::now() + SOCKET_IDLE_TIMEOUT, false);
                        }
                        self.deliver(message).await;
                        continue;
                    }
                    Some(Err(error)) => return self.fail(stream, protocol_violation(&error)).await,
                    None => return,
                },
                () = sleep_until(deadline) => {
                    if is_closing || ping_sent {
                        return;
                    }
                    (deadline, ping_sent) = (Instant::now() + SOCKET_IDLE_TIMEOUT, true);
                    Message::Ping(Default::default())
                }
            };
            if message.is_close() {
                (deadline, is_closing) = (Instant::now() + SOCKET_CLOSE_TIMEOUT, true);
            }
            // A send error can be ignored: the next read reports it again.
            let _ = stream.start_send_unpin(message);
        }
    }

    /// Passes a message to the engine and waits for it to be consumed, so that messages do not pile up.
    async fn deliver(&mut self, message: Message) {
        match message {
            Message::Text(_) | Message::Binary(_) => {
                let (ack_tx, ack_rx) = oneshot::channel();
                let _ = self.inbox.send(Event::SocketMessage { socket: self.id, message, ack: ack_tx });
                let _ = ack_rx.await;
            }
            Message::Close(Some(frame)) => self.close_status = (frame.code.into(), frame.reason.to_string(), true),
            Message::Close(None) => self.close_status = (CloseCode::Status.into(), String::new(), true),
            _ => {}
        }
    }

    /// Closes a websocket whose peer violated the protocol or disconnected.
    async fn fail(
        mut self,
        mut stream: WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>,
        fault: Option<(CloseCode, &'static str)>,
    ) {
        let Some((code, reason)) = fault else { return };
        self.close_status = (code.into(), reason.to_owned(), false);
        drop(self);
        let close = async {
            let _ = stream.close(Some(CloseFrame { code, reason: reason.into() })).await;
            let mut stream = stream.into_inner();
            let _ = stream.shutdown().await;
            // Drain the input. Closing while the peer is still sending would reset the connection and lose the close
            // code.
            let _ = copy(&mut stream, &mut sink()).await;
        };
        let _ = timeout(SOCKET_CLOSE_TIMEOUT, close).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_key_matches_the_rfc_example() {
        assert_eq!(accept_key("dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
