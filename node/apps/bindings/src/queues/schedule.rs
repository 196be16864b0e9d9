//! Decides when a batch is delivered, and what becomes of each message afterwards. Pure.

use smartnode_js_engine::worker::Consumer;

use super::batch::{Outcome, Status};

pub(super) const BATCH_MESSAGES_MAX: u32 = 100;
pub(super) const DELAY_SECS_MAX: i64 = 24 * 60 * 60;
/// Further deliveries for a message whose last attempt was interrupted. A restart must not cost a message its only
/// attempt, but a message that crashes the machine must not be delivered for ever.
const INTERRUPTED_ATTEMPTS_MAX: u32 = 3;

pub(super) fn batch_size(consumer: &Consumer) -> u32 {
    consumer.max_batch_size.clamp(1, BATCH_MESSAGES_MAX)
}

/// When the next batch is ready: once it is full, or its first message has waited for the timeout. `due_ms` holds the
/// earliest times at which messages may be delivered, in order.
pub(super) fn ready_at_ms(consumer: &Consumer, due_ms: &[i64]) -> Option<i64> {
    let timed_out_ms = due_ms.first()?.saturating_add_unsigned(consumer.max_batch_timeout_ms);
    let full_ms = due_ms.get(batch_size(consumer) as usize - 1);
    Some(full_ms.map_or(timed_out_ms, |full_ms| timed_out_ms.min(*full_ms)))
}

/// Whether a stored message has had so many deliveries without a result that it gets no more.
pub(super) fn is_poisonous(consumer: &Consumer, attempts: u32) -> bool {
    attempts > consumer.max_retries.saturating_add(INTERRUPTED_ATTEMPTS_MAX)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Acknowledge,
    Retry {
        due_ms: i64,
    },
    /// Moves the message to the dead-letter queue, or deletes it if there is none.
    GiveUp,
    /// Takes back an attempt that did not reach the handler.
    Release,
}

/// Calls on a message take precedence over calls on the batch, and those over how the handler ended.
pub(super) fn verdict(consumer: &Consumer, outcome: &Outcome, id: &str, attempts: u32, now_ms: i64) -> Verdict {
    if outcome.outcome == Status::Undelivered {
        return Verdict::Release;
    }
    let retry = outcome.retry_messages.iter().find(|retry| retry.msg_id == id);
    let is_batch_done = outcome.ack_all || (outcome.outcome == Status::Ok && !outcome.retry_batch.retry);
    if outcome.explicit_acks.iter().any(|acked| acked == id) || (retry.is_none() && is_batch_done) {
        return Verdict::Acknowledge;
    }
    if attempts > consumer.max_retries {
        return Verdict::GiveUp;
    }
    let requested_secs = retry.and_then(|retry| retry.delay_seconds).or(outcome.retry_batch.delay_seconds);
    let delay_secs = requested_secs.unwrap_or(consumer.retry_delay_secs.into()).clamp(0, DELAY_SECS_MAX);
    Verdict::Retry { due_ms: now_ms + delay_secs * 1000 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONSUMER: Consumer = Consumer {
        max_batch_size: 3,
        max_batch_timeout_ms: 5000,
        max_retries: 2,
        retry_delay_secs: 7,
        dead_letter_queue: None,
    };

    #[test]
    fn batch_is_ready_when_full_or_timed_out() {
        assert_eq!(ready_at_ms(&CONSUMER, &[]), None);
        assert_eq!(ready_at_ms(&CONSUMER, &[100, 200]), Some(5100));
        assert_eq!(ready_at_ms(&CONSUMER, &[100, 200, 300]), Some(300));
        assert_eq!(ready_at_ms(&CONSUMER, &[100, 200, 9000]), Some(5100));
        assert_eq!(ready_at_ms(&Consumer { max_batch_size: 0, ..CONSUMER }, &[100]), Some(100));
    }

    #[test]
    fn calls_on_a_message_take_precedence() {
        let retry = |secs: i64| Verdict::Retry { due_ms: 50 + secs * 1000 };
        for (outcome, expected) in [
            (r#"{"outcome":"ok"}"#, Verdict::Acknowledge),
            (r#"{"outcome":"exception"}"#, retry(7)),
            (r#"{"outcome":"exception","ackAll":true}"#, Verdict::Acknowledge),
            (r#"{"outcome":"exception","explicitAcks":["a"]}"#, Verdict::Acknowledge),
            (r#"{"outcome":"exceededCpu","explicitAcks":["b"]}"#, retry(7)),
            (r#"{"outcome":"ok","retryBatch":{"retry":true,"delaySeconds":2}}"#, retry(2)),
            (r#"{"outcome":"ok","retryBatch":{"retry":true},"explicitAcks":["a"]}"#, Verdict::Acknowledge),
            (r#"{"outcome":"ok","ackAll":true,"retryMessages":[{"msgId":"a"}]}"#, retry(7)),
            (r#"{"outcome":"ok","retryMessages":[{"msgId":"a","delaySeconds":0}]}"#, retry(0)),
            (r#"{"outcome":"ok","retryMessages":[{"msgId":"a","delaySeconds":-4}]}"#, retry(0)),
            (r#"{"outcome":"ok","retryMessages":[{"msgId":"a","delaySeconds":999999}]}"#, retry(DELAY_SECS_MAX)),
            (r#"{"outcome":"ok","retryMessages":[{"msgId":"b"}]}"#, Verdict::Acknowledge),
        ] {
            assert_eq!(verdict(&CONSUMER, &serde_json::from_str(outcome).unwrap(), "a", 1, 50), expected, "{outcome}");
        }
    }

    #[test]
    fn message_is_given_up_after_its_last_retry() {
        assert!(matches!(verdict(&CONSUMER, &Outcome::failed(), "a", 2, 0), Verdict::Retry { .. }));
        assert_eq!(verdict(&CONSUMER, &Outcome::failed(), "a", 3, 0), Verdict::GiveUp);
        assert_eq!(verdict(&CONSUMER, &Outcome::undelivered(), "a", 3, 0), Verdict::Release);
    }
}
