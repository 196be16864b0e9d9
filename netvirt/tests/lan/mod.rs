//! Guests on a host's LAN. Namespaces stand in for the host, its router and the guest.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::time::Duration;

use fabric::model::{GuestNic, Mac, Vni};
use fabric::{MachineId, testing};
use netvirt::directory::{Network, Tenant};
use netvirt::drops::Reason;
use netvirt::switch::{DhcpLease, LanSwitch, Port, create_nics};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockType};

use crate::common::Host;

const MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);
const PING_ROUTER: &str = "ping -c 1 -W 1 10.8.0.1";
const HOUR: Duration = Duration::from_secs(3_600);

struct Lan {
    switch: LanSwitch,
    port: Port,
    host: Host,
    router: Host,
    machine: Host,
    guest: Host,
    namespace: Host,
}

async fn open(namespace: &Host, host: &Host) -> LanSwitch {
    let subnets = vec!["10.8.0.0/24".parse().unwrap()];
    let mut network = Network::new(Vni::new(8).unwrap(), Tenant::from_name("home"), subnets, 1_500);
    network.lan_interface = Some("eth0".into());
    LanSwitch::open(&namespace.name, &network, &host.namespace).await.unwrap()
}

impl Lan {
    async fn new(addresses: &[&str]) -> Self {
        let [host, router, machine, guest, namespace] = ["host", "router", "vm", "guest", "lan"].map(Host::new);
        let switch = open(&namespace, &host).await;
        switch.protect(&["10.8.0.2", "fd08::2"].map(|ip| ip.parse().unwrap()).into()).await.unwrap();
        let nic = GuestNic { mac: MAC.0, mtu: 1_500, addresses: Vec::new() };
        create_nics(&machine.namespace, &[nic], 0).await.unwrap();
        machine.ip(&format!("link add tap9 up master br0 type veth peer eth0 address {MAC} netns {}", guest.name));
        guest.ip("link set eth0 up");
        guest.ip("address add 10.8.0.50/24 dev eth0");
        let addresses = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        let port = Port { machine: MachineId([9; 16]), mac: MAC, addresses, is_router: false };
        let lan = Lan { switch, port, host, router, machine, guest, namespace };
        lan.connect_host();
        lan
    }

    fn connect_host(&self) {
        self.host.ip(&format!("link add eth0 up type veth peer eth0 netns {}", self.router.name));
        self.router.ip("link set eth0 up");
        self.router.ip("address add 10.8.0.1/24 dev eth0");
        self.host.ip("address add 10.8.0.2/24 dev eth0");
        self.host.ip("route add default via 10.8.0.1");
    }

    async fn attach(&self) {
        self.switch.attach(&self.port, &self.machine.namespace, "eth0", true).await.unwrap();
        if self.port.addresses.is_empty() {
            self.until_granted(50, HOUR).await;
        }
        self.reach_router().await;
    }

    /// Broadcasts a DHCP acknowledgement for 10.8.0.`last`.
    #[expect(clippy::disallowed_methods, reason = "tests the real kernel")]
    fn acknowledge(&self, last: u8, time: Duration) {
        let (options, seconds) = ([99, 130, 83, 99, 53, 1, 5, 51, 4], (time.as_secs() as u32).to_be_bytes());
        let message =
            [&[2, 1, 6][..], &[0; 13], &[10, 8, 0, last], &[0; 8], &MAC.0, &[0; 202], &options, &seconds].concat();
        let server = self.router.namespace.within(|| UdpSocket::bind("10.8.0.1:67")).unwrap();
        server.set_broadcast(true).unwrap();
        server.send_to(&message, "10.8.0.255:68").unwrap();
    }

    fn leased(&self) -> Option<u8> {
        self.switch.lease(self.port.machine).map(|lease| lease.address.octets()[3])
    }

    async fn until_granted(&self, last: u8, time: Duration) {
        let granted = async {
            while self.leased() != Some(last) {
                self.acknowledge(last, time);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(testing::deadline(), granted).await.expect("the lease is recorded");
    }

    fn renumber_guest(&self, last: u8) {
        self.guest.ip("-4 address flush dev eth0");
        self.guest.ip(&format!("address add 10.8.0.{last}/24 dev eth0"));
    }

    async fn reach_router(&self) {
        self.guest.ip("neighbour flush all");
        let reached = async { while !self.guest.try_run(PING_ROUTER).await.0 {} };
        tokio::time::timeout(testing::deadline(), reached).await.expect("the guest reaches the router");
    }

    async fn drops(&self, reason: Reason) -> u64 {
        self.switch.drop_counts().await.unwrap().into_iter().find(|(it, _)| *it == reason).unwrap().1
    }

    /// Broadcasts a frame from the guest. `payload` starts with the Ethernet type.
    async fn assert_dropped(&self, source: [u8; 6], payload: &[u8], reason: Reason) {
        let (frame, before) = ([&[0xff; 6][..], &source, payload].concat(), self.drops(reason).await);
        let send = || {
            let mut own = nix::ifaddrs::getifaddrs()?.filter(|it| it.interface_name == "eth0");
            let link = own.find_map(|it| it.address?.as_link_addr().copied()).unwrap();
            let sender = socket::socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
            Ok(socket::sendto(sender.as_raw_fd(), &frame, &link, MsgFlags::empty())?)
        };
        self.guest.namespace.within(send).unwrap();
        let counted = async { while self.drops(reason).await == before {} };
        assert!(tokio::time::timeout(testing::deadline(), counted).await.is_ok(), "not {reason}: {payload:x?}");
    }
}

fn arp(mac: [u8; 6], ip: [u8; 4]) -> Vec<u8> {
    [&[8, 6, 0, 1, 8, 0, 6, 4, 0, 1][..], &mac, &ip, &[0; 6], &ip].concat()
}

/// A message whose target address, if its kind has one, is another device's.
fn icmpv6(kind: u8) -> Vec<u8> {
    let (own, other) = (MAC.link_local().octets(), ((0xfd08_u128 << 112) + 7).to_be_bytes());
    [&[0x86, 0xdd, 0x60, 0, 0, 0, 0, 24, 58, 255][..], &own, &other, &[kind], &[0; 7], &other].concat()
}

/// A datagram of zeros from 0.0.0.0 to 255.255.255.255.
fn udp(from: u8, to: u8) -> Vec<u8> {
    let header = [8, 0, 0x45, 0, 0, 128, 0, 0, 0, 0, 64, 17, 0x7a, 0x6e];
    [&header[..], &[0; 4], &[0xff; 4], &[0, from, 0, to, 0, 108], &[0; 102]].concat()
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn guest_cannot_pose_as_another_device_a_router_or_a_dhcp_server() {
    let lan = Lan::new(&[]).await;
    lan.attach().await;
    let valid = arp(MAC.0, [10, 8, 0, 50]);
    lan.assert_dropped([2; 6], &valid, Reason::SpoofedMac).await;
    for (payload, reason) in [
        (arp([2; 6], [10, 8, 0, 50]), Reason::SpoofedMac),
        (udp(68, 67), Reason::SpoofedMac),
        (arp(MAC.0, [10, 8, 0, 1]), Reason::SpoofedAddress),
        (arp(MAC.0, [10, 8, 0, 2]), Reason::SpoofedAddress),
        (arp(MAC.0, [10, 7, 0, 50]), Reason::SpoofedAddress),
        (arp(MAC.0, [10, 8, 0, 51]), Reason::SpoofedAddress),
        (icmpv6(136), Reason::SpoofedAddress),
        (icmpv6(134), Reason::RogueService),
        (udp(67, 68), Reason::RogueService),
        ([&[0x81, 0, 0, 7][..], &valid].concat(), Reason::VlanTagged),
        (vec![0x88; 50], Reason::UnsupportedProtocol),
    ] {
        lan.assert_dropped(MAC.0, &payload, reason).await;
    }
    // Not even a lease permits a node's address.
    lan.until_granted(2, HOUR).await;
    lan.assert_dropped(MAC.0, &arp(MAC.0, [10, 8, 0, 2]), Reason::SpoofedAddress).await;
    let fixed = Lan::new(&["10.8.0.50"]).await;
    fixed.attach().await;
    fixed.assert_dropped(MAC.0, &arp(MAC.0, [10, 8, 0, 51]), Reason::SpoofedAddress).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn guest_is_connected_only_while_it_is_attached() {
    let lan = Lan::new(&[]).await;
    let prepare = || lan.switch.prepare_attach(&lan.port, &lan.machine.namespace, "eth0");
    lan.host.ip("link set eth0 mtu 1400");
    assert!(prepare().await.unwrap_err().to_string().contains("MTU of 1500 on eth0"));
    lan.host.ip("link set eth0 mtu 1500");
    prepare().await.unwrap();
    assert!(!lan.guest.try_run(PING_ROUTER).await.0);
    lan.attach().await;

    let ports = std::slice::from_ref(&lan.port);
    assert!(lan.switch.broken_ports(ports).await.unwrap().is_empty());
    lan.host.ip("link delete eth0");
    lan.connect_host();
    assert_eq!(lan.switch.broken_ports(ports).await.unwrap(), ports);
    lan.host.ip("link set eth0 mtu 1400");
    let failed = lan.switch.attach(&lan.port, &lan.machine.namespace, "eth0", true).await;
    assert!(failed.unwrap_err().to_string().contains("MTU of 1500 on eth0"));
    assert_eq!(lan.switch.broken_ports(ports).await.unwrap(), ports, "a failed attempt is retried");
    lan.host.ip("link set eth0 mtu 1500");
    lan.attach().await;

    lan.switch.detach(lan.port.machine).await.unwrap();
    assert!(!lan.guest.try_run(PING_ROUTER).await.0);

    let taken = Port { addresses: vec![[10, 8, 0, 1].into()], ..lan.port.clone() };
    let refused = lan.switch.prepare_attach(&taken, &lan.machine.namespace, "eth0").await;
    assert!(refused.unwrap_err().to_string().contains("belongs to a node or router"));
    lan.switch.check_interface().await.unwrap();
    lan.router.ip("link set eth0 down");
    assert!(lan.switch.check_interface().await.unwrap_err().to_string().contains("no carrier"));
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn guest_uses_only_its_current_lease() {
    let mut lan = Lan::new(&[]).await;
    lan.attach().await;
    lan.until_granted(51, HOUR).await;
    assert!(!lan.guest.try_run(PING_ROUTER).await.0, "the previous address is blocked");
    lan.switch = open(&lan.namespace, &lan.host).await;
    assert!(lan.switch.lease(lan.port.machine).unwrap().remaining <= HOUR);

    // The switch of an unrelated namespace stands in for a stopped daemon.
    lan.switch = open(&Host::new("idle"), &lan.host).await;
    lan.acknowledge(52, HOUR);
    lan.renumber_guest(52);
    lan.reach_router().await;
    lan.switch = open(&lan.namespace, &lan.host).await;
    assert_eq!(lan.leased(), Some(52));

    let moved = |remaining| Some(DhcpLease { address: [10, 8, 0, 53].into(), remaining });
    lan.switch.set_lease(lan.port.machine, moved(HOUR)).unwrap();
    lan.renumber_guest(53);
    lan.reach_router().await;
    lan.switch.set_lease(lan.port.machine, moved(Duration::ZERO)).unwrap();
    let expired = async { while lan.guest.try_run(PING_ROUTER).await.0 || lan.leased().is_some() {} };
    tokio::time::timeout(testing::deadline(), expired).await.expect("the lease expires");
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn router_may_use_any_ip_address_but_only_its_own_mac() {
    let mut lan = Lan::new(&["10.8.0.60"]).await;
    lan.port.is_router = true;
    lan.attach().await;
    lan.assert_dropped([2; 6], &arp(MAC.0, [10, 8, 0, 50]), Reason::SpoofedMac).await;
}
