//! Virtual switches of simulated hosts. Machines send frames continuously, some with a spoofed sender or to another
//! network. On a LAN, guests instead renew their DHCP leases.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;
use fabric::model::{Mac, Vni};
use netvirt::directory::Network;
use netvirt::dns::DnsZone;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{DhcpLease, LabelsByAddress, MachineFirewall, Port, Service};
use netvirt::vnet::Vnet;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::StdRng;
use smartnode_network::{NetworkError, Switch, Switches};
use tokio::time::sleep;

use crate::actor::Boot;
use crate::invariants::isolated::{self, origin_payload};
use crate::invariants::lan_leases::LanLeases;
use crate::random;

/// Interval at which each host sends one frame per network.
const SEND_INTERVAL: Duration = Duration::from_millis(400);
/// Shorter than the transfer of a guest's memory, so that its lease changes during each live move.
const RENEW_INTERVAL: Duration = Duration::from_millis(150);
/// Probability that a frame has a spoofed sender.
const SPOOF_CHANCE: f64 = 0.2;
const CROSS_NETWORK_CHANCE: f64 = 0.2;

/// Records every switch port ever connected on any host. Frame destinations and spoofed senders are picked from these
/// ports. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct OverlayNet(Arc<OverlayState>);

#[derive(Debug, Default)]
struct OverlayState {
    ports: Mutex<BTreeMap<(Vni, MachineId), Port>>,
    delivered: AtomicU64,
    leases: Mutex<LanLeases>,
}

impl OverlayNet {
    fn ports(&self) -> MutexGuard<'_, BTreeMap<(Vni, MachineId), Port>> {
        self.0.ports.lock()
    }

    /// The numbers of frames and leases that have passed from one host to another.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::from([("frames".to_owned(), self.0.delivered.load(Ordering::Relaxed))]);
        let moves = self.0.leases.lock().moves;
        counts.extend((moves > 0).then(|| ("lan-leases-moved".to_owned(), moves)));
        counts
    }
}

/// Creates the switches for one boot.
#[derive(Debug)]
pub struct FakeSwitches {
    boot: Boot,
    net: OverlayNet,
}

impl FakeSwitches {
    pub fn new(boot: &Boot, net: &OverlayNet) -> Self {
        FakeSwitches { boot: boot.clone(), net: net.clone() }
    }
}

#[derive(Debug)]
struct FakeSwitch {
    vni: Vni,
    is_lan: bool,
    boot: Boot,
    net: OverlayNet,
    /// The machines on this host.
    local_ports: Mutex<BTreeMap<MachineId, Port>>,
}

impl FakeSwitch {
    fn set_ports(&self, ports: impl Iterator<Item = Port>) {
        let ports: BTreeMap<MachineId, Port> = ports.map(|port| (port.machine, port)).collect();
        self.net.ports().extend(ports.iter().map(|(machine, port)| ((self.vni, *machine), port.clone())));
        *self.local_ports.lock() = ports;
    }

    async fn renew_leases(&self) {
        loop {
            sleep(RENEW_INTERVAL).await;
            for guest in self.boot.machines.running().iter().filter(|it| self.local_ports.lock().contains_key(&it.id)) {
                let has_arrived = self.boot.machines.has_arrived(guest.id, guest.epoch);
                let violation = self.net.0.leases.lock().renew(self.boot.host, (guest.id, guest.epoch), has_arrived);
                violation.into_iter().for_each(|violation| self.boot.recorder.violation(&violation));
            }
        }
    }

    /// A frame from a local machine, or `None` if there are no machines.
    fn random_frame(&self, rng: &mut StdRng) -> Option<Vec<u8>> {
        let pick = |ports: &[Port], rng: &mut StdRng| Some(ports.get(rng.random_range(0..ports.len().max(1)))?.clone());
        let local_ports: Vec<Port> = self.local_ports.lock().values().cloned().collect();
        let sender = pick(&local_ports, rng)?;
        let (spoofs, crosses_network) = (rng.random_bool(SPOOF_CHANCE), rng.random_bool(CROSS_NETWORK_CHANCE));
        let candidates: Vec<Port> = {
            let ports = self.net.ports();
            ports
                .iter()
                .filter(|((vni, _), _)| crosses_network || *vni == self.vni)
                .map(|(_, port)| port.clone())
                .collect()
        };
        let target = pick(&candidates, rng)?;
        // Spoof only senders on other hosts: within a host the bridge's rules apply, and they are not simulated.
        let others: Vec<Port> = candidates.iter().filter(|port| !local_ports.contains(port)).cloned().collect();
        let claimed = if spoofs { pick(&others, rng).unwrap_or_else(|| sender.clone()) } else { sender.clone() };
        Some(udp_frame(&claimed, &target, &origin_payload(self.vni, sender.machine)))
    }
}

/// A datagram from one port to another (RFC 768, RFC 791), without checksums, since no receiver checks them.
fn udp_frame(from: &Port, to: &Port, payload: &[u8]) -> Vec<u8> {
    let v4 = |port: &Port| {
        let octets =
            port.addresses.iter().find_map(|ip| if let IpAddr::V4(ip) = ip { Some(ip.octets()) } else { None });
        octets.unwrap_or_default()
    };
    let length = |headers: usize| ((headers + payload.len()) as u16).to_be_bytes();
    let (Mac(target), Mac(source)) = (to.mac, from.mac);
    let ([h, l], [uh, ul]) = (length(28), length(8));
    let ip = [0x45, 0, h, l, 0, 0, 0x40, 0, 64, 17, 0, 0];
    let udp = [0x10, 0, 0x20, 0, uh, ul, 0, 0];
    let head = Vnet::default().to_bytes();
    [&head[..], &target, &source, &[8, 0], &ip, &v4(from), &v4(to), &udp, payload].concat()
}

impl Bridge for FakeSwitch {
    fn deliver(&self, chunks: &[&[u8]]) {
        let bytes = chunks.concat();
        let Some((_, frame)) = Vnet::parse(&bytes) else { return };
        self.net.0.delivered.fetch_add(1, Ordering::Relaxed);
        isolated::check(self.vni, frame).into_iter().for_each(|violation| self.boot.recorder.violation(&violation));
    }
}

#[async_trait]
impl Switches for FakeSwitches {
    async fn open(&self, network: &Network, ports: &[Port]) -> Result<Arc<dyn Switch>, NetworkError> {
        let (boot, net, local_ports) = (self.boot.clone(), self.net.clone(), Mutex::default());
        let switch = FakeSwitch { vni: network.vni, is_lan: network.lan_interface.is_some(), boot, net, local_ports };
        switch.set_ports(ports.iter().cloned());
        Ok(Arc::new(switch))
    }
    async fn retain(&self, _: &BTreeSet<Vni>) -> Result<(), NetworkError> {
        Ok(())
    }
    async fn block_addresses(&self, _: &BTreeSet<IpAddr>) -> Result<(), NetworkError> {
        Ok(())
    }
}

#[async_trait]
impl Switch for FakeSwitch {
    async fn attach(&self, _: &Port, _: OwnedFd, _: &str, _: bool) -> Result<(), NetworkError> {
        Ok(())
    }
    fn dhcp_lease(&self, machine: MachineId) -> Option<DhcpLease> {
        let address = self.net.0.leases.lock().allowed.get(&(self.boot.host, machine)).copied().flatten()?;
        Some(DhcpLease { address, remaining: RENEW_INTERVAL })
    }
    fn set_dhcp_lease(&self, machine: MachineId, lease: Option<DhcpLease>) -> Result<(), NetworkError> {
        self.net.0.leases.lock().allowed.insert((self.boot.host, machine), lease.map(|lease| lease.address));
        Ok(())
    }
    async fn detach(&self, machine: MachineId) -> Result<(), NetworkError> {
        self.local_ports.lock().remove(&machine);
        Ok(())
    }
    async fn detached_ports(&self, _: &[Port]) -> Result<Vec<Port>, NetworkError> {
        Ok(Vec::new())
    }
    async fn set_firewall(&self, firewalls: &[MachineFirewall], _: &LabelsByAddress) -> Result<(), NetworkError> {
        self.set_ports(firewalls.iter().map(|firewalls| firewalls.port.clone()));
        Ok(())
    }
    async fn change_services(&self, _: &[Service], new: &[Service]) -> Result<(), NetworkError> {
        self.set_services(new).await
    }
    async fn set_services(&self, services: &[Service]) -> Result<(), NetworkError> {
        let addresses = || services.iter().flat_map(|service| &service.addresses);
        let conflict =
            self.local_ports.lock().values().find(|port| addresses().any(|own| port.addresses.contains(own))).cloned();
        if let Some(Port { machine, addresses, .. }) = conflict {
            self.boot.recorder.violation(&format!("I3: machine {machine} uses a service address: {addresses:?}"));
        }
        Ok(())
    }
    async fn set_egress(&self, _: &netvirt::switch::EgressPolicy) -> Result<(), NetworkError> {
        Ok(())
    }
    fn set_dns_zone(&self, _: DnsZone) {}
    async fn forward(&self, plane: Plane, vni: Vni) {
        if self.is_lan {
            return self.renew_leases().await;
        }
        let mut rng = random::stream(self.boot.seed, "frames", &[vni.get().into()]);
        loop {
            sleep(SEND_INTERVAL).await;
            if let Some(frame) = self.random_frame(&mut rng) {
                plane.send(vni, frame.into()).await;
            }
        }
    }
    async fn drop_counts(&self) -> Vec<(String, u64)> {
        Vec::new()
    }
    async fn diagnose_egress(&self) -> Option<String> {
        None
    }
    async fn close(&self) -> Result<(), NetworkError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use netvirt::frame::{Frame, Message, Packet};

    use super::*;

    #[test]
    fn generated_frame_parses_and_identifies_its_network() {
        let vni = Vni::new(1).unwrap();
        let port = |n: u8| {
            let machine = MachineId([n; 16]);
            Port {
                machine,
                mac: Mac::for_interface(machine, vni),
                addresses: vec![[10, 0, 0, n].into()],
                is_router: false,
            }
        };
        let whole = udp_frame(&port(2), &port(3), &origin_payload(vni, port(2).machine));
        let (_, inner) = Vnet::parse(&whole).unwrap();
        let parsed = Frame::parse(inner).unwrap();
        assert_eq!((parsed.source, parsed.target), (port(2).mac, port(3).mac));
        let Packet::Ip(ip) = parsed.packet else { panic!("{parsed:?}") };
        assert_eq!((ip.source, ip.target, ip.message), ([10, 0, 0, 2].into(), [10, 0, 0, 3].into(), Message::Data));
        assert_eq!(isolated::check(vni, inner), None);
        assert!(isolated::check(Vni::new(2).unwrap(), inner).is_some());
    }
}
