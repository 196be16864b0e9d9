//! Mail by SMTP.

use std::time::{Duration, UNIX_EPOCH};

use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{AsyncSmtpConnection, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use tokio::net::TcpStream;

use crate::dial;
use crate::forms::{self, Message};
use crate::target::Target;

fn compose(target: &Target, messages: &[Message]) -> Result<lettre::Message, String> {
    let ((from, to), (subject, text)) = (target.address.mailboxes()?, forms::mail(messages, &target.cluster));
    let [first, last] = [messages.first(), messages.last()].map(|it| it.map_or("", |message| &message.id));
    let mail = lettre::Message::builder()
        .from(from)
        .subject(subject)
        .date(UNIX_EPOCH + Duration::from_millis(target.now_ms))
        .message_id(Some(format!("<{first}.{last}@{}.smartnode.invalid>", target.cluster)))
        .header(ContentType::TEXT_PLAIN);
    to.into_iter().fold(mail, |mail, to| mail.to(to)).body(text).map_err(|error| error.to_string())
}

/// Sends one mail with all messages. A password leaves this host within TLS alone.
pub async fn send(target: &Target, messages: &[Message]) -> Result<(), String> {
    let (mail, stream) = (compose(target, messages)?, dial::connect(target).await?);
    let failed = |error: lettre::transport::smtp::Error| format!("the mail server: {error}");
    let tls = || TlsParameters::new(target.address.host().to_owned()).map_err(failed);
    let hello = ClientId::Domain(mail.envelope().from().map_or("localhost", |from| from.domain()).to_owned());
    let peer = TcpStream::peer_addr(&stream).map_err(|error| error.to_string())?;
    let connection = match target.address.url.scheme() {
        // The library begins with TLS only on connections of its own.
        "smtps" => {
            drop(stream);
            AsyncSmtpConnection::connect_tokio1(peer, Some(dial::CONNECT_TIMEOUT), &hello, Some(tls()?), None).await
        }
        _ => AsyncSmtpConnection::connect_with_transport(Box::new(stream), &hello).await,
    };
    let (mut connection, is_here) = (connection.map_err(failed)?, peer.ip().is_loopback());
    if connection.can_starttls() && !is_here {
        connection.starttls(tls()?, &hello).await.map_err(failed)?;
    }
    if let Some((user, password)) = target.address.login() {
        if !connection.is_encrypted() && !is_here {
            return Err("the mail server offers no TLS, so the password is not sent".to_owned());
        }
        connection
            .auth(&[Mechanism::Plain, Mechanism::Login], &Credentials::new(user, password))
            .await
            .map_err(failed)?;
    }
    connection.send(mail.envelope(), &mail.formatted()).await.map_err(failed)?;
    let _ = tokio::time::timeout(dial::CONNECT_TIMEOUT, connection.quit()).await;
    Ok(())
}
