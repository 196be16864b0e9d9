//! Sinks and alarms.

use serde::{Deserialize, Serialize};

use super::cluster::Alert;

/// A category of messages that a sink can receive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Topic {
    /// Alarms that fire or resolve.
    #[serde(alias = "alerts")]
    Alarms,
    /// Ledger events.
    Events,
    /// Audit log entries, including rejections. Only for cluster sinks.
    Audit,
    /// Usage records.
    Usage,
    /// Machine logs. Only for the formats `otlp` and `syslog`.
    Logs,
}

impl Topic {
    /// All topics with their names.
    pub const ALL: [(&'static str, Topic); 5] = [
        ("alarms", Topic::Alarms),
        ("events", Topic::Events),
        ("audit", Topic::Audit),
        ("usage", Topic::Usage),
        ("logs", Topic::Logs),
    ];
}

/// A request to create or replace a sink.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutSink {
    /// `https://`, `http://`, `smtp://`, `smtps://`, `syslog://`, `syslog+tls://`, `syslog+udp://`, `amqp://` or `amqps://`.
    pub address: String,
    /// For HTTP: `cloudevents`, `slack`, `discord`, `ntfy` or `otlp`. Inferred from the address by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<String>,
    /// Topics to deliver. Default: alarms.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<Topic>,
    /// Deliver only these event kinds or audit verbs. `machine-*` matches by prefix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kinds: Vec<String>,
    /// Consume API requests from a broker queue.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub commands: bool,
}

/// An external destination for alarms, events and other messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Sink {
    /// Sink name.
    pub name: String,
    /// The tenant. Absent for a cluster sink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The address, with possible secrets removed.
    pub target: String,
    /// Message format.
    pub format: String,
    /// Delivered topics.
    pub topics: Vec<Topic>,
    /// Filter on event kinds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kinds: Vec<String>,
    /// Whether API requests are consumed from the sink.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub commands: bool,
    /// All messages up to this ledger revision have been delivered.
    pub sent_to: u64,
    /// Why the last delivery failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble")]
    pub error: Option<String>,
    /// Messages dropped since the sink was created or replaced; absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<SinkDrops>,
    /// Why the latest test message was dropped. If set, the test failed, even though `sent_to` has advanced past it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_error: Option<String>,
    /// The signing key. Present only in the response that creates a webhook.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The revision of its last change or test.
    pub revision: u64,
}

/// Statistics on dropped messages, which will not be retried. Includes mail that reached only some of its recipients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SinkDrops {
    /// The number of messages.
    pub count: u64,
    /// The time of the last drop, Unix milliseconds.
    pub last_ms: u64,
    /// The reason for the last drop.
    pub reason: String,
}

/// An alert and its mute state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Alarm {
    /// The alert.
    #[serde(flatten)]
    pub alert: Alert,
    /// The alarm is not delivered before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub muted_until_ms: Option<u64>,
}

/// A temporary suppression of alarms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Mute {
    /// Selects the muted alarms.
    pub what: String,
    /// The tenant. Absent for a cluster-wide mute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Expiry time.
    pub until_ms: u64,
    /// The reason for the mute.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
}

/// Active alarms and mutes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Alarms {
    /// The 100 most urgent alarms.
    pub items: Vec<Alarm>,
    /// Total number of alarms.
    pub count: u32,
    /// Active mutes.
    pub mutes: Vec<Mute>,
    /// Alerts that are no longer detected but have not been reported to sinks as resolved, because they may recur or
    /// their node is down. At most 100.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolving: Vec<Alert>,
}

/// A request to close an alert about a past failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AcknowledgeAlert {
    /// The alert's key, such as `service/shop/web:update`.
    pub key: String,
}
