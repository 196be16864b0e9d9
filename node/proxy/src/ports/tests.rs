use async_trait::async_trait;
use fabric::NodeId;
use tempfile::TempDir;
use tokio::io::AsyncReadExt;

use super::*;
use crate::relay::{Backend, Relay};

const CLOSED_PORT: u16 = 9;
const HEALTHY: MachineId = MachineId([1; 16]);
const UNHEALTHY: MachineId = MachineId([2; 16]);
const UNKNOWN: MachineId = MachineId([3; 16]);

/// Machines on another node that echo their input.
struct Echo;

#[async_trait]
impl Backend for Echo {
    async fn connect(&self, request: &ConnectV1) -> io::Result<Box<dyn Duplex>> {
        if request.port == CLOSED_PORT {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let (near, far) = tokio::io::duplex(1 << 12);
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(far);
            tokio::io::copy(&mut reader, &mut writer).await
        });
        Ok(Box::new(near))
    }

    async fn is_healthy(&self, _: NodeId, machine: MachineId) -> io::Result<bool> {
        if machine == UNKNOWN { Err(io::ErrorKind::TimedOut.into()) } else { Ok(machine == HEALTHY) }
    }

    async fn call(&self, _: &[u8]) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

struct Node {
    dir: TempDir,
    connections: Connections,
    listeners: Vec<Box<dyn Send>>,
    _relay: Relay,
}

impl Node {
    fn new() -> Self {
        let (dir, mut relay) = (tempfile::tempdir().unwrap(), Relay::new(Arc::new(Echo)));
        relay.listen(dir.path()).unwrap();
        Node { dir, connections: Connections::new().unwrap(), listeners: vec![], _relay: relay }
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
