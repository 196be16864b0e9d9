//! Invariant: a sink has received every audit entry and alert up to its position, and every usage record that was
//! billed. Duplicate deliveries are identical. No instance of a machine is billed for more time than it ran.
//!
//! Source: docs/operations/monitoring.md and docs/operations/tenants.md.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{Amounts, Meter};
use raft_store::policies::sinks::SinkRecord;
use raft_store::state::State;
use smartnode_telemetry::{Message, SinkProgress};

/// Messages that a sink has received, by id.
pub type SinkMessages = BTreeMap<String, Message>;

/// Records a message. Returns a violation if a different message had the same id.
pub fn record(received: &mut SinkMessages, message: &Message) -> Option<String> {
    let first = received.entry(message.id.clone()).or_insert_with(|| message.clone());
    (first.data != message.data).then(|| {
        format!("a sink received message {} with different payloads {} and {}", message.id, first.data, message.data)
    })
}

/// Reports audit entries and alerts that a sink is missing.
pub fn check(state: &State, sink: &SinkRecord, progress: &SinkProgress, received: &SinkMessages) -> Option<String> {
    let indexes: Vec<u64> = received.values().filter_map(|message| message.data["index"].as_u64()).collect();
    let mut due = state.audit.iter().filter(|entry| (sink.revision + 1..=progress.index).contains(&entry.index));
    if let Some(entry) = due.find(|entry| !indexes.contains(&entry.index)) {
        return Some(format!("the sink cursor is at {}, but entry {} was not delivered", progress.index, entry.index));
    }
    let missing = progress.delivered_alerts.iter().find(|id| !received.contains_key(*id))?;
    Some(format!("the sink cursor is past alert {missing}, which was not delivered"))
}

/// For a sink that existed before the first usage record, and has none queued.
pub fn check_usage(billed: &Amounts, received: &SinkMessages) -> Option<String> {
    let billed = Meter::Machine.quantity(billed[Meter::Machine as usize]);
    let delivered: f64 = received.values().filter_map(|message| message.data[Meter::Machine.as_str()].as_f64()).sum();
    (billed > delivered + 1e-9)
        .then(|| format!("{billed} machine-hours were billed, but the delivered usage records total {delivered}"))
}

/// After a crash, a daemon cannot tell whether a machine was frozen since it last saved its meter.
const UNSAVED_TIME_MAX: Duration = Duration::from_secs(70);

/// Checks the usage records of `source`, which is a machine and its epoch. `restarts` counts daemon restarts.
pub fn check_run_time(source: &str, ran: Duration, restarts: u64, received: &SinkMessages) -> Option<String> {
    let prefix = format!("{source}-");
    let own = received.range(prefix.clone()..).take_while(|(id, _)| id.starts_with(&prefix));
    let hours: f64 = own.filter_map(|(_, message)| message.data[Meter::Machine.as_str()].as_f64()).sum();
    let (billed, ran) = (hours * 3_600.0, ran.as_secs_f64());
    (billed > 1.01 * ran + UNSAVED_TIME_MAX.as_secs_f64() * restarts as f64)
        .then(|| format!("machine {source} was billed for {billed:.1} s, but ran for at most {ran:.1} s"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn billed_time_must_not_exceed_the_real_time() {
        let record = |id: &str| (id.to_owned(), Message { data: json!({ "machine": 0.01 }), ..Message::default() });
        let received = SinkMessages::from(["a-1-7", "a-1-8", "a-10-7"].map(record));
        let is_violated = |seconds: u64| check_run_time("a-1", Duration::from_secs(seconds), 0, &received).is_some();
        assert_eq!([72, 70].map(is_violated), [false, true]);
    }

    #[test]
    fn different_messages_must_not_share_an_id() {
        let (mut received, message) =
            (SinkMessages::new(), Message { id: "a".into(), data: json!(1), ..Message::default() });
        assert_eq!((record(&mut received, &message), record(&mut received, &message)), (None, None));
        assert!(record(&mut received, &Message { data: json!(2), ..message }).is_some());
    }
}
