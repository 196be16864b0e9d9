//! Clients that deliver messages to sinks over HTTP, SMTP, syslog and AMQP.
//!
//! [`address`] and [`formats`] are pure. All messages leave the node through [`SinkTransport`]. This module does not
//! use the ledger: the caller decides what is sent and which hosts are allowed.

pub(crate) mod address;
mod amqp;
mod delivery;
mod dial;
pub(crate) mod formats;
mod http;
mod mail;
mod syslog;
pub(crate) mod target;
#[cfg(test)]
mod tests;
mod tls;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use self::address::Format;
pub use self::delivery::Delivery;
use self::formats::{Message, one_line};
use self::target::{CommandHandler, Target};

/// Overall timeout for one call of [`SinkTransport::send`].
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest error or drop reason.
const REASON_BYTES_MAX: usize = 500;

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Mail(#[from] mail::MailError),
    #[error(transparent)]
    Syslog(#[from] syslog::SyslogError),
    #[error(transparent)]
    Amqp(#[from] amqp::Error),
    #[error(transparent)]
    Http(#[from] http::HttpError),
}

/// Makes text from a remote server safe to store and display.
fn sanitize(reason: &str) -> String {
    one_line(&reason[..reason.floor_char_boundary(REASON_BYTES_MAX)])
}

/// Delivers messages to sinks. Errors are shown to the sink's owner and never quote the body of an HTTP error.
#[async_trait]
pub trait SinkTransport: Send + Sync {
    /// Makes one attempt to send messages in their order.
    async fn send(&self, target: &Target, messages: &[Message]) -> Delivery;

    /// Passes requests from a broker's queue to `commands` until the connection closes. Returns the reason it closed.
    async fn consume_commands(&self, target: &Target, commands: Arc<dyn CommandHandler>) -> String;
}

/// Delivers over the host's network.
#[derive(Debug, Clone, Copy)]
pub struct HostSinkTransport;

#[async_trait]
impl SinkTransport for HostSinkTransport {
    async fn send(&self, target: &Target, messages: &[Message]) -> Delivery {
        let mut delivery = Delivery::default();
        let sending = async {
            match target.address.format {
                Format::Mail => mail::send(target, messages, &mut delivery).await?,
                Format::Syslog => syslog::send(target, messages).await.map(|()| delivery.done = messages.len())?,
                Format::Amqp => amqp::send(target, messages, &mut delivery).await?,
                _ => http::send(target, messages, &mut delivery).await?,
            }
            Ok::<(), SendError>(())
        };
        let error = match tokio::time::timeout(SEND_TIMEOUT, sending).await {
            Ok(result) => result.err().map(|error| sanitize(&error.to_string())),
            // A timeout counts as an error only if the attempt made no progress.
            Err(_) => (delivery.done == 0).then(|| format!("timed out after {} s", SEND_TIMEOUT.as_secs())),
        };
        Delivery { error, drop_reason: sanitize(&delivery.drop_reason), ..delivery }
    }

    async fn consume_commands(&self, target: &Target, commands: Arc<dyn CommandHandler>) -> String {
        let Err(error) = amqp::consume_commands(target, &*commands).await;
        sanitize(&error.to_string())
    }
}
