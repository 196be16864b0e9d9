//! Traces a packet from one machine to another, step by step, up to where it would be dropped. Pure: works with the
//! ledger's records, and the path that the sender's node reports.

use std::net::IpAddr;
use std::time::Duration;

use fabric::model::{
    Desired, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, Labels, MachineRecord, Name,
    NetworkRecord, NewFlow, ServiceRecord, Vni,
};
use raft_store::state::State;
use smartnode_api_types::types::{Hop, NetworkPath, Trace};

use super::members::service_aliases;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TraceTarget {
    /// A machine of the tenant.
    Machine(Box<MachineRecord>),
    /// Any IP address.
    Address(IpAddr),
}

/// A packet to be traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TraceProbe {
    /// TCP, UDP or ICMP.
    pub protocol: FirewallProtocol,
    /// The target's port; ICMP has none.
    pub port: Option<u16>,
}

/// How the sender's node reaches the target's node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeLink {
    /// Both machines are on one node.
    Bridge,
    /// Through this overlay path.
    Path(NetworkPath),
    /// The sender's node does not respond.
    SourceUnreachable,
    /// Membership reports the target's node as down.
    TargetDown,
}

/// A packet's source and target, according to the ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TraceEndpoints {
    /// The network on which the packet is sent.
    network: Option<NetworkRecord>,
    /// Whether the packet leaves the overlay.
    is_egress: bool,
    source: IpAddr,
    target: IpAddr,
    /// The machine that has the target's address.
    machine: Option<Box<MachineRecord>>,
}

fn passed(at: impl Into<String>, detail: impl Into<String>) -> Hop {
    Hop { location: at.into(), detail: detail.into(), passes: true }
}

fn dropped(at: impl Into<String>, detail: impl Into<String>) -> Hop {
    Hop { location: at.into(), detail: detail.into(), passes: false }
}

fn is_routable_unicast(address: IpAddr) -> bool {
    let is_link_scoped = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !(is_link_scoped || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

/// Resolves a packet's source and target.
///
/// # Errors
/// Returns the trace's only hop if the outcome is already clear, for example because the machines share no network.
pub(crate) fn resolve_endpoints(state: &State, from: &MachineRecord, to: &TraceTarget) -> Result<TraceEndpoints, Hop> {
    let name = from.name.as_str();
    if from.interfaces.is_empty() {
        return Err(dropped(name, "not attached to a network"));
    }
    let network = |vni: Vni| state.networks.get(&vni).cloned();
    let pair = |ours: &[IpAddr], theirs: &[IpAddr]| {
        theirs.iter().find_map(|ip| Some((*ours.iter().find(|own| own.is_ipv4() == ip.is_ipv4())?, *ip)))
    };
    if let TraceTarget::Machine(machine) = to {
        for own in &from.interfaces {
            let other = machine.interfaces.iter().find(|other| other.vni == own.vni);
            if let Some((source, target)) = other.and_then(|other| pair(&own.addresses, &other.addresses)) {
                let machine = Some(machine.clone());
                return Ok(TraceEndpoints { network: network(own.vni), is_egress: false, source, target, machine });
            }
        }
        return Err(dropped(name, format!("no shared network with machine {}", machine.name)));
    }
    let TraceTarget::Address(target) = *to else { return Err(dropped(name, "no target specified")) };
    if !is_routable_unicast(target) {
        return Err(dropped(name, format!("{target} is not a routable unicast address")));
    }
    for own in &from.interfaces {
        let Some(network) = network(own.vni).filter(|it| it.subnets.iter().any(|subnet| subnet.contains(target)))
        else {
            continue;
        };
        let Some((source, _)) = pair(&own.addresses, &[target]) else { continue };
        if let Some(service) = state.service_at(own.vni, target) {
            return Err(service_hop(state, own.vni, service));
        }
        let holder = state.members_of(own.vni).find(|(_, interface)| interface.addresses.contains(&target));
        let is_gateway = network.subnets.iter().any(|subnet| subnet.gateway() == Some(target));
        return match holder {
            Some((machine, _)) => {
                let machine = Some(Box::new(machine.clone()));
                Ok(TraceEndpoints { network: Some(network), is_egress: false, source, target, machine })
            }
            None if is_gateway => {
                Err(passed(format!("network {}", network.name), "gateway address, reachable on every node"))
            }
            None => Err(dropped(format!("network {}", network.name), format!("address {target} is not assigned"))),
        };
    }
    match pair(&from.interfaces[0].addresses, &[target]) {
        Some((source, _)) => Ok(TraceEndpoints {
            network: network(from.interfaces[0].vni),
            is_egress: true,
            source,
            target,
            machine: None,
        }),
        None => Err(dropped(name, format!("no source address in the same IP family as {target}"))),
    }
}

fn service_hop(state: &State, vni: Vni, service: &ServiceRecord) -> Hop {
    // A machine that is being replaced finishes its connections, and gets no new ones.
    let is_active =
        |machine: &&MachineRecord| service.members.get(&machine.id).is_some_and(|it| it.drain_start_ms.is_none());
    let members: Vec<&MachineRecord> = state.members_of(vni).map(|(machine, _)| machine).filter(is_active).collect();
    let at = format!("service {}", service.name);
    match resolve_name(&members, &service.name) {
        Some(machine) => passed(at, format!("forwarded to a ready machine, such as {}", machine.name)),
        None => dropped(at, "no running machines"),
    }
}

/// Resolves `name` among `machines`: returns the machine with that name, or else the first running machine of the
/// service with that name or alias.
pub(crate) fn resolve_name<'a>(machines: &[&'a MachineRecord], name: &Name) -> Option<&'a MachineRecord> {
    let runs = |machine: &MachineRecord| {
        machine.desired == Desired::Running && machine.placement.is_some_and(|placement| placement.confirmed)
    };
    let mut serving = machines
        .iter()
        .filter(|machine| service_aliases(&machine.spec.labels).any(|shared| shared == name.as_str()) && runs(machine));
    machines.iter().find(|machine| machine.name == *name).or_else(|| serving.next()).copied()
}

/// A machine's firewall rules, followed by its network's rules.
fn firewall_rules<'a>(
    machine: &'a MachineRecord,
    network: Option<&'a NetworkRecord>,
) -> impl Iterator<Item = &'a FirewallRule> {
    machine.spec.firewall.iter().chain(network.into_iter().flat_map(|network| &network.firewall))
}

fn firewall_hop<'a>(
    (machine, network): (&'a MachineRecord, Option<&'a NetworkRecord>),
    direction: FirewallDirection,
    probe: TraceProbe,
    (peer, labels): (IpAddr, Option<&Labels>),
) -> Hop {
    let opening = NewFlow { direction, protocol: probe.protocol, port: probe.port, peer, labels };
    let at = format!("firewall of {}", machine.name);
    match firewall_rules(machine, network).find(|rule| rule.matches(&opening)) {
        None => passed(at, "allowed: no matching rule"),
        Some(rule) if rule.action == FirewallAction::Allow => passed(at, format!("allowed: {rule}")),
        Some(rule) => dropped(at, format!("denied: {rule}")),
    }
}

/// The hop that checks whether a machine can send or receive.
fn machine_hop(machine: &MachineRecord, node: Option<&str>, ip: IpAddr) -> Hop {
    let at = node.map_or_else(|| machine.name.to_string(), |node| format!("{} on {node}", machine.name));
    let down = || dropped(&at, "stopped; run `smartnode machine start NAME`");
    match machine.placement {
        _ if machine.desired != Desired::Running => down(),
        None => dropped(&at, machine.wait_message().as_deref().unwrap_or("not scheduled yet")),
        Some(placement) if !placement.confirmed => dropped(&at, "still starting"),
        Some(_) => passed(&at, format!("{ip}")),
    }
}

fn link_hop(nodes: [&str; 2], link: &NodeLink) -> Hop {
    let at = format!("{} to {}", nodes[0], nodes[1]);
    match link {
        NodeLink::Bridge => passed(nodes[0], "via the local bridge"),
        NodeLink::SourceUnreachable => dropped(nodes[0], "node is not responding"),
        NodeLink::TargetDown => dropped(at, format!("{} is not responding", nodes[1])),
        NodeLink::Path(NetworkPath { via, rtt_us, mtu, .. }) => match rtt_us.map(Duration::from_micros) {
            None => passed(at, "not connected yet; connects on the first packet"),
            Some(rtt) => {
                let link = via.as_ref().map_or_else(|| "direct".into(), |via| format!("via {via}"));
                let ms = rtt.as_secs_f64() * 1e3;
                passed(at, format!("{link}, RTT {ms:.1} ms, MTU {mtu}"))
            }
        },
    }
}

/// All hops up to the first that drops the packet.
pub(crate) fn trace_hops(
    from: &MachineRecord,
    endpoints: &TraceEndpoints,
    probe: TraceProbe,
    nodes: [Option<&str>; 2],
    link: &NodeLink,
) -> Trace {
    let TraceEndpoints { network, source, target, machine, .. } = endpoints;
    let network = network.as_ref();
    let labels = |machine: &MachineRecord| machine.spec.labels.clone();
    let to = machine.as_deref();
    let mut hops = vec![machine_hop(from, nodes[0], *source)];
    let target_labels = to.map(labels);
    hops.push(firewall_hop((from, network), FirewallDirection::Out, probe, (*target, target_labels.as_ref())));
    match to {
        Some(to) => {
            hops.push(link_hop(nodes.map(|node| node.unwrap_or("(no node)")), link));
            hops.push(firewall_hop((to, network), FirewallDirection::In, probe, (*source, Some(&labels(from)))));
            hops.push(machine_hop(to, nodes[1], *target));
        }
        None => {
            let node = nodes[0].unwrap_or("the machine's node");
            hops.push(passed(node, format!("egress to {target} using the address of {node}")));
        }
    }
    let end = hops.iter().position(|hop| !hop.passes);
    hops.truncate(end.map_or(hops.len(), |end| end + 1));
    Trace { reaches: end.is_none(), hops }
}

impl TraceEndpoints {
    /// The machine that has the target address. `None` for an external address.
    pub(crate) fn machine(&self) -> Option<&MachineRecord> {
        self.machine.as_deref()
    }

    /// The network shared by source and target. `None` for egress traffic.
    pub(crate) fn vni(&self) -> Option<Vni> {
        self.network.as_ref().filter(|_| !self.is_egress).map(|network| network.vni)
    }

    pub(crate) fn target(&self) -> IpAddr {
        self.target
    }
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;
    use fabric::model::Interface;

    use super::*;
    use smartnode_cluster::fixtures;

    fn machine(n: u8, vni: u32) -> MachineRecord {
        let placement = fixtures::placement_on(NodeId([n; 32]), 1);
        let mut record = fixtures::machine(n, Some(placement));
        let addresses = vec![IpAddr::from([10, 0, vni as u8, 10 + n])];
        record.interfaces = vec![Interface { vni: Vni::new(vni).unwrap(), addresses }];
        record
    }

    fn state_with(machines: &[MachineRecord]) -> State {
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
                last_assigned: vec![0],
                created_ms: 0,
                revision: 1,
            };
            state.networks.insert(vni, network);
        }
        state.machines = machines.iter().map(|machine| (machine.id, machine.clone())).collect();
        state
    }

    const PING: TraceProbe = TraceProbe { protocol: FirewallProtocol::Icmp, port: None };
    const WEB: TraceProbe = TraceProbe { protocol: FirewallProtocol::Tcp, port: Some(80) };

    fn outcome(
        from: &MachineRecord,
        to: &TraceTarget,
        state: &State,
        probe: TraceProbe,
        link: &NodeLink,
    ) -> (bool, String) {
        match resolve_endpoints(state, from, to) {
            Err(hop) => (hop.passes, hop.detail),
            Ok(endpoints) => {
                let trace = trace_hops(from, &endpoints, probe, [Some("n1"), Some("n2")], link);
                (trace.reaches, trace.hops.last().unwrap().detail.clone())
            }
        }
    }

    #[test]
    fn trace_stops_at_the_first_obstacle() {
        let (one, two, other) = (machine(1, 1), machine(2, 1), machine(3, 2));
        let state = state_with(&[one.clone(), two.clone(), other.clone()]);
        let path = NetworkPath { rtt_us: Some(300), mtu: 1400, ..NetworkPath::default() };
        let (to, link) = (TraceTarget::Machine(two.clone().into()), NodeLink::Path(path));
        let trace = |to: &TraceTarget, probe, link: &NodeLink| outcome(&one, to, &state, probe, link);
        assert_eq!(trace(&to, WEB, &link), (true, "10.0.1.12".into()));
        assert_eq!(trace(&to, PING, &link), (false, "denied: deny in icmp from any".into()));
        assert_eq!(trace(&to, WEB, &NodeLink::TargetDown), (false, "n2 is not responding".into()));
        let isolated = trace(&TraceTarget::Machine(other.into()), WEB, &link);
        assert_eq!(isolated, (false, format!("no shared network with machine {}", machine(3, 2).name)));
        let stopped = MachineRecord { desired: Desired::Stopped, ..two };
        assert!(!trace(&TraceTarget::Machine(stopped.into()), WEB, &link).0);
    }

    #[test]
    fn name_resolves_to_machine_or_running_service_member() {
        let mut machines = [1, 2, 3, 4].map(|n| machine(n, 1));
        machines[1..].iter_mut().for_each(|it| drop(it.spec.labels.insert("service".into(), "web".into())));
        machines[1].placement = None;
        machines[2].desired = Desired::Stopped;
        machines[3].spec.labels.insert("aliases".into(), "www, Front".into());
        let resolve = |name: &str| resolve_name(&machines.each_ref(), &name.parse().unwrap()).map(|machine| machine.id);
        assert_eq!((resolve("web"), resolve("mail")), (Some(machines[3].id), None));
        assert_eq!(resolve(machines[2].name.as_str()), Some(machines[2].id));
        assert_eq!((resolve("www"), resolve("front")), (Some(machines[3].id), Some(machines[3].id)));
    }

    #[test]
    fn traces_gateway_unassigned_and_external_addresses() {
        let (one, two) = (machine(1, 1), machine(2, 1));
        let state = state_with(&[one.clone(), two]);
        let trace =
            |ip: &str| outcome(&one, &TraceTarget::Address(ip.parse().unwrap()), &state, WEB, &NodeLink::Bridge);
        assert_eq!(trace("10.0.1.1"), (true, "gateway address, reachable on every node".into()));
        assert_eq!(trace("10.0.1.99"), (false, "address 10.0.1.99 is not assigned".into()));
        assert_eq!(trace("192.0.2.1"), (true, "egress to 192.0.2.1 using the address of n1".into()));
        assert!(!trace("2001:db8::1").0, "it has no address of IPv6");
        for none in ["127.0.0.1", "0.0.0.0", "224.0.0.251", "169.254.169.254", "fe80::1", "::1"] {
            assert_eq!(trace(none), (false, format!("{none} is not a routable unicast address")));
        }
    }
}
