//! The messages of all queues in SQLite. Each function that writes is one transaction, and takes the time as an argument.

use rusqlite::{Connection, OptionalExtension, Transaction, TransactionBehavior, params};
use smartnode_js_engine::worker::Consumer;

use super::batch::{Batch, ContentType, Message, Metadata, Metrics, Outcome};
use super::schedule::{self, Verdict};
use super::send::{NewMessage, SendError};
use crate::local_db::{DiskError, random_id};

pub(super) const RETENTION_DAYS: i64 = 4;
pub(super) const RETENTION_MS: i64 = RETENTION_DAYS * 24 * 60 * 60 * 1000;
pub(super) const BACKLOG_MESSAGES_MAX: i64 = 1_000_000;
const BACKLOG_BYTES_MAX: i64 = 1 << 30;
/// A batch ends with the message that reaches this size.
const DELIVERY_BYTES_MAX: usize = 4 << 20;
/// Expired messages per transaction, so that one fits in the reserve of a full disk.
const EXPIRY_STEP: u32 = 200;

/// Bodies have their own table, so that counting an attempt does not rewrite them. This is a stored format.
pub(super) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS messages (
        number INTEGER PRIMARY KEY, id TEXT NOT NULL, queue TEXT NOT NULL, sent_ms INTEGER NOT NULL,
        due_ms INTEGER NOT NULL, attempts INTEGER NOT NULL, content_type TEXT NOT NULL, bytes INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS bodies (number INTEGER PRIMARY KEY, body BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS backlogs (queue TEXT PRIMARY KEY, count INTEGER NOT NULL, bytes INTEGER NOT NULL);
    CREATE INDEX IF NOT EXISTS messages_by_due ON messages (queue, due_ms);
    CREATE INDEX IF NOT EXISTS messages_by_age ON messages (queue, sent_ms);
    CREATE TRIGGER IF NOT EXISTS added AFTER INSERT ON messages BEGIN
        INSERT INTO backlogs VALUES (new.queue, 1, new.bytes)
            ON CONFLICT DO UPDATE SET count = count + 1, bytes = bytes + new.bytes;
    END;
    CREATE TRIGGER IF NOT EXISTS moved AFTER UPDATE OF queue ON messages BEGIN
        UPDATE backlogs SET count = count - 1, bytes = bytes - old.bytes WHERE queue = old.queue;
        INSERT INTO backlogs VALUES (new.queue, 1, new.bytes)
            ON CONFLICT DO UPDATE SET count = count + 1, bytes = bytes + new.bytes;
    END;
    CREATE TRIGGER IF NOT EXISTS removed AFTER DELETE ON messages BEGIN
        UPDATE backlogs SET count = count - 1, bytes = bytes - old.bytes WHERE queue = old.queue;
        DELETE FROM bodies WHERE number = old.number;
    END;";

/// A message that is being delivered. Row numbers are reused, so the id is compared too.
#[derive(Debug, Clone)]
pub(super) struct Claim {
    number: i64,
    id: String,
    attempts: u32,
}

#[derive(Debug)]
pub(super) enum Next {
    Deliver(Batch, Vec<Claim>),
    /// No batch is ready before this time, or at all.
    Wait(Option<i64>),
    /// Messages were given up before delivery.
    GaveUp(Losses),
}

/// Messages that left their queue without an acknowledgement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Losses {
    pub given_up: usize,
    /// Deleted from a full dead-letter queue.
    pub evicted: usize,
}

fn begin(connection: &mut Connection) -> rusqlite::Result<Transaction<'_>> {
    connection.transaction_with_behavior(TransactionBehavior::Immediate)
}

pub(super) fn metrics(connection: &Connection, queue: &str) -> rusqlite::Result<Metrics> {
    let sql = "SELECT count, bytes, (SELECT coalesce(min(sent_ms), 0) FROM messages WHERE queue = ?1)
        FROM backlogs WHERE queue = ?1";
    let found = connection.query_row(sql, [queue], |row| {
        Ok(Metrics { backlog_count: row.get(0)?, backlog_bytes: row.get(1)?, oldest_message_timestamp: row.get(2)? })
    });
    Ok(found.optional()?.unwrap_or_default())
}

fn is_over_limit(count: i64, bytes: i64) -> bool {
    count > BACKLOG_MESSAGES_MAX || bytes > BACKLOG_BYTES_MAX
}

/// Stores all messages or none.
pub(super) fn append(
    connection: &mut Connection,
    queue: &str,
    messages: &[NewMessage],
    now_ms: i64,
) -> Result<Metrics, SendError> {
    let transaction = begin(connection)?;
    let Metrics { backlog_count: count, backlog_bytes: bytes, .. } = metrics(&transaction, queue)?;
    let added_bytes: usize = messages.iter().map(|message| message.body.len()).sum();
    if is_over_limit(count + messages.len() as i64, bytes + added_bytes as i64) {
        return Err(SendError::BacklogFull { count, bytes });
    }
    for NewMessage { content_type, body, delay_secs } in messages {
        transaction.execute(
            "INSERT INTO messages VALUES (NULL, ?, ?, ?, ?, 0, ?, ?)",
            params![random_id()?, queue, now_ms, now_ms + delay_secs * 1000, content_type.name(), body.len() as i64],
        )?;
        transaction.execute("INSERT INTO bodies VALUES (last_insert_rowid(), ?)", params![body])?;
    }
    let metrics = metrics(&transaction, queue)?;
    transaction.commit()?;
    Ok(metrics)
}

fn due_messages(
    connection: &Connection,
    queue: &str,
    count: u32,
    now_ms: i64,
) -> rusqlite::Result<Vec<(i64, Message)>> {
    let mut statement = connection.prepare(
        "SELECT number, id, sent_ms, attempts, content_type, body FROM messages CROSS JOIN bodies USING (number)
        WHERE queue = ? AND due_ms <= ? ORDER BY due_ms, number LIMIT ?",
    )?;
    let mut rows = statement.query(params![queue, now_ms, count])?;
    let (mut messages, mut bytes) = (Vec::new(), 0);
    while bytes < DELIVERY_BYTES_MAX
        && let Some(row) = rows.next()?
    {
        let content_type = ContentType::from_name(&row.get::<_, String>(4)?).unwrap_or(ContentType::Bytes);
        let message =
            Message { id: row.get(1)?, timestamp: row.get(2)?, attempts: row.get(3)?, content_type, body: row.get(5)? };
        bytes += message.body.len();
        messages.push((row.get(0)?, message));
    }
    Ok(messages)
}

/// Takes the next batch if it is ready. The attempt is counted first, and the messages stay due, so they are delivered
/// again after a crash.
pub(super) fn claim(
    connection: &mut Connection,
    queue: &str,
    consumer: &Consumer,
    now_ms: i64,
) -> Result<Next, DiskError> {
    let (transaction, size) = (begin(connection)?, schedule::batch_size(consumer));
    let due_ms = transaction
        .prepare("SELECT due_ms FROM messages WHERE queue = ? ORDER BY due_ms LIMIT ?")?
        .query_map(params![queue, size], |row| row.get(0))?
        .collect::<rusqlite::Result<Vec<i64>>>()?;
    let ready_ms = schedule::ready_at_ms(consumer, &due_ms);
    if ready_ms.is_none_or(|ready_ms| ready_ms > now_ms) {
        return Ok(Next::Wait(ready_ms));
    }
    let due = due_messages(&transaction, queue, size, now_ms)?;
    let mut losses = Losses::default();
    for (number, _) in due.iter().filter(|(_, message)| schedule::is_poisonous(consumer, message.attempts)) {
        give_up(&transaction, consumer, *number, now_ms, &mut losses)?;
    }
    if losses.given_up > 0 {
        transaction.commit()?;
        return Ok(Next::GaveUp(losses));
    }
    let (mut messages, mut claims) = (Vec::new(), Vec::new());
    for (number, mut message) in due {
        message.attempts += 1;
        transaction.execute("UPDATE messages SET attempts = ? WHERE number = ?", params![message.attempts, number])?;
        claims.push(Claim { number, id: message.id.clone(), attempts: message.attempts });
        messages.push(message);
    }
    let metadata = Metadata { metrics: metrics(&transaction, queue)? };
    transaction.commit()?;
    Ok(Next::Deliver(Batch { queue: queue.to_owned(), messages, metadata }, claims))
}

fn give_up(
    connection: &Connection,
    consumer: &Consumer,
    number: i64,
    now_ms: i64,
    losses: &mut Losses,
) -> rusqlite::Result<()> {
    losses.given_up += 1;
    let Some(target) = &consumer.dead_letter_queue else {
        return connection.execute("DELETE FROM messages WHERE number = ?", params![number]).map(drop);
    };
    connection.execute(
        "UPDATE messages SET queue = ?1, sent_ms = ?2, due_ms = ?2, attempts = 0 WHERE number = ?3",
        params![target, now_ms, number],
    )?;
    let evict = "DELETE FROM messages WHERE number = (SELECT number FROM messages WHERE queue = ? ORDER BY sent_ms)";
    loop {
        let backlog = metrics(connection, target)?;
        if !is_over_limit(backlog.backlog_count, backlog.backlog_bytes) || connection.execute(evict, [target])? == 0 {
            return Ok(());
        }
        losses.evicted += 1;
    }
}

/// Records the result of a delivery.
pub(super) fn settle(
    connection: &mut Connection,
    consumer: &Consumer,
    claims: &[Claim],
    outcome: &Outcome,
    now_ms: i64,
) -> Result<Losses, DiskError> {
    let (transaction, mut losses) = (begin(connection)?, Losses::default());
    for Claim { number, id, attempts } in claims {
        // The message may have expired during the delivery.
        let is_current = "SELECT 1 FROM messages WHERE number = ? AND id = ? AND attempts = ?";
        if !transaction.prepare(is_current)?.exists(params![number, id, attempts])? {
            continue;
        }
        match schedule::verdict(consumer, outcome, id, *attempts, now_ms) {
            Verdict::Acknowledge => {
                transaction.execute("DELETE FROM messages WHERE number = ?", params![number])?;
            }
            Verdict::Retry { due_ms } => {
                transaction.execute("UPDATE messages SET due_ms = ? WHERE number = ?", params![due_ms, number])?;
            }
            Verdict::Release => {
                transaction.execute("UPDATE messages SET attempts = attempts - 1 WHERE number = ?", params![number])?;
            }
            Verdict::GiveUp => give_up(&transaction, consumer, *number, now_ms, &mut losses)?,
        }
    }
    transaction.commit()?;
    Ok(losses)
}

/// Deletes some of the messages that are past the retention period, also in queues that the app no longer uses.
/// Returns their number.
pub(super) fn expire(connection: &Connection, now_ms: i64) -> Result<usize, DiskError> {
    let sql = "DELETE FROM messages WHERE number IN (
        SELECT number FROM backlogs CROSS JOIN messages USING (queue) WHERE sent_ms <= ? LIMIT ?)";
    Ok(connection.execute(sql, params![now_ms - RETENTION_MS, EXPIRY_STEP])?)
}
