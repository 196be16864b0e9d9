//! Sink messages and their encodings. Every encoding escapes user-supplied text.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use serde_json::{Value, json};

/// Size limit of a chat message. Discord accepts 2,000 characters, and ntfy 4,096 bytes.
const CHAT_BYTES_MAX: usize = 1_900;
/// Longest syslog message. By default, rsyslog parses anything beyond 8,096 bytes as a separate message.
const SYSLOG_BYTES_MAX: usize = 8_000;
/// Longer mail subjects are cut at a word boundary.
const SUBJECT_BYTES_MAX: usize = 120;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    #[default]
    Info,
    Warning,
    Error,
}

/// A message for a sink.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Message {
    /// Identical across retries, even if another node resends the message.
    pub id: String,
    /// Event time in Unix milliseconds.
    pub at_ms: u64,
    /// Orders a machine's log lines within one millisecond.
    pub ordinal: u32,
    /// `alarm`, `event`, `audit`, `usage` or `log`.
    pub topic: &'static str,
    /// A stable identifier, such as `machine-moved`.
    pub kind: String,
    pub tenant: Option<String>,
    /// The resource that the message concerns.
    pub subject: String,
    /// Human-readable text.
    pub text: String,
    pub severity: Severity,
    /// Machine-readable details.
    pub data: Value,
}

fn format_time(at_ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(i64::try_from(at_ms).unwrap_or(0)).unwrap_or_default();
    format!("{time:.3}")
}

pub(crate) fn one_line(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\t', " ")
}

/// Splits a line into parts of at most `bytes_max`, as measured after rsyslog has expanded each tab to `#011`.
fn syslog_parts(line: &str, bytes_max: usize) -> Vec<&str> {
    let (mut parts, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (at, character) in line.char_indices() {
        let width = if character == '\t' { "#011".len() } else { character.len_utf8() };
        if bytes + width > bytes_max {
            parts.push(&line[start..at]);
            (start, bytes) = (at, 0);
        }
        bytes += width;
    }
    parts.push(&line[start..]);
    parts
}

impl Message {
    /// Whether this is the event of a `sink test`.
    pub fn is_test(&self) -> bool {
        self.topic == "event" && self.kind == "test-sink"
    }

    /// The alert's key, code and severity as flat fields, for formats that do not support nested data.
    fn alert_fields(&self) -> impl Iterator<Item = (&'static str, &str)> {
        ["key", "code", "severity"].into_iter().filter_map(|name| Some((name, self.data["alert"][name].as_str()?)))
    }

    /// Encodes the message as CloudEvents 1.0 JSON.
    pub fn to_cloud_event(&self, cluster: &str) -> String {
        let mut event = json!({
            "specversion": "1.0", "id": self.id, "source": format!("smartnode:{cluster}"), "time": format_time(self.at_ms),
            "type": format!("smartnode.{}.{}", self.topic, self.kind), "datacontenttype": "application/json", "data": self.data,
        });
        for (name, value) in [("subject", Some(&self.subject)), ("tenant", self.tenant.as_ref())] {
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                event[name] = json!(value);
            }
        }
        event.to_string()
    }

    /// Formats the message as one human-readable line.
    pub fn to_line(&self) -> String {
        // An alert's text already names its tenant.
        let tenant = self.tenant.as_ref().filter(|_| self.data.get("alert").is_none());
        one_line(&tenant.map_or_else(|| self.text.clone(), |tenant| format!("{tenant}: {}", self.text)))
    }

    /// Encodes the message for RFC 5424 with facility `daemon`. The structured data uses the example enterprise number
    /// from RFC 5612. Long text is split into numbered parts with the same header.
    pub fn to_syslog(&self, cluster: &str) -> Vec<String> {
        let field = |text: &str, limit: usize| match text
            .chars()
            .filter(char::is_ascii_graphic)
            .take(limit)
            .collect::<String>()
        {
            field if field.is_empty() => "-".to_owned(),
            field => field,
        };
        let quoted = |text: &str| one_line(text).replace('\\', "\\\\").replace('"', "\\\"").replace(']', "\\]");
        let level = match self.severity {
            Severity::Error => 3,
            Severity::Warning => 4,
            Severity::Info => 6,
        };
        let priority = 3 * 8 + level;
        let app = if self.topic == "log" { field(&self.subject, 48) } else { "smartnode".to_owned() };
        let tenant = self.tenant.as_ref().map(|tenant| format!(" tenant=\"{}\"", quoted(tenant))).unwrap_or_default();
        let alert: String = self.alert_fields().map(|(name, value)| format!(" {name}=\"{}\"", quoted(value))).collect();
        let head = format!(
            "<{priority}>1 {} {} {app} - {}",
            format_time(self.at_ms),
            field(cluster, 255),
            field(&self.kind, 32)
        );
        let (head, text) =
            (format!("{head} [smartnode@32473 id=\"{}\"{tenant}{alert}", quoted(&self.id)), one_line(&self.text));
        let parts = syslog_parts(&text, SYSLOG_BYTES_MAX.saturating_sub(head.len() + r#" part="999/999"] "#.len()));
        let message = |(at, part): (usize, &&str)| match parts.len() {
            1 => format!("{head}] {part}"),
            count => format!("{head} part=\"{}/{count}\"] {part}", at + 1),
        };
        parts.iter().enumerate().map(message).collect()
    }
}

/// The Standard Webhooks `webhook-signature` header.
pub(crate) fn signature(secret: &[u8], id: &str, seconds: u64, body: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), format!("{id}.{seconds}.{body}").as_bytes());
    format!("v1,{}", STANDARD.encode(tag))
}

/// Encodes the signing key as Standard Webhooks libraries expect it.
pub(crate) fn secret_text(secret: &[u8]) -> String {
    format!("whsec_{}", STANDARD.encode(secret))
}

/// Joins as many leading messages as fit into one chat message. Returns the text and the message count, which is at
/// least one.
pub(crate) fn chat_text(messages: &[Message]) -> (String, usize) {
    let (mut text, mut count) = (String::new(), 0);
    for line in messages.iter().map(Message::to_line) {
        if count > 0 && text.len() + line.len() >= CHAT_BYTES_MAX {
            break;
        }
        text = text + if count > 0 { "\n" } else { "" } + &line[..line.floor_char_boundary(CHAT_BYTES_MAX)];
        count += 1;
    }
    (text, count)
}

fn code_block(text: &str) -> String {
    format!("```\n{}\n```", text.replace('`', "'"))
}

/// A Slack or Mattermost message without mentions or markup. Mattermost ignores `mrkdwn: false`, hence the code block.
pub(crate) fn slack_body(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    json!({ "text": code_block(&text), "unfurl_links": false }).to_string()
}

/// A Discord message without mentions or markup.
pub(crate) fn discord_body(text: &str) -> String {
    json!({ "content": code_block(text), "allowed_mentions": { "parse": [] } }).to_string()
}

/// An OTLP log export request in JSON.
pub(crate) fn otlp_body(messages: &[Message], cluster: &str) -> String {
    let pair = |key: &str, value: &str| json!({ "key": key, "value": { "stringValue": value } });
    let source =
        |it: &Message| (it.tenant.clone(), if it.topic == "log" { it.subject.clone() } else { "smartnode".into() });
    let record = |it: &Message| {
        let (number, level) = match it.severity {
            Severity::Error => (17, "ERROR"),
            Severity::Warning => (13, "WARN"),
            Severity::Info => (9, "INFO"),
        };
        let kind = if it.topic == "log" { "log.iostream" } else { "event.name" };
        let mut attributes = vec![pair("log.record.uid", &it.id), pair(kind, &it.kind)];
        attributes.extend(it.alert_fields().map(|(name, value)| pair(&format!("smartnode.alert.{name}"), value)));
        // Add the ordinal as nanoseconds to keep timestamps unique. Log stores such as Loki drop a line with the same
        // text and timestamp as the previous one.
        let nanos = format!("{}{:06}", it.at_ms, it.ordinal.min(999_999));
        json!({
            "timeUnixNano": nanos, "severityNumber": number, "severityText": level,
            "body": { "stringValue": it.text }, "attributes": attributes,
        })
    };
    let resource_logs = |messages: &[Message]| {
        let (tenant, name) = source(&messages[0]);
        let mut attributes = vec![pair("service.name", &name), pair("smartnode.cluster", cluster)];
        attributes.extend(tenant.map(|tenant| pair("service.namespace", &tenant)));
        let records: Vec<Value> = messages.iter().map(record).collect();
        json!({ "resource": { "attributes": attributes }, "scopeLogs": [{ "logRecords": records }] })
    };
    let resources: Vec<Value> = messages.chunk_by(|a, b| source(a) == source(b)).map(resource_logs).collect();
    json!({ "resourceLogs": resources }).to_string()
}

/// The subject and the text of one mail with all these messages.
pub(crate) fn mail_content(messages: &[Message], cluster: &str) -> (String, String) {
    let most_urgent = messages.iter().rev().max_by_key(|message| message.severity);
    let mut first = most_urgent.map(Message::to_line).unwrap_or_default();
    if first.len() > SUBJECT_BYTES_MAX {
        let start = &first[..first.floor_char_boundary(SUBJECT_BYTES_MAX)];
        first = format!("{}...", start.rsplit_once(' ').map_or(start, |(words, _)| words));
    }
    let more = if messages.len() > 1 { format!(" (and {} more)", messages.len() - 1) } else { String::new() };
    let lines: String = messages.iter().map(|it| format!("{}  {}\n", format_time(it.at_ms), it.to_line())).collect();
    (format!("[smartnode] {first}{more}"), format!("{lines}\n-- \nsmartnode, cluster {cluster}\n"))
}
