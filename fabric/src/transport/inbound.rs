//! Reads inbound requests and messages within time and memory limits, dispatches them and sends responses. See
//! `request` for the format.

use std::sync::Arc;

use quinn::{ReadExactError, RecvStream, SendStream};
use thiserror::Error;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::close_reason;
use super::link::Link;
use super::protocols::ConnectionClass;
use super::request::{PERMIT_BYTES, TAG_REQUEST, TAG_STREAM, Tag, expect_end, respond};
use super::shared::Shared;
use super::stream::{StreamRequest, StreamRouter};
use crate::codes::Code;
use crate::limits::*;
use crate::rpc::{Refusal, RpcKind};

/// Why an incoming stream was not read.
#[derive(Debug, Error)]
enum InboundError {
    #[error("unexpected end of stream")]
    Truncated,
    #[error("read timed out")]
    Timeout,
    #[error("body of {0} bytes exceeds the limit of {1} bytes")]
    TooLarge(usize, usize),
    #[error("unknown stream tag {0}")]
    UnknownTag(u8),
    #[error("unexpected trailing bytes")]
    Trailing,
}

impl From<ReadExactError> for InboundError {
    fn from(_: ReadExactError) -> Self {
        InboundError::Truncated
    }
}

pub(super) struct InboundRequest {
    pub(super) tag: Tag,
    pub(super) kind: RpcKind,
    pub(super) body: Vec<u8>,
    _memory: MemoryPermits,
}

/// Memory reserved for a request body: a permit from the connection's budget (if it has one) and a permit from the
/// node-wide budget.
type MemoryPermits = (Option<OwnedSemaphorePermit>, OwnedSemaphorePermit);

async fn reserve_memory(shared: &Shared, link: Option<&Link>, bytes: usize) -> Option<MemoryPermits> {
    let permits = bytes.div_ceil(PERMIT_BYTES) as u32;
    let link_permit = match link {
        Some(link) => Some(link.memory.clone().acquire_many_owned(permits).await.ok()?),
        None => None,
    };
    Some((link_permit, shared.memory.clone().acquire_many_owned(permits).await.ok()?))
}

/// Reads a request of at most `bytes_max`.
async fn read_request(
    shared: &Shared,
    link: Option<&Link>,
    recv: &mut RecvStream,
    bytes_max: usize,
) -> Result<InboundRequest, InboundError> {
    let mut head = [0; 7];
    recv.read_exact(&mut head).await?;
    let tag = match head[0] {
        TAG_REQUEST => Tag::Request,
        TAG_STREAM => Tag::Stream,
        other => return Err(InboundError::UnknownTag(other)),
    };
    let bytes_max = if tag == Tag::Stream { bytes_max.min(STREAM_HEADER_BYTES_MAX) } else { bytes_max };
    let length = u32::from_le_bytes([head[3], head[4], head[5], head[6]]) as usize;
    let (body, _memory) = read_body(shared, link, recv, length, bytes_max).await?;
    if tag == Tag::Request {
        expect_end(recv).await.map_err(|()| InboundError::Trailing)?;
    }
    Ok(InboundRequest { tag, kind: RpcKind::from_le_bytes([head[1], head[2]]), body, _memory })
}

async fn read_body(
    shared: &Shared,
    link: Option<&Link>,
    recv: &mut RecvStream,
    length: usize,
    bytes_max: usize,
) -> Result<(Vec<u8>, MemoryPermits), InboundError> {
    if length > bytes_max {
        return Err(InboundError::TooLarge(length, bytes_max));
    }
    let memory = reserve_memory(shared, link, length).await.ok_or(InboundError::Timeout)?;
    let mut body = vec![0; length];
    recv.read_exact(&mut body).await?;
    Ok((body, memory))
}

/// Reads a request within the deadline, and refuses a malformed one.
pub(super) async fn read_or_reject(
    shared: &Shared,
    link: Option<&Link>,
    send: &mut SendStream,
    recv: &mut RecvStream,
    bytes_max: usize,
) -> Option<InboundRequest> {
    let read = timeout(REQUEST_READ_TIMEOUT, read_request(shared, link, recv, bytes_max)).await;
    let error = match read.unwrap_or(Err(InboundError::Timeout)) {
        Ok(inbound) => return Some(inbound),
        Err(error) => error,
    };
    let code = if matches!(error, InboundError::TooLarge(..)) { Code::RequestTooLarge } else { Code::RequestGarbled };
    let refusal = Refusal::new(code, format!("failed to read the request: {error}"));
    respond(send, Err(&refusal), RESPONSE_WRITE_TIMEOUT).await;
    let _ = recv.stop(close_reason::RESET_UNFINISHED);
    None
}

/// Serves one bidirectional stream of a peer.
pub(super) async fn serve(shared: Arc<Shared>, link: Arc<Link>, mut send: SendStream, mut recv: RecvStream) {
    let Some(inbound) = read_or_reject(&shared, Some(&link), &mut send, &mut recv, FRAME_BYTES_MAX).await else {
        return;
    };
    match inbound.tag {
        Tag::Request => {
            let InboundRequest { kind, body, _memory, .. } = inbound;
            let result = shared.router.serve(link.peer, kind, body).await;
            respond(&mut send, result.as_deref(), RESPONSE_WRITE_TIMEOUT).await;
        }
        Tag::Stream => {
            let request = StreamRequest::new(&link, &shared.transfer_limit, inbound.kind, inbound.body, send, recv);
            match acquire_stream_permit(&link) {
                Ok(_permit) => StreamRouter::serve(&shared.streams, request).await,
                Err(refusal) => request.refuse(refusal).await,
            }
        }
    }
}

/// Acquires one of the peer's stream slots, released on drop.
fn acquire_stream_permit(link: &Link) -> Result<OwnedSemaphorePermit, Refusal> {
    if link.class == ConnectionClass::Control {
        return Err(Refusal::new(Code::WrongConnection, "streams are not allowed on the control connection")
            .hint("check that all nodes run the same version: smartnode node list"));
    }
    link.stream_permits.clone().try_acquire_owned().map_err(|_| {
        let message = "too many open streams from the requesting node";
        Refusal::new(Code::Busy, message)
            .hint("close some sessions (logs --follow, exec, forward), or connect to another node")
    })
}

/// Receives a one-way message of a peer. A message that is too large or too slow is dropped.
pub(super) async fn receive_message(shared: Arc<Shared>, link: Arc<Link>, mut recv: RecvStream) {
    let read = async {
        let mut head = [0; 6];
        recv.read_exact(&mut head).await?;
        let length = u32::from_le_bytes([head[2], head[3], head[4], head[5]]) as usize;
        let body = read_body(&shared, Some(&link), &mut recv, length, GOSSIP_MESSAGE_BYTES_MAX).await?;
        // Dropping a stream before its end would cost a STOP_SENDING packet and its acknowledgement.
        expect_end(&mut recv).await.map_err(|()| InboundError::Trailing)?;
        Ok((RpcKind::from_le_bytes([head[0], head[1]]), body))
    };
    match timeout(REQUEST_READ_TIMEOUT, read).await.unwrap_or(Err(InboundError::Timeout)) {
        Ok((kind, (body, _memory))) => shared.streams.handle_message(link.peer, kind, body).await,
        Err(error) => tracing::debug!(peer = ?link.peer.id, %error, "dropped a message"),
    }
}
