//! A delivery and its result, in the JSON form of the arguments and result of workerd's `Fetcher.queue()`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize, Serializer};

/// The arguments of `queue(batch.queue, messages, batch.metadata)`. The caller converts timestamps to `Date`s, and
/// decodes each body: to `serializedBody` for [`ContentType::V8`], otherwise to `body`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Batch {
    pub queue: String,
    pub messages: Vec<Message>,
    pub metadata: Metadata,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Message {
    pub id: String,
    /// When the message was sent, in milliseconds since the Unix epoch.
    pub timestamp: i64,
    /// 1 at the first delivery.
    pub attempts: u32,
    pub content_type: ContentType,
    /// Base64 in JSON.
    #[serde(serialize_with = "as_base64")]
    pub body: Vec<u8>,
}

fn as_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(bytes))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ContentType {
    Text,
    Bytes,
    Json,
    V8,
}

impl ContentType {
    pub(super) fn name(self) -> &'static str {
        match self {
            ContentType::Text => "text",
            ContentType::Bytes => "bytes",
            ContentType::Json => "json",
            ContentType::V8 => "v8",
        }
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        [Self::Text, Self::Bytes, Self::Json, Self::V8].into_iter().find(|kind| kind.name() == name)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Metadata {
    pub metrics: Metrics,
}

/// The messages of a queue that have not been acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Metrics {
    pub backlog_count: i64,
    pub backlog_bytes: i64,
    /// In milliseconds since the Unix epoch, or 0 if the queue is empty.
    pub oldest_message_timestamp: i64,
}

/// The result of `Fetcher.queue()`. The default is [`Outcome::failed`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Outcome {
    pub outcome: Status,
    pub ack_all: bool,
    pub retry_batch: RetryBatch,
    pub explicit_acks: Vec<String>,
    pub retry_messages: Vec<RetryMessage>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Status {
    /// The handler returned.
    Ok,
    /// The handler was not called.
    Undelivered,
    #[default]
    #[serde(other)]
    Failed,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RetryBatch {
    pub retry: bool,
    pub delay_seconds: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RetryMessage {
    pub msg_id: String,
    pub delay_seconds: Option<i64>,
}

impl Outcome {
    /// The engine received the batch and returned no result, for example because it was killed. Counts as an attempt.
    pub fn failed() -> Self {
        Outcome::default()
    }

    /// The engine is not running. The batch is offered again after a pause, and no attempt is counted.
    pub fn undelivered() -> Self {
        Outcome { outcome: Status::Undelivered, ..Outcome::default() }
    }
}
