//! AMQP 0-9-1: messages go to a topic exchange, and requests come from a queue.

mod connection;
mod error;
mod frame;
#[cfg(test)]
mod tests;

use std::convert::Infallible;

use tokio::time::{Instant, timeout};

use self::connection::{Connection, EMPTY_TABLE, HEARTBEAT_INTERVAL, RESERVED};
pub(crate) use self::error::Error;
use self::frame::Field::{self, Short, U8, U16, U32, U64};
use self::frame::{Properties, method};
use super::delivery::{Delivery, START_WINDOW};
use super::formats::Message;
use super::target::{CommandHandler, Target};

const ACCESS_REFUSED: u64 = 403;
const NOT_FOUND: u64 = 404;
const NO_FLAGS: Field = U8(0);
const PASSIVE: Field = U8(1);
const DURABLE: Field = U8(2);

/// Creates an exchange or queue only if it is missing. An existing one is used as is, whatever its type, so the broker
/// user needs no `configure` permission for it.
async fn declare(connection: &mut Connection, request: u32, identity: &[Field<'_>]) -> Result<(), Error> {
    let arguments = |flags| [&[RESERVED], identity, &[flags, EMPTY_TABLE]].concat();
    match connection.call(request, &arguments(PASSIVE)).await {
        Err(Error::Closed { code: NOT_FOUND, is_channel_only: true, .. }) => {
            connection.open_channel().await?;
            connection.call(request, &arguments(DURABLE)).await
        }
        // A user who may not inspect the exchange or queue may still be allowed to use it.
        Err(Error::Closed { code: ACCESS_REFUSED, is_channel_only: true, .. }) => connection.open_channel().await,
        result => result,
    }
}

/// Waits for the confirmation of the last message. Returns whether it was routed to a queue.
async fn await_confirmation(connection: &mut Connection) -> Result<bool, Error> {
    let mut is_routed = true;
    loop {
        match connection.next_method().await? {
            (method::RETURN, _) => is_routed = false,
            (method::ACK, _) => return Ok(is_routed),
            (method::NACK, _) => return Err(Error::Rejected),
            (method::BLOCKED, mut reason) => {
                return Err(Error::Blocked { reason: reason.read_short_string()? });
            }
            _ => {}
        }
    }
}

/// Publishes one message at a time. With several in flight, a rejected one could be overtaken by later ones.
async fn publish(
    connection: &mut Connection,
    target: &Target,
    messages: &[Message],
    delivery: &mut Delivery,
) -> Result<(), Error> {
    let (started, [_, exchange, _]) = (Instant::now(), target.address.amqp_names());
    declare(connection, method::EXCHANGE_DECLARE, &[Short(exchange.as_bytes()), Short(b"topic")]).await?;
    connection.call(method::CONFIRM_SELECT, &[NO_FLAGS]).await?;
    for message in messages {
        let properties = Properties {
            content_type: Some("application/cloudevents+json".into()),
            is_persistent: true,
            message_id: Some(message.id.clone().into()),
            ..Properties::default()
        };
        let (key, body) = (format!("{}.{}", message.topic, message.kind), message.to_cloud_event(&target.cluster));
        connection.publish(&exchange, key.as_bytes(), &properties, body.as_bytes()).await?;
        if !await_confirmation(connection).await? {
            let error = Error::Unroutable { exchange: exchange.clone(), key };
            // Unroutable usage and audit records are retried. Other messages are dropped, since consumers often bind
            // only some event kinds.
            if matches!(message.topic, "usage" | "audit") {
                return Err(error);
            }
            delivery.record_drop(1, error.to_string());
        }
        delivery.done += 1;
        if started.elapsed() > START_WINDOW {
            break;
        }
    }
    Ok(())
}

/// Publishes messages, and counts those that the broker confirms.
pub(crate) async fn send(target: &Target, messages: &[Message], delivery: &mut Delivery) -> Result<(), Error> {
    let mut connection = Connection::open(target).await?;
    let published = publish(&mut connection, target, messages, delivery).await;
    connection.close().await;
    published
}

/// Reads a delivered request, runs it and publishes the reply.
async fn handle_request(connection: &mut Connection, commands: &dyn CommandHandler) -> Result<(), Error> {
    let (request, body) = connection.read_content(commands.request_bytes_max()).await?;
    let id = request.message_id.as_deref().map(|id| match str::from_utf8(id) {
        Ok(text) => text.to_owned(),
        Err(_) => id.escape_ascii().to_string(),
    });
    let mut running = commands.handle(id.as_deref(), body);
    let reply = loop {
        match timeout(HEARTBEAT_INTERVAL, &mut running).await {
            Ok(reply) => break reply,
            // Ignore heartbeat errors, so that the request completes even if the connection is lost.
            Err(_) => drop(connection.send_heartbeat().await),
        }
    };
    let Some(queue) = request.reply_to else { return Ok(()) };
    let correlation_id = request.correlation_id.or(request.message_id);
    let properties =
        Properties { content_type: Some("application/json".into()), correlation_id, ..Properties::default() };
    connection.publish("", &queue, &properties, &reply).await
}

/// Handles the requests in the queue one by one, and acknowledges each after its reply.
pub(crate) async fn consume_commands(target: &Target, commands: &dyn CommandHandler) -> Result<Infallible, Error> {
    let (mut connection, [.., queue]) = (Connection::open(target).await?, target.address.amqp_names());
    let (queue, prefetch_count) = (Short(queue.as_bytes()), U16(1));
    declare(&mut connection, method::QUEUE_DECLARE, &[queue]).await?;
    connection.call(method::QOS, &[U32(0), prefetch_count, NO_FLAGS]).await?;
    connection.send(method::CONSUME, &[RESERVED, queue, Short(b""), NO_FLAGS, EMPTY_TABLE]).await?;
    loop {
        match connection.next_method().await? {
            (method::CANCEL, _) => return Err(Error::QueueDeleted),
            (method::DELIVER, mut arguments) => {
                let (_consumer, delivery_tag) = (arguments.read_short_string()?, arguments.read_uint(8)?);
                handle_request(&mut connection, commands).await?;
                connection.send(method::ACK, &[U64(delivery_tag), NO_FLAGS]).await?;
            }
            _ => {}
        }
    }
}
