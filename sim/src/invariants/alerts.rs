//! Invariant: a sink receives each alert as alternating firing and resolved messages, with the same code, severity and
//! labels, even across leader changes. While a node is reported down, none of its other alerts resolves.
//! An open alert fires again only to report that its problem has returned, and then has a later start time. It
//! does not do so in successive passes, and no other message reports a return.
//! This holds until two nodes report alerts without reaching each other.
//!
//! Source: docs/operations/monitoring.md, "Alerts".

use std::collections::BTreeMap;

use smartnode_telemetry::Message;

use super::sink_delivery::SinkMessages;

/// The least time between two firings of an open alert: a returned problem must last this long.
const REPEAT_INTERVAL_MIN_MS: u64 = 4_000;

/// Whether `message` may report that the problem of `previous` has returned.
fn is_valid_return(previous: &Message, message: &Message) -> bool {
    let since_ms = |it: &Message| it.data["alert"]["since_ms"].as_u64();
    is_firing(previous)
        && since_ms(previous).zip(since_ms(message)).is_some_and(|(before, after)| after > before)
        && message.at_ms.abs_diff(previous.at_ms) >= REPEAT_INTERVAL_MIN_MS
}

fn is_firing(message: &Message) -> bool {
    message.data["name"] == "alert-firing"
}

/// The number of an alert event from the outbox.
fn number(message: &Message) -> Option<u64> {
    u64::from_str_radix(message.id.strip_suffix("-alert")?.split_once('-')?.1, 16).ok()
}

/// The alert events in order, up to the first number that is missing or was used twice.
fn linear_history(received: &SinkMessages, first_fork: Option<u64>) -> Vec<&Message> {
    let mut by_number = BTreeMap::<u64, Vec<&Message>>::new();
    for (number, message) in received.values().filter_map(|message| Some((number(message)?, message))) {
        by_number.entry(number).or_default().push(message);
    }
    let numbers = by_number.keys().next().copied().unwrap_or(0)..first_fork.unwrap_or(u64::MAX);
    numbers.map_while(|number| by_number.get(&number).filter(|all| all.len() == 1).map(|all| all[0])).collect()
}

pub fn check(received: &SinkMessages, first_fork: Option<u64>) -> Option<String> {
    let mut latest = BTreeMap::<String, &Message>::new();
    for message in linear_history(received, first_fork) {
        let alert = &message.data["alert"];
        let Some(key) = alert["key"].as_str() else { continue };
        if let Some(previous) = latest.insert(key.to_owned(), message) {
            let has_returned = is_firing(message) && message.text.contains("the problem has returned");
            if has_returned && !is_valid_return(previous, message) {
                return Some(format!("a sink received a false report that the problem of {key} has returned"));
            }
            if is_firing(previous) == is_firing(message) && !has_returned {
                return Some(format!("a sink received {} twice in a row for {key}", message.data["name"]));
            }
            if ["code", "severity", "labels"].iter().any(|field| previous.data["alert"][field] != alert[field]) {
                return Some(format!("an alert changed from {} to {alert}", previous.data["alert"]));
            }
        }
        let down = latest.get(&format!("node/{}:node-down", message.subject));
        if alert["labels"]["kind"] == "node" && !is_firing(message) && down.is_some_and(|down| is_firing(down)) {
            return Some(format!("an alert resolved while its node was down: {key}"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Checks a series of alerts of one node, where `+` fires a code and `-` resolves it.
    fn is_valid(series: &str) -> bool {
        let messages = series.split(' ').enumerate().map(|(index, step)| {
            let name = if step.starts_with('+') { "alert-firing" } else { "alert-resolved" };
            let alert = json!({ "key": format!("node/n1:{}", &step[1..]), "labels": { "kind": "node" } });
            let (id, data) = (format!("1-{index:x}-alert"), json!({ "name": name, "alert": alert }));
            (id.clone(), Message { id, data, subject: "n1".into(), ..Message::default() })
        });
        check(&messages.collect(), None).is_none()
    }

    #[test]
    fn return_needs_an_open_alert_a_later_start_and_a_pause() {
        let message = |name: &str, since_ms: u64, at_ms: u64| {
            let data = json!({ "name": name, "alert": { "since_ms": since_ms } });
            Message { at_ms, data, ..Message::default() }
        };
        let (open, later) = (message("alert-firing", 5, 0), message("alert-firing", 6, 14_000));
        assert!(is_valid_return(&open, &later));
        assert!(!is_valid_return(&message("alert-resolved", 5, 0), &later));
        assert!(!is_valid_return(&open, &message("alert-firing", 5, 14_000)));
        assert!(!is_valid_return(&open, &message("alert-firing", 6, 2_000)));
    }

    #[test]
    fn repeats_and_false_all_clears_are_violations() {
        assert!(is_valid("+overload +node-down -node-down -overload"));
        assert!(!is_valid("+overload +node-down -overload") && !is_valid("+clock +clock"));
    }
}
