//! Queues: messages are stored on a volume, and delivered to a `queue` handler at least once.
//!
//! One process has the volume, and each queue has one batch in flight. Messages therefore need no leases: every stored
//! message that is due at a start is delivered.

mod batch;
mod schedule;
mod send;
mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::future::pending;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use hyper::{Method, Request, Response};
use parking_lot::Mutex;
use serde_json::json;
use smartnode_js_engine::worker::{Binding, Consumer, Manifest};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

pub use self::batch::{Batch, ContentType, Message, Metadata, Metrics, Outcome, RetryBatch, RetryMessage, Status};
pub use self::send::DELAY_HEADER;
use self::send::SendError;
use self::store::{Claim, Losses, Next};
use crate::http::{Body, full};
use crate::local_db::{DiskError, LocalDb, now_ms};

/// A handler that runs longer has failed.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const UNDELIVERED_PAUSE: Duration = Duration::from_secs(1);
const DISK_ERROR_PAUSE: Duration = Duration::from_secs(5);
/// The interval of expiry. Also the longest wait for a batch, in case the wall clock is changed.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("dead-letter queue {queue:?} is consumed by app {app:?}: expected a queue of this app")]
    RemoteDeadLetterQueue { queue: String, app: String },
    #[error("queue {0:?} cannot be its own dead-letter queue")]
    OwnDeadLetterQueue(String),
}

/// The queues that an app stores.
pub struct Queues {
    database: LocalDb,
    consumers: BTreeMap<String, Consumer>,
    queues: Mutex<BTreeMap<String, Arc<Queue>>>,
}

#[derive(Default)]
struct Queue {
    /// Signals new messages.
    arrival: Notify,
    /// Held by the consumer that receives the batches. Further instances of its app wait.
    turn: tokio::sync::Mutex<()>,
}

impl Queues {
    /// The data directory is not touched until a queue is used.
    pub fn open(data_dir: &Path, manifest: &Manifest) -> Result<Self, OpenError> {
        let (mut queues, mut consumers) = (BTreeMap::new(), BTreeMap::new());
        for (queue, consumer) in &manifest.consumers {
            if consumer.dead_letter_queue.as_ref() == Some(queue) {
                return Err(OpenError::OwnDeadLetterQueue(queue.clone()));
            }
            if !manifest.placement.queue_homes.contains_key(queue) {
                queues.insert(queue.clone(), Arc::default());
                consumers.insert(queue.clone(), consumer.clone());
            }
        }
        for binding in manifest.bindings.values() {
            let Binding::Queue { queue, consumer_app, .. } = binding else { continue };
            let is_target = |consumer: &Consumer| consumer.dead_letter_queue.as_ref() == Some(queue);
            match consumer_app {
                None => drop(queues.insert(queue.clone(), Arc::default())),
                Some(app) if consumers.values().any(is_target) => {
                    return Err(OpenError::RemoteDeadLetterQueue { queue: queue.clone(), app: app.clone() });
                }
                Some(_) => {}
            }
        }
        let database = LocalDb::new(data_dir.join("queues"), store::SCHEMA);
        Ok(Queues { database, consumers, queues: Mutex::new(queues) })
    }

    /// Accepts messages for a queue that only other processes bind.
    pub fn add(&self, queue: &str) {
        self.entry(queue);
    }

    fn entry(&self, queue: &str) -> Arc<Queue> {
        self.queues.lock().entry(queue.to_owned()).or_default().clone()
    }

    fn find(&self, queue: &str) -> Option<Arc<Queue>> {
        self.queues.lock().get(queue).cloned()
    }

    /// Serves `POST /message`, `POST /batch` and `GET /metrics`, from this app or another. Only the last segment of the
    /// path is read.
    pub async fn handle(&self, queue: &str, default_delay_secs: u32, request: Request<Body>) -> Response<Body> {
        match self.serve(queue, default_delay_secs, request).await {
            Ok(json) => Response::new(full(json.to_string())),
            Err(error) => error.response(),
        }
    }

    async fn serve(
        &self,
        queue: &str,
        delay_secs: u32,
        request: Request<Body>,
    ) -> Result<serde_json::Value, SendError> {
        let (head, body) = request.into_parts();
        let body = send::read_body(body).await?;
        let queue = queue.to_owned();
        let Some(state) = self.find(&queue) else { return Err(SendError::UnknownQueue(queue)) };
        let messages = match (head.method, head.uri.path().rsplit('/').next()) {
            (Method::POST, Some("message")) => {
                vec![send::parse_message(&head.headers, body.ok_or(SendError::MessageTooLarge)?, delay_secs)?]
            }
            (Method::POST, Some("batch")) => {
                send::parse_batch(&head.headers, &body.ok_or(SendError::BatchTooLarge)?, delay_secs)?
            }
            (Method::GET, Some("metrics")) => {
                return Ok(json!(self.database.run(move |database| Ok(store::metrics(database, &queue)?)).await?));
            }
            _ => return Err(SendError::UnknownOperation),
        };
        let stored = self.database.store(move |database| {
            // Signalled here, because the messages are stored even if the sender disconnects.
            store::append(database, &queue, &messages, now_ms()).inspect(|_| state.arrival.notify_one())
        });
        Ok(json!({ "metadata": Metadata { metrics: stored.await? } }))
    }

    /// Delivers batches and deletes expired messages, and never returns. If the future is dropped, batches in flight
    /// are delivered again by the next run.
    pub async fn run<F: Future<Output = Outcome>>(&self, deliver: impl Fn(Batch) -> F) {
        let deliver = |batch| deliver(batch).map(Some);
        let consumers = self.consumers.iter().map(|(queue, it)| self.consume(queue, it, &deliver, pending()));
        join(self.maintain(), join_all(consumers)).await;
    }

    async fn maintain(&self) {
        loop {
            let is_used = !self.queues.lock().is_empty();
            if is_used && let Err(error) = self.expire().await {
                eprintln!("warning: failed to delete expired queue messages: {error}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn expire(&self) -> Result<(), DiskError> {
        let mut expired = 0;
        while let count @ 1.. = self.database.run(|database| store::expire(database, now_ms())).await? {
            expired += count;
        }
        if expired > 0 {
            eprintln!("warning: deleted {expired} queue message(s) older than {} days", store::RETENTION_DAYS);
        }
        self.database.shrink().await
    }

    /// Delivers the batches of one queue, after any earlier consumer has left. Returns when this consumer leaves: if
    /// `left` completes between batches, or `deliver` has no outcome. That batch is then delivered again.
    pub async fn consume<F: Future<Output = Option<Outcome>>>(
        &self,
        queue: &str,
        consumer: &Consumer,
        deliver: impl Fn(Batch) -> F,
        left: impl Future<Output = ()>,
    ) {
        let (state, mut left) = (self.entry(queue), pin!(left));
        let _turn = tokio::select! {
            turn = state.turn.lock() => turn,
            () = &mut left => return,
        };
        while left.as_mut().now_or_never().is_none() {
            let (name, settings) = (queue.to_owned(), consumer.clone());
            match self.database.run(move |database| store::claim(database, &name, &settings, now_ms())).await {
                Ok(Next::Deliver(batch, claims)) => {
                    let outcome = timeout(DELIVERY_TIMEOUT, deliver(batch)).await;
                    let Some(outcome) = outcome.unwrap_or_else(|_| Some(Outcome::failed())) else { return };
                    self.settle(queue, consumer, &claims, &outcome).await;
                    if outcome.outcome == Status::Undelivered {
                        sleep(UNDELIVERED_PAUSE).await;
                    }
                }
                Ok(Next::GaveUp(losses)) => self.report(queue, consumer, losses),
                Ok(Next::Wait(until_ms)) => {
                    let wait = until_ms.map(|until_ms| Duration::from_millis((until_ms - now_ms()).max(0) as u64));
                    let wait = wait.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL);
                    tokio::select! {
                        _ = timeout(wait, state.arrival.notified()) => {}
                        () = &mut left => return,
                    }
                }
                Err(error) => pause_after(queue, &error).await,
            }
        }
    }

    /// Retries until the result is stored, since the batch would otherwise be delivered again.
    async fn settle(&self, queue: &str, consumer: &Consumer, claims: &[Claim], outcome: &Outcome) {
        loop {
            let (settings, claims, outcome) = (consumer.clone(), claims.to_vec(), outcome.clone());
            match self
                .database
                .run(move |database| store::settle(database, &settings, &claims, &outcome, now_ms()))
                .await
            {
                Ok(losses) => return self.report(queue, consumer, losses),
                Err(error) => pause_after(queue, &error).await,
            }
        }
    }

    fn report(&self, queue: &str, consumer: &Consumer, Losses { given_up, evicted }: Losses) {
        if given_up == 0 {
            return;
        }
        let Some(target) = &consumer.dead_letter_queue else {
            return eprintln!("warning: queue {queue}: deleted {given_up} message(s) after the last retry");
        };
        eprintln!("warning: queue {queue}: moved {given_up} message(s) to {target} after the last retry");
        if evicted > 0 {
            eprintln!("warning: queue {target} is full: deleted its {evicted} oldest message(s)");
        }
        if let Some(state) = self.find(target) {
            state.arrival.notify_one();
        }
    }
}

/// The response that makes a send throw because its queue cannot be reached.
pub fn unavailable_response(message: String) -> Response<Body> {
    SendError::Unavailable(message).response()
}

async fn pause_after(queue: &str, error: &DiskError) {
    eprintln!("warning: queue {queue}: delivery is paused: {error}");
    sleep(DISK_ERROR_PAUSE).await;
}
