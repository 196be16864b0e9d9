//! Syslog over TCP (RFC 6587, octet counting), TLS (RFC 5425) and UDP. None of these transports acknowledges messages.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;

use super::dial::{self, DialError};
use super::formats::Message;
use super::target::Target;
use super::tls::{self, Stream};

/// Time for the server to read everything and to close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for an ICMP error to arrive after the last datagram.
const ICMP_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug, thiserror::Error)]
pub(crate) enum SyslogError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("failed to send to the syslog server: {0}")]
    Send(io::Error),
}

async fn send_stream(mut socket: Box<dyn Stream>, lines: &[String]) -> io::Result<()> {
    socket.write_all(lines.iter().map(|line| format!("{} {line}", line.len())).collect::<String>().as_bytes()).await?;
    socket.shutdown().await?;
    // Read once to detect late errors: a server that died with unread messages resets the connection, and a TLS server
    // may reject the client only now.
    match tokio::time::timeout(CLOSE_TIMEOUT, socket.read(&mut [0; 64])).await {
        Ok(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Ok(()),
    }
}

#[expect(clippy::disallowed_methods, reason = "the simulator replaces SinkTransport")]
async fn send_datagrams(to: SocketAddr, lines: &[String]) -> io::Result<()> {
    let any = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    // Only a connected socket reports a closed port.
    socket.connect(to).await?;
    for line in lines {
        socket.send(line.as_bytes()).await?;
    }
    tokio::time::sleep(ICMP_DELAY).await;
    socket.take_error()?.map_or(Ok(()), Err)
}

pub(crate) async fn send(target: &Target, messages: &[Message]) -> Result<(), SyslogError> {
    let lines: Vec<String> = messages.iter().flat_map(|message| message.to_syslog(&target.cluster)).collect();
    let sent = match target.address.url.scheme() {
        "syslog+udp" => send_datagrams(dial::resolve_allowed(target).await?[0], &lines).await,
        _ => send_stream(tls::connect(target).await?, &lines).await,
    };
    sent.map_err(SyslogError::Send)
}
