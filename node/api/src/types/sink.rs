//! Sinks and alarms.

use serde::{Deserialize, Serialize};

use super::cluster::Alert;

/// Something that a sink can get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Topic {
    /// Beginnings and ends of problems.
    Alarms,
    /// Events of the ledger.
    Events,
    /// Entries of the audit, with refusals. For sinks of the cluster.
    Audit,
    /// Records of usage.
    Usage,
    /// Lines of machines. For the formats `otlp` and `syslog`.
    Logs,
}

impl Topic {
    /// All of them, each with its name.
    pub const ALL: [(&'static str, Topic); 5] = [
        ("alarms", Topic::Alarms),
        ("events", Topic::Events),
        ("audit", Topic::Audit),
        ("usage", Topic::Usage),
        ("logs", Topic::Logs),
    ];
}

/// A sink to be made or replaced.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutSink {
    /// `https://`, `http://`, `smtp://`, `smtps://`, `syslog://`, `syslog+tls://`, `syslog+udp://`, `amqp://` or `amqps://`.
    pub address: String,
    /// For HTTP: `cloudevents`, `slack`, `discord`, `ntfy` or `otlp`. Without it the address decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<String>,
    /// What it gets; alarms without it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<Topic>,
    /// The only kinds of events, or verbs of the audit, that it gets. `machine-*` stands for all that begin so.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kinds: Vec<String>,
    /// Take requests to this API from a queue of the broker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub commands: bool,
}

/// A place outside that is told what happens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Sink {
    /// Its name.
    pub name: String,
    /// Its tenant; absent for a sink of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Its address, without what may be secret.
    pub target: String,
    /// The form of its messages.
    pub format: String,
    /// What it gets.
    pub topics: Vec<Topic>,
    /// The only kinds that it gets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kinds: Vec<String>,
    /// Requests are taken from it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub commands: bool,
    /// It has got everything up to this revision of the ledger.
    pub sent_to: u64,
    /// Why the last attempt has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble")]
    pub error: Option<String>,
    /// Messages dropped since the sink was created or replaced; absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<SinkDrops>,
    /// The reason why the latest test was dropped. Such a test has failed even though `sent_to` has passed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_error: Option<String>,
    /// The key of its signatures, in the answer that makes a webhook and in no other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The revision of its last change or test.
    pub revision: u64,
}

/// Messages that were not delivered, or not to all mail recipients, and will not be retried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SinkDrops {
    /// The number of messages.
    pub count: u64,
    /// The time of the last drop, Unix milliseconds.
    pub last_ms: u64,
    /// The reason for the last drop.
    pub reason: String,
}

/// A problem, and whether sinks hear of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Alarm {
    /// The problem.
    #[serde(flatten)]
    pub alert: Alert,
    /// It is not told before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub muted_until_ms: Option<u64>,
}

/// Alarms that are not told for a while.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Mute {
    /// Which ones.
    pub what: String,
    /// Its tenant; absent for a mute of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Its end.
    pub until_ms: u64,
    /// Why.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
}

/// What is not well now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Alarms {
    /// The most urgent hundred.
    pub items: Vec<Alarm>,
    /// The number of all.
    pub count: u32,
    /// The mutes that hold.
    pub mutes: Vec<Mute>,
}

/// A mute to be made or ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MuteAlarms {
    /// `all`, a kind such as `volume`, one thing such as `node/n2`, or a code such as `node-down`.
    pub what: String,
    /// For how long, 30 days at most; 0 ends the mute.
    pub for_ms: u64,
    /// Why, for others.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
}
