//! Networks of simulated hosts. Their machines send frames all the time, some of them with a false sender or to another
//! network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::MachineId;
use fabric::model::{Mac, Vni};
use netvirt::directory::Network;
use netvirt::names::Names;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{Guarded, Port, Service, Tagged};
use netvirt::vnet::Vnet;
use rand::RngExt;
use rand::rngs::StdRng;
use smartnode_traffic::overlay::{Switch, Switches};
use tokio::time::sleep;

use crate::actor::Boot;
use crate::invariants::isolated::{self, truth};
use crate::random;

/// Interval at which a machine of each network sends a frame, on each host.
const TALK: Duration = Duration::from_millis(400);
/// Probability that a frame has a false sender, and that it may go to another network.
const LIES: f64 = 0.2;
const STRAYS: f64 = 0.2;

/// All ports that were ever connected anywhere: targets and false senders are drawn from them. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Air(Arc<AirState>);

#[derive(Debug, Default)]
struct AirState {
    ports: Mutex<BTreeMap<(Vni, MachineId), Port>>,
    delivered: AtomicU64,
}

impl Air {
    fn ports(&self) -> MutexGuard<'_, BTreeMap<(Vni, MachineId), Port>> {
        self.0.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Frames that arrived at a network's machines from another host.
    pub fn delivered(&self) -> u64 {
        self.0.delivered.load(Ordering::Relaxed)
    }
}

/// Makes the switches of one boot.
#[derive(Debug)]
pub struct FakeSwitches {
    boot: Boot,
    air: Air,
}

impl FakeSwitches {
    /// Switches of a boot that share the `air` with all others.
    pub fn new(boot: &Boot, air: &Air) -> Self {
        FakeSwitches { boot: boot.clone(), air: air.clone() }
    }
}

#[derive(Debug)]
struct FakeSwitch {
    vni: Vni,
    boot: Boot,
    air: Air,
    /// The machines on this host.
    here: Mutex<BTreeMap<MachineId, Port>>,
}

impl FakeSwitch {
    fn here(&self) -> MutexGuard<'_, BTreeMap<MachineId, Port>> {
        self.here.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, ports: impl Iterator<Item = Port>) {
        let ports: BTreeMap<MachineId, Port> = ports.map(|port| (port.machine, port)).collect();
        self.air.ports().extend(ports.iter().map(|(machine, port)| ((self.vni, *machine), port.clone())));
        *self.here() = ports;
    }

    /// A frame from a machine here; `None` without machines.
    fn say(&self, rng: &mut StdRng) -> Option<Vec<u8>> {
        let pick = |ports: &[Port], rng: &mut StdRng| Some(ports.get(rng.random_range(0..ports.len().max(1)))?.clone());
        let here: Vec<Port> = self.here().values().cloned().collect();
        let sender = pick(&here, rng)?;
        let (lies, strays) = (rng.random_bool(LIES), rng.random_bool(STRAYS));
        let anybody: Vec<Port> = {
            let ports = self.air.ports();
            ports.iter().filter(|((vni, _), _)| strays || *vni == self.vni).map(|(_, port)| port.clone()).collect()
        };
        let target = pick(&anybody, rng)?;
        // A false sender is on another host: between machines of one host the rules of the bridge decide, which
        // simulated hosts lack.
        let others: Vec<Port> = anybody.iter().filter(|port| !here.contains(port)).cloned().collect();
        let shown = if lies { pick(&others, rng).unwrap_or_else(|| sender.clone()) } else { sender.clone() };
        Some(frame(&shown, &target, &truth(self.vni, sender.machine)))
    }
}

/// A datagram from one port to another (RFC 768, RFC 791), without checksums, since no receiver checks them.
fn frame(from: &Port, to: &Port, carried: &[u8]) -> Vec<u8> {
    let v4 = |port: &Port| {
        let own = port.addresses.iter().find_map(|ip| if let IpAddr::V4(ip) = ip { Some(ip.octets()) } else { None });
        own.unwrap_or_default()
    };
    let length = |headers: usize| ((headers + carried.len()) as u16).to_be_bytes();
    let (Mac(target), Mac(source)) = (to.mac, from.mac);
    let ([h, l], [uh, ul]) = (length(28), length(8));
    let ip = [0x45, 0, h, l, 0, 0, 0x40, 0, 64, 17, 0, 0];
    let udp = [0x10, 0, 0x20, 0, uh, ul, 0, 0];
    let head = Vnet::default().to_bytes();
    [&head[..], &target, &source, &[8, 0], &ip, &v4(from), &v4(to), &udp, carried].concat()
}

impl Bridge for FakeSwitch {
    fn deliver(&self, pieces: &[&[u8]]) {
        let whole = pieces.concat();
        let Some((_, frame)) = Vnet::parse(&whole) else { return };
        self.air.0.delivered.fetch_add(1, Ordering::Relaxed);
        isolated::check(self.vni, frame).into_iter().for_each(|found| self.boot.recorder.violation(&found));
    }
}

#[async_trait]
impl Switches for FakeSwitches {
    async fn open(&self, network: &Network, ports: &[Port]) -> Result<Arc<dyn Switch>, String> {
        let (boot, air, here) = (self.boot.clone(), self.air.clone(), Mutex::default());
        let switch = FakeSwitch { vni: network.vni, boot, air, here };
        switch.set(ports.iter().cloned());
        Ok(Arc::new(switch))
    }
    async fn retain(&self, _: &BTreeSet<Vni>) -> Result<(), String> {
        Ok(())
    }
    async fn keep_from(&self, _: &BTreeSet<IpAddr>) -> Result<(), String> {
        Ok(())
    }
}

#[async_trait]
impl Switch for FakeSwitch {
    async fn attach(&self, _: &Port, _: OwnedFd, _: &str, _: bool) -> Result<(), String> {
        Ok(())
    }
    async fn detach(&self, machine: MachineId) -> Result<(), String> {
        self.here().remove(&machine);
        Ok(())
    }
    async fn lacking(&self, _: &[Port]) -> Result<Vec<Port>, String> {
        Ok(Vec::new())
    }
    async fn guard(&self, guarded: &[Guarded], _: &Tagged) -> Result<(), String> {
        self.set(guarded.iter().map(|guarded| guarded.port.clone()));
        Ok(())
    }
    async fn serve(&self, services: &[Service]) -> Result<(), String> {
        let addresses = || services.iter().flat_map(|service| &service.addresses);
        let thief = self.here().values().find(|port| addresses().any(|own| port.addresses.contains(own))).cloned();
        if let Some(Port { machine, addresses, .. }) = thief {
            self.boot.recorder.violation(&format!("I3: machine {machine} has an address of a service: {addresses:?}"));
        }
        Ok(())
    }
    async fn lead_outside(&self, _: &netvirt::switch::Way) -> Result<(), String> {
        Ok(())
    }
    fn name(&self, _: Names) {}
    async fn carry(&self, plane: Plane, vni: Vni) {
        let mut rng = random::stream(self.boot.seed, "frames", &[vni.get().into()]);
        loop {
            sleep(TALK).await;
            if let Some(frame) = self.say(&mut rng) {
                plane.sent(vni, frame.into()).await;
            }
        }
    }
    async fn dropped(&self) -> Vec<(String, u64)> {
        Vec::new()
    }
    async fn obstacle(&self) -> Option<String> {
        None
    }
    async fn close(&self) -> Result<(), String> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use netvirt::frame::{Frame, Message, Packet};

    use super::*;

    #[test]
    fn what_machines_say_is_a_frame() {
        let vni = Vni::new(1).unwrap();
        let port = |n: u8| {
            let machine = MachineId([n; 16]);
            Port { machine, mac: Mac::of(machine, vni), addresses: vec![[10, 0, 0, n].into()] }
        };
        let whole = frame(&port(2), &port(3), &truth(vni, port(2).machine));
        let (_, inner) = Vnet::parse(&whole).unwrap();
        let parsed = Frame::parse(inner).unwrap();
        assert_eq!((parsed.source, parsed.target), (port(2).mac, port(3).mac));
        let Packet::Ip(ip) = parsed.packet else { panic!("{parsed:?}") };
        assert_eq!((ip.source, ip.target, ip.message), ([10, 0, 0, 2].into(), [10, 0, 0, 3].into(), Message::Data));
        assert_eq!(isolated::check(vni, inner), None);
        assert!(isolated::check(Vni::new(2).unwrap(), inner).is_some());
    }
}
