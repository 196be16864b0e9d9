//! The front door, an HTTP reverse proxy: accepts HTTP and HTTPS, and forwards each request to a machine by its domain
//! and path.
//!
//! [`table`], [`headers`], [`forwarded`] and [`choice`] decide, and are pure. [`gateway`] forwards requests over connections that
//! [`pool`] keeps; [`port`] listens. The user of this package provides the domains, and the [`Ways`] to machines.
//! [`certificates`] are read here, and ordered by [`acme`].
//!
//! This package knows no ledger, and does not find out on which node a machine runs.

pub mod acme;
pub mod balancer;
mod body;
pub mod certificates;
mod clients;
mod early_response;
pub mod forwarded;
mod gateway;
pub mod headers;
pub mod limits;
pub mod load;
pub mod login;
pub mod metrics;
mod pages;
mod pool;
pub mod port;
mod proxy_protocol;
pub mod table;
#[cfg(test)]
mod tests;

use std::io;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};

use table::MachinePort;

/// A connection to a machine.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Connects to machines, on whatever node they run.
#[async_trait]
pub trait Upstreams: Send + Sync + 'static {
    /// Connects to a port of a machine.
    ///
    /// # Errors
    /// When the machine does not accept the connection.
    async fn connect(&self, endpoint: MachinePort) -> io::Result<Box<dyn Duplex>>;

    /// Connects to a machine that is starting: its node waits, and connects as soon as the machine is ready.
    ///
    /// # Errors
    /// When that takes longer than some seconds, or the node does not answer.
    async fn connect_when_ready(&self, endpoint: MachinePort) -> io::Result<Box<dyn Duplex>>;

    /// Has a machine started for a service that has none: a request for this host and path prefix waits for it.
    async fn wake(&self, host: &str, path: &str);

    /// Decides about what a visitor shows at a host with a login.
    async fn auth_check(&self, tenant: &str, host: &str, knock: login::AuthCheckV1) -> login::AuthVerdictV1;
}
