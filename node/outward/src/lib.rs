//! What a cluster says to other systems: messages to sinks, and questions to a provider of logins.
//!
//! [`address`] and [`forms`] are pure. [`Post`] is the seam behind which messages leave a node. This package knows no ledger: its
//! user says what is sent, and which hosts may be asked.

pub mod address;
mod bus;
mod dial;
pub mod forms;
mod mail;
pub mod oidc;
mod syslog;
pub mod target;
#[cfg(test)]
mod tests;
mod web;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use self::address::Format;
use self::forms::Message;
use self::target::{Commands, Target};

/// One call of [`Post::send`] ends after this time, however slowly a sink answers.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Carries messages out of the node. Errors are words for the sink's owner, and quote nothing that a sink has answered by HTTP.
#[async_trait]
pub trait Post: Send + Sync {
    /// Sends messages in their order. Returns how many of them the sink has confirmed, and why it has not confirmed more.
    async fn send(&self, target: &Target, messages: &[Message]) -> (usize, Option<String>);

    /// Hands the requests that wait at a broker to `commands`, until the connection ends. Returns why it has.
    async fn take_commands(&self, target: &Target, commands: Arc<dyn Commands>) -> String;
}

/// The host's network.
#[derive(Debug, Clone, Copy)]
pub struct HostPost;

#[async_trait]
impl Post for HostPost {
    async fn send(&self, target: &Target, messages: &[Message]) -> (usize, Option<String>) {
        let mut sent = 0;
        let sending = async {
            match target.address.format {
                Format::Mail => mail::send(target, messages).await?,
                Format::Syslog => syslog::send(target, messages).await?,
                Format::Amqp => bus::send(target, messages).await?,
                _ => web::send(target, messages, &mut sent).await?,
            }
            Ok(())
        };
        match tokio::time::timeout(SEND_TIMEOUT, sending).await {
            Ok(Ok(())) => (messages.len(), None),
            Ok(Err(why)) => (sent, Some(why)),
            // A slow sink that gets on is not failing.
            Err(_) => (sent, (sent == 0).then(|| format!("it has not answered in {} s", SEND_TIMEOUT.as_secs()))),
        }
    }

    async fn take_commands(&self, target: &Target, commands: Arc<dyn Commands>) -> String {
        bus::take_commands(target, &*commands)
            .await
            .err()
            .unwrap_or_else(|| "the broker has ended the connection".to_owned())
    }
}
