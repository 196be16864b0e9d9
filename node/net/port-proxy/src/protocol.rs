//! Messages between the daemon and the proxy. Both may run different versions, so tags and records never change.
//!
//! A message is a tag byte, a little-endian `u32` length and a body. It may carry one file descriptor.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};

use fabric::model::Name;
use fabric::wire::{self, Readable, Record};
use fabric::{MachineId, NodeId, records};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_runtime::fd_passing;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// The successful response to any request. A failure closes the connection.
pub(crate) const OK: u8 = 0;
/// Starts a control session. The proxy responds with a [`LISTEN`] for each listener, then with [`HelloV1`].
pub(crate) const ATTACH: u8 = 1;
/// Passes a listener's socket. The body is a [`ListenerV1`].
pub(crate) const LISTEN: u8 = 2;
/// Closes a [`ListenerV1`].
pub(crate) const CLOSE: u8 = 3;
pub(crate) const PORT_TABLE: u8 = 4;
pub(crate) const INGRESS_TABLE: u8 = 5;
/// A liveness check. It passes the daemon's current log file.
pub(crate) const PING: u8 = 6;
/// Makes the proxy release its listeners, finish its connections and exit.
pub(crate) const DRAIN: u8 = 7;
/// Requests the proxy's metrics as text.
pub(crate) const METRICS: u8 = 8;
/// Requests a stream to another node. The body is a [`ConnectV1`]. The response is empty, or a ticket for TCP.
pub(crate) const CONNECT: u8 = 9;
/// Passes a client's socket. The body is sent to the machine before the client's data.
pub(crate) const CLIENT: u8 = 10;
/// A request of the ingress. The body is a frame.
pub(crate) const CALL: u8 = 11;
/// Requests the health of a machine on another node. The body is the node's id, then the machine's. The response is one
/// byte, which is 1 for a healthy machine.
pub(crate) const HEALTH: u8 = 12;
/// Subscribes to the nodes that are stopping or cut off. Each response is the concatenation of all their ids.
pub(crate) const UNREACHABLE: u8 = 13;
/// Requests a node's endpoint for TCP tunnels. The body is its id. The response is empty if it has none.
pub(crate) const TCP_ENDPOINT: u8 = 14;
/// The tags of error responses: the machine's port is closed, or a daemon on the path is stopping.
const ERRORS: [(u8, io::ErrorKind); 2] = [(254, io::ErrorKind::ConnectionRefused), (255, io::ErrorKind::ResourceBusy)];

const HEADER_BYTES: usize = 5;
/// The largest message is the ingress table, which includes all certificates.
const BODY_BYTES_MAX: usize = 1 << 30;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct HelloV1 {
    pub pid: u32,
    /// Identifies the proxy's binary and the settings that it cannot change.
    pub fingerprint: String,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProtocolV1 {
    Tcp,
    Udp,
    Http,
    Https,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListenerV1 {
    pub protocol: ProtocolV1,
    pub address: SocketAddr,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamKindV1 {
    /// A client of a TCP port. Its socket is passed to the daemon, which saves a copy of each byte.
    Client,
    /// Length-prefixed datagrams.
    Datagrams,
    /// A connection of the ingress.
    Upstream,
    /// As `Upstream`, once the machine is ready.
    UpstreamWhenReady,
    /// As the previous two, from a non-loopback address.
    NetworkUpstream,
    NetworkUpstreamWhenReady,
}

/// Requests a stream to a machine on another node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ConnectV1 {
    pub kind: StreamKindV1,
    pub node: NodeId,
    pub machine: MachineId,
    pub port: u16,
    /// The source address that the machine should see.
    pub client: Option<SocketAddr>,
    /// The tenant whose budget pays for the stream.
    pub payer: Option<Name>,
}

records!(HelloV1 = (750, 1), ListenerV1 = (751, 1), ConnectV1 = (752, 1));

#[derive(Debug)]
pub(crate) struct Message {
    pub tag: u8,
    pub body: Vec<u8>,
    descriptor: Option<OwnedFd>,
}

impl Message {
    pub(crate) fn decode<T: Record<Archived: Readable<T>>>(&self) -> io::Result<T> {
        wire::decode(&self.body).map_err(io::Error::other)
    }

    /// Decodes the body of [`HEALTH`].
    pub(crate) fn decode_ids(&self) -> Option<(NodeId, MachineId)> {
        let (node, machine) = self.body.split_first_chunk()?;
        Some((NodeId(*node), MachineId(machine.try_into().ok()?)))
    }

    pub(crate) fn take_descriptor(&mut self) -> io::Result<OwnedFd> {
        self.descriptor.take().ok_or_else(|| io::Error::other("message has no file descriptor"))
    }

    pub(crate) fn unexpected(&self) -> io::Error {
        match ERRORS.into_iter().find(|(tag, _)| *tag == self.tag) {
            Some((_, kind)) => kind.into(),
            None => io::Error::other(format!("unexpected message with tag {}", self.tag)),
        }
    }
}

pub(crate) async fn send(stream: &mut UnixStream, tag: u8, body: &[u8], fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    let bytes = [&[tag][..], &length.to_le_bytes(), body].concat();
    let sent = stream.async_io(Interest::WRITABLE, || Ok(fd_passing::send(&*stream, &bytes, fd)?)).await?;
    stream.write_all(&bytes[sent..]).await
}

/// Reads exactly one message, so raw data may follow it. Not cancel-safe.
pub(crate) async fn receive(stream: &mut UnixStream) -> io::Result<Message> {
    let (start, descriptor) =
        stream.async_io(Interest::READABLE, || fd_passing::receive(&*stream, HEADER_BYTES)).await?;
    let mut header = [0; HEADER_BYTES];
    header[..start.len()].copy_from_slice(&start);
    stream.read_exact(&mut header[start.len()..]).await?;
    let [tag, length @ ..] = header;
    let length = u32::from_le_bytes(length) as usize;
    if length > BODY_BYTES_MAX {
        return Err(io::Error::other(format!("message of {length} bytes exceeds the limit of {BODY_BYTES_MAX}")));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Ok(Message { tag, body, descriptor })
}

/// Sends a request and returns the body of its response.
pub(crate) async fn request(
    stream: &mut UnixStream,
    tag: u8,
    body: &[u8],
    fd: Option<BorrowedFd<'_>>,
) -> io::Result<Vec<u8>> {
    send(stream, tag, body, fd).await?;
    let response = receive(stream).await?;
    if response.tag == OK { Ok(response.body) } else { Err(response.unexpected()) }
}

/// Reports the kind of an error to the peer, if it has a tag. Returns the error.
pub(crate) async fn send_error(stream: &mut UnixStream, error: io::Error) -> io::Error {
    if let Some((tag, _)) = ERRORS.into_iter().find(|(_, kind)| *kind == error.kind()) {
        let _closed = send(stream, tag, &[], None).await;
    }
    error
}

/// Waits until a peer that has nothing more to send closes the connection. Cancel-safe.
pub(crate) async fn closed(stream: &mut UnixStream) {
    let _ = stream.read_u8().await;
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use fabric::Digest;

    use super::*;

    #[tokio::test]
    async fn error_response_keeps_its_kind() {
        let (mut proxy, mut daemon) = UnixStream::pair().unwrap();
        for (_, kind) in ERRORS {
            let _sent = send_error(&mut daemon, kind.into()).await;
            assert_eq!(request(&mut proxy, CONNECT, &[], None).await.unwrap_err().kind(), kind);
        }
    }

    #[tokio::test]
    async fn descriptors_stay_with_their_messages() {
        let (mut sender, mut receiver) = UnixStream::pair().unwrap();
        tokio::spawn(async move {
            let (pipe, _) = nix::unistd::pipe().unwrap();
            send(&mut sender, PORT_TABLE, &vec![7; 5 << 20], None).await.unwrap();
            send(&mut sender, LISTEN, b"port", Some(pipe.as_fd())).await.unwrap();
            send(&mut sender, DRAIN, b"", None).await.unwrap();
            sender.write_all(&[CALL, 0xff, 0xff, 0xff, 0xff]).await.unwrap();
        });
        for expected in [(PORT_TABLE, 5 << 20, false), (LISTEN, 4, true), (DRAIN, 0, false)] {
            let message = receive(&mut receiver).await.unwrap();
            assert_eq!((message.tag, message.body.len(), message.descriptor.is_some()), expected);
        }
        assert!(receive(&mut receiver).await.unwrap_err().to_string().contains("exceeds the limit"));
        assert_eq!(receive(&mut receiver).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn messages_between_versions_keep_their_encoding() {
        let address = "[::1]:443".parse().unwrap();
        let (node, machine, payer) = (NodeId([1; 32]), MachineId([2; 16]), "acme".parse().ok());
        let kind = StreamKindV1::UpstreamWhenReady;
        let frames = [
            vec![OK, ATTACH, LISTEN, DRAIN, METRICS, CONNECT, CLIENT, CALL],
            wire::encode(&HelloV1 { pid: 7, fingerprint: "binary".into() }),
            wire::encode(&ListenerV1 { protocol: ProtocolV1::Https, address }),
            wire::encode(&ConnectV1 { kind, node, machine, port: 80, client: Some(address), payer }),
        ];
        assert_eq!(&Digest::of(&frames.concat()).to_string()[..16], "4051613a4312f112");
    }
}
