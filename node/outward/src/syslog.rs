//! Syslog over TCP (RFC 6587, with counted octets), TLS (RFC 5425) and UDP. None of them confirms messages.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio_rustls::TlsConnector;

use crate::dial;
use crate::forms::Message;
use crate::target::Target;

/// Time for the server to read everything and to close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest message in a datagram.
const DATAGRAM_BYTES_MAX: usize = 8_000;

async fn stream(mut to: impl AsyncRead + AsyncWrite + Unpin, lines: &[String]) -> io::Result<()> {
    to.write_all(lines.iter().map(|line| format!("{} {line}", line.len())).collect::<String>().as_bytes()).await?;
    to.shutdown().await?;
    // A server that has died with unread messages resets the connection.
    match tokio::time::timeout(CLOSE_TIMEOUT, to.read(&mut [0; 64])).await {
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => Err(error),
        _ => Ok(()),
    }
}

#[expect(clippy::disallowed_methods, reason = "below the seam of the post")]
async fn datagrams(to: SocketAddr, lines: &[String]) -> io::Result<()> {
    let any = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    for line in lines {
        socket.send_to(&line.as_bytes()[..line.floor_char_boundary(DATAGRAM_BYTES_MAX)], to).await?;
    }
    Ok(())
}

/// Sends all messages.
pub async fn send(target: &Target, messages: &[Message]) -> Result<(), String> {
    let lines: Vec<String> = messages.iter().map(|message| message.syslog(&target.cluster)).collect();
    let sent = match target.address.url.scheme() {
        "syslog+udp" => datagrams(dial::addresses(target).await?[0], &lines).await,
        "syslog+tls" => {
            let name = ServerName::try_from(target.address.host().to_owned()).map_err(|error| error.to_string())?;
            let plain = dial::connect(target).await?;
            async { stream(TlsConnector::from(dial::tls()).connect(name, plain).await?, &lines).await }.await
        }
        _ => stream(dial::connect(target).await?, &lines).await,
    };
    sent.map_err(|error| format!("the syslog server: {error}"))
}
