use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use fabric::NodeId;
use netvirt::proxy::ProxyTimeouts;
use smartnode_runtime::Duplex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional, duplex, split};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use crate::server::HANDSHAKES_PER_ADDRESS_MAX;
use crate::{Client, Endpoint, Server, handshake, new_ticket};

const PIPE_BYTES: usize = 20_000;

fn new_server() -> Server {
    Server::new(([127, 0, 0, 1], 0).into())
}

async fn tcp_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), listener.accept().await.unwrap().0)
}

fn pattern(length: usize) -> Vec<u8> {
    (0..251).collect::<Vec<u8>>().repeat(length / 251)
}

struct Path {
    client: Arc<Client>,
    ingress: Box<dyn Duplex>,
    machine: TcpStream,
    /// Stands for the QUIC stream.
    relay: AbortOnDropHandle<()>,
    serving: AbortOnDropHandle<()>,
    _server: Server,
}

impl Path {
    async fn new(change: impl FnOnce(&mut Endpoint)) -> Self {
        let (server, ticket) = (new_server(), new_ticket().unwrap());
        let mut endpoint = server.listen().unwrap();
        change(&mut endpoint);
        let client =
            Client::new(Box::new(move |_| Box::pin(std::future::ready(Ok(Endpoint::decode(&endpoint.encode()))))));
        let ((near, mut left), (mut right, far)) = (duplex(PIPE_BYTES), duplex(PIPE_BYTES));
        let relay = tokio::spawn(async move { drop(copy_bidirectional(&mut left, &mut right).await) });
        let (port, machine) = tcp_pair().await;
        let serving = server.serve(&ticket, Box::new(far), Box::new(port));
        let ingress = Box::new(client.wrap(NodeId([1; 32]), Some(ticket), Box::new(near)));
        Path { client, ingress, machine, relay: AbortOnDropHandle::new(relay), serving, _server: server }
    }

    async fn on_tcp() -> Self {
        let mut path = Path::new(|_| {}).await;
        while path.client.on_tcp.get() == 0 {
            path.exchange().await;
        }
        path.exchange().await;
        path
    }

    async fn exchange(&mut self) {
        self.ingress.write_u32(7).await.unwrap();
        self.ingress.flush().await.unwrap();
        assert_eq!(self.machine.read_u32().await.unwrap(), 7);
        self.machine.write_u32(8).await.unwrap();
        assert_eq!(self.ingress.read_u32().await.unwrap(), 8);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn switch_keeps_the_order_of_data_in_both_directions() {
    let mut path = Path::new(|_| {}).await;
    let ((mut reader, mut writer), block) = (split(path.ingress), pattern(300_000));
    let send = async {
        let (mut blocks, mut blocks_on_tcp) = (0, 0);
        while blocks_on_tcp < 10 {
            writer.write_all(&block).await.unwrap();
            (blocks, blocks_on_tcp) = (blocks + 1, blocks_on_tcp + path.client.on_tcp.get());
        }
        writer.shutdown().await.unwrap();
        blocks
    };
    let echo = async {
        let (mut input, mut output) = path.machine.split();
        tokio::io::copy(&mut input, &mut output).await.unwrap();
        output.shutdown().await.unwrap();
    };
    let mut received = Vec::new();
    let (blocks, (), read) = tokio::join!(send, echo, reader.read_to_end(&mut received));
    assert_eq!(read.unwrap(), blocks * block.len());
    assert!(received.chunks(block.len()).all(|chunk| chunk == block));
}

#[tokio::test]
async fn upload_switches_after_the_machine_has_half_closed() {
    let mut path = Path::new(|_| {}).await;
    path.machine.shutdown().await.unwrap();
    while path.client.on_tcp.get() == 0 {
        assert_eq!(path.ingress.read(&mut [0]).await.unwrap(), 0);
        path.ingress.write_u32(7).await.unwrap();
        path.ingress.flush().await.unwrap();
        assert_eq!(path.machine.read_u32().await.unwrap(), 7);
    }
    path.ingress.shutdown().await.unwrap();
    assert_eq!(path.machine.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn stream_stays_open_until_the_client_has_read_the_response() {
    let (mut path, response, mut received) = (Path::on_tcp().await, pattern(4 << 20), Vec::new());
    path.ingress.shutdown().await.unwrap();
    assert_eq!(path.machine.read(&mut [0]).await.unwrap(), 0);
    let respond = async {
        path.machine.write_all(&response).await?;
        path.machine.shutdown().await
    };
    tokio::try_join!(respond, path.ingress.read_to_end(&mut received)).unwrap();
    assert!(received == response && !path.serving.is_finished());
    drop(path.ingress);
    path.serving.await.unwrap();
    assert_eq!(path.client.on_tcp.get(), 0);
}

#[tokio::test]
async fn reset_by_the_machine_follows_its_data() {
    let (mut path, mut received) = (Path::on_tcp().await, Vec::new());
    path.machine.set_nodelay(true).unwrap();
    path.machine.write_all(b"partial").await.unwrap();
    path.machine.set_zero_linger().unwrap();
    drop(path.machine);
    assert_eq!(path.ingress.read_to_end(&mut received).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(received, b"partial");
}

#[tokio::test]
async fn end_of_the_quic_stream_resets_the_connection() {
    let mut path = Path::on_tcp().await;
    drop(path.relay);
    assert_eq!(path.ingress.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn unresponsive_port_delays_no_request() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut path = Path::new(|endpoint| endpoint.address = listener.local_addr().unwrap()).await;
    for _ in 0..100 {
        path.exchange().await;
    }
    let _attempt = listener.accept().await.unwrap();
    path.exchange().await;
    assert_eq!(path.client.on_tcp.get(), 0);
}

#[tokio::test]
async fn server_with_another_certificate_is_not_used() {
    let mut path = Path::new(|endpoint| endpoint.certificate = handshake::new_acceptor().unwrap().1).await;
    while path.client.failures.get() == 0 {
        path.exchange().await;
        assert_eq!(path.client.on_tcp.get(), 0);
    }
    path.exchange().await;
}

async fn is_accepted(server: &Server, ticket: u8) -> bool {
    loop {
        // An overloaded host can exceed the limit on the round-trip time.
        if let Ok(tls) = handshake::connect(&server.listen().unwrap(), &[ticket; 32]).await {
            return tls.is_some();
        }
    }
}

#[tokio::test]
async fn ticket_is_valid_once_and_only_while_its_stream_is_open() {
    let (server, (mut near, far), (port, mut machine)) = (new_server(), duplex(8), duplex(8));
    let _serving = server.serve(&[1; 32], Box::new(far), Box::new(port));
    server.serve(&[2; 32], Box::new(tokio::io::empty()), Box::new(tokio::io::empty())).await.unwrap();
    for (ticket, expected) in [(3, false), (2, false), (1, true), (1, false)] {
        assert_eq!(is_accepted(&server, ticket).await, expected, "ticket {ticket}");
    }
    near.write_u8(7).await.unwrap();
    assert_eq!(machine.read_u8().await.unwrap(), 7, "an abandoned attempt leaves the stream on QUIC");
}

#[tokio::test]
async fn excess_unauthenticated_connection_is_closed_first() {
    let (server, mut waiting) = (new_server(), Vec::new());
    for _ in 0..=HANDSHAKES_PER_ADDRESS_MAX {
        waiting.push(TcpStream::connect(server.listen().unwrap().address).await.unwrap());
    }
    assert_eq!(waiting.pop().unwrap().read(&mut [0]).await.unwrap(), 0);
    assert!(waiting.iter().any(|socket| socket.try_read(&mut [0]).is_err()));
}

#[tokio::test]
async fn oversized_handshake_is_rejected() {
    let (mut client, socket) = tcp_pair().await;
    // Two full records of a ClientHello that announces 60 KiB.
    let record = [&[22, 3, 1, 0x40, 0, 1, 0, 0xf0, 0][..], &[0; 0x4000 - 4]].concat();
    client.write_all(&record.repeat(2)).await.unwrap();
    let error = handshake::accept(&handshake::new_acceptor().unwrap().0, socket).await.err().unwrap();
    assert_eq!(error.to_string(), "the handshake is too large");
}

#[tokio::test]
async fn rejected_upload_is_discarded_until_the_linger_timeout() {
    let ((mut near, mut far), (mut port, mut machine)) = (duplex(8), duplex(8));
    machine.write_all(b"413").await.unwrap();
    drop(machine);
    near.write_all(b"upload").await.unwrap();
    let timeouts = ProxyTimeouts { linger: Duration::from_millis(1), ..ProxyTimeouts::DEFAULT };
    assert_eq!(crate::copy::copy(&mut far, &mut port, timeouts).await.unwrap_err().kind(), ErrorKind::TimedOut);
    assert_eq!(near.read_to_end(&mut Vec::new()).await.unwrap(), 3);
}
