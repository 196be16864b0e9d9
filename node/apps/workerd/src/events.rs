//! Delivers scheduled events and queue batches through the worker in `events.js`.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::Request;
use hyper::header::HOST;
use serde_json::json;
use smartnode_bindings::full;
use smartnode_bindings::queues::{Batch, Outcome, Status};
use smartnode_js_engine::server::ScheduledEvent;
use tokio::time::timeout;

use crate::config::EVENTS_SOCKET;
use crate::error::EventError;
use crate::upstream::{Running, Upstream};

/// The limit on Cloudflare.
const SCHEDULED_MINUTES_MAX: u64 = 15;

#[derive(Clone)]
pub(crate) struct Events(Arc<Upstream>);

impl Events {
    pub(crate) fn new(running: Running) -> Self {
        Events(Upstream::new(running, EVENTS_SOCKET))
    }

    pub(crate) async fn scheduled(&self, event: &ScheduledEvent) -> Result<(), EventError> {
        let sent = self.send("/scheduled", json!({ "cron": event.cron, "time": event.at_ms }).to_string());
        let outcome = timeout(Duration::from_secs(60 * SCHEDULED_MINUTES_MAX), sent).await;
        match outcome.map_err(|_| EventError::Timeout { minutes: SCHEDULED_MINUTES_MAX })??.outcome {
            Status::Ok => Ok(()),
            Status::Undelivered | Status::Failed => Err(EventError::Failed),
        }
    }

    pub(crate) async fn queue(&self, batch: Batch) -> Outcome {
        self.queue_json(serde_json::to_string(&batch).unwrap_or_default()).await
    }

    pub(crate) async fn queue_json(&self, batch: String) -> Outcome {
        match self.send("/queue", batch).await {
            Ok(outcome) => outcome,
            Err(EventError::NotRunning) => Outcome::undelivered(),
            Err(_) => Outcome::failed(),
        }
    }

    /// Each event has its own connection, so that the watchdog counts it only while it runs.
    async fn send(&self, path: &str, event: String) -> Result<Outcome, EventError> {
        let mut sender = self.0.handshake().await.map_err(|_| EventError::NotRunning)?;
        let request = Request::post(path).header(HOST, "events").body(full(event)).map_err(|_| EventError::Failed)?;
        let response = sender.send_request(request).await.map_err(|_| EventError::Interrupted)?;
        let body = response.into_body().collect().await.map_err(|_| EventError::Interrupted)?;
        serde_json::from_slice(&body.to_bytes()).map_err(|_| EventError::Failed)
    }
}
