//! Checks the packets of a published port against the host's rules. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use fabric::NodeId;
use fabric::model::PortKind;

use super::filter::{Field, Packet, Table, Value};
use crate::switch::conntrack::Flow;
use crate::switch::host_names::{PORT_LINK_TAG, VETH_PREFIX};
use crate::switch::ports::table::Listen;

/// If the rules name more interfaces, they are not checked one by one.
const INTERFACES_MAX: usize = 64;

/// The reason why DNAT would not behave like the proxy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum DnatObstacle {
    /// Replies are routed before their source address is translated back, so they would select another table.
    #[error("the host uses policy routing (ip rule {priority})")]
    Routing { priority: u32 },
    #[error("firewall chain {chain} may drop or limit their packets")]
    Filtered { chain: String },
    #[error("firewall chain {chain} may drop forwarded packets")]
    NotForwarded { chain: String },
    #[error("failed to read the host's firewall or routing rules")]
    Unreadable,
}

/// A snapshot of the firewall rules of other software.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostRules {
    /// By family and name, as in `ip filter`.
    pub(super) tables: BTreeMap<String, Table>,
    /// The interface of each host address.
    pub(super) interfaces: BTreeMap<IpAddr, String>,
}

/// One end of a connection, as far as it is known.
#[derive(Clone, Copy, Default)]
struct End<'a> {
    ip: Option<IpAddr>,
    port: Option<u16>,
    interface: Option<&'a str>,
}

struct Connection<'a> {
    kind: PortKind,
    is_ipv4: bool,
    /// The conntrack state of the client's packets.
    state: &'a str,
    client: End<'a>,
    host: End<'a>,
    machine: End<'a>,
}

impl Connection<'_> {
    fn packet(&self, hook: &str, from: End<'_>, to: End<'_>, state: &str) -> Packet {
        let names = [
            (Field::Family, Some(if self.is_ipv4 { "ipv4" } else { "ipv6" })),
            (Field::Protocol, Some(if self.kind == PortKind::Udp { "udp" } else { "tcp" })),
            (Field::State, Some(state)),
            (Field::Translation, Some(if hook == "forward" { "dnat" } else { "none" })),
            (Field::DestinationType, (hook == "input").then_some("local")),
            (Field::InputInterface, from.interface),
            (Field::OutputInterface, to.interface),
        ];
        let numbers = [
            (Field::Source, from.ip.map(Value::address)),
            (Field::Destination, to.ip.map(Value::address)),
            (Field::SourcePort, from.port.map(Value::port)),
            (Field::DestinationPort, to.port.map(Value::port)),
        ];
        let fields = names.into_iter().map(|(field, name)| (field, name.map(Value::name))).chain(numbers);
        fields.filter_map(|(field, value)| Some((field, value?))).collect()
    }
}

/// The common prefix of a node's port links.
fn link_prefix(short_id: &str) -> String {
    format!("{VETH_PREFIX}{short_id:.6}{PORT_LINK_TAG}")
}

impl HostRules {
    /// Why the port must use the proxy. `None` if the rules pass all packets of all clients on both paths.
    pub fn obstacle(&self, node: NodeId, listen: Listen) -> Option<DnatObstacle> {
        self.obstacle_at(&node.short(), listen)
    }

    pub(super) fn obstacle_at(&self, short_id: &str, listen: Listen) -> Option<DnatObstacle> {
        let suspected = self.obstacle_from(None, short_id, listen)?;
        // Docker accepts replies to a bridge, and drops the rest. With an unknown interface, only the second rule might
        // seem to match. The empty name stands for all interfaces that no rule names.
        let names: BTreeSet<&str> = self.tables.values().flat_map(Table::interfaces).chain([""]).collect();
        if names.len() > INTERFACES_MAX {
            return Some(suspected);
        }
        names.into_iter().find_map(|name| self.obstacle_from(Some(name), short_id, listen))
    }

    fn obstacle_from(&self, interface: Option<&str>, short_id: &str, (kind, address): Listen) -> Option<DnatObstacle> {
        let (link, ip) = (link_prefix(short_id), Some(address.ip()).filter(|ip| !ip.is_unspecified()));
        let host = End { ip, port: Some(address.port()), interface: None };
        let (client, machine) = (End { interface, ..End::default() }, End { interface: Some(&link), ..End::default() });
        let versions = [true, false].into_iter().filter(|is_ipv4| ip.is_none_or(|ip| ip.is_ipv4() == *is_ipv4));
        let mut cases = versions.flat_map(|is_ipv4| [(is_ipv4, "new"), (is_ipv4, "established")]);
        cases.find_map(|(is_ipv4, state)| self.check(&Connection { kind, is_ipv4, state, client, host, machine }))
    }

    /// Whether an established flow may bypass a rule that would drop it, or may no longer be forwarded.
    pub fn conflicts_with(&self, node: NodeId, flow: &Flow) -> bool {
        let link = link_prefix(&node.short());
        // Conntrack does not record the interface. Clients normally arrive on the one whose address they contact.
        let interface = match self.interfaces.contains_key(&flow.client.ip()) {
            true => Some("lo"),
            false => self.interfaces.get(&flow.published.ip()).map(String::as_str),
        };
        let [client, host, machine] =
            [(flow.client, interface), (flow.published, None), (flow.backend, Some(link.as_str()))]
                .map(|(address, interface)| End { ip: Some(address.ip()), port: Some(address.port()), interface });
        let (kind, is_ipv4) = (flow.kind, flow.client.is_ipv4());
        self.check(&Connection { kind, is_ipv4, state: "established", client, host, machine }).is_some()
    }

    fn check(&self, connection: &Connection<'_>) -> Option<DnatObstacle> {
        let &Connection { is_ipv4, state, client, host, machine, .. } = connection;
        let dropping_chain = |hook: &str, from: End<'_>, to: End<'_>, state: &str| {
            let (packet, family) = (connection.packet(hook, from, to, state), if is_ipv4 { "ip " } else { "ip6 " });
            let mut tables =
                self.tables.iter().filter(|(name, _)| name.starts_with(family) || name.starts_with("inet "));
            tables.find_map(|(name, table)| Some(format!("{name} {}", table.dropping_chain(hook, &packet)?)))
        };
        let round_trip = |inward: &str, outward: &str, server: End<'_>| {
            dropping_chain(inward, client, server, state)
                .or_else(|| dropping_chain(outward, server, client, "established"))
        };
        if let Some(chain) = round_trip("input", "output", host) {
            return Some(DnatObstacle::Filtered { chain });
        }
        // The host's own packets are not forwarded.
        let chain = round_trip("forward", "forward", machine).filter(|_| client.interface != Some("lo"))?;
        Some(DnatObstacle::NotForwarded { chain })
    }
}
