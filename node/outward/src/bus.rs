//! AMQP 0-9-1: messages go to a topic exchange, and requests come from a queue.

use std::collections::BTreeSet;
use std::time::Duration;

use amqprs::callbacks::ChannelCallback;
use amqprs::channel::{
    BasicAckArguments, BasicConsumeArguments, BasicPublishArguments, BasicQosArguments, Channel,
    ConfirmSelectArguments, ExchangeDeclareArguments, QueueDeclareArguments,
};
use amqprs::connection::{Connection, OpenConnectionArguments};
use amqprs::error::Error;
use amqprs::tls::TlsAdaptor;
use amqprs::{Ack, BasicProperties, Cancel, CloseChannel, Nack, Return};
use async_trait::async_trait;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_rustls::TlsConnector;

use crate::dial;
use crate::forms::Message;
use crate::target::{Commands, Target};

/// Time to log in and to open a channel.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Seconds between heartbeats, by which the broker gives the requests of a dead node to the next one.
const HEARTBEAT: u16 = 10;
/// Pause between two looks at whether the connection is still there.
const LOOK: Duration = Duration::from_secs(1);

/// A confirmed number, and whether all lower ones are confirmed with it; or why the channel is of no more use.
type News = Result<(u64, bool), String>;

struct Listener(UnboundedSender<News>);

#[async_trait]
impl ChannelCallback for Listener {
    async fn close(&mut self, _: &Channel, close: CloseChannel) -> Result<(), Error> {
        let _ = self.0.send(Err(format!("the broker: {}", close.reply_text())));
        Ok(())
    }
    async fn cancel(&mut self, _: &Channel, _: Cancel) -> Result<(), Error> {
        let _ = self.0.send(Err("the queue of commands is gone".to_owned()));
        Ok(())
    }
    async fn flow(&mut self, _: &Channel, active: bool) -> Result<bool, Error> {
        Ok(active)
    }
    async fn publish_ack(&mut self, _: &Channel, ack: Ack) {
        let _ = self.0.send(Ok((ack.delivery_tag(), ack.mutiple())));
    }
    async fn publish_nack(&mut self, _: &Channel, _: Nack) {
        let _ = self.0.send(Err("the broker does not take a message".to_owned()));
    }
    async fn publish_return(&mut self, _: &Channel, _: Return, _: BasicProperties, _: Vec<u8>) {}
}

fn failed(error: Error) -> String {
    format!("the broker: {error}")
}

async fn open(target: &Target) -> Result<(Connection, Channel, UnboundedReceiver<News>), String> {
    let address = &target.address;
    if target.fence.is_some() {
        return Err("brokers are for operators".to_owned());
    }
    let (user, password) = address.login().unwrap_or_else(|| ("guest".to_owned(), "guest".to_owned()));
    let mut arguments = OpenConnectionArguments::new(address.host(), address.port, &user, &password);
    arguments.virtual_host(&address.names()[0]).heartbeat(HEARTBEAT).connection_name("smartnode");
    if address.url.scheme() == "amqps" {
        arguments.tls_adaptor(TlsAdaptor::new(TlsConnector::from(dial::tls()), address.host().to_owned()));
    }
    let opening = async {
        let connection = Connection::open(&arguments).await?;
        let (channel, (told, news)) = (connection.open_channel(None).await?, unbounded_channel());
        channel.register_callback(Listener(told)).await?;
        Ok((connection, channel, news))
    };
    tokio::time::timeout(OPEN_TIMEOUT, opening).await.map_err(|_| "the broker does not answer in time")?.map_err(failed)
}

/// Publishes all messages, and waits until the broker has confirmed them.
pub async fn send(target: &Target, messages: &[Message]) -> Result<(), String> {
    let ((connection, channel, mut news), [_, exchange, _]) = (open(target).await?, target.address.names());
    let declared = ExchangeDeclareArguments::new(&exchange, "topic").durable(true).finish();
    channel.exchange_declare(declared).await.map_err(failed)?;
    channel.confirm_select(ConfirmSelectArguments::default()).await.map_err(failed)?;
    for message in messages {
        let mut properties = BasicProperties::default();
        let id = &message.id[..message.id.floor_char_boundary(255)];
        properties.with_content_type("application/cloudevents+json").with_message_id(id).with_persistence(true);
        let to = BasicPublishArguments::new(&exchange, &format!("{}.{}", message.topic, message.kind));
        channel
            .basic_publish(properties, message.cloud_event(&target.cluster).into_bytes(), to)
            .await
            .map_err(failed)?;
    }
    let mut open: BTreeSet<u64> = (1..=messages.len() as u64).collect();
    while !open.is_empty() {
        let (number, with_lower) = news.recv().await.ok_or("the broker has ended the connection")??;
        open.retain(|open| *open > number || (*open < number && !with_lower));
    }
    let _ = channel.close().await;
    let _ = connection.close().await;
    Ok(())
}

/// Answers the requests of the queue one by one. Each leaves the queue after its answer.
pub async fn take_commands(target: &Target, commands: &dyn Commands) -> Result<(), String> {
    let ((connection, channel, mut news), [.., queue]) = (open(target).await?, target.address.names());
    channel.queue_declare(QueueDeclareArguments::durable_client_named(&queue)).await.map_err(failed)?;
    channel.basic_qos(BasicQosArguments::new(0, 1, false)).await.map_err(failed)?;
    let (_, mut requests) = channel.basic_consume_rx(BasicConsumeArguments::new(&queue, "")).await.map_err(failed)?;
    while connection.is_open() {
        let request = tokio::select! {
            biased;
            Some(Err(why)) = news.recv() => return Err(why),
            request = requests.recv() => request,
            () = tokio::time::sleep(LOOK) => continue,
        };
        let Some(request) = request else { break };
        let asked = request.basic_properties.unwrap_or_default();
        let answer =
            commands.answer(asked.message_id().map(String::as_str), &request.content.unwrap_or_default()).await;
        if let Some(reply_to) = asked.reply_to() {
            let mut properties = BasicProperties::default();
            properties.with_content_type("application/json");
            if let Some(id) = asked.correlation_id().or(asked.message_id()) {
                properties.with_correlation_id(id);
            }
            channel
                .basic_publish(properties, answer, BasicPublishArguments::new("", reply_to))
                .await
                .map_err(failed)?;
        }
        let Some(delivered) = request.deliver else { break };
        channel.basic_ack(BasicAckArguments::new(delivered.delivery_tag(), false)).await.map_err(failed)?;
    }
    Ok(())
}
