//! The parameters that a transport needs to reach a sink.

use std::sync::Arc;

use async_trait::async_trait;

use super::address::Address;

/// Decides whether a host may be contacted. Called with its name, and again with each resolved address.
pub(crate) type HostFilter = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// The destination of a delivery attempt.
#[derive(Clone)]
pub struct Target {
    pub address: Address,
    /// The key with which webhooks are signed.
    pub secret: Vec<u8>,
    pub cluster: String,
    /// The time of this attempt, Unix milliseconds.
    pub now_ms: u64,
    /// `None` for an operator's sink, which may use any host.
    pub host_filter: Option<HostFilter>,
}

/// Executes requests from a broker.
#[async_trait]
pub trait CommandHandler: Send + Sync {
    /// Handles a JSON request and returns the JSON response. `id` is unchanged when the broker redelivers a request.
    /// For an oversized request, `request` holds only its size in bytes.
    async fn handle(&self, id: Option<&str>, request: Result<Vec<u8>, u64>) -> Vec<u8>;

    fn request_bytes_max(&self) -> usize;
}
