//! `env.KV`: a client for the socket of an app's key-value store. Uses the protocol of workerd's KV bindings.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use reqwest::Client;
use smartnode_http_client::{Trust, build_client};
use smartnode_retry::retry;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;

use super::error::CallError;
use super::{CallResult, Request};
use crate::engine::AppRequest;
use crate::limits::STORE_CONNECTIONS_MAX;

/// How long to retry connecting: the node recreates the socket when it starts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Idle connections are closed after this time, which is shorter than the server's idle timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A key-value store client. Requests beyond [`STORE_CONNECTIONS_MAX`] are queued.
pub struct Store {
    socket: PathBuf,
    client: OnceCell<Client>,
    permits: Arc<Semaphore>,
}

/// Whether the server closed the connection without responding, as it does with idle ones. Retrying is safe because all
/// requests are idempotent.
fn is_closed_early(error: &reqwest::Error) -> bool {
    let mut cause = error.source();
    while let Some(inner) = cause {
        let kind = inner.downcast_ref::<io::Error>().map(io::Error::kind);
        if matches!(kind, Some(io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset))
            || inner
                .downcast_ref::<hyper::Error>()
                .is_some_and(|error| error.is_incomplete_message() || error.is_canceled())
        {
            return true;
        }
        cause = inner.source();
    }
    false
}

impl Store {
    /// Connects lazily, on the first request.
    pub fn new(socket: PathBuf) -> Self {
        Store { socket, client: OnceCell::new(), permits: Arc::new(Semaphore::new(STORE_CONNECTIONS_MAX)) }
    }

    fn build_client(&self) -> Result<Client, CallError> {
        build_client(Trust::Nothing, |builder| builder.unix_socket(self.socket.clone()).pool_idle_timeout(IDLE_TIMEOUT))
            .map_err(CallError::Http)
    }

    /// Sends a request, retrying on connection failures. The caller holds the permit until it has read the response.
    pub async fn send(&self, app_request: AppRequest) -> CallResult {
        // The semaphore is never closed.
        let permit = self.permits.clone().acquire_owned().await.ok();
        let client = self.client.get_or_try_init(|| async { self.build_client() }).await?;
        let (request, started) = (Request::new(app_request)?, Instant::now());
        let delay = |error: &reqwest::Error, _| {
            ((error.is_connect() || is_closed_early(error)) && started.elapsed() < CONNECT_TIMEOUT)
                .then_some(RETRY_DELAY)
        };
        let response = retry(|| request.send(client), delay).await.map_err(CallError::Http)?;
        Ok((response, permit))
    }
}
