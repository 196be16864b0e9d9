//! An AMQP connection with one channel and no background task.
//!
//! RabbitMQ explains a refused login or a resource alarm only to clients that announce the matching capabilities. The
//! amqprs crate cannot announce them. The lapin crate can, but it buffers a message of any size, and closes the
//! connection at a message id that is not UTF-8. The broker would redeliver that request, which would block its queue.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};

use super::error::Error;
use super::frame::Field::{self, Long, Short, U8, U16, U32};
use super::frame::{
    FRAME_BYTES_MAX, Frame, OVERHEAD_BYTES, Properties, encode, encode_frame, kind, method, method_frame,
};
use crate::transport::target::Target;
use crate::transport::tls::{self, Stream};

/// The negotiated heartbeat timeout. If this node dies, the broker requeues its unacknowledged request after this long.
const HEARTBEAT_SECONDS: u16 = 10;
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(HEARTBEAT_SECONDS as u64 / 2);
/// A broker that neither reads nor writes for this long counts as dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Every peer must accept frames of this size.
const FRAME_BYTES_MIN: usize = 4_096;

/// The unused first argument of many methods.
pub(crate) const RESERVED: Field = U16(0);
pub(crate) const EMPTY_TABLE: Field = Long(&[]);

fn client_properties() -> Vec<u8> {
    let entry = |name: &str, tag: u8, value: Field| encode(&[Short(name.as_bytes()), U8(tag), value]);
    let capabilities = ["authentication_failure_close", "connection.blocked", "consumer_cancel_notify"];
    let capabilities = capabilities.map(|name| entry(name, b't', U8(1))).concat();
    [entry("connection_name", b'S', Long(b"smartnode")), entry("capabilities", b'F', Long(&capabilities))].concat()
}

pub(crate) struct Connection {
    stream: Box<dyn Stream>,
    received: Vec<u8>,
    frame_bytes_max: usize,
    last_write: Instant,
}

impl Connection {
    /// Connects, logs in and opens the channel.
    pub(crate) async fn open(target: &Target) -> Result<Self, Error> {
        if target.host_filter.is_some() {
            return Err(Error::OperatorsOnly);
        }
        let stream = timeout(IDLE_TIMEOUT, tls::connect(target)).await.map_err(|_| Error::TimedOut)??;
        let mut connection =
            Connection { stream, received: Vec::new(), frame_bytes_max: FRAME_BYTES_MAX, last_write: Instant::now() };
        connection.write(b"AMQP\0\0\x09\x01").await?;
        connection.wait_for(method::START).await?;

        let (user, password) = target.address.login().unwrap_or_else(|| ("guest".to_owned(), "guest".to_owned()));
        let (properties, login) = (client_properties(), format!("\0{user}\0{password}"));
        let arguments = [Long(&properties), Short(b"PLAIN"), Long(login.as_bytes()), Short(b"en_US")];
        connection.send(method::reply_to(method::START), &arguments).await?;
        let tune = connection.wait_for(method::TUNE).await;
        let mut tune = tune.map_err(|error| Error::Login(Box::new(error)))?;

        let (_channel_max, frame_max) = (tune.read_uint(2)?, tune.read_uint(4)? as usize);
        if frame_max != 0 {
            connection.frame_bytes_max = frame_max.clamp(FRAME_BYTES_MIN, FRAME_BYTES_MAX);
        }
        let arguments = [U16(1), U32(connection.frame_bytes_max as u32), U16(HEARTBEAT_SECONDS)];
        connection.send(method::reply_to(method::TUNE), &arguments).await?;
        let [virtual_host, ..] = target.address.amqp_names();
        connection.call(method::OPEN, &[Short(virtual_host.as_bytes()), Short(b""), U8(0)]).await?;
        connection.open_channel().await?;
        Ok(connection)
    }

    pub(crate) async fn open_channel(&mut self) -> Result<(), Error> {
        self.call(method::CHANNEL_OPEN, &[Short(b"")]).await
    }

    /// Closes the connection gracefully. Otherwise the broker logs a warning.
    pub(crate) async fn close(mut self) {
        let _ = timeout(CLOSE_TIMEOUT, self.call(method::CLOSE, &[U16(200), Short(b""), U32(0)])).await;
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.last_write = Instant::now();
        let writing = async {
            self.stream.write_all(bytes).await?;
            self.stream.flush().await
        };
        timeout(IDLE_TIMEOUT, writing).await.map_err(|_| Error::TimedOut)?.map_err(Error::Lost)
    }

    pub(crate) async fn send_heartbeat(&mut self) -> Result<(), Error> {
        self.write(&encode_frame(kind::HEARTBEAT, 0, &[])).await
    }

    pub(crate) async fn send(&mut self, method: u32, arguments: &[Field<'_>]) -> Result<(), Error> {
        self.write(&method_frame(method, arguments)).await
    }

    /// Sends a request and waits for its reply.
    pub(crate) async fn call(&mut self, request: u32, arguments: &[Field<'_>]) -> Result<(), Error> {
        self.send(request, arguments).await?;
        self.wait_for(method::reply_to(request)).await.map(drop)
    }

    /// Publishes a mandatory message: the broker returns it if no queue is bound for its routing key.
    pub(crate) async fn publish(
        &mut self,
        exchange: &str,
        key: &[u8],
        properties: &Properties,
        body: &[u8],
    ) -> Result<(), Error> {
        let (channel, mandatory) = (method::channel(method::PUBLISH), U8(1));
        let mut bytes = method_frame(method::PUBLISH, &[RESERVED, Short(exchange.as_bytes()), Short(key), mandatory]);
        bytes.extend(encode_frame(kind::HEADER, channel, &properties.encode(body.len())));
        for chunk in body.chunks(self.frame_bytes_max - OVERHEAD_BYTES) {
            bytes.extend(encode_frame(kind::BODY, channel, chunk));
        }
        self.write(&bytes).await
    }

    /// Reads the next frame other than a heartbeat, and sends heartbeats meanwhile.
    async fn next_frame(&mut self) -> Result<Frame, Error> {
        let mut last_read = Instant::now();
        loop {
            if self.last_write.elapsed() >= HEARTBEAT_INTERVAL {
                self.send_heartbeat().await?;
            }
            while let Some(frame) = Frame::take(&mut self.received)? {
                if frame.kind != kind::HEARTBEAT {
                    return Ok(frame);
                }
            }
            match timeout_at(self.last_write + HEARTBEAT_INTERVAL, self.stream.read_buf(&mut self.received)).await {
                Ok(Ok(0)) => return Err(Error::Disconnected),
                Ok(Ok(_)) => last_read = Instant::now(),
                Ok(Err(error)) => return Err(Error::Lost(error)),
                Err(_) if last_read.elapsed() >= IDLE_TIMEOUT => return Err(Error::TimedOut),
                Err(_) => {}
            }
        }
    }

    /// Reads the next method and its arguments. Skips unread content, such as that of a returned message.
    pub(crate) async fn next_method(&mut self) -> Result<(u32, Frame), Error> {
        let mut frame = self.next_frame().await?;
        while frame.kind != kind::METHOD {
            frame = self.next_frame().await?;
        }
        let id = frame.read_uint(4)? as u32;
        if !matches!(id, method::CLOSE | method::CHANNEL_CLOSE) {
            return Ok((id, frame));
        }
        let (code, text) = (frame.read_uint(2)?, frame.read_short_string()?);
        let _ = self.send(method::reply_to(id), &[]).await;
        Err(Error::Closed { code, text, is_channel_only: id == method::CHANNEL_CLOSE })
    }

    async fn wait_for(&mut self, expected: u32) -> Result<Frame, Error> {
        loop {
            let (id, arguments) = self.next_method().await?;
            if id == expected {
                return Ok(arguments);
            }
        }
    }

    /// Reads the content of a delivery. A body above `bytes_max` is discarded, and its size returned instead.
    pub(crate) async fn read_content(&mut self, bytes_max: usize) -> Result<(Properties, Result<Vec<u8>, u64>), Error> {
        let (properties, size) = Properties::decode(self.next_frame().await?)?;
        let (mut body, mut read) = (if size > bytes_max as u64 { Err(size) } else { Ok(Vec::new()) }, 0);
        while read < size {
            let frame = self.next_frame().await?;
            if frame.kind != kind::BODY {
                return Err(Error::Interrupted);
            }
            read += frame.payload.len() as u64;
            if let Ok(body) = &mut body {
                body.extend(frame.payload);
            }
        }
        Ok((properties, body))
    }
}
