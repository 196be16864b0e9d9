//! Generates the host's rules for published ports. No IO.
//!
//! The first packet of a connection is counted against its tenant's limit, and then either translated or left to the
//! proxy. Four sets let the kernel choose the proxy without the daemon:
//!
//! | set | holds |
//! |---|---|
//! | `suspended` | ports whose machine has refused a connection, or whose packets another firewall has dropped |
//! | `pending` | clients whose first packet was translated but has not left the host; a retry shows that it was dropped |
//! | `admitted` | clients that the host's input firewall has recently accepted, in case its rules change |
//! | `monitored` | both IP versions, while a daemon checks the host's rules, which DNAT could otherwise bypass |

use std::net::SocketAddr;

use fabric::Digest;
use fabric::model::PortKind;

use super::script::{PORT, Script, VERSIONS, Version, port_key};
use super::table::{ConnectionLimit, HostPort, Listen, PortTable};
use crate::limits::EXACT_CONNECTION_LIMIT_MAX;
use crate::switch::host_names::{PORT_LINK_TAG, VETH_PREFIX};

const CONNECTIONS_PER_COUNTER: u64 = 512;
/// Higher limits exceed any conntrack table, and are not enforced.
const LIMIT_MAX: u64 = 1 << 22;
/// Timeouts in seconds. With the kernel's defaults of 60 to 120, unanswered handshakes would fill a tenant's limit
/// and closed connections would fill the conntrack table.
const TCP_TIMEOUTS: &str = "syn_sent: 10, syn_recv: 10, time_wait: 5, close: 5";
const MONITORED_SET: &str = "monitored { type nf_proto; flags timeout; timeout 30s; }";

/// Allows DNAT for new connections until the timeout of [`MONITORED_SET`].
pub(in crate::switch) fn dnat_renewal(table: &str) -> String {
    let mut script = Script::new(table);
    script.command("add set", MONITORED_SET);
    script.command("flush set", "monitored");
    script.command("add element", "monitored { ipv4, ipv6 }");
    script.text
}

/// The rules of one node.
pub(in crate::switch) struct PortRules<'a> {
    pub(in crate::switch) ports: &'a PortTable,
    pub(in crate::switch) table: &'a str,
    /// Name prefix of the node's interfaces.
    pub(in crate::switch) prefix: &'a str,
    /// Number of ports with backends in the rules that these replace.
    pub(in crate::switch) previous_count: usize,
    /// Omit conntrack timeouts and `reject`, which not every kernel supports here.
    pub(in crate::switch) is_basic: bool,
    /// The table has the egress rules and no port rules, so the script need not declare or delete existing objects.
    pub(in crate::switch) is_first: bool,
}

impl PortRules<'_> {
    /// The script preserves connection counts, and does not affect open connections.
    pub(in crate::switch) fn script(&self) -> String {
        let mut script = Script::new(self.table);
        self.declare_sets(&mut script);
        self.fallback_chains(&mut script);
        self.port_chains(&mut script);
        self.hooks(&mut script);
        self.filter_chains(&mut script);
        script.text
    }

    fn declare_sets(&self, script: &mut Script) {
        let mut expiring = |name: &str, key: &str, seconds: u32| {
            let options = format!("size 65535; flags dynamic, timeout; timeout {seconds}s;");
            script.command("add set", &format!("{name} {{ type {key}; {options} }}"));
        };
        expiring("suspended", "inet_proto . inet_service", 30);
        for Version { v, .. } in VERSIONS {
            expiring(&format!("pending{v}"), &format!("ipv{v}_addr . inet_service"), 5);
            let key = format!("iface_index . ipv{v}_addr . ipv{v}_addr . inet_proto . inet_service");
            expiring(&format!("admitted{v}"), &key, 10);
        }
        script.command("flush set", "suspended");
        if !self.is_first {
            script.command("add set", MONITORED_SET);
        }
        script.command("add set", "connections { type mark; size 1048576; flags dynamic; }");
        script
            .command("add set", "full { typeof numgen inc mod 2; size 65535; flags dynamic, timeout; timeout 10ms; }");
        if !self.is_basic {
            script.command("add ct timeout", &format!("brief {{ protocol tcp; policy = {{ {TCP_TIMEOUTS} }}; }}"));
        }
    }

    fn wildcard_ports(&self) -> impl Iterator<Item = String> {
        self.ports.ports.iter().map(|port| port.listen).filter(|listen| listen.1.ip().is_unspecified()).map(port_key)
    }

    /// `to_proxy` leaves a connection to the listener. `eligible` returns if the kernel may forward it.
    fn fallback_chains(&self, script: &mut Script) {
        script.chain("settle");
        for Version { ip, v } in VERSIONS {
            script.rule(&format!("delete @pending{v} {{ {ip} saddr . th sport }}"));
        }
        script.chain("to_proxy");
        script.rule("jump settle");
        let to_other_node = format!("iifname \"{}*\" fib daddr type != local {PORT}", self.prefix);
        script.rule_with_set(&to_other_node, &mut self.wildcard_ports(), "redirect");
        script.rule("accept");
        script.chain("eligible");
        script.rule("meta nfproto != @monitored goto to_proxy");
        script.rule("ip saddr 127.0.0.0/8 goto to_proxy");
        script.rule("ip6 saddr { ::1, fe80::/10 } goto to_proxy");
        script.rule(&format!("{PORT} @suspended goto to_proxy"));
        for Version { ip, v } in VERSIONS {
            if self.ports.has_input_firewall {
                script.rule(&format!("iif . {ip} saddr . {ip} daddr . {PORT} != @admitted{v} goto to_proxy"));
            }
            script.rule(&format!("{ip} saddr . th sport @pending{v} update @suspended {{ {PORT} }} goto to_proxy"));
            script.rule(&format!("add @pending{v} {{ {ip} saddr . th sport }}"));
        }
    }

    /// One chain per limit and per port with backends, and `published`, which selects them.
    fn port_chains(&self, script: &mut Script) {
        let (mut limits, mut counted, mut forwarded) = (Vec::new(), Vec::new(), Vec::new());
        for port in &self.ports.ports {
            let key = (port.listen.0, port.limit.as_ref());
            let number = limits.iter().position(|other| *other == key).unwrap_or_else(|| {
                script.chain(&format!("limit{}", limits.len()));
                self.limit_rules(script, key.0, key.1);
                limits.push(key);
                limits.len() - 1
            });
            counted.push((port.listen, format!("jump limit{number}")));
            if !port.backends.is_empty() {
                let name = format!("port{}", forwarded.len());
                script.chain(&name);
                dnat_rules(script, port);
                forwarded.push((port.listen, format!("goto {name}")));
            }
        }
        (forwarded.len()..self.previous_count).for_each(|unused| script.chain(&format!("port{unused}")));
        script.chain("published");
        // The listener resets segments of connections that conntrack no longer knows.
        script.rule("tcp flags & (syn | ack) != syn goto to_proxy");
        dispatch(script, &counted);
        dispatch(script, &forwarded);
        script.rule("goto to_proxy");
    }

    fn limit_rules(&self, script: &mut Script, kind: PortKind, limit: Option<&ConnectionLimit>) {
        if kind == PortKind::Tcp && !self.is_basic {
            script.rule("ct timeout set \"brief\"");
        }
        let Some(ConnectionLimit { owner, connections }) = limit.filter(|it| it.connections <= LIMIT_MAX) else {
            return;
        };
        let counters =
            if *connections > EXACT_CONNECTION_LIMIT_MAX { connections / CONNECTIONS_PER_COUNTER } else { 1 };
        // A counter keeps the limit that it was created with, so a new limit needs new keys.
        let Digest([a, b, c, d, ..]) = Digest::of(format!("{owner} {} {connections}", kind as u8).as_bytes());
        let key = |count: u64| format!("numgen random mod {count} offset {}", u32::from_le_bytes([a, b, c, d]) / 2);
        let (counter, tenant) = (key(counters), key(1));
        let verdict = match kind {
            // UDP flows end only by timeout. The proxy replaces idle clients, so a flood cannot lock out new ones.
            PortKind::Udp => "goto to_proxy",
            _ if self.is_basic => "drop",
            _ => "reject with tcp reset",
        };
        // A counter also records refused connections, and forgets only a few per timer tick. Without a pause, a flood
        // would grow it without bound, and lock clients out long afterwards.
        script.rule(&format!("{tenant} @full {verdict}"));
        let is_over = format!("add @connections {{ {counter} ct count over {} }}", connections / counters);
        script.rule(&format!("{is_over} add @full {{ {tenant} }} {verdict}"));
    }

    fn hooks(&self, script: &mut Script) {
        let prefix = self.prefix;
        script.chain("from_machines");
        self.ports.reach.match_ports(script, &|_| true, &|_| true, "goto published");
        // These run before the DNAT rules of Docker and Kubernetes (-100).
        script.base_chain("arrives", "nat hook prerouting priority -101");
        script.rule(&format!("iifname \"{prefix}{PORT_LINK_TAG}*\" drop"));
        script.rule(&format!("iifname \"{prefix}*\" goto from_machines"));
        // The kernel discards external packets for loopback addresses only after this hook.
        script.rule("ip daddr 127.0.0.0/8 accept");
        script.rule(&format!("iifname != \"{VETH_PREFIX}*\" fib daddr type local goto published"));
        script.base_chain("from_host", "nat hook output priority -101");
        script.rule("fib daddr type local goto published");
        script.base_chain("forwarded", "nat hook postrouting priority 99");
        script.rule(&format!("oifname \"{prefix}{PORT_LINK_TAG}*\" goto settle"));
        for version in VERSIONS {
            // The link has vanished with its machine. The client's retry goes to the proxy.
            let addresses = self.ports.links.iter().flat_map(|link| &link.addresses);
            let mut addresses = addresses.filter(|ip| Version::of(**ip) == version).map(ToString::to_string);
            script.rule_with_set(&format!("{} daddr", version.ip), &mut addresses, "drop");
        }
        if self.is_first && !self.ports.has_input_firewall {
            return;
        }
        script.base_chain("admit", "filter hook input priority 1000000");
        if !self.ports.has_input_firewall {
            return script.command("delete chain", "admit");
        }
        // Stateless firewalls accept every segment but the first.
        script.rule("tcp flags & (syn | ack | fin | rst) != syn accept");
        for Version { ip, v } in VERSIONS {
            let forwarded = self.ports.ports.iter().filter(|port| !port.backends.is_empty());
            let admit = format!("update @admitted{v} {{ iif . {ip} saddr . {ip} daddr . {PORT} }}");
            let mut keys = forwarded.map(|port| port_key(port.listen));
            script.rule_with_set(&format!("ct state new {PORT}"), &mut keys, &admit);
        }
    }

    /// The exceptions to the egress rules, which otherwise block these packets.
    fn filter_chains(&self, script: &mut Script) {
        let chain = if self.is_first { Script::existing_chain } else { Script::chain };
        chain(script, "from_link");
        // Hide a refusal from the client. Conntrack has forgotten the connection, so the retry goes to the proxy, which
        // waits for the machine or chooses another.
        let suspend = "update @suspended { meta l4proto . ct original proto-dst }";
        script.rule(&format!("tcp sequence 0 tcp flags & (syn | rst) == rst ct direction reply {suspend} drop"));
        for version in VERSIONS {
            let mut sources = self.ports.links.iter().filter_map(|link| {
                let address = link.addresses.iter().find(|ip| Version::of(**ip) == version)?;
                Some(format!("\"{}\" . {address}", link.name))
            });
            let before = format!("ct direction reply iifname . {} saddr", version.ip);
            script.rule_with_set(&before, &mut sources, "accept");
        }
        chain(script, "reachable");
        // Redirected by `to_proxy`.
        let redirected = format!("ct status dnat fib daddr type local {PORT}");
        script.rule_with_set(&redirected, &mut self.wildcard_ports(), "accept");
        self.ports.reach.match_ingress(script, "accept");
        self.ports.reach.match_ports(script, &|_| true, &|_| true, "accept");
    }
}

fn dnat_rules(script: &mut Script, port: &HostPort) {
    script.rule("jump eligible");
    for version @ Version { ip, v } in VERSIONS {
        let backends = port.backends.iter().filter(|backend| Version::of(backend.ip()) == version);
        let entry = |(turn, to): (usize, &SocketAddr)| format!("{turn} : {} . {}", to.ip(), to.port());
        let protocol = if port.listen.0 == PortKind::Udp { "udp" } else { "tcp" };
        let dnat = format!("meta nfproto ipv{v} meta l4proto {protocol} dnat {ip} addr . port to");
        let before = format!("{dnat} numgen inc mod {} map", port.turns);
        script.rule_with_set(&before, &mut backends.enumerate().map(entry), "");
    }
    script.rule("goto to_proxy");
}

/// Looks up the packet's destination in verdict maps.
fn dispatch(script: &mut Script, verdicts: &[(Listen, String)]) {
    let entry = |(listen, verdict): &(Listen, String)| format!("{} : {verdict}", port_key(*listen));
    let wildcard = verdicts.iter().filter(|((_, address), _)| address.ip().is_unspecified());
    script.rule_with_set(&format!("{PORT} vmap"), &mut wildcard.map(entry), "");
    for version in VERSIONS {
        let mut bound = verdicts.iter().filter_map(|verdict @ ((_, address), _)| {
            let ip = address.ip();
            (!ip.is_unspecified() && Version::of(ip) == version).then(|| format!("{ip} . {}", entry(verdict)))
        });
        script.rule_with_set(&format!("{} daddr . {PORT} vmap", version.ip), &mut bound, "");
    }
}
