//! Hands requests that this node cannot serve to a voter.
//!
//! - A node outside Raft has no private keys. It authenticates the caller, then *forwards* the requests that need a key.
//! - A worker must never see a token. It *passes* a TLS connection unopened if the client's hello asks for a voter.
//!   Other clients, such as a scraper of its metrics, still reach the worker itself (see `referral`).

use std::net::IpAddr;
use std::sync::Weak;
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Body;
use fabric::{ADMIN_VOTER_ALPN, Code, NodeId};
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use rustls::server::Acceptor;
use tokio::net::TcpStream;

use crate::backend::{Caller, Duplex};
use crate::failure::Failure;

/// A DNS name included in every voter's certificate, so that clients such as curl can pass host name verification.
pub(crate) const VOTER_DNS_NAME: &str = "voter.role.smartnode";
/// Connections that one worker passes at a time. Less than the streams of a link, which other traffic also needs.
pub(crate) const PASSED_CONNECTIONS_MAX: usize = 128;
const HELLO_BYTES_MAX: usize = 16 << 10;
/// A peek returns at once while any data is buffered, so the rest of a hello is polled for.
const HELLO_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The admin port's connection to the other nodes.
#[async_trait]
pub trait Relay: Send + Sync {
    /// Sets the server for other nodes' clients.
    fn attach(&self, api: Weak<dyn PeerApi>);
    /// Whether this node is not trusted with tokens: a worker or a witness.
    fn is_worker(&self) -> bool;
    /// Fails unless requests with an API token work on this node.
    async fn check_serving(&self) -> Result<(), Failure>;
    /// The [`PeerApi::published_url`] of a voter, cached briefly.
    async fn published_url(&self) -> Option<String>;
    /// Opens a stream to [`PeerApi::serve_passed`] on a voter. `None` if no voter accepts it.
    async fn open_passed(&self, client_ip: IpAddr) -> Option<Duplex>;
    /// Opens a stream to [`PeerApi::serve_forwarded`] on a voter. `None` if this node has the keys itself, or if no
    /// voter accepts the stream.
    async fn open_forwarded(&self, caller: Option<&Caller>, client_ip: Option<IpAddr>) -> Option<Duplex>;
    /// Waits briefly until reads on this node show a forwarded write.
    async fn catch_up(&self);
}

impl std::fmt::Debug for dyn Relay {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Relay")
    }
}

/// The admin port as other nodes reach it. Each `serve` method returns when its stream closes.
#[async_trait]
pub trait PeerApi: Send + Sync {
    /// Whether the port listens on an address other than loopback.
    fn accepts_remote_clients(&self) -> bool;
    /// `https://HOST:PORT`, if the port accepts remote clients and an operator has given it a host name.
    fn published_url(&self) -> Option<String>;
    /// Serves a client's TLS connection. `client_ip` is only the worker's claim.
    async fn serve_passed(&self, worker: NodeId, client_ip: IpAddr, stream: Duplex);
    /// Serves HTTP as a caller whom a trusted node has authenticated. Logins have no caller.
    async fn serve_forwarded(&self, caller: Option<Caller>, client_ip: Option<IpAddr>, stream: Duplex);
}

/// Marks a response from a voter, which has already recorded any denial.
#[derive(Clone, Copy)]
pub(crate) struct Forwarded;

/// Whether a request, or the background work that it starts, may need a key that derives from the CA's.
pub(crate) fn needs_keys(method: &Method, path: &str) -> bool {
    let segments: Vec<&str> = path.strip_prefix("/v1/").unwrap_or_default().split('/').collect();
    let is_write = !method.is_safe();
    match segments[..] {
        ["backup" | "backup-targets" | "secrets" | "sinks" | "survival" | "unit-standbys", ..] | ["login", _] => true,
        ["acme-dns" | "protection" | "sso", ..] | ["sites", _] | ["sites", _, "invite" | "link"] => is_write,
        ["tenants", _, kind, ref rest @ ..] => match (kind, rest) {
            ("drills" | "survival" | "unit-backups" | "units" | "vpn-clients", _) => true,
            ("protection" | "registries" | "site-deployments" | "standbys", _) => is_write,
            // An import is staged in the node's own replica.
            ("kv", [_, "import"]) => true,
            // A move to another site sends the machine's secrets.
            ("machines", [_, "move"]) | ("volumes", [_, "schedule"]) => is_write,
            // Outside Raft, only a volume's primary may fetch the credentials of its schedule.
            ("volumes", [_, "backups" | "copy", ..]) => true,
            // The retention rules of a schedule are encrypted with its credentials.
            ("volumes", [_]) => !is_write,
            _ => false,
        },
        _ => false,
    }
}

/// Sends one request on a stream from [`Relay::open_forwarded`].
pub(crate) async fn forward(stream: Duplex, mut request: Request<Body>) -> Result<Response<Body>, Failure> {
    let lost = |error: hyper::Error| {
        Failure::new(Code::UnreachableConnectionLost, format!("lost the connection to a voter: {error}"))
            .hint("check whether the request succeeded before retrying")
    };
    let client = request.headers().contains_key(header::UPGRADE).then(|| hyper::upgrade::on(&mut request));
    if client.is_none() {
        request.headers_mut().remove(header::CONNECTION);
    }
    let framing = [header::CONTENT_LENGTH, header::EXPECT, header::TRANSFER_ENCODING];
    for name in framing.into_iter().chain([header::AUTHORIZATION, header::COOKIE]) {
        request.headers_mut().remove(name);
    }
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
    tokio::spawn(connection.with_upgrades());
    let mut response = sender.send_request(request).await.map_err(lost)?;
    if let Some(client) = client.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
        let voter = hyper::upgrade::on(&mut response);
        tokio::spawn(async move {
            let Ok((client, voter)) = tokio::try_join!(client, voter) else { return };
            // Either end may close the connection at any time.
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(voter)).await;
        });
    } else {
        response.headers_mut().remove(header::CONNECTION);
    }
    response.headers_mut().remove(header::TRANSFER_ENCODING);
    response.extensions_mut().insert(Forwarded);
    Ok(response.map(Body::new))
}

/// Whether the TLS hello at the start of `bytes` asks for a voter. `None` if the hello is incomplete.
fn hello_wants_voter(mut bytes: &[u8]) -> Option<bool> {
    let mut acceptor = Acceptor::default();
    while !bytes.is_empty() {
        if !acceptor.read_tls(&mut bytes).is_ok_and(|count| count > 0) {
            return Some(false);
        }
        let Ok(accepted) = acceptor.accept() else { return Some(false) };
        if let Some(accepted) = accepted {
            let hello = accepted.client_hello();
            let has_protocol = hello.alpn().into_iter().flatten().any(|protocol| protocol == ADMIN_VOTER_ALPN);
            return Some(has_protocol || hello.server_name() == Some(VOTER_DNS_NAME));
        }
    }
    None
}

/// Whether a new connection asks for a voter. Consumes no data, and has no timeout.
pub(crate) async fn wants_voter(stream: &TcpStream) -> bool {
    let mut buffer = vec![0; HELLO_BYTES_MAX];
    loop {
        let length = stream.peek(&mut buffer).await.unwrap_or(0);
        match hello_wants_voter(&buffer[..length]) {
            Some(is_wanted) => return is_wanted,
            None if length == 0 || length == HELLO_BYTES_MAX => return false,
            None => tokio::time::sleep(HELLO_POLL_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::pki_types::ServerName;
    use rustls::{ClientConfig, ClientConnection};

    use super::*;

    fn hello(config: &ClientConfig, name: &'static str) -> Vec<u8> {
        let mut client = ClientConnection::new(Arc::new(config.clone()), ServerName::try_from(name).unwrap()).unwrap();
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn only_a_hello_that_asks_for_a_voter_is_passed() {
        let cli = fabric::admin_pinned_client_tls(Arc::new(fabric::KernelClock), fabric::Digest([1; 32]));
        let whole = hello(&cli, "admin.smartnode");
        assert_eq!(hello_wants_voter(&whole), Some(true));
        assert_eq!(hello_wants_voter(&whole[..whole.len() - 1]), None);

        let mut curl = ClientConfig::clone(&cli);
        (curl.alpn_protocols, curl.enable_sni) = (vec![b"http/1.1".to_vec()], true);
        assert_eq!(hello_wants_voter(&hello(&curl, VOTER_DNS_NAME)), Some(true));
        assert_eq!(hello_wants_voter(&hello(&curl, "n4.example.org")), Some(false));
        assert_eq!(hello_wants_voter(b"GET /healthz HTTP/1.1\r\n\r\n"), Some(false));
    }

    #[test]
    fn requests_for_keys_are_forwarded_and_requests_for_this_node_are_not() {
        for (method, path, expected) in [
            (Method::PUT, "/v1/sinks/ops", true),
            (Method::POST, "/v1/login/finish", true),
            (Method::PUT, "/v1/tenants/acme/registries/ghcr.io", true),
            (Method::PATCH, "/v1/tenants/acme/volumes/db/schedule", true),
            (Method::GET, "/v1/tenants/acme/volumes/db/backups", true),
            (Method::POST, "/v1/tenants/acme/volumes/db/backups/restore", true),
            (Method::POST, "/v1/tenants/acme/volumes/db/copy", true),
            (Method::POST, "/v1/sites/west/link", true),
            (Method::POST, "/v1/sites/east/v1/self/stop", false),
            (Method::GET, "/v1/tenants/acme/registries", false),
            (Method::POST, "/v1/tenants/acme/volumes/db/content", false),
            (Method::POST, "/v1/tenants/sinks/machines/units/exec", false),
            (Method::POST, "/v1/self/stop", false),
            (Method::POST, "/v1/session", false),
            (Method::GET, "/metrics", false),
        ] {
            assert_eq!(needs_keys(&method, path), expected, "{method} {path}");
        }
    }
}
