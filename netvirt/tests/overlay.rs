//! Overlay network tests with several nodes in one process. Each node has its own switch, and network namespaces act as
//! machines. Machines on different nodes are connected only through the data plane.

mod common;
mod lan;

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::Arc;

use common::{Host, ip, unique_name};
use domain::base::{MessageBuilder, Name, Rtype};
use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Labels, Mac, Role, Vni};
use fabric::{
    CaKey, Clock, Credentials, KernelClock, KernelEntropy, MachineId, NodeKey, Transport, TransportConfig,
    TransportHandlers, Trust, host_seams, testing,
};
use netvirt::directory::{Endpoint, Network, Tenant};
use netvirt::dns::DnsZone;
use netvirt::dns::server::{Drain, Server};
use netvirt::drops::{Drops, Reason};
use netvirt::netns::Netns;
use netvirt::plane::{Paths, Plane};
use netvirt::switch::{LabelsByAddress, MachineFirewall, Port, Service, ServiceMachine, Switch};
use parking_lot::RwLock;
use tokio_util::task::AbortOnDropHandle;

const MTU: u16 = 1_350;

fn vni() -> Vni {
    Vni::new(9).unwrap()
}

fn network() -> Network {
    network_of(vni())
}

/// All test networks use the same subnets, which is allowed for different tenants.
fn network_of(vni: Vni) -> Network {
    let subnets = ["10.9.0.0/24", "fd09::/64"].map(|text| text.parse().unwrap()).to_vec();
    Network::new(vni, Tenant::from_name(&vni.to_string()), subnets, MTU)
}

fn port(endpoint: &Endpoint) -> Port {
    Port { machine: endpoint.machine, mac: endpoint.mac, addresses: endpoint.addresses.clone(), is_router: false }
}

/// One node's networks; their namespaces are removed when this is dropped.
struct Node {
    namespace_prefix: String,
    plane: Plane,
    transport: Transport,
    _paths: Arc<dyn Paths>,
    _directory: tempfile::TempDir,
}

/// The parts of a network that a daemon keeps while it runs.
struct RunningNetwork {
    switch: Arc<Switch>,
    _forwarding: AbortOnDropHandle<()>,
}

impl Node {
    fn start(ca: &CaKey, name: &str, at: IpAddr) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let seams = host_seams(directory.path()).unwrap();
        let key = NodeKey::generate(&KernelEntropy);
        let certificate = ca.issue(&key.public_key(), Role::Worker, KernelClock.wall(), CERTIFICATE_TTL);
        let credentials = Credentials::new(key, certificate, ca.cert_der().to_vec()).unwrap();
        let trust = Arc::new(RwLock::new(Trust::new([ca.cert_der().to_vec()]).unwrap()));
        let plane = Plane::new(credentials.id(), seams.clock.clone());
        let handlers = TransportHandlers { data: Some(Arc::new(plane.clone())), ..TransportHandlers::default() };
        let config = TransportConfig { listen: (at, 0).into() };
        let transport = Transport::start(&config, &seams, &credentials, trust, handlers).unwrap();
        let paths: Arc<dyn Paths> = Arc::new(transport.clone());
        plane.set_paths(Arc::downgrade(&paths));
        Node { namespace_prefix: unique_name(name), plane, transport, _paths: paths, _directory: directory }
    }

    fn endpoint(&self, n: u8) -> Endpoint {
        self.endpoint_in(vni(), n)
    }

    fn endpoint_in(&self, vni: Vni, n: u8) -> Endpoint {
        let machine = MachineId([n; 16]);
        let addresses = [format!("10.9.0.{n}"), format!("fd09::{n:x}")].map(|text| text.parse::<IpAddr>().unwrap());
        let (mac, node) = (Mac::for_interface(machine, vni), self.transport.id());
        Endpoint { machine, mac, addresses: addresses.to_vec(), node, epoch: 1, previous: None }
    }

    /// Starts a network with these endpoints.
    async fn start_network(&self, all: &[Endpoint]) -> RunningNetwork {
        self.start_network_in(vni(), all).await
    }

    async fn start_network_in(&self, vni: Vni, all: &[Endpoint]) -> RunningNetwork {
        let local = all.iter().filter(|endpoint| endpoint.node == self.transport.id()).map(port);
        let (name, network) = (format!("{}-{vni}", self.namespace_prefix), network_of(vni));
        let switch = Switch::open(&name, &network, &local.collect::<Vec<_>>()).await.unwrap();
        let switch = Arc::new(switch);
        self.plane.set_network(&network, switch.clone(), 1, all.to_vec()).unwrap();
        let (plane, tap) = (self.plane.clone(), switch.tap());
        let forwarding = tokio::spawn(async move { drop(plane.forward_from_tap(vni, &tap).await) });
        RunningNetwork { switch, _forwarding: AbortOnDropHandle::new(forwarding) }
    }

    /// Drop counts, excluding the reasons that occur in normal operation.
    fn unexpected_drops(&self) -> Vec<(Reason, u64)> {
        // IP stacks send unsolicited control frames, which are dropped in normal operation.
        let usual = |reason: Reason| matches!(reason, Reason::Answered | Reason::UnknownTarget);
        self.plane.drops(Some(vni())).iter().filter(|(reason, _)| !usual(*reason)).collect()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        for name in Netns::list_names(&self.namespace_prefix).unwrap_or_default() {
            let _ = Netns::remove(&name);
        }
    }
}

/// A machine that is attached to the network.
async fn attach_machine(on: &RunningNetwork, endpoint: &Endpoint) -> Host {
    let host = Host::new(&format!("m{}", endpoint.machine.0[0]));
    on.switch.attach(&port(endpoint), &host.namespace, "eth0", true).await.unwrap();
    host
}

/// How many frames the switch dropped for this reason.
async fn drop_count(on: &RunningNetwork, reason: Reason) -> u64 {
    on.switch.drop_counts().await.unwrap().into_iter().find(|(counted, _)| *counted == reason).unwrap().1
}

/// The address of nodes in most tests.
const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// Two nodes that know each other.
fn pair() -> (Node, Node) {
    pair_at(LOCALHOST)
}

fn pair_at(at: IpAddr) -> (Node, Node) {
    let ca = CaKey::generate(&KernelEntropy, KernelClock.wall());
    let (a, b) = (Node::start(&ca, "a", at), Node::start(&ca, "b", at));
    a.transport.set_peer_address(b.transport.id(), b.transport.local_addr().unwrap());
    b.transport.set_peer_address(a.transport.id(), a.transport.local_addr().unwrap());
    (a, b)
}

async fn assert_ping(from: &Host, to: &str) {
    let output = from.run(&format!("ping -n -c 3 -i 0.2 -W 2 {to}")).await;
    assert!(output.contains("3 received"), "{output}");
}

async fn assert_ping_fails(from: &Host, arguments: &str) {
    let (succeeded, output) = from.try_run(&format!("ping -n -c 2 -i 0.2 -W 1 {arguments}")).await;
    assert!(!succeeded, "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn machines_of_two_nodes_reach_each_other_by_ipv4_and_ipv6() {
    let (a, b) = pair();
    let all = [a.endpoint(10), b.endpoint(11)];
    let (on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let (one, _other) = (attach_machine(&on_a, &all[0]).await, attach_machine(&on_b, &all[1]).await);
    for target in ["10.9.0.11", "fd09::b", "10.9.0.1", "fd09::1"] {
        assert_ping(&one, target).await;
    }
    // The largest packets that fit the MTU.
    one.run(&format!("ping -n -c 2 -i 0.2 -W 2 -M do -s {} 10.9.0.11", MTU - 28)).await;
    // Near-maximum IP packets, which the sender splits into a burst of fragments.
    one.run("ping -n -c 2 -i 0.2 -W 2 -s 60000 10.9.0.11").await;
    let neighbours = one.run("ip neigh show 10.9.0.11").await;
    assert!(neighbours.contains(&all[1].mac.to_string()), "{neighbours}");
    let routes = one.run("ip route show default").await;
    assert!(routes.contains("via 10.9.0.1 dev eth0"), "{routes}");
    assert_eq!((a.unexpected_drops(), b.unexpected_drops(), a.plane.drops(None)), (vec![], vec![], Drops::default()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn nodes_may_reach_each_other_by_ipv6() {
    let (a, b) = pair_at(std::net::Ipv6Addr::LOCALHOST.into());
    let all = [a.endpoint(10), b.endpoint(11)];
    let (on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let (one, other) = (attach_machine(&on_a, &all[0]).await, attach_machine(&on_b, &all[1]).await);
    for target in ["10.9.0.11", "fd09::b"] {
        one.run(&format!("ping -n -c 2 -i 0.2 -W 2 -s {} {target}", MTU - 48)).await;
        let _server = other.iperf_server().await;
        let output = one.run(&format!("iperf3 --client {target} --bytes 5M --json")).await;
        assert!(!output.contains("\"error\""), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn tcp_gets_through_in_both_directions() {
    let (a, b) = pair();
    let all = [a.endpoint(10), b.endpoint(11), a.endpoint(12)];
    let (on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let client = attach_machine(&on_a, &all[0]).await;
    let servers = [attach_machine(&on_b, &all[1]).await, attach_machine(&on_a, &all[2]).await];
    for (server, targets) in servers.iter().zip([["10.9.0.11", "fd09::b"], ["10.9.0.12", "fd09::c"]]) {
        for target in targets {
            for reverse in ["", "--reverse"] {
                let _server = server.iperf_server().await;
                let output = client.run(&format!("iperf3 --client {target} --bytes 20M --json {reverse}")).await;
                assert!(!output.contains("\"error\""), "{output}");
            }
        }
    }
    let other = |node: &Node| node.unexpected_drops().into_iter().find(|(reason, _)| !is_congestion(*reason));
    assert_eq!((other(&a), other(&b)), (None, None));
}

/// Whether the drop is explained by congestion, which TCP handles.
fn is_congestion(reason: Reason) -> bool {
    matches!(reason, Reason::Congested | Reason::Incomplete)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn local_traffic_survives_daemon_restart_and_remote_resumes() {
    let (a, b) = pair();
    let all = [a.endpoint(10), b.endpoint(11), a.endpoint(12)];
    let (on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let (one, _two) = (attach_machine(&on_a, &all[0]).await, attach_machine(&on_a, &all[2]).await);
    let _other = attach_machine(&on_b, &all[1]).await;
    assert_ping(&one, "10.9.0.11").await;
    a.plane.remove_network(vni());
    drop(on_a);
    assert_ping(&one, "10.9.0.12").await;
    assert_ping(&one, "fd09::c").await;
    assert_ping_fails(&one, "10.9.0.11").await;
    let on_a = a.start_network(&all).await;
    assert_ping(&one, "10.9.0.11").await;
    assert_ping(&one, "fd09::b").await;
    // Attach and detach are idempotent.
    on_a.switch.attach(&port(&all[0]), &one.namespace, "eth0", true).await.unwrap();
    assert_ping(&one, "10.9.0.12").await;
    on_a.switch.detach(all[2].machine).await.unwrap();
    on_a.switch.detach(all[2].machine).await.unwrap();
    assert_ping_fails(&one, "10.9.0.12").await;
    a.plane.remove_network(vni());
    drop(on_a);
    let on_a = a.start_network(&all[1..2]).await;
    let (_, output) = one.try_run("ip link show eth0").await;
    assert!(output.contains("does not exist"), "{output}");
    a.plane.remove_network(vni());
    Arc::into_inner(on_a.switch).unwrap().close().unwrap();
    assert_eq!(Netns::list_names(&a.namespace_prefix).unwrap(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn deleted_devices_are_restored_on_reopen() {
    let (a, b) = pair();
    let all = [a.endpoint(10), b.endpoint(11)];
    let (mut on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let (one, _other) = (attach_machine(&on_a, &all[0]).await, attach_machine(&on_b, &all[1]).await);
    let own = [port(&all[0])];
    for device in ["fabric", "br0"] {
        assert_ping(&one, "10.9.0.11").await;
        assert_eq!(on_a.switch.broken_ports(&own).await.unwrap(), []);
        ip(&format!("-n {}-{} link delete {device}", a.namespace_prefix, vni()));
        let missing = on_a.switch.broken_ports(&own).await.unwrap_err().to_string();
        assert!(missing.contains(device), "{missing}");
        a.plane.remove_network(vni());
        drop(on_a);
        on_a = a.start_network(&all).await;
        for port in on_a.switch.broken_ports(&own).await.unwrap() {
            on_a.switch.attach(&port, &one.namespace, "eth0", true).await.unwrap();
        }
    }
    assert_ping(&one, "10.9.0.11").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn spoofing_is_blocked_and_broadcasts_are_limited() {
    let (a, _b) = pair();
    let all = [a.endpoint(10), a.endpoint(12)];
    let on_a = a.start_network(&all).await;
    let (one, _two) = (attach_machine(&on_a, &all[0]).await, attach_machine(&on_a, &all[1]).await);
    assert_ping(&one, "10.9.0.12").await;
    assert_eq!(on_a.switch.drop_counts().await.unwrap().iter().map(|(_, count)| count).sum::<u64>(), 0);

    one.ip("addr add 10.9.0.99/24 dev eth0");
    one.ip("addr add fd09::99/64 dev eth0 nodad");
    assert_ping_fails(&one, "-I 10.9.0.99 10.9.0.12").await;
    let ipv4_drops = drop_count(&on_a, Reason::SpoofedAddress).await;
    assert_ping_fails(&one, "-I fd09::99 fd09::c").await;
    assert!(ipv4_drops > 0 && drop_count(&on_a, Reason::SpoofedAddress).await > ipv4_drops);

    one.namespace.within(flood).unwrap();
    assert!(drop_count(&on_a, Reason::Flood).await > 0);

    one.ip("link set eth0 address 06:00:00:00:00:99");
    assert_ping_fails(&one, "10.9.0.12").await;
    assert!(drop_count(&on_a, Reason::SpoofedMac).await > 0);
    one.ip(&format!("link set eth0 address {}", all[0].mac));
    assert_ping(&one, "10.9.0.12").await;
}

/// Sends far more broadcasts at once than a machine may.
fn flood() -> std::io::Result<()> {
    #[expect(clippy::disallowed_methods, reason = "simulates a process in a machine")]
    let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
    socket.set_broadcast(true)?;
    (0..1_000).try_for_each(|_| socket.send_to(b"all", "10.9.0.255:9").map(drop))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn a_network_that_floods_does_not_starve_another_one() {
    let (a, b) = pair();
    let (noisy_vni, quiet_vni) = (vni(), Vni::new(10).unwrap());
    let (noisy, quiet) = ([10, 11], [20, 21]);
    let mut machines = Vec::new();
    let mut running = Vec::new();
    for (vni, [n_a, n_b]) in [(noisy_vni, noisy), (quiet_vni, quiet)] {
        let all = [a.endpoint_in(vni, n_a), b.endpoint_in(vni, n_b)];
        let (on_a, on_b) = (a.start_network_in(vni, &all).await, b.start_network_in(vni, &all).await);
        machines.push([attach_machine(&on_a, &all[0]).await, attach_machine(&on_b, &all[1]).await]);
        running.push([on_a, on_b]);
    }
    let ([from, to], [pinger, _target]) = (&machines[0], &machines[1]);
    let _server = to.iperf_server().await;
    let mut flood =
        from.start("iperf3 --client 10.9.0.11 --udp --bitrate 0 --time 4 --forceflush", "connected to").await;
    let output = pinger.run("ping -n -c 20 -i 0.1 -W 2 10.9.0.21").await;
    // Tolerate some loss: a slow host, such as one running a debug build, drops packets of all networks.
    let replies = output.matches("ttl=").count();
    assert!(replies >= 10, "{output}");
    assert!(flood.try_wait().unwrap().is_none(), "it has flooded as long as that");
}

/// A machine's socket that has joined a multicast group and receives at this port.
fn join_group(host: &Host, group: &str, port: u16) -> std::net::UdpSocket {
    let group: IpAddr = group.parse().unwrap();
    let join = || {
        #[expect(clippy::disallowed_methods, reason = "simulates a process in a machine")]
        let socket = std::net::UdpSocket::bind((if group.is_ipv4() { "0.0.0.0" } else { "::" }, port))?;
        match group {
            IpAddr::V4(group) => socket.join_multicast_v4(&group, &std::net::Ipv4Addr::UNSPECIFIED)?,
            IpAddr::V6(group) => socket.join_multicast_v6(&group, 0)?,
        }
        socket.set_read_timeout(Some(testing::deadline()))?;
        Ok(socket)
    };
    host.namespace.within(join).unwrap()
}

fn send_mdns(from: &Host, byte: u8) {
    #[expect(clippy::disallowed_methods, reason = "simulates a process in a machine")]
    let sender = from.namespace.within(|| std::net::UdpSocket::bind("0.0.0.0:0")).unwrap();
    sender.send_to(&[byte], "224.0.0.251:5353").unwrap();
}

/// Sends `GROUP_FRAMES` datagrams to a multicast group and checks that `member` receives each. Returns how many frames
/// `bystander` received meanwhile.
async fn send_to_group(from: &Host, group: &str, member: &std::net::UdpSocket, bystander: &Host) -> u64 {
    let rx_packets = async || {
        let counts = bystander.run("cat /proc/net/dev").await;
        let line = counts.lines().find_map(|line| line.trim().strip_prefix("eth0:")).expect("it has an interface");
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    let (before, port) = (rx_packets().await, member.local_addr().unwrap().port());
    let sender = from.namespace.within(|| {
        #[expect(clippy::disallowed_methods, reason = "simulates a process in a machine")]
        std::net::UdpSocket::bind(if group.contains(':') { "[::]:0" } else { "0.0.0.0:0" })
    });
    let sender = sender.unwrap();
    for n in 0..GROUP_FRAMES {
        sender.send_to(&[n], (group, port)).unwrap();
        let mut buffer = [0; 2];
        assert_eq!((member.recv(&mut buffer).unwrap(), buffer[0]), (1, n), "to {group}");
    }
    rx_packets().await - before
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn restarted_machine_and_reassigned_address_are_reachable() {
    let (a, b) = pair();
    let all = [a.endpoint(10), b.endpoint(11)];
    let (on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let (one, _last_run) = (attach_machine(&on_a, &all[0]).await, attach_machine(&on_b, &all[1]).await);
    assert_ping(&one, "10.9.0.11").await;
    // Restart the machine while its old namespace still exists, as happens when an open connection keeps it alive.
    let _restarted = attach_machine(&on_b, &all[1]).await;
    let successor = Endpoint { addresses: all[1].addresses.clone(), ..b.endpoint(12) };
    for to in ["10.9.0.11", "fd09::b"] {
        assert_ping(&one, to).await;
    }
    on_b.switch.detach(all[1].machine).await.unwrap();
    for (node, running) in [(&a, &on_a), (&b, &on_b)] {
        node.plane.set_network(&network(), running.switch.clone(), 2, vec![all[0].clone(), successor.clone()]).unwrap();
    }
    let _successor = attach_machine(&on_b, &successor).await;
    for to in ["10.9.0.11", "fd09::b"] {
        assert_ping(&one, to).await;
    }
    assert_eq!((a.unexpected_drops(), b.unexpected_drops()), (vec![], vec![]));
}

const GROUP_FRAMES: u8 = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn multicast_converges_to_group_members_only() {
    let (a, b) = pair();
    let all = [a.endpoint(10), b.endpoint(11), b.endpoint(12)];
    let (on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let one = attach_machine(&on_a, &all[0]).await;
    let (two, three) = (attach_machine(&on_b, &all[1]).await, attach_machine(&on_b, &all[2]).await);
    // Multicast DNS. Bystanders are not checked, because IPv4 link-local groups are always flooded (RFC 4541, 2.1.2).
    for group in ["224.0.0.251", "ff02::fb"] {
        let joined = join_group(&two, group, 5353);
        send_to_group(&one, group, &joined, &three).await;
    }
    // The bridge floods multicast to all ports until its first membership query completes, so retry until that stops.
    for group in ["239.1.2.3", "ff05::1:3"] {
        let joined = join_group(&two, group, 9_000);
        let started = tokio::time::Instant::now();
        while send_to_group(&one, group, &joined, &three).await >= GROUP_FRAMES.into() {
            assert!(started.elapsed() < testing::deadline(), "{group} comes to machines that want nothing of it");
            assert_ping(&one, "10.9.0.11").await;
        }
    }
    // Neighbour discovery uses multicast, too.
    two.ip("neigh flush all");
    assert_ping(&two, "fd09::c").await;
    assert_ping(&two, "fd09::1").await;
    assert_eq!((a.unexpected_drops(), b.unexpected_drops()), (vec![], vec![]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn network_is_isolated_from_host_and_other_networks() {
    let (a, b) = pair();
    // Two tenants: the same subnet on two switches that are not connected.
    let (a_endpoints, b_endpoints) = ([a.endpoint(10)], [b.endpoint(11)]);
    let (on_a, on_b) = (a.start_network(&a_endpoints).await, b.start_network(&b_endpoints).await);
    let (one, _other) = (attach_machine(&on_a, &a_endpoints[0]).await, attach_machine(&on_b, &b_endpoints[0]).await);
    assert_ping(&one, "10.9.0.1").await;
    assert_ping_fails(&one, "10.9.0.11").await;
    // The machine does not reach a server that listens on all addresses of the host.
    let listener = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (reached, output) = one.try_run(&format!("bash -c :</dev/tcp/10.9.0.1/{port}")).await;
    assert!(!reached && output.contains("refused"), "{output}");
    let inside = on_a.switch.interfaces().await.unwrap();
    assert_eq!(inside.iter().filter(|name| !name.starts_with("m-")).collect::<Vec<_>>(), ["br0", "fabric", "lo"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn loopback_dns_works_and_other_loopback_is_blocked() {
    let (a, _b) = pair();
    let all = [a.endpoint(10), a.endpoint(12)];
    let on_a = a.start_network(&all).await;
    let (one, two) = (attach_machine(&on_a, &all[0]).await, attach_machine(&on_a, &all[1]).await);
    let server = Server::start(&on_a.switch.bind_dns(&[]).unwrap(), &Drain::default()).unwrap();
    let hosts = Arc::new(vec![("web".to_owned(), vec![all[1].addresses[0]])]);
    server.set_zone(DnsZone { tenant: "acme".into(), hosts, subnets: vec![] });
    // Service changes must not remove the DNS address.
    on_a.switch.set_services(&service(&[(&all[1], true)])).await.unwrap();
    on_a.switch.change_services(&service(&[(&all[1], true)]), &[]).await.unwrap();
    on_a.switch.change_services(&[], &service(&[(&all[1], true)])).await.unwrap();
    on_a.switch.set_services(&[]).await.unwrap();
    let mut builder = MessageBuilder::new_vec().question();
    builder.push((Name::vec_from_str("web").unwrap(), Rtype::A)).unwrap();
    let question = builder.finish();
    #[expect(clippy::disallowed_methods, reason = "simulates a process in a machine")]
    let socket = one.namespace.within(|| std::net::UdpSocket::bind("0.0.0.0:53")).expect("its own port 53 is free");
    socket.set_read_timeout(Some(testing::deadline())).unwrap();
    socket.send_to(&question, "127.0.0.11:53").unwrap();
    let mut answer = [0; 512];
    let (length, from) = socket.recv_from(&mut answer).unwrap();
    assert_eq!((from, &answer[length - 4..length]), ("127.0.0.11:53".parse().unwrap(), &[10, 9, 0, 12][..]));

    // A neighbour sends one datagram to the machine's loopback range and one to its real address. Only the second may
    // arrive.
    two.ip("route add 127.0.0.5 via 10.9.0.10 dev eth0 src 10.9.0.12 table local");
    #[expect(clippy::disallowed_methods, reason = "simulates a process in a machine")]
    let sender = two.namespace.within(|| std::net::UdpSocket::bind("0.0.0.0:0")).unwrap();
    sender.send_to(&[1], "127.0.0.5:53").unwrap();
    sender.send_to(&[2], "10.9.0.10:53").unwrap();
    let (length, _) = socket.recv_from(&mut answer).unwrap();
    assert_eq!(answer[..length], [2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn firewall_filters_new_connections_and_allows_replies() {
    let (a, b) = pair();
    let all = [a.endpoint(10), b.endpoint(11)];
    let (on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let (one, two) = (attach_machine(&on_a, &all[0]).await, attach_machine(&on_b, &all[1]).await);
    let rules = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
    let firewall = |rules| [MachineFirewall { port: port(&all[1]), has_public_egress_only: false, rules }];

    // Block all inbound connections to machine 11. Its outbound connections must still work.
    on_b.switch.set_firewall(&firewall(rules(&["deny in any"])), &LabelsByAddress::new()).await.unwrap();
    assert_ping(&two, "10.9.0.10").await;
    assert_ping(&two, "fd09::a").await;
    let receiver = join_group(&two, "224.0.0.251", 5353);
    send_mdns(&one, 1);
    for target in ["10.9.0.11", "fd09::b", &format!("{}%eth0", all[1].mac.link_local())] {
        assert_ping_fails(&one, target).await;
    }
    let denied = on_b.switch.denied_packets().await.unwrap();
    assert!(denied >= 7, "{denied}");
    on_b.switch
        .set_firewall(&firewall(rules(&["allow in udp 5353", "deny in any"])), &LabelsByAddress::new())
        .await
        .unwrap();
    send_mdns(&one, 2);
    let mut byte = [0];
    receiver.recv(&mut byte).unwrap();
    assert_eq!(byte, [2], "the earlier multicast packet must not arrive");

    // Machine 10 may connect to one port, because of its tag; no other machine may.
    let labels = Labels::from([("role".to_owned(), "web".to_owned())]);
    let tagged: LabelsByAddress = all[0].addresses.iter().map(|ip| (*ip, labels.clone())).collect();
    let allowed = rules(&["allow in tcp 5201 from tag role=web", "deny in any"]);
    on_b.switch.set_firewall(&firewall(allowed), &tagged).await.unwrap();
    for target in ["10.9.0.11", "fd09::b"] {
        let _server = two.iperf_server().await;
        one.run(&format!("iperf3 --client {target} --bytes 1M")).await;
    }
    let _server = two.start("iperf3 --server --one-off --forceflush --port 5202", "Server listening").await;
    let (succeeded, _) = one.try_run("timeout 2 iperf3 --client 10.9.0.11 --port 5202 --connect-timeout 1000").await;
    assert!(!succeeded && on_b.switch.denied_packets().await.unwrap() > denied);

    // The firewall of machine 10's own node can restrict it as well.
    let own = MachineFirewall {
        port: port(&all[0]),
        has_public_egress_only: false,
        rules: rules(&["deny out icmp to 10.9.0.0/24"]),
    };
    on_b.switch.set_firewall(&[], &LabelsByAddress::new()).await.unwrap();
    on_a.switch.set_firewall(&[own], &LabelsByAddress::new()).await.unwrap();
    assert_ping_fails(&one, "10.9.0.11").await;
    assert_ping(&one, "fd09::b").await;
    assert_ping(&one, "10.9.0.1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn firewall_filters_untracked_midstream_packets() {
    let (a, b) = pair();
    let all = [a.endpoint(10), b.endpoint(11)];
    let (on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let (one, two) = (attach_machine(&on_a, &all[0]).await, attach_machine(&on_b, &all[1]).await);
    // Without the firewall's table, the kernel tracks no connections.
    ip(&format!("netns exec {}-{} nft delete table inet smartnode", b.namespace_prefix, vni()));
    let listener = two.namespace.within(|| TcpListener::bind("10.9.0.11:7")).unwrap();
    let mut writer = one.namespace.within(|| TcpStream::connect("10.9.0.11:7")).unwrap();
    let (mut reader, _) = listener.accept().unwrap();

    // The firewall did not see this connection begin, so it cannot tell its packets from forged ones.
    let rules = vec!["deny in any".parse().unwrap()];
    on_b.switch
        .set_firewall(
            &[MachineFirewall { port: port(&all[1]), has_public_egress_only: false, rules }],
            &LabelsByAddress::new(),
        )
        .await
        .unwrap();
    writer.write_all(b"a secret").unwrap();
    let started = tokio::time::Instant::now();
    while on_b.switch.denied_packets().await.unwrap() == 0 {
        assert!(started.elapsed() < testing::deadline(), "nothing is denied");
    }
    reader.set_nonblocking(true).unwrap();
    assert_eq!(reader.read(&mut [0; 9]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn a_connection_survives_the_move_of_its_machine() {
    let ca = CaKey::generate(&KernelEntropy, KernelClock.wall());
    let nodes = ["a", "b", "c"].map(|name| Node::start(&ca, name, LOCALHOST));
    for (one, other) in nodes.iter().flat_map(|one| nodes.iter().map(move |other| (one, other))) {
        one.transport.set_peer_address(other.transport.id(), other.transport.local_addr().unwrap());
    }
    let [a, b, c] = &nodes;
    let before = [a.endpoint(10), b.endpoint(11)];
    let (on_a, on_b) = (a.start_network(&before).await, b.start_network(&before).await);
    let (server, client) = (attach_machine(&on_a, &before[0]).await, attach_machine(&on_b, &before[1]).await);
    let mut serving = server.iperf_server().await;
    let mut sending = client.start("iperf3 --client 10.9.0.10 --time 4 --interval 1 --forceflush", "sec").await;

    on_b.switch.detach(before[1].machine).await.unwrap();
    let moved = Endpoint { node: c.transport.id(), epoch: 2, previous: Some(b.transport.id()), ..before[1].clone() };
    let after = [before[0].clone(), moved];
    let on_c = c.start_network(&after).await;
    // After the move the firewall allows the machine no new connection in either direction.
    let rules = ["deny in any", "deny out any"].map(|text| text.parse().unwrap()).to_vec();
    on_c.switch
        .set_firewall(
            &[MachineFirewall { port: port(&after[1]), has_public_egress_only: false, rules }],
            &LabelsByAddress::new(),
        )
        .await
        .unwrap();
    on_c.switch.allow_migrated(&port(&after[1])).unwrap();
    on_c.switch.attach(&port(&after[1]), &client.namespace, "eth0", true).await.unwrap();
    for (node, on) in [(b, &on_b), (a, &on_a)] {
        assert!(node.plane.set_network(&network(), on.switch.clone(), 2, after.to_vec()).unwrap());
    }
    // At the end both sides of iperf3 exchange results over a connection that they opened before the move.
    for end in [&mut sending, &mut serving] {
        assert!(tokio::time::timeout(testing::deadline(), end.wait()).await.expect("it ends").unwrap().success());
    }
    assert_ping_fails(&client, "10.9.0.10").await;
    on_c.switch.set_firewall(&[], &LabelsByAddress::new()).await.unwrap();
    assert_ping(&client, "10.9.0.10").await;
}

/// A service at 10.9.0.200 and fd09::200. The flag is whether a machine accepts new connections.
fn service(machines: &[(&Endpoint, bool)]) -> [Service; 1] {
    let backend = |(endpoint, is_accepting): &(&Endpoint, bool)| {
        let (machine, addresses) = (endpoint.machine, endpoint.addresses.clone());
        ServiceMachine { machine, addresses, is_accepting: *is_accepting }
    };
    let addresses = ["10.9.0.200", "fd09::200"].map(|text| text.parse().unwrap()).to_vec();
    [Service { addresses, machines: machines.iter().map(backend).collect() }]
}

/// A server in a machine, at port 7.
fn listen_in(host: &Host) -> TcpListener {
    let listener = host.namespace.within(|| TcpListener::bind("[::]:7")).unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

/// Connects a machine to an address. Returns the index of the accepting server and both ends.
fn connect(from: &Host, to: &str, servers: &[TcpListener]) -> (usize, TcpStream, TcpStream) {
    let client = from.namespace.within(|| TcpStream::connect(to)).unwrap();
    let started = tokio::time::Instant::now();
    loop {
        let accepted = servers.iter().enumerate().find_map(|(n, server)| Some((n, server.accept().ok()?.0)));
        if let Some((n, accepted)) = accepted {
            return (n, client, accepted);
        }
        assert!(started.elapsed() < testing::deadline(), "no server takes it");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and namespaces"]
async fn service_address_balances_across_both_nodes() {
    let (a, b) = pair();
    let all = [a.endpoint(10), a.endpoint(11), b.endpoint(12)];
    let (on_a, on_b) = (a.start_network(&all).await, b.start_network(&all).await);
    let client = attach_machine(&on_a, &all[0]).await;
    let (near, far) = (attach_machine(&on_a, &all[1]).await, attach_machine(&on_b, &all[2]).await);
    let servers = [listen_in(&near), listen_in(&far)];
    let mut applied = Vec::new();
    let mut serve = async |machines: &[(&Endpoint, bool)]| {
        for (node, on) in [(&a, &on_a), (&b, &on_b)] {
            let mut network = network();
            network.service_ips = service(machines)[0].addresses.iter().copied().collect();
            node.plane.set_network(&network, on.switch.clone(), 2, all.to_vec()).unwrap();
            match applied.is_empty() {
                true => on.switch.set_services(&service(machines)).await.unwrap(),
                false => on.switch.change_services(&applied, &service(machines)).await.unwrap(),
            }
        }
        applied = service(machines).to_vec();
    };
    serve(&[(&all[1], true), (&all[2], true)]).await;
    for address in ["10.9.0.200:7", "[fd09::200]:7"] {
        let reached: Vec<usize> = (0..40).map(|_| connect(&client, address, &servers).0).collect();
        assert!(reached.contains(&0) && reached.contains(&1), "{address}: {reached:?}");
    }
    assert_ping(&client, "10.9.0.200").await;
    assert_ping(&client, "fd09::200").await;

    // A draining machine keeps its existing connections.
    let (mut writer, mut reader) = loop {
        if let (1, client, server) = connect(&client, "10.9.0.200:7", &servers) {
            break (client, server);
        }
    };
    serve(&[(&all[1], true), (&all[2], false)]).await;
    assert!((0..20).all(|_| connect(&client, "10.9.0.200:7", &servers).0 == 0));
    writer.write_all(b"still here").unwrap();
    reader.read_exact(&mut [0; 10]).unwrap();

    // Once the machine is removed from the service, its clients get a reset immediately.
    serve(&[(&all[1], true)]).await;
    writer.write_all(b"and now?").unwrap();
    writer.set_read_timeout(Some(testing::deadline())).unwrap();
    assert_eq!(writer.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);

    // A machine can reach itself through the service. Without machines, connections are refused.
    assert_eq!(connect(&near, "10.9.0.200:7", &servers).0, 0);
    assert_eq!(connect(&near, "[fd09::200]:7", &servers).0, 0);
    serve(&[]).await;
    for address in ["10.9.0.200:7", "[fd09::200]:7"] {
        let refused = client.namespace.within(|| TcpStream::connect(address)).unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused, "{address}");
    }
    assert_eq!((a.unexpected_drops(), b.unexpected_drops()), (vec![], vec![]));
}
