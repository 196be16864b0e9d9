//! The wire format and sending side of requests, messages and stream openings. `inbound` is the receiving side.
//!
//! ```text
//! bidirectional: tag u8 (0 request, 1 stream), kind u16 le, length u32 le, body
//! response: status u8 (0 ok, 1 refused), length u32 le, body (a framed error if refused)
//! after a refusal, optional: an extension frame with its reasons, which 0.6 does not read
//! unidirectional: kind u16 le, length u32 le, body
//! ```
//!
//! Lengths are explicit because a stream whose writer was dropped looks like a finished one. A request is served only
//! after it has fully arrived, so a send failure means that it was not executed.

use std::time::Duration;

use quinn::{ConnectionError, ReadError, ReadExactError, RecvStream, SendStream, WriteError};
use tokio::time::{Instant, timeout, timeout_at};

use super::close_reason;
use crate::codes::Code;
use crate::ids::NodeId;
use crate::limits::*;
use crate::rpc::{CallError, Refusal, RpcKind};
use crate::wire;

pub(super) const TAG_REQUEST: u8 = 0;
pub(super) const TAG_STREAM: u8 = 1;
const STATUS_OK: u8 = 0;
const STATUS_REFUSED: u8 = 1;
/// How long to wait for the reasons after a refusal. They, or the end of the stream, usually share its packet.
const REASONS_TIMEOUT: Duration = Duration::from_millis(100);
/// Bytes of request memory per semaphore permit.
pub(super) const PERMIT_BYTES: usize = 1024;
/// Permits for `REQUEST_BYTES_IN_FLIGHT_MAX`.
pub(super) const PERMITS_TOTAL: usize = REQUEST_BYTES_IN_FLIGHT_MAX / PERMIT_BYTES;
/// Permits for `REQUEST_BYTES_PER_LINK_MAX`.
pub(super) const PERMITS_PER_LINK: usize = REQUEST_BYTES_PER_LINK_MAX / PERMIT_BYTES;

/// The purpose of a bidirectional stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tag {
    /// One request and one response.
    Request,
    /// A stream of bytes in both directions.
    Stream,
}

#[derive(Debug)]
pub(super) enum RequestError {
    /// The request was not served. `retryable` means that the connection was already closed, so another one can be
    /// tried.
    NotSent {
        cause: String,
        retryable: bool,
    },
    /// No response in time; the request may have been served.
    Timeout,
    /// The connection broke; the request may have been served.
    ConnectionLost(String),
    Refused(Refusal),
    Malformed(String),
}

pub(super) fn call_error(node: NodeId, after: Duration, error: RequestError) -> CallError {
    match error {
        RequestError::NotSent { cause, .. } => CallError::Unreachable { node, cause },
        RequestError::Timeout => CallError::Timeout { node, after },
        RequestError::ConnectionLost(cause) => CallError::ConnectionLost { node, cause },
        RequestError::Refused(refusal) => CallError::Refused(refusal),
        RequestError::Malformed(cause) => CallError::Malformed { node, cause },
    }
}

fn not_sent(error: &ConnectionError) -> RequestError {
    RequestError::NotSent { cause: close_reason::describe(error), retryable: !close_reason::never_served(error) }
}

/// The error of a connection that broke after the whole request was sent.
fn connection_lost(error: &ConnectionError) -> RequestError {
    if close_reason::never_served(error) {
        not_sent(error)
    } else {
        RequestError::ConnectionLost(close_reason::describe(error))
    }
}

fn read_error(error: &ReadExactError) -> RequestError {
    match error {
        ReadExactError::ReadError(ReadError::ConnectionLost(cause)) => connection_lost(cause),
        ReadExactError::ReadError(other) => RequestError::ConnectionLost(other.to_string()),
        ReadExactError::FinishedEarly(_) => RequestError::Malformed("truncated response".into()),
    }
}

/// Opens a bidirectional stream and sends the whole request. The send side is finished for `Tag::Request` and stays
/// open for `Tag::Stream`.
pub(super) async fn open_and_send(
    connection: &quinn::Connection,
    tag: Tag,
    kind: RpcKind,
    body: &[u8],
    deadline: Instant,
) -> Result<(SendStream, RecvStream), RequestError> {
    let timed_out =
        || RequestError::NotSent { cause: "the peer is not accepting new requests".into(), retryable: false };
    let opened = timeout_at(deadline, connection.open_bi()).await.map_err(|_| timed_out())?;
    let (mut send, recv) = opened.map_err(|error| not_sent(&error))?;
    let mut head = [0; 7];
    head[0] = if tag == Tag::Request { TAG_REQUEST } else { TAG_STREAM };
    head[1..3].copy_from_slice(&kind.to_le_bytes());
    head[3..].copy_from_slice(&(body.len() as u32).to_le_bytes());
    let write = async {
        send.write_all(&head).await?;
        send.write_all(body).await
    };
    match timeout_at(deadline, write).await {
        // `Stopped` means that the peer rejected the request before reading all of it. The response has the reason.
        Ok(Ok(()) | Err(WriteError::Stopped(_))) => {}
        Ok(Err(WriteError::ConnectionLost(error))) => return Err(not_sent(&error)),
        Ok(Err(error)) => return Err(RequestError::NotSent { cause: error.to_string(), retryable: false }),
        Err(_) => {
            let _ = send.reset(close_reason::RESET_UNFINISHED);
            return Err(RequestError::NotSent { cause: "timed out sending the request".into(), retryable: false });
        }
    }
    if tag == Tag::Request {
        let _ = send.finish();
    }
    Ok((send, recv))
}

/// Reads a status and body. If `is_last`, the stream must end after them.
pub(super) async fn read_response(
    recv: &mut RecvStream,
    deadline: Instant,
    bytes_max: usize,
    is_last: bool,
) -> Result<Vec<u8>, RequestError> {
    let read = async {
        let mut head = [0; 5];
        recv.read_exact(&mut head).await.map_err(|error| read_error(&error))?;
        let length = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
        let bytes_max = if head[0] == STATUS_REFUSED { REFUSAL_BYTES_MAX } else { bytes_max };
        if head[0] > STATUS_REFUSED || length > bytes_max {
            return Err(RequestError::Malformed(format!("invalid header (status {}, length {length} bytes)", head[0])));
        }
        let mut body = vec![0; length];
        recv.read_exact(&mut body).await.map_err(|error| read_error(&error))?;
        if head[0] == STATUS_REFUSED {
            let refusal = wire::decode::<Refusal>(&body);
            return Err(refusal.map_or_else(|error| RequestError::Malformed(error.to_string()), RequestError::Refused));
        }
        if is_last {
            expect_end(recv).await.map_err(|()| RequestError::Malformed("unexpected trailing bytes".into()))?;
        }
        Ok(body)
    };
    let mut response = timeout_at(deadline, read).await.unwrap_or(Err(RequestError::Timeout));
    if let Err(RequestError::Refused(refusal)) = &mut response {
        // The refusal is complete without its reasons: its text is redacted instead.
        let deadline = deadline.min(Instant::now() + REASONS_TIMEOUT);
        if let Ok(Some(frame)) = timeout_at(deadline, read_reasons_frame(recv)).await {
            refusal.add_reasons(&frame);
        }
    }
    response
}

async fn read_reasons_frame(recv: &mut RecvStream) -> Option<Vec<u8>> {
    let mut head = [0; wire::HEADER_BYTES];
    recv.read_exact(&mut head).await.ok()?;
    let length = wire::frame_bytes(&head).ok()?;
    if length > REFUSAL_BYTES_MAX {
        return None;
    }
    let mut frame = head.to_vec();
    frame.resize(length, 0);
    recv.read_exact(&mut frame[wire::HEADER_BYTES..]).await.ok()?;
    Some(frame)
}

/// Waits for the end of the stream. Fails if more data arrives or the stream breaks.
///
/// `read_to_end` is avoided because it switches to unordered reads, after which quinn 0.11 can return retransmitted
/// data that was already read. A valid message would then look too long, and the sender's flow control credit would
/// overflow.
pub(super) async fn expect_end(recv: &mut RecvStream) -> Result<(), ()> {
    match recv.read(&mut [0]).await {
        Ok(None) => Ok(()),
        Ok(Some(_)) | Err(_) => Err(()),
    }
}

/// Sends a request and returns the response.
pub(super) async fn call(
    connection: &quinn::Connection,
    kind: RpcKind,
    body: &[u8],
    deadline: Instant,
) -> Result<Vec<u8>, RequestError> {
    let (_send, mut recv) = open_and_send(connection, Tag::Request, kind, body, deadline).await?;
    read_response(&mut recv, deadline, FRAME_BYTES_MAX, true).await
}

/// Writes a status with its body.
pub(super) async fn write_response(send: &mut SendStream, response: Result<&[u8], &Refusal>) -> Result<(), WriteError> {
    let refusal;
    let (status, body) = match response {
        Ok(body) if body.len() <= FRAME_BYTES_MAX => (STATUS_OK, body),
        Ok(body) => {
            let message = format!("response of {} bytes exceeds the limit of {FRAME_BYTES_MAX} bytes", body.len());
            refusal = wire::encode(&Refusal::new(Code::AnswerTooLarge, message));
            (STATUS_REFUSED, &refusal[..])
        }
        Err(reason) => {
            refusal = encode_error(reason);
            (STATUS_REFUSED, &refusal[..])
        }
    };
    let mut head = [status; 5];
    head[1..].copy_from_slice(&(body.len() as u32).to_le_bytes());
    send.write_all(&head).await?;
    send.write_all(body).await?;
    match response.err().and_then(Refusal::reasons_frame) {
        Some(frame) if frame.len() <= REFUSAL_BYTES_MAX => send.write_all(&frame).await,
        _ => Ok(()),
    }
}

/// Encodes an error within `REFUSAL_BYTES_MAX`. An oversized one keeps only its code.
fn encode_error(refusal: &Refusal) -> Vec<u8> {
    let texts = [Some(&refusal.message), refusal.field.as_ref(), refusal.value.as_ref(), refusal.hint.as_ref()];
    let bytes = refusal.code.as_str().len() + texts.into_iter().flatten().map(String::len).sum::<usize>();
    if bytes <= REFUSAL_BYTES_MAX / 2 {
        return wire::encode(refusal);
    }
    let code: String = refusal.code.as_str().chars().take(64).collect();
    wire::encode(&Refusal::new(Code::from(code.as_str()), "the error message is too long to send"))
}

/// Sends a response and finishes the stream. Resets the stream if the peer does not read it in time.
pub(super) async fn respond(send: &mut SendStream, response: Result<&[u8], &Refusal>, time_limit: Duration) {
    match timeout(time_limit, write_response(send, response)).await {
        Ok(Ok(())) => drop(send.finish()),
        Ok(Err(_)) | Err(_) => drop(send.reset(close_reason::RESET_UNFINISHED)),
    }
}

pub(super) async fn send_message(
    connection: &quinn::Connection,
    kind: RpcKind,
    body: &[u8],
    deadline: Instant,
) -> Result<(), RequestError> {
    let timed_out = || RequestError::NotSent { cause: "timed out sending the message".into(), retryable: false };
    let send = async {
        let mut send = connection.open_uni().await.map_err(|error| not_sent(&error))?;
        let head = [&kind.to_le_bytes()[..], &(body.len() as u32).to_le_bytes()].concat();
        let write = async {
            send.write_all(&head).await?;
            send.write_all(body).await
        };
        match write.await {
            Ok(()) => drop(send.finish()),
            Err(WriteError::ConnectionLost(error)) => return Err(not_sent(&error)),
            Err(error) => return Err(RequestError::NotSent { cause: error.to_string(), retryable: false }),
        }
        Ok(())
    };
    timeout_at(deadline, send).await.unwrap_or_else(|_| Err(timed_out()))
}
