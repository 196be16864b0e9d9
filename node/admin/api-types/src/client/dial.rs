//! Connects to one address: directly or through a forward proxy, then TLS, then HTTP.

use std::io;

use super::body::Body;
use fabric::IdentityError;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::client::TlsStream;

use super::address::{ADMIN_PORT, Address};
use super::proxy::Proxy;
use super::trust::Tls;
use crate::backend::Duplex;
use crate::failure::Failure;
use crate::limits::CLIENT_CONNECT_TIMEOUT;

/// Opens an HTTP connection. No request has been sent when this fails.
pub(super) async fn connect_http(address: &Address, tls: Option<&Tls>) -> Result<SendRequest<Body>, Failure> {
    let stream: Duplex = match (address, tls) {
        (Address::Tls(_), Some(tls)) => Box::new(connect_tls(address, tls).await?),
        (Address::Tls(_), None) => {
            return Err(Failure::unreachable(format!(
                "no CA certificate is configured to verify the server at {address}"
            )));
        }
        _ => open_transport(address).await?,
    };
    handshake(stream).await.map_err(|error| connect_failure(address, &error))
}

/// Opens a TLS connection. Fails with `denied` if the server is not trusted, and with `unreachable` if it is a worker
/// that has not passed the connection to a voter.
pub(super) async fn connect_tls(address: &Address, tls: &Tls) -> Result<TlsStream<Duplex>, Failure> {
    let stream = open_transport(address).await?;
    let connected = with_timeout(tls.connect(address.host(), stream)).await;
    connected.map_err(|error| tls_failure(address, tls.verifies_host_name(), &error))
}

fn tls_failure(address: &Address, verifies_host_name: bool, error: &io::Error) -> Failure {
    let reason = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        None => return connect_failure(address, error),
        Some(rustls::Error::Other(other))
            if matches!(other.0.downcast_ref::<IdentityError>(), Some(IdentityError::Worker)) =>
        {
            return Failure::unreachable(format!(
                "the node at {address} is a worker and cannot reach a voter's admin port"
            ))
            .hint("use another node with --admin, or check that a voter runs with a non-loopback --admin-listen");
        }
        Some(rustls::Error::General(message)) => message.clone(),
        Some(rustls::Error::InvalidMessage(_)) => "the server does not use TLS (try http://)".into(),
        Some(other) => other.to_string(),
    };
    let hint = match verifies_host_name {
        true => "for a node, log in with --fingerprint or pass --ca FILE; for a company CA, set SSL_CERT_FILE",
        false => "pass the cluster's current <data-dir>/ca.pem with --ca; for a reverse proxy, use --ca system",
    };
    Failure::denied(format!("failed to verify the server at {address}: {reason}")).hint(hint)
}

/// The value of the `Host` header.
pub(super) fn host_header<'a>(address: &'a Address, tls: Option<&Tls>) -> &'a str {
    let authority = address.authority();
    match address {
        // The node may reject the dialed name in the `Host` header. Sending `localhost` is safe, since the certificate
        // already proves that the server is a node.
        Address::Tls(_) if tls.is_some_and(|tls| !tls.verifies_host_name()) => "localhost",
        Address::Tls(_) => authority.strip_suffix(":443").unwrap_or(authority),
        Address::Tcp(_) | Address::Unix(_) => authority,
    }
}

async fn open_transport(address: &Address) -> Result<Duplex, Failure> {
    let Some(proxy) = Proxy::from_environment(address)? else {
        return with_timeout(connect_direct(address)).await.map_err(|error| connect_failure(address, &error));
    };
    let tls = matches!(proxy.address, Address::Tls(_)).then(Tls::with_system_roots).transpose()?;
    let tunnel = async {
        let mut stream = connect_direct(&proxy.address).await?;
        if let Some(tls) = tls {
            stream = Box::new(tls.connect(proxy.address.host(), stream).await?);
        }
        proxy.open_tunnel(handshake(stream).await?, address).await
    };
    with_timeout(tunnel).await.map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::PermissionDenied => "set HTTPS_PROXY=http://USER:PASSWORD@HOST:PORT".to_owned(),
            _ => format!("check that the proxy allows this port, or bypass it with NO_PROXY={}", address.host()),
        };
        Failure::unreachable(format!("failed to reach {address} through proxy {}: {error}", proxy.address)).hint(hint)
    })
}

async fn connect_direct(address: &Address) -> io::Result<Duplex> {
    if let Address::Unix(path) = address {
        return Ok(Box::new(UnixStream::connect(path).await?));
    }
    let stream = TcpStream::connect(address.authority()).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

async fn handshake(stream: Duplex) -> io::Result<SendRequest<Body>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "admin port connection closed");
        }
    });
    Ok(sender)
}

pub(super) async fn with_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(CLIENT_CONNECT_TIMEOUT, step).await.unwrap_or_else(|_| {
        Err(io::Error::other(format!("timed out after {}", fabric::human::duration(CLIENT_CONNECT_TIMEOUT))))
    })
}

pub(super) fn connect_failure(address: &Address, error: &io::Error) -> Failure {
    let failure = Failure::unreachable(format!("failed to connect to the daemon at {address}: {error}"));
    match address {
        Address::Tls(location) if location.ends_with(&format!(":{ADMIN_PORT}")) => failure.hint(format!(
            "check that the node runs with --admin-listen; for a reverse proxy, use https://{}:443",
            address.host()
        )),
        Address::Tls(_) => failure.hint("check the address, and that the node or its reverse proxy is running"),
        _ if error.kind() == io::ErrorKind::PermissionDenied => {
            Failure::denied(format!("permission denied for {address}"))
                .hint("run the command as root, or pass --token-file FILE")
        }
        _ => failure.hint(
            "start this node with `smartnode start`, log in to a remote cluster with `smartnode context login URL`, \
             or select another node with --admin",
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::failure::Class;

    #[test]
    fn a_worker_without_a_voter_is_an_outage() {
        let address = Address::Tls("n4:7421".into());
        let class = |error: rustls::Error| tls_failure(&address, false, &io::Error::other(error)).class;
        let worker = rustls::Error::Other(rustls::OtherError(Arc::new(IdentityError::Worker)));
        assert!(class(worker) == Failure::unreachable("down").class);
        assert!(matches!(class(rustls::Error::General("another CA".into())), Class::Denied));
    }
}
