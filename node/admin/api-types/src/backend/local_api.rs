//! In-process access to the admin API for other components of the node.

use async_trait::async_trait;
use bytes::Bytes;
use fabric::model::Name;
pub use hyper::Method;

use super::views::{Caller, Duplex, Result};

/// Resolves a service token to its tenant and service name.
pub type TokenResolver = Box<dyn Fn(&str) -> Result<(Name, Name)> + Send + Sync>;

/// In-process API access, with the same authorization, validation and redaction as for a remote client.
#[async_trait]
pub trait LocalApi: Send + Sync {
    /// Sends a JSON body and returns the response body. `key` is the idempotency key.
    async fn request(
        &self,
        caller: &Caller,
        method: Method,
        path: &str,
        body: Bytes,
        key: Option<&str>,
    ) -> Result<Bytes>;
    /// Checks that the caller's role allows a verb on a kind of resource.
    fn check_permission(&self, caller: &Caller, verb: &str, kind: &str) -> Result<()>;
    /// Serves the admin API on one connection from a linked site, as `caller`, until it closes.
    async fn serve_site(&self, caller: Caller, stream: Duplex);

    /// Serves the service API on one connection from a machine, until it closes.
    async fn serve_machine(&self, resolve_token: TokenResolver, stream: Duplex);
}
