//! Reads the next messages for a sink, and orders those from the ledger and the outbox by ledger index.

use raft_store::command::Topic;

use super::messages::Recipient;
use crate::outbox::backlog::{self, CHUNK_ENTRIES};
use crate::outbox::queue::{Item, ItemId};
use crate::outbox::status::Position;
use crate::outbox::{Outbox, View};
use crate::transport::formats::Message;

/// Reading from a queue stops once this many messages were read.
const QUEUE_READ_MAX: u64 = 512;

/// A point in one source.
#[derive(Clone, Copy)]
enum Mark {
    Entry(u64),
    Alert(ItemId),
    Usage(ItemId),
}

struct Step {
    index: u64,
    mark: Mark,
    messages: Vec<Message>,
}

/// The messages that a sink has not received yet.
#[derive(Default)]
pub(super) struct Batch {
    pub messages: Vec<Message>,
    /// Each mark is reached once this many messages are done.
    marks: Vec<(usize, Mark)>,
    /// Whether more can be read at once.
    pub has_more: bool,
}

impl Batch {
    /// Moves `position` past the first `done` messages.
    pub(super) fn advance(&self, position: &mut Position, done: usize) {
        for (_, mark) in self.marks.iter().take_while(|(count, _)| *count <= done) {
            match *mark {
                Mark::Entry(index) => position.index = position.index.max(index),
                Mark::Alert(id) => position.alerts.advance(id),
                Mark::Usage(id) => position.usage.advance(id),
            }
        }
    }
}

struct Reader<'a> {
    recipient: &'a Recipient<'a>,
    steps: Vec<Step>,
    /// Steps after this index must wait, because a source has unread items before them.
    complete_to: u64,
}

impl Reader<'_> {
    fn add_entry(&mut self, index: u64, messages: Vec<Message>) {
        self.steps.push(Step { index, mark: Mark::Entry(index), messages });
    }

    fn read_audit(&mut self, outbox: &Outbox, cursor: u64) {
        let (recipient, state) = (self.recipient, self.recipient.state);
        let is_subscribed = recipient.record.subscribes(&Topic::FROM_AUDIT);
        let stored = if is_subscribed { outbox.read_backlog(state, cursor) } else { None };
        let is_stored = stored.is_some();
        let chunk = stored.unwrap_or_else(|| backlog::from_ledger(state, cursor));
        if is_subscribed && cursor < chunk.after {
            self.add_entry(chunk.after, vec![recipient.gap_message(recipient.entry_id(chunk.after))]);
        }
        chunk.entries.iter().for_each(|entry| self.add_entry(entry.index, recipient.entry_messages(entry)));
        if let Some(last) = chunk.entries.last().filter(|_| is_stored || chunk.entries.len() == CHUNK_ENTRIES) {
            self.complete_to = self.complete_to.min(last.index);
        }
    }

    /// Also passes over the items that the sink does not subscribe to, so that a later subscription starts with new
    /// ones.
    fn read_queue(
        &mut self,
        items: &mut dyn Iterator<Item = &Item>,
        topics: &[Topic],
        mark: fn(ItemId) -> Mark,
        read: &dyn Fn(&Item) -> Option<Vec<Message>>,
    ) {
        let (record, mut index, mut count) = (self.recipient.record, 0, 0);
        for item in items {
            // The queue's order prevails where a writer's ledger was behind.
            index = item.index.max(index);
            if count >= QUEUE_READ_MAX || index > self.complete_to {
                self.complete_to = self.complete_to.min(index);
                return;
            }
            let is_wanted = record.subscribes(topics) && item.index >= record.watermark;
            count += if is_wanted { item.message_count } else { 0 };
            // After a read error, wait for the store to fetch the item from another replica.
            let Some(messages) = (if is_wanted { read(item) } else { Some(Vec::new()) }) else { return };
            self.steps.push(Step { index, mark: mark(item.id), messages });
        }
    }

    fn finish(mut self) -> Batch {
        let mut batch = Batch { has_more: self.complete_to < u64::MAX, ..Batch::default() };
        self.add_entry(self.complete_to.min(self.recipient.state.settings.index), Vec::new());
        self.steps.sort_by_key(|step| step.index);
        for step in self.steps.into_iter().take_while(|step| step.index <= self.complete_to) {
            batch.messages.extend(step.messages);
            batch.marks.push((batch.messages.len(), step.mark));
        }
        batch
    }
}

/// The next messages after `position`.
pub(super) fn next_batch(recipient: &Recipient<'_>, outbox: &Outbox, view: &View, position: &Position) -> Batch {
    let mut reader = Reader { recipient, steps: Vec::new(), complete_to: u64::MAX };
    reader.read_audit(outbox, position.index);
    let gap = view.alert_gap(position.alerts.highest_number());
    let read_alert = |item: &Item| {
        let mut messages = Vec::new();
        messages.extend((gap == Some(item)).then(|| recipient.gap_message(item.id.alert_id())));
        messages.extend(outbox.read_alert(&view.alerts, item).and_then(|event| recipient.alert_message(&event)));
        outbox.is_readable(&view.alerts, item).then_some(messages)
    };
    reader.read_queue(
        &mut view.alerts.after(&position.alerts),
        &[Topic::Alarms, Topic::Events],
        Mark::Alert,
        &read_alert,
    );
    // After an upgrade, new records wait until the ledger has handed over the older ones.
    if recipient.state.metering.undelivered.is_empty() {
        let read_usage = |item: &Item| {
            let messages = recipient.usage_messages(&outbox.read_usage(&view.usage, item));
            outbox.is_readable(&view.usage, item).then_some(messages)
        };
        reader.read_queue(&mut view.usage.after(&position.usage), &[Topic::Usage], Mark::Usage, &read_usage);
    }
    reader.finish()
}
