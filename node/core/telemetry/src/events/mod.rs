//! The event stream: merges ledger and alert events, which are the same on every node, with each node's local events.
//!
//! A [`Cursor`] has a part for each source. The ledger part (cluster epoch, log index) is valid on every node and
//! across restarts, since those events come from the replicated audit log. The local part is a position in this
//! daemon's ring buffer of membership events; resuming from another daemon's cursor yields only new local events.
//! The alert part is an event number in the outbox, and is also valid on every node. The part for the local events of
//! other nodes ([`peers`]) is a time, because a position per node would not fit.
//!
//! This file performs no I/O; [`stream`] reads and sends the events.

mod alerts;
mod commands;
pub(crate) mod peers;
mod stream;

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;

use fabric::{Code, Event, EventId, NodeId, render_reason};
use raft_store::audit_text::{AuditResult, DedicationTarget, ServiceEvent};
use raft_store::state::AuditEntry;
use smartnode_api_types::backend::EventView;

/// The position up to which a client has received all events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The cluster's epoch, which grows when the ledger is recovered after the loss of a majority.
    pub epoch: u64,
    /// Index in the log.
    pub index: u64,
    /// The highest number of an alert event. The text omits 0.
    pub alerts: u64,
    /// Position in one daemon's ring buffer.
    pub local: Option<EventId>,
    /// The time of the newest event that nodes share. `None` in a cursor that a client saved before version 0.6.
    pub peers_ms: Option<u64>,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.epoch, self.index)?;
        if self.alerts > 0 {
            write!(f, "-{:x}", self.alerts)?;
        }
        if let Some(local) = self.local {
            write!(f, ".{local}")?;
        }
        match self.peers_ms {
            Some(at_ms) => write!(f, "_{at_ms:x}"),
            None => Ok(()),
        }
    }
}

impl FromStr for Cursor {
    type Err = fabric::ParseCursorError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let timed = text.split_once('_').and_then(|(rest, time)| Some((rest, u64::from_str_radix(time, 16).ok()?)));
        let (text, peers_ms) = timed.map_or((text, None), |(rest, at_ms)| (rest, Some(at_ms)));
        let (ledger, local) = text.split_once('.').map_or((text, None), |(ledger, local)| (ledger, Some(local)));
        // The ledger part has the same text format as an `EventId`, so reuse its parser.
        let (ledger, alerts) = match (ledger.rsplit_once('-'), ledger.split_once('-')) {
            (Some((head, _)), Some((_, tail))) if head.contains('-') => (head, tail.parse::<EventId>()?.sequence),
            _ => (ledger, 0),
        };
        let EventId { boot: epoch, sequence: index } = ledger.parse()?;
        Ok(Cursor { epoch, index, alerts, local: local.map(str::parse).transpose()?, peers_ms })
    }
}

/// Events that were read and not sent yet. They are merged in the order of time; each source keeps its own order.
#[derive(Debug)]
pub(crate) struct EventMerger {
    cursor: Cursor,
    ledger: VecDeque<EventView>,
    local: VecDeque<Event>,
    /// The local events of other nodes.
    pub peers: VecDeque<Event>,
    /// Alert events with their numbers.
    pub alerts: VecDeque<(u64, EventView)>,
    /// The log index of each event in `ledger`.
    indexes: VecDeque<u64>,
    /// Added to a local event's time to get its `stamp_ms`, which uses the ledger's time before any clock corrections.
    pub stamp_offset_ms: u64,
}

impl EventMerger {
    /// Starts after `cursor`, with empty buffers.
    pub(crate) fn new(cursor: Cursor) -> Self {
        EventMerger {
            cursor,
            ledger: VecDeque::new(),
            local: VecDeque::new(),
            peers: VecDeque::new(),
            alerts: VecDeque::new(),
            indexes: VecDeque::new(),
            stamp_offset_ms: 0,
        }
    }

    /// The position up to which all events have been sent.
    pub(crate) fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// Whether the ledger buffer and the local buffer are empty and need refilling.
    pub(crate) fn needs_refill(&self) -> (bool, bool) {
        (self.ledger.is_empty(), self.local.is_empty())
    }

    /// Buffers ledger events after the cursor. The audit log was read up to `read_to`, which may include refused
    /// commands that produce no events.
    pub(crate) fn add_ledger(&mut self, events: Vec<(u64, EventView)>, read_to: u64) {
        if events.is_empty() {
            self.cursor.index = self.cursor.index.max(read_to);
        }
        for (index, view) in events {
            self.indexes.push_back(index);
            self.ledger.push_back(view);
        }
    }

    /// Buffers local events after the cursor.
    pub(crate) fn add_local(&mut self, events: Vec<Event>) {
        self.local.extend(events);
    }

    /// The next event, with the cursor positioned after it.
    pub(crate) fn pop(&mut self) -> Option<EventView> {
        let from_ledger = match (self.ledger.front(), self.local.front()) {
            (Some(ledger), Some(local)) => ledger.at_ms.cmp(&local.at_ms) != Ordering::Greater,
            (ledger, _) => ledger.is_some(),
        };
        let other_ms =
            if from_ledger { self.ledger.front().map(|it| it.at_ms) } else { self.local.front().map(|it| it.at_ms) };
        let first_ms = other_ms.into_iter().chain(self.alerts.front().map(|(_, alert)| alert.at_ms)).min();
        let mut view = if self.peers.front().is_some_and(|event| first_ms.is_none_or(|ms| event.at_ms < ms)) {
            let event = self.peers.pop_front()?;
            self.local_view(event)
        } else if self.alerts.front().is_some_and(|(_, alert)| other_ms.is_none_or(|ms| alert.at_ms < ms)) {
            let (number, view) = self.alerts.pop_front()?;
            self.cursor.alerts = self.cursor.alerts.max(number);
            view
        } else if from_ledger {
            self.cursor.index = self.indexes.pop_front()?;
            self.ledger.pop_front()?
        } else {
            let event = self.local.pop_front()?;
            self.cursor.local = Some(event.id);
            self.local_view(event)
        };
        view.cursor = self.cursor.to_string();
        Some(view)
    }

    /// Converts a local event of any node, and advances the cursor's time past it.
    fn local_view(&mut self, event: Event) -> EventView {
        if peers::SHARED_KINDS.contains(&event.kind) {
            self.cursor.peers_ms = self.cursor.peers_ms.map(|at_ms| at_ms.max(event.at_ms));
        }
        EventView {
            cursor: String::new(),
            at_ms: event.at_ms,
            stamp_ms: event.at_ms.saturating_add(self.stamp_offset_ms),
            kind: event.kind.to_owned(),
            tenant: event.data.iter().find(|(key, _)| key == "tenant").and_then(|(_, name)| name.parse().ok()),
            subject: event.subject,
            actor: None,
            alert: None,
            message: event.message,
        }
    }
}

/// The kind and message of an audit entry's event. `None` for bookkeeping entries, and for changes to synchronous
/// copies, which the primary reports for each volume.
fn describe_entry<'a>(
    entry: &'a AuditEntry,
    node: &str,
    stored: &'a str,
    is_waiting: bool,
) -> Option<(&'a str, String)> {
    let (subject, details) = (entry.target.as_str(), render_reason(stored));
    let (kind, message) = match entry.verb.as_str() {
        "confirm" => ("machine-running", format!("{subject} started on {node}")),
        "place" if is_waiting => ("machine-waiting", format!("{subject} is waiting for an available node")),
        "place" => ("machine-placed", format!("{subject} scheduled")),
        "takeover" if is_waiting => ("machine-waiting", format!("{subject} is waiting for the node that has its disk")),
        "takeover" if fabric::ReasonCode::MoveRolledBack.parameters_in(stored).is_some() => {
            ("machine-taken-over", format!("{subject} {details}"))
        }
        "takeover" if !details.is_empty() => ("machine-without-disk", format!("{subject} {details}")),
        "takeover" => ("machine-taken-over", format!("{subject} rescheduled because its node is not responding")),
        "ended" => ("machine-ended", format!("{subject} exited on {node}")),
        "failed" => ("machine-failed", format!("{subject} failed on {node}")),
        "release" => ("machine-released", format!("{subject} stopped on {node} so that it can be rescheduled")),
        "forget-machine" => ("machine-deleted", format!("{subject} deleted from {node}")),
        "forget-lost" if !details.is_empty() => ("machine-waiting", format!("{subject} {details}")),
        "starting" | "assess-failover" | "locate-lost-writes" => return None,
        "waive-lease" | "require-lease" | "start-snapshot" | "finish-snapshot" | "hold-snapshot" => return None,
        "forget-lost" => {
            ("machine-deleted", format!("{subject} deleted; its disk will be quarantined when its node returns"))
        }
        "move-begin" => ("move-begun", format!("{subject} started moving from {node}")),
        "move-switch" => ("move-switched", format!("{subject} switched from {node} to its new node")),
        "move-abort" => ("move-aborted", format!("move of {subject} aborted")),
        "move-measured" => ("machine-moved", format!("{subject} {details}")),
        "balance" => ("nodes-balanced", format!("moving {subject} to balance the nodes: {details}")),
        "tend-service" => {
            let ServiceEvent { kind, message } = ServiceEvent::parse(stored)?;
            (kind, format!("{subject} {}", render_reason(message)))
        }
        "settle-volume" => ("volume-settled", format!("volume {subject} is available on {node}")),
        "report-volume-damage" => ("volume-damaged", format!("volume {subject} is damaged on {node}")),
        "switch-replication" | "add-copy" | "join-copy" | "admit-copy" | "drop-copy" | "remove-copy" => return None,
        "lose-volume" => ("volume-lost", format!("volume {subject} is missing from the disk of {node}")),
        "resume-volume" => {
            ("volume-from-copy", format!("volume {subject} resumed on {node} {details}; later writes are lost"))
        }
        "forget-volume" => ("volume-removed", format!("volume {subject} removed from {node}")),
        "back-up-volume" => ("volume-backed-up", format!("volume {subject} backed up by {node}")),
        "miss-backup" => ("backup-failed", format!("backup of {subject} failed on {node}")),
        "miss-snapshot" => ("snapshot-failed", format!("scheduled snapshot of {subject} failed on {node}")),
        "grow-volume" => ("volume-grown", format!("volume {subject} was nearly full, and is growing to {details}")),
        "begin-trouble" => ("unwell", format!("ALERT {details}")),
        "end-trouble" => ("well-again", format!("RESOLVED {details}")),
        "remove-node" if !details.is_empty() => {
            ("remove-node", format!("{} removed node {subject}, {details}", entry.subject))
        }
        "stage-order" | "claim-order" | "step-order" | "resolve-version" | "note-door" | "note-policies"
        | "report-usage" => return None,
        "begin-order" => ("deployment-begun", format!("{} started a deployment of {subject}", entry.subject)),
        "monitor-version" => ("deployment-pending", format!("{subject} is deployed, and must stay healthy")),
        "lock-project" => ("project-locked", format!("{} locked {subject}", entry.subject)),
        "unlock-project" => ("project-unlocked", format!("{} unlocked {subject}", entry.subject)),
        "end-order" => ("deployment-done", format!("deployment of {subject} completed")),
        "fail-order" => ("deployment-failed", format!("deployment of {subject} failed")),
        "cancel-order" => ("deployment-cancelled", format!("{} cancelled the deployment of {subject}", entry.subject)),
        "admit-node" => ("node-admitted", format!("node {subject} joined through {node}")),
        "plan-absence" => ("node-absent", format!("node {subject} announced planned downtime")),
        "correct-time" => ("time-corrected", format!("{node} corrected cluster time to match the voters' clocks")),
        "end-absence" => ("node-back", format!("node {subject} returned from planned downtime")),
        verb => (verb, commands::describe(&entry.subject, verb, subject)),
    };
    Some((kind, message))
}

/// Converts an audit entry to an event. Returns `None` for a refused command, unless it leaves a machine waiting. The
/// cursor is set when the event is sent.
pub(crate) fn from_audit(entry: &AuditEntry, name_of: impl Fn(NodeId) -> String) -> Option<EventView> {
    let result = AuditResult::parse(&entry.result);
    let is_waiting = match entry.verb.as_str() {
        "place" => [Code::Capacity, Code::NoNode].contains(&Code::from(result.code)),
        "takeover" => result.code == Code::DiskAway.as_str(),
        _ => false,
    };
    if !result.is_ok() && !is_waiting {
        return None;
    }
    let (subject, node) = (entry.target.as_str(), name_of(entry.node));
    let (kind, message) = describe_entry(entry, &node, result.details.unwrap_or_default(), is_waiting)?;
    Some(EventView {
        alert: None,
        cursor: String::new(),
        at_ms: entry.at_ms,
        stamp_ms: entry.at_ms,
        kind: kind.to_owned(),
        tenant: entry.tenant.clone(),
        subject: if kind == "dedicate-node" { DedicationTarget::node(subject) } else { subject }.to_owned(),
        actor: Some(entry.subject.clone()),
        message,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ledger_event(index: u64, at_ms: u64) -> (u64, EventView) {
        let entry = AuditEntry {
            index,
            at_ms,
            node: NodeId([1; 32]),
            subject: "root@n1".into(),
            verb: "create-machine".into(),
            tenant: "default".parse().ok(),
            target: format!("m{index}"),
            result: "ok".into(),
            prev: fabric::Digest::default(),
        };
        (index, from_audit(&entry, |_| "n1".into()).unwrap())
    }

    fn local_event(sequence: u64, at_ms: u64) -> Event {
        let (subject, message) = (format!("n{sequence}"), String::new());
        Event { id: EventId { boot: 7, sequence }, at_ms, kind: "node-up", subject, message, data: vec![] }
    }

    fn drain(merge: &mut EventMerger) -> Vec<(String, String)> {
        std::iter::from_fn(|| merge.pop()).map(|view| (view.subject, view.cursor)).collect()
    }

    #[test]
    fn merges_ledger_and_local_events_by_time() {
        let start =
            Cursor { epoch: 1, index: 0, alerts: 0, local: Some(EventId { boot: 7, sequence: 0 }), peers_ms: None };
        let mut merge = EventMerger::new(start);
        merge.add_ledger(vec![ledger_event(4, 10), ledger_event(9, 30)], 12);
        merge.add_local(vec![local_event(1, 20), local_event(2, 30)]);
        let events = drain(&mut merge);
        let expected = [("m4", "1-4.7-0"), ("n1", "1-4.7-1"), ("m9", "1-9.7-1"), ("n2", "1-9.7-2")];
        assert_eq!(events, expected.map(|(subject, cursor)| (subject.to_owned(), cursor.to_owned())));
        // Only refusals were read: there is no event, and the cursor moves past them.
        merge.add_ledger(vec![], 15);
        assert_eq!((merge.pop(), merge.cursor().index), (None, 15));
    }

    #[test]
    fn events_of_other_nodes_advance_only_the_time() {
        let mut merge = EventMerger::new("1-0.7-0_0".parse().unwrap());
        merge.add_ledger(vec![ledger_event(4, 1), ledger_event(9, 3)], 9);
        merge.peers.push_back(Event { kind: "machine-crashed", ..local_event(5, 2) });
        let cursors: Vec<String> = drain(&mut merge).into_iter().map(|(_, cursor)| cursor).collect();
        assert_eq!(cursors, ["1-4.7-0_0", "1-4.7-0_2", "1-9.7-0_2"]);
    }

    #[test]
    fn refusal_produces_no_event() {
        let (_, view) = ledger_event(1, 1);
        assert_eq!(view.message, "root@n1 created machine m1");
        let mut entry = AuditEntry { result: "denied".into(), ..sample_entry() };
        assert_eq!(from_audit(&entry, |_| String::new()), None);
        entry.result = "ok".into();
        entry.verb = "confirm".into();
        let view = from_audit(&entry, |_| "n2".into()).unwrap();
        assert_eq!((view.kind.as_str(), view.message.as_str()), ("machine-running", "web started on n2"));
    }

    #[test]
    fn unplaceable_machine_produces_an_event() {
        let waiting = AuditEntry { result: Code::Capacity.to_string(), ..sample_entry() };
        assert_eq!(from_audit(&waiting, |_| String::new()).unwrap().kind, "machine-waiting");
        let late = AuditEntry { result: Code::StaleEpoch.to_string(), ..sample_entry() };
        assert_eq!(from_audit(&late, |_| String::new()), None);
    }

    #[test]
    fn takeover_without_disk_produces_an_event() {
        let event = |result: &str| {
            let entry = AuditEntry { verb: "takeover".into(), result: result.into(), ..sample_entry() };
            from_audit(&entry, |_| String::new()).map(|view| (view.kind, view.message))
        };
        let (kind, message) = event("ok: starts on n3 without its disk, which is on n2").unwrap();
        assert_eq!(kind, "machine-without-disk");
        assert_eq!(message, "web started on n3 without its disk, which is on n2");
        assert_eq!(event("ok").unwrap().0, "machine-taken-over", "the machine had no disk yet");
        assert_eq!(event(Code::DiskAway.as_str()).unwrap().0, "machine-waiting");
        assert_eq!(event(Code::LeaseHeld.as_str()), None);
    }

    #[test]
    fn volume_failover_event_reports_copy_age() {
        let (verb, result) = ("resume-volume".into(), "ok: as it was 4 s before".into());
        let entry = AuditEntry { verb, result, target: "data".into(), ..sample_entry() };
        let expected = "volume data resumed on n3 from a copy 4 s old; later writes are lost";
        assert_eq!(from_audit(&entry, |_| "n3".into()).unwrap().message, expected);
    }

    #[test]
    fn alert_entries_without_keys_still_produce_events() {
        let event = |verb: &str| {
            let result = "ok: machine db: its node n2 is down".into();
            let view =
                from_audit(&AuditEntry { verb: verb.into(), result, ..sample_entry() }, |_| String::new()).unwrap();
            (view.kind, view.message)
        };
        assert_eq!(event("begin-trouble"), ("unwell".into(), "ALERT machine db: its node n2 is down".into()));
        assert_eq!(event("end-trouble"), ("well-again".into(), "RESOLVED machine db: its node n2 is down".into()));
    }

    #[test]
    fn completed_move_event_reports_outage() {
        let result = "ok: has moved from n1 to n2 and was down for 31 ms".into();
        let view =
            from_audit(&AuditEntry { verb: "move-measured".into(), result, ..sample_entry() }, |_| String::new())
                .unwrap();
        assert_eq!(view.kind, "machine-moved");
        assert_eq!(view.message, "web moved from n1 to n2 with 31 ms of downtime");
    }

    #[test]
    fn balance_event_gives_the_reason() {
        let result = "ok: n1 is 82 % full, n3 is 31 % full".into();
        let entry = AuditEntry { verb: "balance".into(), result, target: "web, db".into(), ..sample_entry() };
        let expected = "moving web, db to balance the nodes: n1 is 82 % full, n3 is 31 % full";
        assert_eq!(from_audit(&entry, |_| String::new()).unwrap().message, expected);
    }

    fn sample_entry() -> AuditEntry {
        AuditEntry {
            index: 1,
            at_ms: 1,
            node: NodeId([2; 32]),
            subject: "fabric".into(),
            verb: "place".into(),
            tenant: None,
            target: "web".into(),
            result: "ok".into(),
            prev: fabric::Digest::default(),
        }
    }

    proptest! {
        #[test]
        fn cursor_round_trips_through_text(epoch: u64, index: u64, alerts: u32, local: Option<(u64, u64)>) {
            let local = local.map(|(boot, sequence)| EventId { boot, sequence });
            let cursor = Cursor { epoch, index, alerts: alerts.into(), local, peers_ms: None };
            let text = cursor.to_string();
            prop_assert!(text.len() <= 80);
            prop_assert_eq!(text.parse(), Ok(cursor));
            let timed = Cursor { peers_ms: Some(index), ..cursor };
            prop_assert_eq!(timed.to_string().parse(), Ok(timed));
        }

        #[test]
        fn arbitrary_text_round_trips_or_is_rejected(text in ".{0,80}") {
            if let Ok(cursor) = text.parse::<Cursor>() {
                prop_assert_eq!(cursor.to_string().parse(), Ok(cursor));
            }
        }
    }
}
