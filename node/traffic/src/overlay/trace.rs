//! Traces a packet from one machine to another, step by step, up to where it would be dropped. Pure: works with the
//! ledger's records, and the path that the sender's node reports.

use std::net::IpAddr;

use fabric::model::firewall::{Action, Direction, FirewallRule, Opening};
use fabric::model::{Desired, Labels, MachineRecord, Name, NetworkRecord, ServiceRecord, Vni};
use raft_store::state::State;
use smartnode_api::backend::{HopView, PathView, Sent, TraceView};

use super::plan::shared_names;

/// The target of a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum To {
    /// A machine of the tenant.
    Machine(Box<MachineRecord>),
    /// An address, whatever has it.
    Address(IpAddr),
}

/// How the sender's node reaches the other one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Way {
    /// Both machines are on one node.
    Bridge,
    /// By this path.
    Path(PathView),
    /// The sender's node does not answer.
    Silent,
    /// The other node is down by membership.
    Down,
}

/// Both ends of a packet, as far as records tell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ends {
    /// The network by which it is sent.
    network: Option<NetworkRecord>,
    /// It leaves for the outside.
    leaves: bool,
    source: IpAddr,
    target: IpAddr,
    /// The machine that has the target's address.
    machine: Option<Box<MachineRecord>>,
}

fn passes(at: impl Into<String>, what: impl Into<String>) -> HopView {
    HopView { at: at.into(), what: what.into(), passes: true }
}

fn ends(at: impl Into<String>, what: impl Into<String>) -> HopView {
    HopView { at: at.into(), what: what.into(), passes: false }
}

/// Whether an address belongs to a single host, and packets are routed to it.
fn is_of_one_host(address: IpAddr) -> bool {
    let stays = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !(stays || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

/// Finds both ends of a packet.
///
/// # Errors
/// The hop at which the trace ends early.
pub fn find(state: &State, from: &MachineRecord, to: &To) -> Result<Ends, HopView> {
    let name = from.name.as_str();
    if from.interfaces.is_empty() {
        return Err(ends(name, "it is in no network"));
    }
    let network = |vni: Vni| state.networks.get(&vni).cloned();
    let pair = |ours: &[IpAddr], theirs: &[IpAddr]| {
        theirs.iter().find_map(|ip| Some((*ours.iter().find(|own| own.is_ipv4() == ip.is_ipv4())?, *ip)))
    };
    if let To::Machine(machine) = to {
        for own in &from.interfaces {
            let other = machine.interfaces.iter().find(|other| other.vni == own.vni);
            if let Some((source, target)) = other.and_then(|other| pair(&own.addresses, &other.addresses)) {
                let machine = Some(machine.clone());
                return Ok(Ends { network: network(own.vni), leaves: false, source, target, machine });
            }
        }
        return Err(ends(name, format!("it has no network in common with {}", machine.name)));
    }
    let To::Address(target) = *to else { return Err(ends(name, "nobody is meant")) };
    if !is_of_one_host(target) {
        return Err(ends(name, format!("{target} is no address of another host")));
    }
    for own in &from.interfaces {
        let Some(network) = network(own.vni).filter(|it| it.subnets.iter().any(|subnet| subnet.contains(target)))
        else {
            continue;
        };
        let Some((source, _)) = pair(&own.addresses, &[target]) else { continue };
        if let Some(service) = state.service_at(own.vni, target) {
            return Err(led(state, own.vni, service));
        }
        let holder = state.members_of(own.vni).find(|(_, interface)| interface.addresses.contains(&target));
        let is_gateway = network.subnets.iter().any(|subnet| subnet.gateway() == Some(target));
        return match holder {
            Some((machine, _)) => {
                let machine = Some(Box::new(machine.clone()));
                Ok(Ends { network: Some(network), leaves: false, source, target, machine })
            }
            None if is_gateway => Err(passes(format!("network {}", network.name), "its gateway answers on every node")),
            None => Err(ends(format!("network {}", network.name), format!("nobody has {target}"))),
        };
    }
    match pair(&from.interfaces[0].addresses, &[target]) {
        Some((source, _)) => {
            Ok(Ends { network: network(from.interfaces[0].vni), leaves: true, source, target, machine: None })
        }
        None => Err(ends(name, format!("it has no address of the kind of {target}"))),
    }
}

/// The hop at the address of a service.
fn led(state: &State, vni: Vni, service: &ServiceRecord) -> HopView {
    // A machine that is being replaced finishes its connections, and gets no new ones.
    let stays = |machine: &&MachineRecord| service.members.get(&machine.id).is_some_and(|it| it.leaving_ms.is_none());
    let members: Vec<&MachineRecord> = state.members_of(vni).map(|(machine, _)| machine).filter(stays).collect();
    let at = format!("service {}", service.name);
    match called(&members, &service.name) {
        Some(machine) => passes(at, format!("leads to its ready machines, such as {}", machine.name)),
        None => ends(at, "none of its machines runs"),
    }
}

/// Resolves a name among the machines of the sender's networks: the machine of this name, or else the first running
/// machine of this service.
pub fn called<'a>(among: &[&'a MachineRecord], name: &Name) -> Option<&'a MachineRecord> {
    let runs = |machine: &MachineRecord| {
        machine.desired == Desired::Running && machine.placement.is_some_and(|placement| placement.confirmed)
    };
    let mut serving = among
        .iter()
        .filter(|machine| shared_names(&machine.spec.labels).any(|shared| shared == name.as_str()) && runs(machine));
    among.iter().find(|machine| machine.name == *name).or_else(|| serving.next()).copied()
}

/// The rules of a machine, its own before those of its network.
fn rules<'a>(machine: &'a MachineRecord, network: Option<&'a NetworkRecord>) -> impl Iterator<Item = &'a FirewallRule> {
    machine.spec.firewall.iter().chain(network.into_iter().flat_map(|network| &network.firewall))
}

fn judged<'a>(
    (machine, network): (&'a MachineRecord, Option<&'a NetworkRecord>),
    direction: Direction,
    sent: Sent,
    (peer, labels): (IpAddr, Option<&Labels>),
) -> HopView {
    let opening = Opening { direction, protocol: sent.protocol, port: sent.port, peer, labels };
    let at = format!("firewall of {}", machine.name);
    match rules(machine, network).find(|rule| rule.meets(&opening)) {
        None => passes(at, "no rule is about it"),
        Some(rule) if rule.action == Action::Allow => passes(at, format!("allowed: {rule}")),
        Some(rule) => ends(at, format!("denied: {rule}")),
    }
}

/// Whether a machine can send or receive.
fn runs(machine: &MachineRecord, node: Option<&str>, ip: IpAddr) -> HopView {
    let at = node.map_or_else(|| machine.name.to_string(), |node| format!("{} on {node}", machine.name));
    let down = || ends(&at, "it is not to run: smartnode machine start");
    match machine.placement {
        _ if machine.desired != Desired::Running => down(),
        None => ends(&at, machine.waiting.as_deref().unwrap_or("it has no node yet")),
        Some(placement) if !placement.confirmed => ends(&at, "it is being started there"),
        Some(_) => passes(&at, format!("{ip}")),
    }
}

fn carried(nodes: [&str; 2], way: &Way) -> HopView {
    let at = format!("{} to {}", nodes[0], nodes[1]);
    match way {
        Way::Bridge => passes(nodes[0], "by the network's bridge"),
        Way::Silent => ends(nodes[0], "this node does not answer"),
        Way::Down => ends(at, format!("{} does not answer", nodes[1])),
        Way::Path(PathView { via, rtt, mtu, .. }) => match rtt {
            None => passes(at, "not connected yet: the first packet does that"),
            Some(rtt) => {
                let way = via.as_ref().map_or_else(|| "direct".into(), |via| format!("through {via}"));
                let ms = rtt.as_secs_f64() * 1e3;
                passes(at, format!("{way}, {ms:.1} ms there and back, {mtu} bytes at once"))
            }
        },
    }
}

/// Every step, up to the first at which the packet ends.
pub fn hops(from: &MachineRecord, found: &Ends, sent: Sent, nodes: [Option<&str>; 2], way: &Way) -> TraceView {
    let Ends { network, source, target, machine, .. } = found;
    let network = network.as_ref();
    let labels = |machine: &MachineRecord| machine.spec.labels.clone();
    let to = machine.as_deref();
    let mut hops = vec![runs(from, nodes[0], *source)];
    let target_labels = to.map(labels);
    hops.push(judged((from, network), Direction::Out, sent, (*target, target_labels.as_ref())));
    match to {
        Some(to) => {
            hops.push(carried(nodes.map(|node| node.unwrap_or("nowhere")), way));
            hops.push(judged((to, network), Direction::In, sent, (*source, Some(&labels(from)))));
            hops.push(runs(to, nodes[1], *target));
        }
        None => {
            let node = nodes[0].unwrap_or("its node");
            hops.push(passes(node, format!("leaves for {target} under the address of {node}")));
        }
    }
    let end = hops.iter().position(|hop| !hop.passes);
    hops.truncate(end.map_or(hops.len(), |end| end + 1));
    TraceView { reaches: end.is_none(), hops }
}

impl Ends {
    /// The machine that has the target's address; none outside.
    pub fn machine(&self) -> Option<&MachineRecord> {
        self.machine.as_deref()
    }

    /// The network that both are in.
    pub fn vni(&self) -> Option<Vni> {
        self.network.as_ref().filter(|_| !self.leaves).map(|network| network.vni)
    }

    /// The address of the target.
    pub fn target(&self) -> IpAddr {
        self.target
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fabric::ids::NodeId;
    use fabric::model::firewall::Protocol;
    use fabric::model::{Interface, Placement};

    use super::*;
    use smartnode_member::fixtures;

    fn machine(n: u8, vni: u32) -> MachineRecord {
        let placement = Placement {
            node: NodeId([n; 32]),
            epoch: 1,
            since_ms: 0,
            confirmed: true,
            fresh: false,
            previous: None,
            moving: None,
        };
        let mut record = fixtures::machine(n, Some(placement));
        let addresses = vec![IpAddr::from([10, 0, vni as u8, 10 + n])];
        record.interfaces = vec![Interface { vni: Vni::new(vni).unwrap(), addresses }];
        record
    }

    fn world(machines: &[MachineRecord]) -> State {
        let mut state = State::default();
        for vni in [1, 2] {
            let vni = Vni::new(vni).unwrap();
            let subnet = format!("10.0.{vni}.0/24").parse().unwrap();
            let network = NetworkRecord {
                vni,
                tenant: "default".parse().unwrap(),
                name: format!("net{vni}").parse().unwrap(),
                subnets: vec![subnet],
                mtu: None,
                firewall: vec!["deny in icmp".parse().unwrap()],
                assigned: vec![0],
                created_ms: 0,
                revision: 1,
            };
            state.networks.insert(vni, network);
        }
        state.machines = machines.iter().map(|machine| (machine.id, machine.clone())).collect();
        state
    }

    const PING: Sent = Sent { protocol: Protocol::Icmp, port: None };
    const WEB: Sent = Sent { protocol: Protocol::Tcp, port: Some(80) };

    fn told(from: &MachineRecord, to: &To, state: &State, sent: Sent, way: &Way) -> (bool, String) {
        match find(state, from, to) {
            Err(hop) => (hop.passes, hop.what),
            Ok(found) => {
                let trace = hops(from, &found, sent, [Some("n1"), Some("n2")], way);
                (trace.reaches, trace.hops.last().unwrap().what.clone())
            }
        }
    }

    #[test]
    fn a_packet_ends_where_something_is_in_its_way() {
        let (one, two, other) = (machine(1, 1), machine(2, 1), machine(3, 2));
        let state = world(&[one.clone(), two.clone(), other.clone()]);
        let path =
            PathView { to: "n2".into(), via: None, rtt: Some(Duration::from_micros(300)), mtu: 1400, sent: 9, lost: 0 };
        let (to, way) = (To::Machine(two.clone().into()), Way::Path(path));
        let ask = |to: &To, sent, way: &Way| told(&one, to, &state, sent, way);
        assert_eq!(ask(&to, WEB, &way), (true, "10.0.1.12".into()));
        assert_eq!(ask(&to, PING, &way), (false, "denied: deny in icmp from any".into()));
        assert_eq!(ask(&to, WEB, &Way::Down), (false, "n2 does not answer".into()));
        let away = ask(&To::Machine(other.into()), WEB, &way);
        assert_eq!(away, (false, format!("it has no network in common with {}", machine(3, 2).name)));
        let stopped = MachineRecord { desired: Desired::Stopped, ..two };
        assert!(!ask(&To::Machine(stopped.into()), WEB, &way).0);
    }

    #[test]
    fn a_name_is_a_machine_or_one_that_runs_of_a_service() {
        let mut machines = [1, 2, 3, 4].map(|n| machine(n, 1));
        machines[1..].iter_mut().for_each(|it| drop(it.spec.labels.insert("service".into(), "web".into())));
        machines[1].placement = None;
        machines[2].desired = Desired::Stopped;
        machines[3].spec.labels.insert("aliases".into(), "www, Front".into());
        let found = |name: &str| called(&machines.each_ref(), &name.parse().unwrap()).map(|machine| machine.id);
        assert_eq!((found("web"), found("mail")), (Some(machines[3].id), None));
        assert_eq!(found(machines[2].name.as_str()), Some(machines[2].id));
        assert_eq!((found("www"), found("front")), (Some(machines[3].id), Some(machines[3].id)));
    }

    #[test]
    fn an_address_is_a_machine_the_gateway_nobody_or_the_outside() {
        let (one, two) = (machine(1, 1), machine(2, 1));
        let state = world(&[one.clone(), two]);
        let ask = |ip: &str| told(&one, &To::Address(ip.parse().unwrap()), &state, WEB, &Way::Bridge);
        assert_eq!(ask("10.0.1.1"), (true, "its gateway answers on every node".into()));
        assert_eq!(ask("10.0.1.99"), (false, "nobody has 10.0.1.99".into()));
        assert_eq!(ask("192.0.2.1"), (true, "leaves for 192.0.2.1 under the address of n1".into()));
        assert!(!ask("2001:db8::1").0, "it has no address of IPv6");
        for none in ["127.0.0.1", "0.0.0.0", "224.0.0.251", "169.254.169.254", "fe80::1", "::1"] {
            assert_eq!(ask(none), (false, format!("{none} is no address of another host")));
        }
    }
}
