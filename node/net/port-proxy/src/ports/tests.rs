use std::collections::BTreeSet;

use async_trait::async_trait;
use fabric::NodeId;
use tempfile::TempDir;
use tokio::io::AsyncReadExt;

use super::*;
use crate::relay::{Backend, Relay, Upstream};

const CLOSED_PORT: u16 = 9;
const CUT_OFF: NodeId = NodeId([9; 32]);
const HEALTHY: MachineId = MachineId([1; 16]);
const UNHEALTHY: MachineId = MachineId([2; 16]);
const UNKNOWN: MachineId = MachineId([3; 16]);

/// Machines on another node that echo their input.
struct Echo;

#[async_trait]
impl Backend for Echo {
    async fn connect(&self, request: &ConnectV1, _: Option<crate::Ticket>) -> io::Result<Upstream> {
        if request.port == CLOSED_PORT {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let (near, far) = tokio::io::duplex(1 << 12);
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(far);
            tokio::io::copy(&mut reader, &mut writer).await
        });
        Ok(Upstream::Relayed(Box::new(near)))
    }

    async fn tcp_endpoint(&self, _: NodeId) -> io::Result<Option<crate::Endpoint>> {
        Ok(None)
    }

    async fn is_healthy(&self, _: NodeId, machine: MachineId) -> io::Result<bool> {
        if machine == UNKNOWN { Err(io::ErrorKind::TimedOut.into()) } else { Ok(machine == HEALTHY) }
    }

    fn unreachable_nodes(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        watch::channel(BTreeSet::from([CUT_OFF])).1
    }

    async fn call(&self, _: &[u8]) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

struct Node {
    dir: TempDir,
    connections: Connections,
    listeners: Vec<Box<dyn Send>>,
    relay: Relay,
}

impl Node {
    fn new() -> Self {
        let (dir, mut relay) = (tempfile::tempdir().unwrap(), Relay::new(Arc::new(Echo)));
        relay.listen(dir.path()).unwrap();
        Node { dir, connections: Connections::new().unwrap(), listeners: vec![], relay }
    }

    /// Publishes a port whose first machine refuses connections. Each owner may have two connections.
    fn publish(&mut self, owner: &str, expects_proxy_header: bool) -> Arc<Port> {
        let socket = netvirt::proxy::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = ListenerV1 { protocol: ProtocolV1::Tcp, address: socket.local_addr().unwrap() };
        let port = Port::new(Context::new(self.dir.path().into(), NodeId([1; 32])), listener);
        let targets = [CLOSED_PORT, 80].map(|port| PortTarget { port, expects_proxy_header, ..PortTarget::default() });
        port.set_route(&PortRoute { targets: targets.into(), owner: owner.into(), connections_max: 2, payer: None });
        self.listeners.push(port.clone().listen(socket.into(), &self.connections).unwrap());
        port
    }
}

async fn echo(client: &mut TcpStream) -> io::Result<()> {
    client.write_u8(7).await?;
    client.read_u8().await.map(|byte| assert_eq!(byte, 7))
}

async fn connect(port: &Port) -> io::Result<TcpStream> {
    let mut client = TcpStream::connect(port.listener.address).await?;
    echo(&mut client).await?;
    Ok(client)
}

#[tokio::test]
async fn unhealthy_machine_that_the_table_lists_as_ready_is_the_last_resort() {
    let mut node = Node::new();
    let port = node.publish("acme", false);
    let target = |(machine, port)| PortTarget { machine, port, is_node_up: true, is_ready: true, ..Default::default() };
    for (targets, expected) in [
        ([(UNHEALTHY, 80), (HEALTHY, 80)], HEALTHY),
        ([(UNKNOWN, 80), (HEALTHY, 80)], HEALTHY),
        ([(UNHEALTHY, 80), (UNKNOWN, 80)], UNKNOWN),
        ([(UNHEALTHY, 80), (HEALTHY, CLOSED_PORT)], UNHEALTHY),
    ] {
        port.set_route(&PortRoute { targets: targets.map(target).into(), ..PortRoute::default() });
        for _ in 0..2 {
            assert_eq!(port.connect(port.listener.address).await.1.machine, expected, "{targets:?}");
        }
    }
}

#[tokio::test]
async fn passed_client_gets_its_proxy_header_and_half_close() {
    let mut node = Node::new();
    let address = node.publish("acme", true).listener.address;
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(b"hello").await.unwrap();
    client.shutdown().await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, proxy_header(client.local_addr().unwrap(), address) + "hello");
}

#[tokio::test]
async fn connection_limit_covers_all_ports_of_one_tenant() {
    let mut node = Node::new();
    let [first, second, other] = ["acme", "acme", "other"].map(|owner| node.publish(owner, false));
    let open = [connect(&first).await.unwrap(), connect(&second).await.unwrap()];
    assert_eq!(connect(&first).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    connect(&other).await.unwrap();
    drop(open);
    let freed = async { while connect(&first).await.is_err() {} };
    timeout(fabric::testing::deadline(), freed).await.unwrap();
}

#[tokio::test]
async fn connection_outlives_its_listener_until_the_port_is_unpublished() {
    let mut node = Node::new();
    let port = node.publish("acme", false);
    let mut client = connect(&port).await.unwrap();
    node.listeners.clear();
    echo(&mut client).await.unwrap();
    assert!(connect(&port).await.is_err());
    port.unpublish();
    assert!(timeout(fabric::testing::deadline(), client.read_u8()).await.unwrap().is_err());
}

#[tokio::test]
async fn proxy_header_names_the_local_address_of_a_wildcard_listener() {
    let mut node = Node::new();
    let model = node.publish("acme", true);
    let socket = netvirt::proxy::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    let wildcard = ListenerV1 { address: ([0, 0, 0, 0], address.port()).into(), ..model.listener };
    let port = Port::new(model.context.clone(), wildcard);
    port.set_route(&model.routing.borrow().route);
    let _accepting = port.listen(socket.into(), &node.connections).unwrap();
    let (mut client, mut header) = (TcpStream::connect(address).await.unwrap(), String::new());
    client.shutdown().await.unwrap();
    client.read_to_string(&mut header).await.unwrap();
    assert!(header.starts_with("PROXY TCP4 127.0.0.1 127.0.0.1 "), "{header}");
}

#[tokio::test]
async fn machine_on_an_unreachable_node_is_the_last_resort() {
    let mut node = Node::new();
    let port = node.publish("acme", false);
    let (context, mut unreachable) = (port.context.clone(), port.context.watch_unreachable());
    tokio::spawn(async move { context.follow_unreachable().await });
    unreachable.changed().await.unwrap();
    let target = |node| PortTarget { node, machine: HEALTHY, is_node_up: true, is_ready: true, ..Default::default() };
    port.set_route(&PortRoute { targets: [CUT_OFF, NodeId::default()].map(target).into(), ..PortRoute::default() });
    for _ in 0..2 {
        assert_ne!(port.connect(port.listener.address).await.1.node, CUT_OFF);
    }
}

#[tokio::test]
async fn stopping_daemon_serves_a_recent_client_and_then_resets_it() {
    let mut node = Node::new();
    let mut client = connect(&node.publish("acme", false)).await.unwrap();
    let ((), echoed) = tokio::join!(node.relay.stop(), echo(&mut client));
    echoed.unwrap();
    assert_eq!(client.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}
