//! Proxies a published UDP port from the host to a machine.
//!
//! Each client (address and port) gets its own stream to a machine. Datagrams in the stream have a two-byte big-endian
//! length prefix, so they arrive whole at any size and clients do not block each other. A datagram is dropped if its
//! client's queue is full.
#![expect(clippy::disallowed_methods, reason = "published ports use real host sockets")]

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;

use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo, RcvBuf, RcvBufForce, SndBuf, SndBufForce};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::limits::{
    ACCEPT_RETRY_DELAY, CONNECT_TIMEOUT, UDP_CLIENT_QUEUE_BYTES, UDP_CLIENTS_MAX, UDP_CLIENTS_PER_IP_MAX,
    UDP_CONNECTING_MAX, UDP_IDLE_MAX, UDP_QUEUE_BYTES_MAX, UDP_QUEUE_OVERHEAD, UDP_SOCKET_BYTES,
};
use crate::proxy::{ProxyError, listen_error};

/// The client's address, and the host address that it sent to. Replies must come from the latter.
type Client = (SocketAddr, IpAddr);

/// An open port. Dropping it closes the port and forgets its clients.
#[derive(Debug)]
pub struct UdpProxy {
    local: SocketAddr,
    _task: AbortOnDropHandle<()>,
}

impl UdpProxy {
    /// Starts forwarding on a socket from [`bind`]. For each new client, `connect` is called with the client's address
    /// to open a stream to a machine.
    pub fn start<C, F, S>(socket: std::net::UdpSocket, connect: C) -> io::Result<Self>
    where
        C: Fn(SocketAddr) -> F + Send + Sync + 'static,
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let local = socket.local_addr()?;
        let port = Port {
            socket: UdpSocket::from_std(socket)?,
            capacity: Arc::new(Semaphore::new(UDP_QUEUE_BYTES_MAX)),
            connect_slots: Semaphore::new(UDP_CONNECTING_MAX),
        };
        let task = crate::budget::spawn(run(Arc::new(port), connect));
        Ok(UdpProxy { local, _task: AbortOnDropHandle::new(task) })
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

/// Binds a published UDP port.
pub fn bind(listen: SocketAddr) -> Result<std::net::UdpSocket, ProxyError> {
    try_bind(listen).map_err(|source| listen_error(listen, source))
}

fn try_bind(listen: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = match std::net::UdpSocket::bind(listen) {
        // IPv6 is disabled on this host, so fall back to IPv4.
        Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) && listen.ip().is_unspecified() => {
            std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, listen.port()))?
        }
        bound => bound?,
    };
    if socket.local_addr()?.is_ipv4() {
        setsockopt(&socket, Ipv4PacketInfo, &true)?;
    } else {
        setsockopt(&socket, Ipv6RecvPacketInfo, &true)?;
    }
    // Try to exceed the host's buffer limit, which needs `CAP_NET_ADMIN`; otherwise use the largest size allowed.
    let bytes = &UDP_SOCKET_BYTES;
    let _ = setsockopt(&socket, RcvBufForce, bytes).or_else(|_| setsockopt(&socket, RcvBuf, bytes));
    let _ = setsockopt(&socket, SndBufForce, bytes).or_else(|_| setsockopt(&socket, SndBuf, bytes));
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// State that all clients of a port share.
struct Port {
    socket: UdpSocket,
    /// Remaining queue capacity in bytes.
    capacity: Arc<Semaphore>,
    /// Limits concurrent connection attempts to machines.
    connect_slots: Semaphore,
}

impl Port {
    /// The next datagram: its length and its client.
    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Client)> {
        self.socket.async_io(Interest::READABLE, || self.try_receive(buffer)).await
    }

    fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Client)> {
        let mut space = nix::cmsg_space!(libc::in6_pktinfo);
        let mut parts = [IoSliceMut::new(buffer)];
        let flags = MsgFlags::MSG_DONTWAIT;
        let message = recvmsg::<SockaddrStorage>(self.socket.as_raw_fd(), &mut parts, Some(&mut space), flags)?;
        let from = message.address.as_ref().and_then(|from| {
            let v6 = from.as_sockaddr_in6().map(|v6| SocketAddr::from(*v6));
            v6.or_else(|| from.as_sockaddr_in().map(|v4| SocketAddr::from(*v4)))
        });
        let local_ip = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::Ipv4PacketInfo(info) => Some(IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes())),
            ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
            _ => None,
        });
        let client = from.zip(local_ip).ok_or(io::ErrorKind::InvalidData)?;
        Ok((message.bytes, client))
    }

    /// Replies from the address that the client sent to.
    async fn reply(&self, datagram: &[u8], client: Client) -> io::Result<()> {
        self.socket.async_io(Interest::WRITABLE, || self.try_reply(datagram, client)).await
    }

    fn try_reply(&self, datagram: &[u8], (to, local_ip): Client) -> io::Result<()> {
        let send = |from: ControlMessage<'_>| {
            let (parts, to) = ([IoSlice::new(datagram)], SockaddrStorage::from(to));
            sendmsg(self.socket.as_raw_fd(), &parts, &[from], MsgFlags::MSG_DONTWAIT, Some(&to))
        };
        let sent = match local_ip {
            IpAddr::V4(ip) => send(ControlMessage::Ipv4PacketInfo(&libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: libc::in_addr { s_addr: u32::from_ne_bytes(ip.octets()) },
                ipi_addr: libc::in_addr { s_addr: 0 },
            })),
            IpAddr::V6(ip) => send(ControlMessage::Ipv6PacketInfo(&libc::in6_pktinfo {
                ipi6_addr: libc::in6_addr { s6_addr: ip.octets() },
                ipi6_ifindex: 0,
            })),
        };
        Ok(sent.map(drop)?)
    }
}

/// The clients of a port.
struct Clients<T> {
    states: BTreeMap<Client, ClientState<T>>,
    /// Number of datagrams received so far. Serves as the clock for `last_active`.
    received_count: u64,
}

struct ClientState<T> {
    stream: T,
    /// Sequence number of the client's last datagram.
    last_active: u64,
    /// The client has sent more than one datagram.
    has_repeated: bool,
}

impl<T> Clients<T> {
    fn new() -> Self {
        Clients { states: BTreeMap::new(), received_count: 0 }
    }

    /// Records a datagram of a client, and returns the client's stream if it has one.
    fn touch(&mut self, client: Client) -> Option<&T> {
        self.received_count += 1;
        let state = self.states.get_mut(&client)?;
        (state.last_active, state.has_repeated) = (self.received_count, true);
        Some(&state.stream)
    }

    /// Adds a client, evicting another one if a limit is reached. If it is the per-IP limit, the evicted client has the
    /// same IP. Clients that sent only one datagram are evicted first, since that is typical of spoofed sources. Among
    /// equals, the one idle the longest is evicted.
    fn add(&mut self, client: Client, stream: T) {
        let is_same_ip = |other: &Client| other.0.ip() == client.0.ip();
        let is_ip_full = self.states.keys().filter(|other| is_same_ip(other)).count() >= UDP_CLIENTS_PER_IP_MAX;
        if is_ip_full || self.states.len() >= UDP_CLIENTS_MAX {
            let others = self.states.iter().filter(|(other, _)| !is_ip_full || is_same_ip(other));
            let victim =
                others.min_by_key(|(_, state)| (state.has_repeated, state.last_active)).map(|(other, _)| *other);
            if let Some(victim) = victim {
                self.states.remove(&victim);
            }
        }
        self.states.insert(client, ClientState { stream, last_active: self.received_count, has_repeated: false });
    }
}

/// A length-prefixed datagram with its permits from the client's and the port's queue capacity.
type QueuedDatagram = (Vec<u8>, [OwnedSemaphorePermit; 2]);

/// The stream from a client to a machine.
struct MachineStream {
    queue: mpsc::UnboundedSender<QueuedDatagram>,
    capacity: Arc<Semaphore>,
    _task: AbortOnDropHandle<()>,
}

impl MachineStream {
    fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Queues a datagram, or drops it if the client's or the port's queue is full.
    fn enqueue(&self, datagram: &[u8], shared: &Arc<Semaphore>) {
        let bytes = (datagram.len() + UDP_QUEUE_OVERHEAD) as u32;
        if let [Ok(own), Ok(shared)] =
            [&self.capacity, shared].map(|capacity| capacity.clone().try_acquire_many_owned(bytes))
        {
            let length = (datagram.len() as u16).to_be_bytes();
            // Fails when the stream has just ended: the client's next datagram opens a new one.
            let _ = self.queue.send(([&length[..], datagram].concat(), [own, shared]));
        }
    }
}

async fn run<C, F, S>(port: Arc<Port>, connect: C)
where
    C: Fn(SocketAddr) -> F,
    F: Future<Output = io::Result<S>> + Send + 'static,
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (mut clients, mut buffer) = (Clients::<MachineStream>::new(), vec![0; u16::MAX.into()]);
    loop {
        let (length, client) = match port.receive(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "failed to receive a datagram on a published port");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        if clients.touch(client).is_none_or(MachineStream::is_closed) {
            clients.states.retain(|_, state| !state.stream.is_closed());
            let (queue, waiting) = mpsc::unbounded_channel();
            let serving = serve(port.clone(), client, waiting, connect(client.0));
            let task = crate::budget::spawn(async move { drop(serving.await) });
            let capacity = Arc::new(Semaphore::new(UDP_CLIENT_QUEUE_BYTES));
            clients.add(client, MachineStream { queue, capacity, _task: AbortOnDropHandle::new(task) });
        }
        if let Some(state) = clients.states.get(&client) {
            state.stream.enqueue(&buffer[..length], &port.capacity);
        }
    }
}

/// Forwards datagrams between a client and a machine until the client is idle or the machine closes the stream.
async fn serve<F, S>(
    port: Arc<Port>,
    client: Client,
    mut waiting: mpsc::UnboundedReceiver<QueuedDatagram>,
    connecting: F,
) -> io::Result<()>
where
    F: Future<Output = io::Result<S>>,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let connect = async {
        let _slot = port.connect_slots.acquire().await;
        connecting.await
    };
    let machine = timeout(CONNECT_TIMEOUT, connect).await??;
    let (reader, mut writer) = tokio::io::split(machine);
    let to_machine = async {
        // Only client datagrams reset the idle timeout, since a client that only receives may have disappeared.
        while let Ok(Some((frame, _permits))) = timeout(UDP_IDLE_MAX, waiting.recv()).await {
            writer.write_all(&frame).await?;
            writer.flush().await?;
        }
        Ok::<_, io::Error>(())
    };
    tokio::select! {
        biased;
        result = to_machine => result,
        result = forward_replies(reader, &port, client) => result,
    }
}

async fn forward_replies(mut machine: impl AsyncRead + Unpin, port: &Port, client: Client) -> io::Result<()> {
    loop {
        let mut datagram = vec![0; machine.read_u16().await?.into()];
        machine.read_exact(&mut datagram).await?;
        if let Err(error) = port.reply(&datagram, client).await {
            tracing::trace!(%error, "failed to send a reply from a published port");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use tokio::io::DuplexStream;

    use super::*;

    /// A machine that sends back all it receives.
    async fn echo(_: SocketAddr) -> io::Result<DuplexStream> {
        let (near, far) = tokio::io::duplex(1 << 10);
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(far);
            tokio::io::copy(&mut reader, &mut writer).await
        });
        Ok(near)
    }

    /// A client connected to one of this host's addresses. It only accepts replies from that address.
    async fn client(port: &UdpProxy, last: u8) -> UdpSocket {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        socket.connect((Ipv4Addr::new(127, 0, 0, last), port.local_addr().port())).await.unwrap();
        socket
    }

    /// Resends `text` until it is echoed, since datagrams are lost when a socket buffer is full.
    async fn assert_echo(client: &UdpSocket, text: &[u8]) {
        let exchange = async {
            loop {
                client.send(text).await.unwrap();
                let mut reply = Vec::with_capacity(1 << 16);
                while timeout(Duration::from_secs(1), client.recv_buf(&mut reply)).await.is_ok() {
                    if reply == text {
                        return;
                    }
                    reply.clear();
                }
            }
        };
        timeout(fabric::testing::deadline(), exchange).await.expect("its own words");
    }

    #[tokio::test]
    async fn replies_are_intact_and_come_from_the_dialed_address() {
        let port = UdpProxy::start(bind("[::]:0".parse().unwrap()).unwrap(), echo).unwrap();
        let (one, other) = (client(&port, 1).await, client(&port, 9).await);
        assert_echo(&one, &[7; 65_507]).await;
        assert_echo(&other, b"").await;
        assert_echo(&one, b"again").await;
        let taken = bind(port.local_addr());
        assert!(matches!(taken, Err(ProxyError::InUse(_))));
    }

    #[tokio::test]
    async fn stalled_client_does_not_block_others() {
        let is_first = AtomicBool::new(true);
        let connect = move |client| {
            let is_stuck = is_first.swap(false, Ordering::Relaxed);
            async move { if is_stuck { std::future::pending().await } else { echo(client).await } }
        };
        let port = UdpProxy::start(bind("127.0.0.1:0".parse().unwrap()).unwrap(), connect).unwrap();
        let (stuck, other) = (client(&port, 1).await, client(&port, 1).await);
        for _ in 0..2 * UDP_CLIENT_QUEUE_BYTES / 60_000 {
            stuck.send(&[0; 60_000]).await.unwrap();
        }
        assert_echo(&other, b"hello").await;
    }

    #[test]
    fn least_active_clients_are_evicted_first() {
        let client = |ip: u32, port: u16| -> Client { ((Ipv4Addr::from(ip), port).into(), Ipv4Addr::LOCALHOST.into()) };
        let mut clients = Clients::new();
        let receive = |clients: &mut Clients<()>, client: Client| {
            if clients.touch(client).is_none() {
                clients.add(client, ());
            }
        };
        let (idle, active) = (client(1, 1), client(2, 1));
        for sender in [idle, active, active] {
            receive(&mut clients, sender);
        }
        // Exceed the per-IP limit by one client.
        (2..=UDP_CLIENTS_PER_IP_MAX as u16 + 1).for_each(|port| receive(&mut clients, client(2, port)));
        let contains = |clients: &Clients<()>, client: Client| clients.states.contains_key(&client);
        assert_eq!([idle, active, client(2, 2)].map(|client| contains(&clients, client)), [true, true, false]);
        // Exceed the total limit by one client.
        (0..=UDP_CLIENTS_MAX - clients.states.len()).for_each(|ip| receive(&mut clients, client(3 + ip as u32, 1)));
        assert_eq!([idle, active, client(2, 3)].map(|client| contains(&clients, client)), [false, true, true]);
        assert_eq!(clients.states.len(), UDP_CLIENTS_MAX);
    }
}
