//! Default output of `inspect`. Prints the non-empty fields of an API response in their original order, with
//! human-readable times and sizes. A field's unit is derived from the suffix of its name.

use std::fmt;
use std::time::Duration;

use fabric::human;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// A `_ms` field at or above this value (the year 2001) is shown as a timestamp. Smaller values are shown as durations.
const TIMESTAMP_MS_MIN: u64 = 1_000_000_000_000;
/// Fields whose keys and values come from users, and are shown unchanged.
const USER_MAPS: [&str; 8] = ["compose", "env", "files", "labels", "secrets", "sysctls", "ulimits", "variables"];
/// Settings that have no effect on a synchronous volume.
const ASYNC_SETTINGS: [&str; 5] = ["every_ms", "max_loss", "max_loss_ms", "throttle", "verify"];
/// Standard names for released fields.
const LABELS: [(&str, &str); 8] = [
    ("walls", "policy"),
    ("worked", "succeeded"),
    ("guarded", "restricted"),
    ("made_by", "created_by"),
    ("most", "limit"),
    ("trouble", "error"),
    ("wanted", "desired"),
    ("copies_wanted", "copies_desired"),
];
const UNITS: [(&str, Format); 6] = [
    ("_bytes", Format::Bytes),
    ("cpu_millis", Format::Cpu),
    ("_millis", Format::Thousandths),
    ("_ms", Format::Millis),
    ("_permille", Format::Permille),
    ("_us", Format::Micros),
];

/// How a field's value is displayed. Nested values inherit the format.
#[derive(Clone, Copy, PartialEq)]
enum Format {
    Plain,
    /// Limits, which are named after resources such as `secrets`.
    Limits,
    Verbatim,
    Bytes,
    Cpu,
    Micros,
    Millis,
    Permille,
    Rate,
    Thousandths,
}

/// A JSON value that keeps the order of its fields, which `serde_json::Value` does not.
enum OrderedJson {
    Number(u64),
    Text(String),
    List(Vec<OrderedJson>),
    Map(Vec<(String, OrderedJson)>),
}

struct OrderedJsonVisitor;

impl<'de> Deserialize<'de> for OrderedJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(OrderedJsonVisitor)
    }
}

impl<'de> Visitor<'de> for OrderedJsonVisitor {
    type Value = OrderedJson;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Map(Vec::new()))
    }

    fn visit_bool<E>(self, value: bool) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Text(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Number(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Text(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Text(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<OrderedJson, E> {
        Ok(OrderedJson::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<OrderedJson, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element()? {
            items.push(item);
        }
        Ok(OrderedJson::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<OrderedJson, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = access.next_entry()? {
            fields.push(field);
        }
        Ok(OrderedJson::Map(fields))
    }
}

/// Formats a JSON document as indented lines.
pub(crate) fn describe(json: &str, now_ms: u64) -> serde_json::Result<Vec<String>> {
    Ok(format_lines(&serde_json::from_str(json)?, Format::Plain, now_ms))
}

fn format_lines(tree: &OrderedJson, format: Format, now_ms: u64) -> Vec<String> {
    let mut out = Vec::new();
    match tree {
        OrderedJson::Number(number) => out.push(format_number(*number, format, now_ms)),
        OrderedJson::Text(text) if text.is_empty() => {}
        OrderedJson::Text(text) => out.push(quote(text)),
        OrderedJson::List(items) => {
            for item in items {
                let mut inner = format_lines(item, format, now_ms).into_iter();
                out.push(format!("- {}", inner.next().unwrap_or_else(|| quote(""))));
                out.extend(inner.map(|line| format!("  {line}")));
            }
        }
        OrderedJson::Map(fields) => {
            let is_synchronous = format != Format::Verbatim && is_synchronous_volume(fields);
            for (key, value) in fields {
                let (label, inner_format) = label_and_format(key, format);
                let (label, inner) = (quote(label), format_lines(value, inner_format, now_ms));
                match (value, &inner[..]) {
                    _ if is_synchronous && ASYNC_SETTINGS.contains(&key.as_str()) => {}
                    // The effective limit has the same label.
                    (OrderedJson::Text(_), _)
                        if key == "max_loss"
                            && format != Format::Verbatim
                            && fields.iter().any(|it| it.0 == "max_loss_ms") => {}
                    (OrderedJson::Number(0), _) if key == "scrubbed_ms" => out.push(format!("{label}: never")),
                    // Counters without names mean nothing to a reader.
                    (OrderedJson::List(_), _) if key == "machines_by_state" => {}
                    (_, []) if format != Format::Verbatim => {}
                    (OrderedJson::Number(_) | OrderedJson::Text(_), [line]) => out.push(format!("{label}: {line}")),
                    _ => {
                        out.push(format!("{label}:"));
                        out.extend(inner.iter().map(|line| format!("  {line}")));
                    }
                }
            }
        }
    }
    out
}

fn is_synchronous_volume(fields: &[(String, OrderedJson)]) -> bool {
    let field = |name: &str| fields.iter().find(|(key, _)| key == name).map(|(_, value)| value);
    let mode = field("active_replication").or_else(|| field("replication"));
    field("copies_wanted").is_some() && matches!(mode, Some(OrderedJson::Text(mode)) if mode != "async")
}

/// Quotes text that would be invisible or could pass for another field.
fn quote(text: &str) -> String {
    let is_plain = !text.is_empty() && text.trim() == text && !text.contains(char::is_control);
    if is_plain { text.to_owned() } else { format!("{text:?}") }
}

fn label_and_format(key: &str, outer: Format) -> (&str, Format) {
    if outer == Format::Verbatim || (outer != Format::Limits && USER_MAPS.contains(&key)) {
        return (key, Format::Verbatim);
    }
    if key == "limits" {
        return (key, Format::Limits);
    }
    if key == "bytes_per_sec" {
        return ("rate", Format::Rate);
    }
    if key == "cpu_micros" {
        return ("cpu_time", Format::Micros);
    }
    match (UNITS.into_iter().find(|(suffix, _)| key.ends_with(suffix)), key.rsplit_once('_')) {
        (Some((_, format)), Some((label, _))) => (label, format),
        _ => (LABELS.into_iter().find(|(field, _)| *field == key).map_or(key, |(_, label)| label), outer),
    }
}

fn format_number(number: u64, format: Format, now_ms: u64) -> String {
    match format {
        Format::Plain | Format::Limits | Format::Verbatim => number.to_string(),
        Format::Bytes => human::bytes(number),
        Format::Cpu => human::cpu(number),
        Format::Micros if number >= 10_000 => human::duration(Duration::from_micros(number)),
        Format::Micros => format!("{}ms", number as f64 / 1000.0),
        Format::Millis if number >= TIMESTAMP_MS_MIN => format_time(number, now_ms),
        Format::Millis => human::duration(Duration::from_millis(number)),
        Format::Permille => format!("{}%", number / 10),
        Format::Rate => format!("{}/s", human::bytes(number)),
        Format::Thousandths => (number as f64 / 1000.0).to_string(),
    }
}

fn format_time(at_ms: u64, now_ms: u64) -> String {
    let Ok(time) = jiff::Timestamp::from_second((at_ms / 1000).cast_signed()) else { return "never".to_owned() };
    let relative = match at_ms.saturating_sub(now_ms) {
        0..1000 => human::age(now_ms, at_ms),
        left_ms => format!("in {}", human::duration(Duration::from_millis(left_ms))),
    };
    format!("{} ({relative})", time.to_string().replace('T', " ").replace('Z', " UTC"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_missing_scrubs_are_readable() {
        let lines = describe(r#"{"bytes_per_sec": 11534336, "scrubbed_ms": 0}"#, 0).unwrap();
        assert_eq!(lines, ["rate: 11 MiB/s", "scrubbed: never"]);
    }

    #[test]
    fn interval_is_hidden_once_a_volume_is_synchronous() {
        let fields = r#""copies_wanted": 1, "every_ms": 10000, "max_loss_ms": 0, "replication": "sync""#;
        assert_eq!(describe(&format!("{{{fields}}}"), 0).unwrap(), ["copies_desired: 1", "replication: sync"]);
        let pending = describe(&format!(r#"{{{fields}, "active_replication": "async"}}"#), 0).unwrap();
        assert_eq!(pending[1], "every: 10s");
    }

    #[test]
    fn units_are_readable_and_user_data_is_unchanged() {
        let json = r#"{"name": "web", "created_ms": 1798316405223, "expires_ms": 1798316615223, "zone": "", "a": [],
            "image_bytes": {"most": 53687091200}, "ports": [{"cpu_millis": 250, "every_ms": 30000}, ""],
            "env": {"wait_ms": "5", "empty": "", "text": "a\nname: \u001b[2J"}}"#;
        let expected = r#"name: web
created: 2026-12-26 20:20:05 UTC (3m ago)
expires: 2026-12-26 20:23:35 UTC (in 30s)
image:
  limit: 50 GiB
ports:
  - cpu: 0.25 CPU
    every: 30s
  - ""
env:
  wait_ms: 5
  empty:
  text: "a\nname: \u{1b}[2J""#;
        assert_eq!(describe(json, 1_798_316_585_223).unwrap().join("\n"), expected);
    }
}
