//! A sink as a carrier needs it.

use std::sync::Arc;

use async_trait::async_trait;

use crate::address::Address;

/// Says whether a host may be asked: by its name, and again by each address of that name.
pub type HostFilter = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Where messages go.
#[derive(Clone)]
pub struct Target {
    /// The sink's address.
    pub address: Address,
    /// The key with which webhooks are signed.
    pub secret: Vec<u8>,
    /// The id of the cluster.
    pub cluster: String,
    /// The time of this attempt, Unix milliseconds.
    pub now_ms: u64,
    /// None for a sink of an operator, which may be anywhere.
    pub host_filter: Option<HostFilter>,
}

/// Carries out requests that come from a broker.
#[async_trait]
pub trait CommandHandler: Send + Sync {
    /// The answer to a request; both are JSON. `id` is the same when the broker delivers the request again.
    /// For an oversized request, `request` holds only its size in bytes.
    async fn handle(&self, id: Option<&str>, request: Result<Vec<u8>, u64>) -> Vec<u8>;

    /// The size limit of a request.
    fn request_bytes_max(&self) -> usize;
}
