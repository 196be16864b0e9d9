//! Carries the frames of `exec` and `console` for browsers, which can upgrade only to WebSocket.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::{SinkExt, StreamExt};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::AsyncWriteExt;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};

use crate::backend::{Caller, Duplex, Result};
use crate::failure::Failure;
use crate::frames::{ExecFrame, FRAME_PAYLOAD_BYTES_MAX, UPGRADE_PROTOCOL};
use crate::redact;
use crate::shared::{ApiState, StreamSlot};
use crate::upgrade::serve_upgraded;

/// A message holds one frame, including its header.
const MESSAGE_BYTES_MAX: usize = FRAME_PAYLOAD_BYTES_MAX + 5;
const READ_BUFFER_BYTES: usize = 4 << 10;

/// A request for a WebSocket that has not been answered yet.
pub struct PendingWebSocket {
    upgrade: OnUpgrade,
    /// The `Sec-WebSocket-Accept` value for the request's key (RFC 6455, section 4.2.2).
    accept: String,
}

impl PendingWebSocket {
    pub fn take(request: &mut Request) -> Result<Self> {
        let (upgrade, headers) = (request.extensions_mut().remove::<OnUpgrade>(), request.headers());
        let is_websocket = headers.get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
        let Some((upgrade, key)) = upgrade.zip(headers.get(SEC_WEBSOCKET_KEY)).filter(|_| is_websocket) else {
            return Err(Failure::invalid("Upgrade", "absent", "an HTTP upgrade to websocket")
                .hint("configure the reverse proxy to forward the Upgrade and Connection headers"));
        };
        let text = [key.as_bytes(), b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"].concat();
        Ok(PendingWebSocket { upgrade, accept: STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &text)) })
    }

    /// Responds with 101. Browsers hide the reason for a failed handshake from the page, so errors are sent as a frame.
    pub fn relay(self, api: &ApiState, caller: &Caller, slot: StreamSlot, machine: Result<Duplex>) -> Response {
        let PendingWebSocket { upgrade, accept } = self;
        let machine = machine.map_err(|failure| {
            let problem = redact::redacted_problem(api.hooks.auth.redaction_for(caller).as_ref(), &failure);
            ExecFrame::Failed(problem["detail"].as_str().unwrap_or_default().to_owned())
        });
        serve_upgraded(upgrade, slot, |upgraded| async {
            match machine {
                Ok(machine) => relay_frames(upgraded, machine).await,
                Err(error_frame) => {
                    let (mut writer, reader) = tokio::io::duplex(MESSAGE_BYTES_MAX);
                    let _ = error_frame.write(&mut writer).await;
                    drop(writer);
                    relay_frames(upgraded, Box::new(reader)).await;
                }
            }
        });
        let protocols = [(CONNECTION, "upgrade"), (UPGRADE, "websocket"), (SEC_WEBSOCKET_PROTOCOL, UPGRADE_PROTOCOL)];
        (StatusCode::SWITCHING_PROTOCOLS, protocols, [(SEC_WEBSOCKET_ACCEPT, accept)]).into_response()
    }
}

/// Relays frames in both directions until either side closes.
async fn relay_frames(upgraded: Upgraded, mut machine: Duplex) {
    let config = WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES);
    let config = config.max_message_size(Some(MESSAGE_BYTES_MAX)).max_frame_size(Some(MESSAGE_BYTES_MAX));
    let socket = WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await;
    let ((mut to_client, mut from_client), (mut from_machine, mut to_machine)) =
        (socket.split(), tokio::io::split(&mut machine));
    let output = async {
        while let Ok(Some(frame)) = ExecFrame::read(&mut from_machine).await {
            let mut bytes = Vec::new();
            if frame.write(&mut bytes).await.is_err() || to_client.send(Message::binary(bytes)).await.is_err() {
                return;
            }
        }
        let _ = to_client.close().await;
    };
    let input = async {
        while let Some(Ok(message)) = from_client.next().await {
            let Message::Binary(bytes) = message else { continue };
            // Ignore write errors, which occur once the process has exited. The relay must keep running to deliver the
            // exit code.
            let _ = to_machine.write_all(&bytes).await.and(to_machine.flush().await);
        }
    };
    tokio::select! {
        biased;
        () = output => {}
        () = input => {}
    }
}
