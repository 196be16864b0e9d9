//! Authenticates a TCP connection: the server by a pinned certificate, and the client by a ticket.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::buffer::BUFFER_BYTES;
use crate::socket::Socket;

pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Distant nodes stay on QUIC. The network limits them, not the CPU, and QUIC's congestion control tolerates loss.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(10);
/// The ticket and the response are padded beyond a jumbo frame, so that a path that drops large packets fails here.
const MESSAGE_BYTES: usize = 10_000;
const SERVER_NAME: &str = "tunnel.invalid";

pub(crate) type Tls = Box<TlsStream<Socket>>;

/// A secret that identifies one QUIC stream. It is valid once, and only while that stream is open.
pub type Ticket = [u8; 32];

pub fn new_ticket() -> Option<Ticket> {
    let mut ticket = Ticket::default();
    fabric::crypto_provider().secure_random.fill(&mut ticket).ok().map(|()| ticket)
}

/// A node's TCP listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub address: SocketAddr,
    /// The only certificate to accept, in DER form.
    pub certificate: Vec<u8>,
}

impl Endpoint {
    /// The address as a line of text, followed by the certificate.
    pub fn encode(&self) -> Vec<u8> {
        [format!("{}\n", self.address).as_bytes(), &self.certificate].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
        let address = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        Some(Endpoint { address, certificate: parts.next()?.to_vec() })
    }
}

fn provider() -> Arc<CryptoProvider> {
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..fabric::crypto_provider() })
}

/// Generates a key that exists only in memory. Returns its certificate too.
pub(crate) fn new_acceptor() -> io::Result<(TlsAcceptor, Vec<u8>)> {
    let issued = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()]).map_err(io::Error::other)?;
    let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(vec![issued.cert.der().clone()], key.into()))
        .map_err(io::Error::other)?;
    config.send_tls13_tickets = 0;
    Ok((Arc::new(config).into(), issued.cert.der().to_vec()))
}

fn new_connector(certificate: &[u8]) -> Result<TlsConnector, rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate.into())?;
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config).into())
}

/// Returns `None` if the server does not have the ticket, usually because the stream has ended.
pub(crate) async fn connect(endpoint: &Endpoint, ticket: &Ticket) -> io::Result<Option<Tls>> {
    let socket = Socket::new(TcpStream::connect(endpoint.address).await?)?;
    if socket.round_trip()? > ROUND_TRIP_MAX {
        return Err(io::Error::other(format!("the round-trip time exceeds {ROUND_TRIP_MAX:?}")));
    }
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let mut tls = new_connector(&endpoint.certificate).map_err(io::Error::other)?.connect(name, socket).await?;
    tls.get_mut().1.set_buffer_limit(Some(BUFFER_BYTES));
    let mut tls = Box::new(TlsStream::from(tls));
    send(&mut tls, ticket).await?;
    Ok((receive(&mut tls).await? == [1]).then_some(tls))
}

/// Reads the client's ticket. The client then waits for [`respond`].
pub(crate) async fn accept(acceptor: &TlsAcceptor, stream: TcpStream) -> io::Result<(Tls, Ticket)> {
    let mut tls = acceptor.accept(Socket::new(stream)?).await?;
    tls.get_mut().1.set_buffer_limit(Some(BUFFER_BYTES));
    let mut tls = Box::new(TlsStream::from(tls));
    let ticket = receive(&mut tls).await?;
    Ok((tls, ticket))
}

pub(crate) async fn respond(tls: &mut Tls, is_accepted: bool) -> io::Result<()> {
    send(tls, &[is_accepted.into()]).await
}

async fn send(tls: &mut Tls, content: &[u8]) -> io::Result<()> {
    let mut message = content.to_vec();
    message.resize(MESSAGE_BYTES, 0);
    tls.write_all(&message).await?;
    tls.flush().await
}

async fn receive<const N: usize>(tls: &mut Tls) -> io::Result<[u8; N]> {
    let mut message = vec![0; MESSAGE_BYTES];
    tls.read_exact(&mut message).await?;
    Ok(std::array::from_fn(|at| message[at]))
}
