//! Resolves a sink's host and filters its addresses. Senders connect to exactly these addresses and never resolve the
//! name again.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::{ClientConfig, RootCertStore};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::target::Target;

/// Timeout per address.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum addresses tried per host name.
const ADDRESSES_MAX: usize = 4;

/// Resolves the sink's host to the addresses that it may use.
pub async fn addresses(target: &Target) -> Result<Vec<SocketAddr>, String> {
    let host = target.address.host();
    let allows = |host: &str| target.host_filter.as_ref().is_none_or(|allows| allows(host));
    let mut found = Vec::new();
    if allows(host) {
        let all = lookup_host((host, target.address.port)).await.into_iter().flatten();
        found.extend(all.filter(|address| allows(&address.ip().to_string())).take(ADDRESSES_MAX));
    }
    match target.host_filter {
        _ if !found.is_empty() => Ok(found),
        // A nonexistent name gets the same message, so that tenants cannot probe the operator's internal names.
        Some(_) => Err(format!("{host} has no address that is open to this tenant")),
        None => Err(format!("{host} has no address")),
    }
}

pub async fn connect(target: &Target) -> Result<TcpStream, String> {
    let mut reason = String::new();
    for address in addresses(target).await? {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                let _ = stream.set_nodelay(true);
                return Ok(stream);
            }
            Ok(Err(error)) => reason = error.kind().to_string(),
            Err(_) => reason = "no answer".to_owned(),
        }
    }
    Err(format!("it cannot be reached: {reason}"))
}

/// The CAs that this host trusts.
pub static ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

/// The TLS configuration, with the host's CAs as of first use.
pub fn tls() -> Arc<ClientConfig> {
    static CONFIG: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().expect("ring has ciphers for them");
        Arc::new(builder.with_root_certificates(ROOTS.clone()).with_no_client_auth())
    });
    CONFIG.clone()
}

/// The innermost cause of an error. The outer ones may quote an address with its secrets.
pub fn cause(error: &(dyn std::error::Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| error.source()).last().map(ToString::to_string).unwrap_or_default()
}
