//! Mail by SMTP.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, UNIX_EPOCH};

use lettre::message::header::ContentType;
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{AsyncSmtpConnection, AsyncTokioStream};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt, Starttls};
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};
use smartnode_http_client::{CONNECT_TIMEOUT, root_cause};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf, Take};
use tokio::net::TcpStream;

use super::address::{AddressError, StartTls};
use super::delivery::Delivery;
use super::dial::{self, DialError};
use super::formats::{self, Message};
use super::target::Target;
use super::tls::{self, Stream};

/// Limit on the total size of a server's replies. Needed because lettre buffers a whole line before checking its
/// length.
const REPLY_BYTES_MAX: u64 = 64 << 10;

/// The underlying stream of an SMTP session. TLS is set up outside lettre, which cannot pin certificates.
#[derive(Debug)]
struct Transport {
    /// A fake server greeting that is returned before any data from `stream`. lettre expects a greeting in each
    /// session, but servers send none after STARTTLS.
    greeting: &'static [u8],
    stream: Take<Box<dyn Stream>>,
}

impl AsyncRead for Transport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.greeting {
            [] => Pin::new(&mut self.stream).poll_read(context, buffer),
            _ => Pin::new(&mut self.greeting).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Transport {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self.stream.get_mut()).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.stream.get_mut()).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.stream.get_mut()).poll_shutdown(context)
    }
}

impl AsyncTokioStream for Transport {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum MailError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Compose(lettre::error::Error),
    #[error(transparent)]
    Socket(io::Error),
    #[error("{}", describe_smtp_error(.0))]
    Smtp(#[from] Error),
    #[error("the mail server does not offer STARTTLS, which is required with a login, fingerprint= or tls=required")]
    NoStartTls,
    #[error("mail to {} was refused: {}", .recipients.join(", "), describe_smtp_error(.error))]
    Refused { recipients: Vec<String>, error: Error },
}

fn describe_smtp_error(error: &Error) -> String {
    match error.status() {
        Some(code) => format!("the mail server returned {code} {}", root_cause(error)),
        None => format!("SMTP session failed: {}", root_cause(error)),
    }
}

fn compose(target: &Target, messages: &[Message]) -> Result<lettre::Message, MailError> {
    let ((from, to), (subject, text)) = (target.address.mailboxes()?, formats::mail_content(messages, &target.cluster));
    let [first, last] = [messages.first(), messages.last()].map(|it| it.map_or("", |message| &message.id));
    let mail = lettre::Message::builder()
        .from(from)
        .subject(subject)
        .date(UNIX_EPOCH + Duration::from_millis(target.now_ms))
        .message_id(Some(format!("<{first}.{last}@{}.smartnode.invalid>", target.cluster)))
        .header(ContentType::TEXT_PLAIN);
    to.into_iter().fold(mail, |mail, to| mail.to(to)).body(text).map_err(MailError::Compose)
}

async fn start_session(
    stream: Box<dyn Stream>,
    greeting: &'static [u8],
    hello: &ClientId,
) -> Result<AsyncSmtpConnection, MailError> {
    let transport = Transport { greeting, stream: stream.take(REPLY_BYTES_MAX) };
    AsyncSmtpConnection::connect_with_transport(Box::new(transport), hello).await.map_err(MailError::Smtp)
}

/// Opens an SMTP session. If the address has a password, TLS is required unless the server is on loopback.
async fn connect(target: &Target, hello: &ClientId) -> Result<AsyncSmtpConnection, MailError> {
    let (address, socket) = (&target.address, dial::connect(target).await?);
    if address.has_implicit_tls() {
        return start_session(tls::handshake(address, socket).await?, b"", hello).await;
    }
    // Give lettre a duplicate of the socket. lettre never returns its stream, and the socket is still needed for the
    // TLS handshake.
    let plain = socket.as_fd().try_clone_to_owned().and_then(|descriptor| TcpStream::from_std(descriptor.into()));
    let mut session = start_session(Box::new(plain.map_err(MailError::Socket)?), b"", hello).await?;
    let needs_tls = match address.starttls_mode() {
        StartTls::Required => true,
        StartTls::Off => false,
        StartTls::IfOffered if socket.peer_addr().is_ok_and(|peer| peer.ip().is_loopback()) => false,
        StartTls::IfOffered => session.can_starttls() || address.login().is_some(),
    };
    if !needs_tls {
        return Ok(session);
    }
    if !session.can_starttls() {
        return Err(MailError::NoStartTls);
    }
    session.command(Starttls).await?;
    start_session(tls::handshake(address, socket).await?, b"220 ready\r\n", hello).await
}

/// Sends one mail with all messages to the recipients that the server accepts. Fails if it accepts none, or
/// defers one: the retry then reaches each recipient once.
pub(crate) async fn send(target: &Target, messages: &[Message], delivery: &mut Delivery) -> Result<(), MailError> {
    let mail = compose(target, messages)?;
    let (from, content) = (mail.envelope().from(), mail.formatted());
    let hello = ClientId::Domain(from.map_or("localhost", |from| from.domain()).to_owned());
    let mut session = connect(target, &hello).await?;
    if let Some((user, password)) = target.address.login() {
        session.auth(&[Mechanism::Plain, Mechanism::Login], &Credentials::new(user, password)).await?;
    }
    // Only addresses can be non-ASCII: the subject and the body are encoded.
    let mut parameters = Vec::new();
    if !content.is_ascii() && session.server_info().supports_feature(Extension::SmtpUtfEight) {
        parameters = vec![MailParameter::SmtpUtfEight, MailParameter::Body(MailBodyParameter::EightBitMime)];
    }
    session.command(Mail::new(from.cloned(), parameters)).await?;
    let (mut refused, mut last_error) = (Vec::new(), None);
    for recipient in mail.envelope().to() {
        match session.command(Rcpt::new(recipient.clone(), Vec::new())).await {
            Ok(_) => {}
            Err(error) if error.is_transient() => {
                return Err(MailError::Refused { recipients: vec![recipient.to_string()], error });
            }
            Err(error) if error.status().is_some() => {
                refused.push(recipient.to_string());
                last_error = Some(error);
            }
            Err(error) => return Err(error.into()),
        }
    }
    let accepts_none = refused.len() == mail.envelope().to().len();
    let refusal = match last_error.map(|error| MailError::Refused { recipients: refused, error }) {
        Some(refusal) if accepts_none => return Err(refusal),
        refusal => refusal,
    };
    session.command(Data).await?;
    session.message(&content).await?;
    delivery.done = messages.len();
    if let Some(refusal) = refusal {
        delivery.record_drop(messages.len(), refusal.to_string());
    }
    let _ = tokio::time::timeout(CONNECT_TIMEOUT, session.quit()).await;
    Ok(())
}
