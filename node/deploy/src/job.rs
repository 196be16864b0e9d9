//! Helpers for admin API requests and waits within one tenant.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use smartnode_api::backend::Result;
use smartnode_api::client::segment;
use smartnode_api::direct::Method;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::limits::API_LIST_MAX;
use smartnode_api::types::{ItemResponse, List};
use tokio::time::Instant;

use crate::DeployContext;

/// Maximum duration of one long poll. The phase is updated after each one.
const WAIT_STEP: Duration = Duration::from_secs(1);

/// An API client for one deployment.
#[derive(Clone, Copy)]
pub struct DeployJob<'a> {
    pub context: &'a dyn DeployContext,
    /// Timeout for each wait.
    pub timeout: Duration,
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let body = if body.is_empty() { b"null" } else { body };
    serde_json::from_slice(body).map_err(|error| Failure::internal(format!("an answer is not understood: {error}")))
}

/// Maps `not-found` to `None`.
pub(crate) fn optional<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(failure) if failure.class == Class::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl DeployJob<'_> {
    pub(crate) fn note(&self, message: impl Into<String>) {
        self.context.note(message.into());
    }

    /// The path of a collection, such as `services`.
    pub(crate) fn list_path(&self, kind: &str) -> String {
        format!("/v1/tenants/{}/{kind}", self.context.tenant())
    }

    pub(crate) fn item_path(&self, kind: &str, name: &str) -> String {
        format!("{}/{}", self.list_path(kind), segment(name))
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        parse(&self.context.request(Method::GET, path, Bytes::new()).await?)
    }

    /// Gets a resource, or `None` if it does not exist.
    pub(crate) async fn find<T: DeserializeOwned>(&self, kind: &str, name: &str) -> Result<Option<T>> {
        Ok(optional(self.get::<ItemResponse<T>>(&self.item_path(kind, name)).await)?.map(|response| response.item))
    }

    /// Lists all resources of a kind, optionally filtered by label.
    pub(crate) async fn list<T: DeserializeOwned>(&self, kind: &str, label: Option<&str>) -> Result<Vec<T>> {
        let label = label.map(|label| format!("&label={}", segment(label))).unwrap_or_default();
        let first = format!("{}?limit={API_LIST_MAX}{label}", self.list_path(kind));
        let (mut items, mut path) = (Vec::new(), first.clone());
        loop {
            let page: List<T> = self.get(&path).await?;
            items.extend(page.items);
            let Some(cursor) = page.next_cursor else { return Ok(items) };
            path = format!("{first}&cursor={}", segment(&cursor));
        }
    }

    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T> {
        let body = serde_json::to_vec(body).map_err(|error| Failure::internal(error.to_string()))?;
        parse(&self.context.request(method, path, body.into()).await?)
    }

    pub(crate) async fn write(&self, method: Method, path: &str, body: &impl Serialize) -> Result<()> {
        self.send::<Value>(method, path, body).await.map(drop)
    }

    /// Deletes a resource. Returns false if it did not exist.
    pub(crate) async fn delete(&self, kind: &str, name: &str) -> Result<bool> {
        Ok(optional(self.write(Method::DELETE, &self.item_path(kind, name), &json!({})).await)?.is_some())
    }

    /// Repeats a long poll until it succeeds or the timeout expires.
    pub(crate) async fn wait_for(&self, path: &str) -> Result<()> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.get::<Value>(&format!("{path}&timeout_ms={}", remaining.min(WAIT_STEP).as_millis())).await {
                Err(mut failure) if failure.class == Class::Timeout => {
                    let message = &failure.refusal.message;
                    let reason = message.strip_prefix("not yet: ").unwrap_or(message);
                    if !remaining.is_zero() {
                        self.context.set_phase(reason);
                        continue;
                    }
                    failure.refusal.message =
                        format!("timed out after {}: {reason}", fabric::human::duration(self.timeout));
                    return Err(failure);
                }
                result => return result.map(drop),
            }
        }
    }

    /// Waits until a machine that was deleted is gone.
    pub(crate) async fn wait_gone(&self, machine: &str) -> Result<()> {
        self.wait_for(&format!("{}?wait=gone", self.item_path("machines", machine))).await
    }
}
