//! Parses and checks the requests of `send` and `sendBatch`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt;
use hyper::ext::ReasonPhrase;
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Response, StatusCode};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::batch::ContentType;
use super::schedule::{BATCH_MESSAGES_MAX, DELAY_SECS_MAX};
use crate::http::{Body, text_response};
use crate::local_db::DiskError;

/// Overrides the default delay of a binding.
pub const DELAY_HEADER: &str = "x-msg-delay-secs";
const MESSAGE_BYTES_MAX: usize = 128 << 10;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Room for the largest batch in base64.
const REQUEST_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;
/// Longer requests are cut off, and the sender sees a closed connection instead of the error.
const DISCARD_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error("queue {0:?} not found: the app has no consumer for it")]
    UnknownQueue(String),
    #[error("unsupported queue operation")]
    UnknownOperation,
    #[error("malformed message: expected {0}")]
    Malformed(&'static str),
    #[error("invalid delay: expected 0-{DELAY_SECS_MAX} seconds")]
    Delay,
    #[error("message is too large: the limit is {MESSAGE_BYTES_MAX} bytes")]
    MessageTooLarge,
    #[error("batch is too large: the limit is {BATCH_BYTES_MAX} bytes")]
    BatchTooLarge,
    #[error("invalid batch of {0} messages: expected 1-{BATCH_MESSAGES_MAX}")]
    BatchCount(usize),
    #[error("queue is full: it holds {count} messages with {bytes} bytes")]
    BacklogFull { count: i64, bytes: i64 },
    #[error("{0}")]
    Unavailable(String),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

impl From<rusqlite::Error> for SendError {
    fn from(error: rusqlite::Error) -> Self {
        SendError::Disk(error.into())
    }
}

impl SendError {
    /// workerd reports the status text or, with a compatibility flag, the two headers.
    pub(super) fn response(&self) -> Response<Body> {
        let (status, code) = match self {
            SendError::UnknownQueue(_) => (StatusCode::NOT_FOUND, 10104),
            SendError::UnknownOperation => (StatusCode::NOT_FOUND, 10207),
            SendError::Malformed(_) => (StatusCode::BAD_REQUEST, 10203),
            SendError::Delay => (StatusCode::BAD_REQUEST, 10202),
            SendError::MessageTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, 10204),
            SendError::BatchTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, 10205),
            SendError::BatchCount(_) => (StatusCode::PAYLOAD_TOO_LARGE, 10206),
            SendError::BacklogFull { .. } | SendError::Disk(DiskError::Full) => {
                (StatusCode::INSUFFICIENT_STORAGE, 10251)
            }
            SendError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, 15000),
            SendError::Disk(_) => (StatusCode::INTERNAL_SERVER_ERROR, 15000),
        };
        let text = self.to_string().replace(|letter: char| letter.is_control(), " ");
        let mut response = text_response(status, text.clone());
        response.headers_mut().insert("cf-queues-error-code", HeaderValue::from(code));
        if let (Ok(cause), Ok(reason)) = (HeaderValue::from_bytes(text.as_bytes()), ReasonPhrase::try_from(text)) {
            response.headers_mut().insert("cf-queues-error-cause", cause);
            response.extensions_mut().insert(reason);
        }
        response
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NewMessage {
    pub content_type: ContentType,
    pub body: Vec<u8>,
    pub delay_secs: i64,
}

impl NewMessage {
    fn new(content_type: Option<&str>, body: Vec<u8>, delay_secs: i64) -> Result<Self, SendError> {
        let content_type = content_type.map_or(Some(ContentType::V8), ContentType::from_name);
        let content_type = content_type.ok_or(SendError::Malformed("the content type text, bytes, json or v8"))?;
        if body.len() > MESSAGE_BYTES_MAX {
            return Err(SendError::MessageTooLarge);
        }
        if !(0..=DELAY_SECS_MAX).contains(&delay_secs) {
            return Err(SendError::Delay);
        }
        // A body that cannot be decoded would fail every batch that includes it.
        if content_type == ContentType::Json && serde_json::from_slice::<IgnoredAny>(&body).is_err() {
            return Err(SendError::Malformed("JSON"));
        }
        Ok(NewMessage { content_type, body, delay_secs })
    }
}

/// Reads a request's body. `None` if it is too large. The rest is then discarded, since workerd reads no response
/// until it has sent everything.
pub(super) async fn read_body(mut body: Body) -> Result<Option<Vec<u8>>, SendError> {
    let (mut content, mut bytes) = (Vec::new(), 0);
    while bytes <= DISCARD_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        let data = frame.map_err(|_| SendError::Malformed("a complete request"))?.into_data().unwrap_or_default();
        bytes += data.len();
        if bytes <= REQUEST_BYTES_MAX {
            content.extend_from_slice(&data);
        }
    }
    Ok((bytes <= REQUEST_BYTES_MAX).then_some(content))
}

fn request_delay_secs(headers: &HeaderMap, default_secs: u32) -> Result<i64, SendError> {
    match headers.get(DELAY_HEADER) {
        None => Ok(default_secs.into()),
        Some(value) => value.to_str().ok().and_then(|text| text.parse().ok()).ok_or(SendError::Delay),
    }
}

pub(super) fn parse_message(headers: &HeaderMap, body: Vec<u8>, default_secs: u32) -> Result<NewMessage, SendError> {
    let content_type = headers.get("x-msg-fmt").map(|value| value.to_str().unwrap_or_default());
    NewMessage::new(content_type, body, request_delay_secs(headers, default_secs)?)
}

#[derive(Deserialize)]
struct BatchRequest {
    messages: Vec<BatchEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BatchEntry {
    body: String,
    content_type: Option<String>,
    delay_secs: Option<i64>,
}

pub(super) fn parse_batch(headers: &HeaderMap, body: &[u8], default_secs: u32) -> Result<Vec<NewMessage>, SendError> {
    let delay_secs = request_delay_secs(headers, default_secs)?;
    let request: BatchRequest = serde_json::from_slice(body).map_err(|_| SendError::Malformed("a list of messages"))?;
    if !(1..=BATCH_MESSAGES_MAX as usize).contains(&request.messages.len()) {
        return Err(SendError::BatchCount(request.messages.len()));
    }
    let mut messages = Vec::new();
    for entry in request.messages {
        let body = STANDARD.decode(entry.body).map_err(|_| SendError::Malformed("a body in base64"))?;
        messages.push(NewMessage::new(entry.content_type.as_deref(), body, entry.delay_secs.unwrap_or(delay_secs))?);
    }
    if messages.iter().map(|message| message.body.len()).sum::<usize>() > BATCH_BYTES_MAX {
        return Err(SendError::BatchTooLarge);
    }
    Ok(messages)
}
