//! The ingress, an HTTP reverse proxy: accepts HTTP and HTTPS and forwards each request to a machine by domain and
//! path.
//!
//! [`table`], [`rules`], [`headers`], [`forwarded`] and [`balancer`] are pure. `gateway` forwards requests over
//! connections from `pool`, and [`server`] listens. The caller supplies the routing table and the [`Upstreams`] that
//! connect to machines. [`certificates`] parses certificates, and [`acme`] orders them.
//!
//! [`policy`] selects the access rules for a path, and `access` enforces them.
//!
//! `direct` forwards ordinary HTTP/1.1 requests without hyper, and leaves all others to the gateway.
//!
//! This package does not use the ledger or locate machines.

mod access;
pub mod access_log;
pub mod acme;
mod backend_tls;
mod backends;
pub mod balancer;
mod body;
mod bulk_read;
pub mod certificates;
mod clients;
mod compress;
mod connection;
mod credentials;
mod direct;
mod early_response;
mod endpoint;
pub mod forwarded;
mod gateway;
mod half_close;
pub mod headers;
mod interim;
pub mod limits;
pub mod load;
pub mod login;
pub mod metrics;
mod pages;
mod paths;
pub mod policy;
mod pool;
mod private_pools;
mod proxy_protocol;
mod rotation;
pub mod rules;
mod sender;
pub mod server;
mod spool;
mod stall;
pub mod table;
#[cfg(test)]
mod tests;
mod upload;

use std::io;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};

use endpoint::MachinePort;

/// A connection to a machine.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Connects to machines, on whatever node they run.
#[async_trait]
pub trait Upstreams: Send + Sync + 'static {
    async fn connect(&self, endpoint: MachinePort) -> io::Result<Box<dyn Duplex>>;

    /// Connects to a machine that is starting. Its node delays the connection until the machine is ready.
    ///
    /// # Errors
    /// If the machine is not ready within a few seconds, or the node does not respond.
    async fn connect_when_ready(&self, endpoint: MachinePort) -> io::Result<Box<dyn Duplex>>;

    /// Starts a machine for the scaled-to-zero service that serves this host and path prefix.
    async fn wake(&self, host: &str, path: &str);

    /// Checks the credentials presented at a login-protected host.
    async fn auth_check(&self, tenant: &str, host: &str, check: login::AuthCheckV1) -> login::AuthVerdictV1;

    /// The directory for request bodies that are too large to buffer in memory.
    fn spool_dir(&self) -> std::path::PathBuf {
        std::env::temp_dir()
    }
}
