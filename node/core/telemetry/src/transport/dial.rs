//! Resolves a sink's host and filters its addresses. Senders connect to exactly these addresses and never resolve the
//! name again.

use std::io;
use std::net::SocketAddr;

use smartnode_http_client::CONNECT_TIMEOUT;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::target::Target;

/// Maximum addresses tried per host name.
const ADDRESSES_MAX: usize = 4;

#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("{host} resolves only to addresses that are blocked for this tenant")]
    NoAllowedAddress { host: String },
    #[error("failed to resolve {host}")]
    NoAddress { host: String },
    #[error("failed to connect: {kind}")]
    Unreachable { kind: io::ErrorKind },
    #[error("failed to connect: timed out")]
    TimedOut,
    #[error(transparent)]
    ServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error("{reason}")]
    Certificate { reason: String },
    #[error("TLS handshake failed: {0}")]
    Handshake(io::Error),
}

/// Resolves the sink's host to the addresses that it may use.
pub(crate) async fn resolve_allowed(target: &Target) -> Result<Vec<SocketAddr>, DialError> {
    let host = target.address.host();
    let allows = |host: &str| target.host_filter.as_ref().is_none_or(|allows| allows(host));
    let mut found = Vec::new();
    if allows(host) {
        let all = lookup_host((host, target.address.port)).await.into_iter().flatten();
        found.extend(all.filter(|address| allows(&address.ip().to_string())).take(ADDRESSES_MAX));
    }
    match target.host_filter {
        _ if !found.is_empty() => Ok(found),
        // Return the same error for nonexistent and blocked names, so that tenants cannot probe the operator's internal
        // DNS.
        Some(_) => Err(DialError::NoAllowedAddress { host: host.to_owned() }),
        None => Err(DialError::NoAddress { host: host.to_owned() }),
    }
}

pub(crate) async fn connect(target: &Target) -> Result<TcpStream, DialError> {
    let mut last_error = DialError::TimedOut;
    for address in resolve_allowed(target).await? {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                let _ = stream.set_nodelay(true);
                return Ok(stream);
            }
            Ok(Err(error)) => last_error = DialError::Unreachable { kind: error.kind() },
            Err(_) => last_error = DialError::TimedOut,
        }
    }
    Err(last_error)
}
